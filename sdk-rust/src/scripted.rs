//! A scripted cronoq server: each test decides every answer, and when it is given.
//!
//! It has no logic of its own: what a test does not script is answered with UNIMPLEMENTED, as an old
//! server would.

use std::any::Any;
use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use prost::Message as _;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::metadata::MetadataMap;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Identity, Server, ServerTlsConfig};
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::pb;
use tower::util::MapRequestLayer;

use crate::proto;
use crate::proto::server_message::Message as FromServer;
use crate::proto::worker_message::Message as FromWorker;

/// No answer takes this long; it only keeps a failing test from hanging.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// Waits for a condition, and fails the test on a timeout.
pub(crate) async fn soon<T>(fact: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, fact).await.expect("the fact does not come")
}

/// A refusal with a machine-readable reason.
pub(crate) fn refusal(code: Code, reason: &str) -> Status {
    let details = status_message(code, reason, "").encode_to_vec();
    Status::with_details(code, "refused", details.into())
}

/// A status as servers put it into outcomes.
pub(crate) fn status_message(code: Code, reason: &str, message: &str) -> pb::Status {
    let info = pb::ErrorInfo {
        reason: reason.to_owned(),
        domain: "cronoq".to_owned(),
        metadata: HashMap::from([("field".to_owned(), "tasks[0].kind".to_owned())]),
    };
    let type_url = "type.googleapis.com/google.rpc.ErrorInfo".to_owned();
    let any = prost_types_any(type_url, info.encode_to_vec());
    pb::Status { code: code as i32, message: message.to_owned(), details: vec![any] }
}

fn prost_types_any(type_url: String, value: Vec<u8>) -> prost_types::Any {
    prost_types::Any { type_url, value }
}

/// A redirect as a server sends it.
pub(crate) fn redirect(endpoint: &str) -> Status {
    let mut status = Status::failed_precondition("wrong shard");
    status.metadata_mut().insert("cronoq-shard-endpoint", endpoint.parse().unwrap());
    status
}

/// One worker's stream, seen from the server.
pub(crate) struct WorkStream {
    pub(crate) register: proto::Register,
    pub(crate) metadata: MetadataMap,
    inbound: Streaming<proto::WorkerMessage>,
    outbound: Option<mpsc::UnboundedSender<Result<proto::ServerMessage, Status>>>,
    pub(crate) confirms_beats: bool,
}

impl WorkStream {
    /// Accepts the worker as a server of this version.
    pub(crate) fn accept(&self) {
        self.accept_as(accepted());
    }

    pub(crate) fn accept_as(&self, mut answer: proto::Registered) {
        if answer.slots == 0 {
            answer.slots = self.register.slots;
        }
        self.send(FromServer::Registered(answer));
    }

    pub(crate) fn send(&self, message: FromServer) {
        let message = proto::ServerMessage { message: Some(message), ..Default::default() };
        self.outbound.as_ref().expect("the stream has ended").send(Ok(message)).unwrap();
    }

    pub(crate) fn lease(&self, leases: impl IntoIterator<Item = proto::Lease>) {
        self.send(FromServer::Leases(proto::LeaseBatch { leases: leases.into_iter().collect() }));
    }

    pub(crate) fn abort(&self, lease: u64) {
        self.send(FromServer::Abort(proto::Abort { lease, reason: "by the test".to_owned() }));
    }

    pub(crate) fn receipt(&self, reports: u64, heartbeats: u64) {
        self.send(FromServer::Receipt(proto::Receipt {
            reports,
            heartbeats,
            ..Default::default()
        }));
    }

    /// The next message; `None` when the worker ended its side or is gone.
    pub(crate) async fn next(&mut self) -> Option<FromWorker> {
        let message = soon(self.inbound.message()).await;
        message.ok().flatten().and_then(|message| message.message)
    }

