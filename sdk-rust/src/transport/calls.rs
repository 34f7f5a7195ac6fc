//! The retry policy and deadlines of client calls.
//!
//! A call is repeated only on UNAVAILABLE: always when nothing was executed, else only if repeating
//! it changes nothing. Delays grow with full jitter; the deadline covers all tries together.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::clock::end_of;
use crate::errors::{Error, ErrorKind, ErrorReason, Result};
use crate::options::{Backoff, ClientOptions};
use crate::outage::if_slow;
use crate::random::{bits, fraction, jittered};
use crate::transport::connection::{
    Connection, Live, call_error, is_broken_connection, request_of,
};
use crate::transport::options::ConnectOptions;
use crate::transport::proxy::is_unrouted;
use crate::transport::versions::refused_version;

/// A call with less time left than this is not made again.
const LAST_TRY: Duration = Duration::from_millis(10);
/// The metadata that names one try of a call (RR-27).
const TRY_KEY: &str = "cronoq-try";
/// The server gets to know a deadline that is this much later than ours, which counts. It must stay
/// small: shortly before that deadline the server answers that a pool is still full.
const DEADLINE_ROOM: Duration = Duration::from_millis(10);
/// How long a stream must stay open to count as served: a wait may get no answer for minutes.
const STREAM_ACCEPTED: Duration = Duration::from_secs(1);

/// Makes the function that makes one call: `rpc!(tasks, cancel)`.
macro_rules! rpc {
    ($service:ident, $method:ident) => {
        |channel, request| {
            Box::pin(async move {
                let channel = $crate::transport::connection::usable(channel).await?;
                let need = $crate::proto::CallRequest::request_need(request.get_ref());
                let channel = $crate::transport::versions::Versioned { channel, need };
                let mut client = $crate::transport::calls::clients::$service(channel);
                let answer = client.$method(request).await;
                answer.map_err(|status| $crate::transport::versions::explained(status, need))
            })
        }
    };
}
pub(crate) use rpc;

/// Clients of the services, which take messages of any size: the server bounds what it sends, and a
/// limit here would turn its larger one into a break.
pub(crate) mod clients {
    use tonic::transport::Channel;

    use crate::proto::admin_client::AdminClient;
    use crate::proto::tasks_client::TasksClient;
    use crate::proto::workers_client::WorkersClient;
    use crate::transport::proxy::Proxied;
    use crate::transport::versions::Versioned;

    pub(crate) fn tasks(channel: Versioned) -> TasksClient<Proxied<Versioned>> {
        TasksClient::new(Proxied(channel)).max_decoding_message_size(usize::MAX)
    }

    pub(crate) fn admin(channel: Versioned) -> AdminClient<Proxied<Versioned>> {
        AdminClient::new(Proxied(channel)).max_decoding_message_size(usize::MAX)
    }

    pub(crate) fn workers(channel: Channel) -> WorkersClient<Proxied<Channel>> {
        WorkersClient::new(Proxied(channel)).max_decoding_message_size(usize::MAX)
    }
}

pub(crate) type Answered<A> = BoxFuture<'static, Result<Response<A>, Status>>;

/// As if so many calls had failed in a row, at most, when the answer was that somebody else leads or
/// will: where nothing was executed nothing is overloaded, and the leader is one connection away.
const NOT_LEADER_FAILURES: u32 = 1;

/// The delays of consecutive failures: full jitter, growing to a bound.
pub(crate) struct Delays {
    bounds: Backoff,
    failures: u32,
}

impl Delays {
    pub(crate) fn new(options: &ClientOptions) -> Self {
        Self { bounds: options.backoff.capped(), failures: 0 }
    }