    /// The next message that is no heartbeat; those get their receipts.
    pub(crate) async fn next_but_beats(&mut self) -> Option<FromWorker> {
        loop {
            match self.next().await {
                Some(FromWorker::Heartbeats(beat)) if self.confirms_beats => {
                    self.receipt(0, beat.number);
                }
                Some(FromWorker::Heartbeats(_)) => {}
                other => return other,
            }
        }
    }

    /// So many reports, over as many messages as they come in, each with its receipt.
    pub(crate) async fn reports(&mut self, count: usize) -> Vec<proto::report::Report> {
        let mut found = Vec::new();
        while found.len() < count {
            let Some(FromWorker::Reports(message)) = self.next_but_beats().await else {
                panic!("something else came before {count} reports");
            };
            found.extend(message.reports.into_iter().filter_map(|report| report.report));
            self.receipt(message.number, 0);
        }
        found
    }

    /// Ends the stream with a status, or cleanly.
    pub(crate) fn end(&mut self, status: Option<Status>) {
        let outbound = self.outbound.take().expect("the stream has ended");
        if let Some(status) = status {
            outbound.send(Err(status)).unwrap();
        }
    }

    pub(crate) fn cut(&mut self) {
        self.end(Some(Status::unavailable("cut")));
    }

    /// Waits until the worker has ended its side, then ends the other.
    pub(crate) async fn finish(mut self) {
        while self.next().await.is_some() {}
        self.end(None);
    }
}

/// An acceptance with the defaults of the contract.
pub(crate) fn accepted() -> proto::Registered {
    proto::Registered {
        worker_id: 1,
        lease_ttl_s: Some(30.0),
        protocol_version: 4,
        max_message_bytes: 4 * 1024 * 1024,
        session_token: (&b"token-1"[..]).into(),
        ..proto::Registered::default()
    }
}

/// A lease of kind `echo` with a JSON payload.
pub(crate) fn lease_of(lease: u64) -> proto::Lease {
    proto::Lease {
        lease,
        task_id: 1000 + lease,
        attempt: 1,
        kind: "echo".to_owned(),
        payload: (&b"\"x\""[..]).into(),
        content_type: "application/json".to_owned(),
        pool: "default".to_owned(),
        ..proto::Lease::default()
    }
}

type Replies = VecDeque<Box<dyn Any + Send>>;

#[derive(Default)]
struct Script {
    withheld: HashMap<&'static str, CancellationToken>,
    /// Answers by method, in order; the last one stays.
    replies: HashMap<&'static str, Replies>,
    requests: HashMap<&'static str, Vec<Box<dyn Any + Send>>>,
    refusals: VecDeque<Status>,
    serves_versioned: bool,
}

/// What a test and the services of its server share.
#[derive(Clone)]
pub(crate) struct ScriptedService {
    script: Arc<Mutex<Script>>,
    streams: mpsc::UnboundedSender<WorkStream>,
}

impl ScriptedService {
    fn script(&self) -> std::sync::MutexGuard<'_, Script> {
        self.script.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives a call of protocol 8 its plain path, if such calls are served.
    fn route(&self, mut request: http::Request<Body>) -> http::Request<Body> {
        let plain = request.uri().path().strip_suffix("_v8");
        if let Some(path) = plain.filter(|_| self.script().serves_versioned) {
            *request.uri_mut() = path.parse().unwrap();
        }
        request
    }

    fn answer<Q: Send + 'static, A: 'static>(
        &self,
        method: &'static str,
        request: Request<Q>,
    ) -> Result<Response<A>, Status> {
        let mut script = self.script();
        script.requests.entry(method).or_default().push(Box::new(request.into_inner()));
        let Some(replies) = script.replies.get_mut(method) else {
            return Err(Status::unimplemented(method));
        };
        let reply = replies.pop_front().ok_or_else(|| Status::unimplemented(method))?;
        let reply = reply.downcast::<Result<A, Status>>().expect("an answer of the method's type");
        reply.map(Response::new)
    }
}

/// A listener on loopback whose answers a test sets.
pub(crate) struct ScriptedServer {
    pub(crate) address: SocketAddr,
    service: ScriptedService,
    streams: mpsc::UnboundedReceiver<WorkStream>,
    stopped: CancellationToken,
}