    /// The next delay, given the error of the last call, if any.
    pub(crate) fn next(&mut self, error: Option<&Error>) -> Duration {
        let reason = error.and_then(Error::reason);
        if reason.is_some_and(ErrorReason::means_not_executed) {
            self.failures = self.failures.min(NOT_LEADER_FAILURES);
        }
        let Backoff { initial, maximum } = self.bounds;
        let delay = jittered(initial, maximum, self.failures, fraction());
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// Starts the series anew, after a success.
    pub(crate) fn reset(&mut self) {
        self.failures = 0;
    }
}

/// True if a call that failed so may be made again.
pub(crate) fn may_repeat(error: &Error, is_idempotent: bool) -> bool {
    error.is_unavailable() && (is_idempotent || error.executed() == Some(false))
}

/// Makes single calls for a client, with deadline and repetition.
pub(crate) struct Caller {
    pub(crate) options: ClientOptions,
    connection: Arc<Connection>,
    closed: CancellationToken,
    /// The server had no `SubmitTasks` when it was last asked.
    pub(crate) lacks_submit_tasks: AtomicBool,
}

impl Caller {
    pub(crate) fn new(options: ClientOptions) -> Result<Self> {
        let connection = Arc::new(Connection::new(ConnectOptions::of_client(&options)?));
        Ok(Self {
            options,
            connection,
            closed: CancellationToken::new(),
            lacks_submit_tasks: false.into(),
        })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.is_cancelled()
    }

    pub(crate) fn close(&self) {
        self.closed.cancel();
        self.connection.close();
    }

    /// Runs work of the client's own beside its callers, until the client is closed.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let closed = self.closed.clone();
        tokio::spawn(async move { closed.run_until_cancelled(work).await });
    }

    /// Waits for `work`, at most until the client is closed.
    pub(crate) async fn while_open<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.closed.run_until_cancelled(work).await.unwrap_or_else(|| Err(Error::closed()))
    }

    /// Makes a call, again if that is safe, until `ends_at`.
    pub(crate) async fn call<Q: Clone, A>(
        &self,
        name: &str,
        rpc: impl Fn(Channel, Request<Q>) -> Answered<A>,
        message: Q,
        is_idempotent: bool,
        ends_at: Instant,
    ) -> Result<A> {
        let mut delays = Delays::new(&self.options);
        let mut last_error: Option<Error> = None;
        let (call_id, mut number) = (bits(), 0_u64);
        loop {
            let left = ends_at.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(out_of_time(name, last_error.as_ref()));
            }
            number += 1;
            let numbered = |channel, mut request: Request<Q>| {
                if let Ok(try_id) = format!("{call_id:x}/{number}").parse() {
                    request.metadata_mut().insert(TRY_KEY, try_id);
                }
                rpc(channel, request)
            };
            // On the heap: messages and their futures are large, and calls are made from everywhere.
            let tried = Box::pin(self.try_once(numbered, message.clone(), left)).await;
            let error = match tried {
                Ok(answer) => return Ok(answer),
                Err(error) if error.is_deadline() && last_error.is_some() => {
                    return Err(out_of_time(name, last_error.as_ref()));
                }
                Err(error) if last_error.as_ref().is_some_and(Error::is_lost) => {
                    error.after_lost_try()
                }
                Err(error) => error,
            };
            let left = ends_at.saturating_duration_since(Instant::now());
            if !may_repeat(&error, is_idempotent) || left < LAST_TRY {
                return Err(error);
            }
            last_error = Some(error);
            // Near its end the delays shrink, so that the deadline is used up.
            let pause = delays.next(last_error.as_ref()).min(left / 2);
            let sleep = async {
                tokio::time::sleep(pause).await;
                Ok(())
            };
            self.while_open(sleep).await?;
        }
    }

    /// Makes a call once, within `left`.
    pub(crate) async fn try_once<Q, A>(
        &self,
        rpc: impl Fn(Channel, Request<Q>) -> Answered<A>,
        message: Q,
        left: Duration,
    ) -> Result<A> {
        let ends_at = end_of(left);
        let timed_out = || Error::new(ErrorKind::Deadline, "the deadline passed, outcome unknown");
        let work = async {
            let live = self.connection.live().await?;
            let mut request = self.request(message);
            request.set_timeout(ends_at.saturating_duration_since(Instant::now()) + DEADLINE_ROOM);
            match rpc(live.channel.clone(), request).await {
                Ok(answer) => {
                    self.connection.log_connected();
                    Ok(answer.into_inner())
                }
                // tonic's own timer, when a busy runtime sees it before ours.
                Err(status) if status.code() == Code::Cancelled && Instant::now() >= ends_at => {
                    Err(timed_out())
                }
                Err(status) => Err(self.failed(&status, &live)),
            }
        };
        let answer = tokio::time::timeout_at(ends_at, self.while_open(work)).await;
        answer.unwrap_or_else(|_| Err(timed_out()))
    }

    /// Opens a stream of answers.
    pub(crate) async fn open<Q, A>(
        self: &Arc<Self>,
        rpc: impl Fn(Channel, Request<Q>) -> Answered<Streaming<A>>,
        message: Q,
    ) -> Result<Answers<A>> {
        self.while_open(async {
            let live = self.connection.live().await?;
            let answer = self.served(rpc(live.channel.clone(), self.request(message))).await;
            let stream = answer.map_err(|status| self.failed(&status, &live))?.into_inner();
            Ok(Answers { caller: Arc::clone(self), live, stream, is_new: true })
        })
        .await
    }

    /// Awaits the start of a stream; one that is not refused soon ends an outage.
    async fn served<T>(&self, start: impl Future<Output = T>) -> T {
        if_slow(start, STREAM_ACCEPTED, || self.connection.log_connected()).await
    }

    fn request<Q>(&self, message: Q) -> Request<Q> {
        let credential: Option<&AsciiMetadataValue> = self.connection.credential.as_ref();
        request_of(message, credential)
    }

    fn failed(&self, status: &Status, live: &Live) -> Error {
        if is_broken_connection(status) {
            self.connection.broke(live);
        }
        let mut error = call_error(status, None);
        if refused_version(&error).is_some() {
            error = error.never_executed();
        }
        if error.reason().is_some_and(ErrorReason::means_not_executed) {
            self.connection.leave(live);
            self.connection.log_failure(error.message());
        } else if is_unrouted(status) || (is_broken_connection(status) && live.is_new()) {
            self.connection.log_failure(error.message());
        } else if !error.is_unavailable() {
            self.connection.log_connected();
        }
        error
    }
}