impl Drop for ScriptedServer {
    fn drop(&mut self) {
        self.stopped.cancel();
    }
}

impl ScriptedServer {
    pub(crate) async fn start() -> Self {
        Self::start_with(None).await
    }

    pub(crate) async fn start_with(tls: Option<ServerTlsConfig>) -> Self {
        Self::listen(TcpListener::bind("127.0.0.1:0").await.unwrap(), tls)
    }

    /// Starts where another one was, as soon as that is gone.
    pub(crate) async fn start_at(address: SocketAddr) -> Self {
        let listener = soon(async {
            loop {
                match TcpListener::bind(address).await {
                    Ok(listener) => return listener,
                    Err(_) => tokio::task::yield_now().await,
                }
            }
        });
        Self::listen(listener.await, None)
    }

    fn listen(listener: TcpListener, tls: Option<ServerTlsConfig>) -> Self {
        let address = listener.local_addr().unwrap();
        let (sender, streams) = mpsc::unbounded_channel();
        let service = ScriptedService { script: Arc::default(), streams: sender };
        let stopped = CancellationToken::new();
        let mut builder = Server::builder();
        if let Some(tls) = tls {
            builder = builder.tls_config(tls).unwrap();
        }
        let most = 64 * 1024 * 1024;
        let tasks = proto::tasks_server::TasksServer::new(service.clone());
        let workers = proto::workers_server::WorkersServer::new(service.clone());
        let admin = proto::admin_server::AdminServer::new(service.clone());
        let router = service.clone();
        let serving = builder
            .layer(MapRequestLayer::new(move |request| router.route(request)))
            .add_service(tasks.max_decoding_message_size(most))
            .add_service(workers.max_decoding_message_size(most))
            .add_service(admin)
            .serve_with_incoming(TcpIncoming::from(listener));
        let end = stopped.clone();
        tokio::spawn(async move { end.run_until_cancelled(serving).await });
        Self { address, service, streams, stopped }
    }

    /// Also serves each call under its path of protocol 8.
    pub(crate) fn serve_versioned(&self) {
        self.service.script().serves_versioned = true;
    }

    pub(crate) fn endpoint(&self) -> String {
        self.address.to_string()
    }

    /// Sets the answer to the next call of a method.
    pub(crate) fn reply<A: Send + 'static>(&self, method: &'static str, answer: Result<A, Status>) {
        let mut script = self.service.script();
        script.replies.entry(method).or_default().push_back(Box::new(answer));
    }

    /// Leaves the next call of a method without even headers; the token tells when it has come.
    pub(crate) fn withhold(&self, method: &'static str) -> CancellationToken {
        self.service.script().withheld.entry(method).or_default().clone()
    }

    /// The requests of a method so far; each is returned once.
    pub(crate) fn requests<Q: 'static>(&self, method: &'static str) -> Vec<Q> {
        let requests = self.service.script().requests.remove(method).unwrap_or_default();
        let typed =
            |request: Box<dyn Any + Send>| *request.downcast::<Q>().expect("the method's type");
        requests.into_iter().map(typed).collect()
    }

    /// Refuses the next stream with this status, before any other is handed out.
    pub(crate) fn refuse_stream(&self, status: Status) {
        self.service.script().refusals.push_back(status);
    }

    /// The next worker's stream, its registration read.
    pub(crate) async fn stream(&mut self) -> WorkStream {
        soon(self.streams.recv()).await.expect("a stream")
    }
}

pub(crate) type Many<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A stream of answers that ends with a status, or cleanly.
pub(crate) fn many<T: Send + 'static>(items: Vec<T>, end: Option<Status>) -> Many<T> {
    let items = items.into_iter().map(Ok).chain(end.map(Err));
    Box::pin(futures_util::stream::iter(items.collect::<Vec<_>>()))
}

/// A stream of answers that never ends.
pub(crate) fn endless<T: Send + 'static>(items: Vec<T>) -> Many<T> {
    Box::pin(many(items, None).chain(futures_util::stream::pending()))
}

#[tonic::async_trait]
impl proto::workers_server::Workers for ScriptedService {
    type WorkStream = Many<proto::ServerMessage>;
    type GetJournalStream = Many<proto::Journal>;

    async fn work(
        &self,
        request: Request<Streaming<proto::WorkerMessage>>,
    ) -> Result<Response<Self::WorkStream>, Status> {
        let refused = self.script().refusals.pop_front();
        if let Some(status) = refused {
            return Err(status);
        }
        let metadata = request.metadata().clone();
        let mut inbound = request.into_inner();
        let streams = self.streams.clone();
        let (outbound, answers) = mpsc::unbounded_channel();
        let Some(proto::WorkerMessage { message: Some(FromWorker::Register(register)) }) =
            inbound.message().await?
        else {
            return Err(Status::invalid_argument("the first message is no registration"));
        };
        let outbound = Some(outbound);
        let stream = WorkStream { register, metadata, inbound, outbound, confirms_beats: true };
        streams.send(stream).map_err(|_| Status::unavailable("the test is over"))?;
        Ok(Response::new(Box::pin(UnboundedReceiverStream::new(answers))))
    }

    async fn get_journal(
        &self,
        request: Request<proto::GetJournalRequest>,
    ) -> Result<Response<Self::GetJournalStream>, Status> {
        self.answer("get_journal", request)
    }

    async fn get_output(
        &self,
        request: Request<proto::GetOutputRequest>,
    ) -> Result<Response<proto::Output>, Status> {
        self.answer("get_output", request)
    }
}

macro_rules! script {
    ($service:path { $($extra:item)* } $($method:ident($request:ident) -> $answer:ty;)*) => {
        #[tonic::async_trait]
        impl $service for ScriptedService {
            $($extra)*
            $(async fn $method(
                &self,
                request: Request<proto::$request>,
            ) -> Result<Response<$answer>, Status> {
                let withheld = self.script().withheld.remove(stringify!($method));
                if let Some(has_come) = withheld {
                    has_come.cancel();
                    std::future::pending::<()>().await;
                }
                self.answer(stringify!($method), request)
            })*
        }
    };
}

script! {
    proto::tasks_server::Tasks {
        type WatchStream = Many<proto::StatusEvent>;
        type WaitManyStream = Many<proto::TaskResults>;
        type WatchBatchesStream = Many<proto::StatusEvents>;
        type SubmitStreamStream = Many<proto::SubmitManyResponse>;

        async fn submit_stream(
            &self,
            _: Request<tonic::Streaming<proto::SubmitStreamRequest>>,
        ) -> Result<Response<Self::SubmitStreamStream>, Status> {
            Err(Status::unimplemented("this SDK does not use it"))
        }
    }
    submit(SubmitRequest) -> proto::SubmitResponse;
    submit_batch(SubmitBatchRequest) -> proto::SubmitBatchResponse;
    submit_many(SubmitManyRequest) -> proto::SubmitManyResponse;
    submit_columns(SubmitColumnsRequest) -> proto::SubmitColumnsResponse;
    submit_tasks(SubmitTasksRequest) -> proto::SubmitColumnsResponse;
    signal(SignalRequest) -> proto::SignalResponse;
    read_feed(ReadFeedRequest) -> proto::FeedPart;
    poll_live(PollLiveRequest) -> proto::PollLiveResponse;
    list_failures(ListTasksRequest) -> proto::ListFailuresResponse;
    cancel(CancelRequest) -> proto::CancelResponse;
    retry(RetryRequest) -> proto::RetryResponse;
    redrive(RedriveRequest) -> proto::RedriveResponse;
    redrive_many(RedriveManyRequest) -> proto::BulkResponse;
    reschedule(RescheduleRequest) -> proto::RescheduleResponse;
    get_sequence_defaults(SequenceDefaultsRequest) -> proto::SequenceDefaultsResponse;
    reschedule_many(RescheduleManyRequest) -> proto::BulkResponse;
    bulk(BulkRequest) -> proto::BulkResponse;
    delete(DeleteRequest) -> proto::DeleteResponse;
    get(GetRequest) -> proto::TaskInfo;
    describe(GetRequest) -> proto::TaskDetail;
    list_tasks(ListTasksRequest) -> proto::ListTasksResponse;
    wait(WaitRequest) -> proto::TaskResult;
    watch(WatchRequest) -> Many<proto::StatusEvent>;
    wait_many(WaitManyRequest) -> Many<proto::TaskResults>;
    watch_batches(WatchRequest) -> Many<proto::StatusEvents>;
}