/// A stream of answers.
pub(crate) struct Answers<A> {
    caller: Arc<Caller>,
    live: Live,
    stream: Streaming<A>,
    is_new: bool,
}

impl<A> Answers<A> {
    /// The next answer, `None` at the end. May be dropped and called again.
    pub(crate) async fn next(&mut self) -> Result<Option<A>> {
        let caller = Arc::clone(&self.caller);
        caller
            .while_open(async {
                let message = if std::mem::take(&mut self.is_new) {
                    let first = caller.served(self.stream.message()).await;
                    first.inspect(|_| caller.connection.log_connected())
                } else {
                    self.stream.message().await
                };
                message.map_err(|status| caller.failed(&status, &self.live))
            })
            .await
    }
}

/// The error at the deadline, with the cause of the delay, if any.
pub(crate) fn out_of_time(name: &str, last_error: Option<&Error>) -> Error {
    match last_error {
        None => Error::new(ErrorKind::Deadline, format!("{name}: the deadline passed")),
        Some(last_error) => {
            let text = format!("{name}: no server answered before the deadline: {last_error}");
            let reason = last_error.reason();
            Error::new(ErrorKind::Unavailable, text)
                .with_reason(reason)
                .maybe_executed() // The reason is that of an earlier try.
                .caused_by(last_error.clone())
        }
    }
}

/// The server ends a slice by itself; the call's own limit only guards against one that does not.
pub(crate) const SLICE_ROOM: Duration = Duration::from_secs(30);