script! {
    proto::admin_server::Admin {}
    snapshot(Empty) -> proto::SnapshotResponse;
    add_recurring(RecurringRequest) -> proto::Empty;
    put_recurring(RecurringRequest) -> proto::PutRecurringResponse;
    save_recurring(RecurringRequest) -> proto::PutRecurringResponse;
    list_held_sequences(PageRequest) -> proto::ListHeldSequencesResponse;
    release_sequence(ReleaseSequenceRequest) -> proto::ReleaseSequenceResponse;
    scrub(ScrubRequest) -> proto::ScrubResponse;
    remove_recurring(RemoveRecurringRequest) -> proto::RemoveRecurringResponse;
    list_workers(Empty) -> proto::ListWorkersResponse;
    list_recurring(Empty) -> proto::ListRecurringResponse;
    list_workers_page(PageRequest) -> proto::ListWorkersResponse;
    list_recurring_page(PageRequest) -> proto::ListRecurringResponse;
    get_recurring(GetRecurringRequest) -> proto::RecurringDetail;
    pause_recurring(PauseRecurringRequest) -> proto::Empty;
    trigger_recurring(TriggerRecurringRequest) -> proto::TriggerRecurringResponse;
    backfill_recurring(BackfillRecurringRequest) -> proto::BackfillRecurringResponse;
    preview_recurring(PreviewRecurringRequest) -> proto::PreviewRecurringResponse;
    list_pools(Empty) -> proto::ListPoolsResponse;
    pause_pool(PausePoolRequest) -> proto::Empty;
    resume_pool(ResumePoolRequest) -> proto::Empty;
    list_resources(Empty) -> proto::ListResourcesResponse;
    list_outboxes(Empty) -> proto::ListOutboxesResponse;
    retry_outbox(RefusedRowsRequest) -> proto::RefusedRowsResponse;
    drop_outbox(RefusedRowsRequest) -> proto::RefusedRowsResponse;
    get_load(GetLoadRequest) -> proto::GetLoadResponse;
    get_history(GetHistoryRequest) -> proto::GetHistoryResponse;
    list_errors(ListErrorsRequest) -> proto::ListErrorsResponse;
    get_figures(GetFiguresRequest) -> proto::GetFiguresResponse;
    list_backlogs(Empty) -> proto::ListBacklogsResponse;
    list_servers(Empty) -> proto::ListServersResponse;
    set_resource(SetResourceRequest) -> proto::Resource;
    declare_kinds(DeclareKindsRequest) -> proto::DeclareKindsResponse;
    get_attention(GetAttentionRequest) -> proto::GetAttentionResponse;
    list_kinds(ListKindsRequest) -> proto::ListKindsResponse;
    get_kind(KindRef) -> proto::KindInfo;
    pause_kind(PauseKindRequest) -> proto::Empty;
    remove_kind(KindRef) -> proto::RemoveKindResponse;
    declare_capacity(DeclareCapacityRequest) -> proto::DeclareCapacityResponse;
}

/// A server identity and its authority, from the folder of test certificates.
pub(crate) fn server_identity(folder: &std::path::Path) -> Identity {
    let read = |name: &str| std::fs::read(folder.join(name)).unwrap();
    Identity::from_pem(read("server.pem"), read("server.key"))
}
