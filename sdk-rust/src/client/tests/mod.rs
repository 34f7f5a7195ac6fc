//! Clients against a scripted server.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tonic::{Code, Status};

use super::*;
use crate::errors::ErrorKind;
use crate::options::Backoff;
use crate::proto;
use crate::proto::submit_outcome::Outcome as SubmitOutcome;
use crate::scripted::{ScriptedServer, endless, many, refusal, soon, status_message};
use crate::{Dep, TaskSpec};
use crate::{ListOptions, TaskFilter};

fn options(server: &ScriptedServer) -> ClientOptions {
    let millisecond = Duration::from_millis(1);
    ClientOptions {
        endpoint: server.endpoint(),
        backoff: Backoff { initial: millisecond, maximum: 5 * millisecond },
        ..ClientOptions::default()
    }
}

fn client_of(server: &ScriptedServer) -> Client {
    Client::new(options(server)).unwrap()
}

fn admitted(ids: impl IntoIterator<Item = u64>) -> proto::SubmitManyResponse {
    let admitted = |id| SubmitOutcome::Response(proto::SubmitResponse { id, ..Default::default() });
    let outcomes = ids.into_iter().map(|id| proto::SubmitOutcome { outcome: Some(admitted(id)) });
    proto::SubmitManyResponse { outcomes: outcomes.collect() }
}

fn refused(code: Code, reason: &str) -> proto::SubmitOutcome {
    let status = status_message(code, reason, "tasks[0].kind: refused");
    proto::SubmitOutcome { outcome: Some(SubmitOutcome::Error(status)) }
}

fn succeeded(id: u64, output: &'static [u8]) -> proto::TaskResult {
    proto::TaskResult {
        id,
        status: TaskStatus::Succeeded.number(),
        output: Some(output.into()),
        output_available: true,
        content_type: "application/json".to_owned(),
        ..Default::default()
    }
}

fn results(results: Vec<proto::TaskResult>) -> proto::TaskResults {
    proto::TaskResults { results, ..Default::default() }
}

/// The error of a call that fails until its deadline. The deadline doubles while it is too short
/// for even one try, so the machine's speed does not matter.
async fn error_at_deadline<T: std::fmt::Debug>(
    client: &Client,
    call: impl AsyncFn(Client) -> Result<T>,
) -> Error {
    let mut deadline = Duration::from_millis(50);
    loop {
        let error = soon(call(client.with_deadline(deadline))).await.unwrap_err();
        if !error.is_deadline() {
            return error;
        }
        deadline *= 2;
    }
}

async fn first_wait(server: &ScriptedServer) -> proto::WaitManyRequest {
    loop {
        if let Some(request) = server.requests("wait_many").into_iter().next() {
            return request;
        }
        tokio::task::yield_now().await;
    }
}

/// Neither another caller's task nor a backlog over several pools splits a call's tasks.
#[tokio::test]
async fn tasks_that_fit_one_request_are_sent_together() {
    for (pools, places) in [("aaaaaa", [1, 2, 3, 4, 5, 6]), ("bcdbcd", [1, 1, 1, 2, 2, 2])] {
        let server = ScriptedServer::start().await;
        for _ in 0..7 {
            server.reply("submit_many", Ok(admitted(1..=6)));
        }
        let client =
            Client::new(ClientOptions { max_tasks_per_batch: 6, ..options(&server) }).unwrap();
        let task = |pool: char| TaskSpec { pool: pool.into(), ..TaskSpec::of("k") };
        let both = futures_util::future::join(
            client.submit_task(task('a')),
            client.submit_tasks(pools.chars().map(task)),
        );
        let ids: Vec<u64> = soon(both).await.1.iter().flatten().map(TaskHandle::id).collect();
        assert_eq!(ids, places);
    }
}

/// Submits that begin together go out in one request, in order.
#[tokio::test]
async fn concurrent_submits_share_a_request() {
    let server = ScriptedServer::start().await;
    server.reply("submit_many", Ok(admitted(1..=20)));
    let client = client_of(&server);
    let submit = |number: u32| client.submit_task(TaskSpec::new("k", number));
    let handles = soon(futures_util::future::try_join_all((1..=20).map(submit))).await.unwrap();
    let ids: Vec<u64> = handles.iter().map(TaskHandle::id).collect();
    assert_eq!(ids, (1..=20).collect::<Vec<_>>());
    let requests = server.requests::<proto::SubmitManyRequest>("submit_many");
    assert_eq!(requests.len(), 1);
    assert_eq!(&requests[0].tasks[2].payload[..], b"3");
}

/// A task that names no trace context is given the present one, if the program wants that.
#[tokio::test]
async fn tasks_carry_the_trace_context() {
    let server = ScriptedServer::start().await;
    server.reply("submit_many", Ok(admitted([1, 2])));
    let present = || [("traceparent".to_owned(), "present".to_owned())].into();
    let traced =
        ClientOptions { trace_context: Some(std::sync::Arc::new(present)), ..options(&server) };
    let own = [("traceparent".to_owned(), "own".to_owned())].into();
    let tasks = [TaskSpec::of("a"), TaskSpec { trace_context: own, ..TaskSpec::of("b") }];
    soon(Client::new(traced).unwrap().submit_tasks(tasks)).await;
    let sent = server.requests::<proto::SubmitManyRequest>("submit_many").remove(0).tasks;
    let seen: Vec<&str> =
        sent.iter().map(|task| task.trace_context["traceparent"].as_str()).collect();
    assert_eq!(seen, ["present", "own"]);
}

/// The hook is called as a submission begins, when it can give its tasks a trace context, and as it
/// ends, however it does.
#[tokio::test]
async fn the_hook_sees_submissions_begin_and_end() {
    let server = ScriptedServer::start().await;
    server.reply("submit_many", Ok(admitted([1, 2])));
    let refusal = Status::new(Code::InvalidArgument, "no");
    server.reply::<proto::SubmitBatchResponse>("submit_batch", Err(refusal));
    let calls = std::sync::Arc::new(std::sync::Mutex::new(Vec::new()));
    let recorder = std::sync::Arc::clone(&calls);
    let hook: crate::OnSubmit = std::sync::Arc::new(move |submission| {
        submission.trace_context = Some([("traceparent".to_owned(), "span".to_owned())].into());
        let recorder = std::sync::Arc::clone(&recorder);
        Box::new(move |ended, error| {
            let seen = (ended.operation, ended.tasks.len(), ended.task_ids.clone());
            recorder.lock().unwrap().push((seen, error.map(Error::kind)));
        })
    });
    let client = Client::new(ClientOptions { on_submit: Some(hook), ..options(&server) }).unwrap();
    let own = [("traceparent".to_owned(), "own".to_owned())].into();
    let tasks = [TaskSpec::of("a"), TaskSpec { trace_context: own, ..TaskSpec::of("b") }];
    soon(client.submit_tasks(tasks.clone())).await;
    soon(client.submit_tasks_atomically(tasks)).await.unwrap_err();
    let sent = server.requests::<proto::SubmitManyRequest>("submit_many").remove(0).tasks;
    let seen: Vec<&str> =
        sent.iter().map(|task| task.trace_context["traceparent"].as_str()).collect();
    assert_eq!(seen, ["span", "own"]);
    let refused = Some(ErrorKind::InvalidRequest);
    assert_eq!(
        *calls.lock().unwrap(),
        [(("submit_many", 2, vec![1, 2]), None), (("submit_batch", 2, vec![]), refused)]
    );
}

/// However often a server says that it does not lead, or not for long, it is asked again soon.
#[test]
fn a_standby_is_asked_again_soon() {
    for reason in [ErrorReason::NotLeader, ErrorReason::Stopping] {
        let mut delays = crate::transport::calls::Delays::new(&ClientOptions::default());
        let error = Error::of(reason, "no");
        let longest = (0..100).map(|_| delays.next(Some(&error))).max();
        assert!(longest.unwrap() <= Duration::from_millis(200));
        let longest = (0..100).map(|_| delays.next(None)).max();
        assert!(longest.unwrap() > Duration::from_millis(200));
    }
}

/// Requests are bounded by count and by half a message.
#[tokio::test]
async fn requests_are_split_by_count_and_size() {
    let server = ScriptedServer::start().await;
    for _ in 0..3 {
        server.reply("submit_many", Ok(admitted(1..=2)));
    }
    let bounded = ClientOptions {
        max_tasks_per_batch: 2,
        max_message_bytes: 1024 * 1024,
        ..options(&server)
    };
    let client = Client::new(bounded).unwrap();
    let sizes = [10, 10, 400_000, 400_000];
    let tasks = sizes.map(|size| TaskSpec::new("k", vec![0u8; size]));
    let outcomes = soon(client.submit_tasks(tasks)).await;
    assert!(outcomes.iter().all(Result::is_ok));
    let requests = server.requests::<proto::SubmitManyRequest>("submit_many");
    let mut counts: Vec<_> = requests.iter().map(|request| request.tasks.len()).collect();
    counts.sort_unstable(); // Two are in flight at once.
    assert_eq!(counts, [1, 1, 2]);
    let huge = client.submit_task(TaskSpec::new("k", vec![0u8; 1024 * 1024])).await.unwrap_err();
    assert_eq!(huge.reason(), Some(ErrorReason::TooLarge));
}

/// Each task has an outcome of its own, whose message does not mention the shared request.
#[tokio::test]
async fn outcomes_are_each_callers_own() {
    let server = ScriptedServer::start().await;
    let mut answer = admitted([1, 2]);
    answer.outcomes[0] = refused(Code::InvalidArgument, "INVALID_FIELD");
    server.reply("submit_many", Ok(answer));
    let outcomes = soon(client_of(&server).submit_tasks(["a", "b"].map(TaskSpec::of))).await;
    let error = outcomes[0].as_ref().unwrap_err();
    assert_eq!(error.reason(), Some(ErrorReason::InvalidField));
    assert_eq!((error.message(), error.details()["field"].as_str()), ("kind: refused", "kind"));
    assert_eq!(outcomes[1].as_ref().unwrap().id(), 2);
}

/// A lost request is sent again for tasks with a key; the others' outcome is unknown.
#[tokio::test]
async fn lost_requests_are_repeated_for_keyed_tasks() {
    let server = ScriptedServer::start().await;
    server.reply::<proto::SubmitManyResponse>("submit_many", Err(Status::unavailable("lost")));
    server.reply("submit_many", Ok(admitted([7])));
    let client = client_of(&server);
    let tasks = [TaskSpec::of("a").key("k"), TaskSpec::of("b")];
    let outcomes = soon(client.submit_tasks(tasks)).await;
    assert_eq!(outcomes[0].as_ref().unwrap().id(), 7);
    assert_eq!(outcomes[1].as_ref().unwrap_err().kind(), ErrorKind::Unavailable);
}

/// A standby's refusal says nothing about an earlier try whose answer was lost.
#[tokio::test]
async fn a_refused_retry_leaves_the_outcome_unknown() {
    let server = ScriptedServer::start().await;
    server.reply::<proto::CancelResponse>("cancel", Err(Status::unavailable("lost")));
    for _ in 0..500 {
        let refused = Err(refusal(Code::Unavailable, "NOT_LEADER"));
        server.reply::<proto::CancelResponse>("cancel", refused);
    }
    let client = client_of(&server).with_deadline(Duration::from_millis(100));
    assert_eq!(soon(client.cancel(1)).await.unwrap_err().executed(), None);
}

/// The task may exist, unless the earlier try was refused too.
#[tokio::test]
async fn a_final_refusal_reports_a_lost_try() {
    for (reason, expected) in [("STORE_UNAVAILABLE", Some("unknown")), ("NOT_LEADER", None)] {
        let server = ScriptedServer::start().await;
        for status in [refusal(Code::Unavailable, reason), Status::unauthenticated("revoked")] {
            server.reply::<proto::SubmitManyResponse>("submit_many", Err(status.clone()));
            server.reply::<proto::CancelResponse>("cancel", Err(status));
        }
        let client = client_of(&server);
        let batched = soon(client.submit_tasks([TaskSpec::of("a").key("k")])).await.remove(0);
        for error in [batched.unwrap_err(), soon(client.cancel(1)).await.unwrap_err()] {
            assert_eq!(error.kind(), ErrorKind::Unauthenticated);
            assert_eq!(error.details().get("executed").map(String::as_str), expected);
        }
    }
}

/// The key would otherwise be logged as the name of a missing file.
#[tokio::test]
async fn pem_contents_are_refused_without_quoting_them() {
    let (cert, key) = (Some("c.pem".into()), Some("-----BEGIN secret".into()));
    let tls = Some(crate::options::TlsOptions { ca: None, cert, key });
    let made = Client::new(ClientOptions { tls, ..ClientOptions::default() });
    assert!(made.is_err_and(|error| !error.message().contains("secret")));
}

/// What a standby refused was not executed, so it is sent again whatever it is.
#[tokio::test]
async fn refusals_by_standbys_are_repeated() {
    let server = ScriptedServer::start().await;
    for reason in ["NOT_LEADER", "STOPPING"] {
        let refused = Err(refusal(Code::Unavailable, reason));
        server.reply::<proto::SubmitManyResponse>("submit_many", refused);
    }
    server.reply("submit_many", Ok(admitted([7])));
    server.reply::<proto::RetryResponse>("retry", Err(refusal(Code::Unavailable, "NOT_LEADER")));
    server.reply("retry", Ok(proto::RetryResponse { retried: true }));
    let client = client_of(&server);
    assert_eq!(soon(client.submit_task(TaskSpec::of("a"))).await.unwrap().id(), 7);
    assert!(soon(client.retry(7)).await.unwrap());
    server.reply::<proto::RetryResponse>("retry", Err(Status::unavailable("lost")));
    assert!(soon(client.retry(7)).await.unwrap_err().is_unavailable());
}

/// A task for a full pool is sent again alone, by a call that waits for room.
#[tokio::test]
async fn tasks_for_full_pools_are_parked() {
    let server = ScriptedServer::start().await;
    let full = refused(Code::ResourceExhausted, "QUEUE_FULL");
    server.reply("submit_many", Ok(proto::SubmitManyResponse { outcomes: vec![full] }));
    server.reply("submit", Ok(proto::SubmitResponse { id: 5, ..Default::default() }));
    assert_eq!(soon(client_of(&server).submit_task(TaskSpec::of("a"))).await.unwrap().id(), 5);
    let parked = server.requests::<proto::SubmitRequest>("submit");
    assert_eq!(parked[0].task.as_ref().unwrap().kind, "a");
}

/// On a server without shared requests each task goes out alone (v3).
#[tokio::test]
async fn old_servers_get_single_submits_and_waits() {
    let server = ScriptedServer::start().await;
    for id in [1, 2] {
        server.reply("submit", Ok(proto::SubmitResponse { id, ..Default::default() }));
        server.reply("wait", Ok(succeeded(id, b"1")));
    }
    let client = client_of(&server);
    let handle = soon(client.submit_task(TaskSpec::of("a"))).await.unwrap();
    soon(client.submit_task(TaskSpec::of("b"))).await.unwrap();
    assert_eq!(soon(handle.result::<u32>()).await.unwrap(), 1);
    let detail = soon(client.detail(1)).await.unwrap_err();
    assert_eq!(detail.kind(), ErrorKind::Unsupported);
}

/// A call ends at its deadline, and reports the cause of the delay.
#[tokio::test]
async fn calls_end_at_their_deadline() {
    // A connected socket's port refuses connections, and no other test can take it.
    let server = ScriptedServer::start().await;
    let socket = tokio::net::TcpStream::connect(server.address).await.unwrap();
    let away = ClientOptions {
        endpoint: socket.local_addr().unwrap().to_string(),
        backoff: Backoff { initial: Duration::from_millis(1), ..Backoff::default() },
        ..ClientOptions::default()
    };
    let client = Client::new(away).unwrap();
    for error in [
        error_at_deadline(&client, async |client| client.get(1).await).await,
        error_at_deadline(&client, async |client| client.submit_task(TaskSpec::of("a")).await)
            .await,
    ] {
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(error.message().contains("cannot connect"), "{error}");
    }
}

/// Waits that begin together share a stream; each gets its own result.
#[tokio::test]
async fn concurrent_waits_share_a_stream() {
    let server = ScriptedServer::start().await;
    let answers = (1..=3).map(|id| succeeded(id, b"7")).collect();
    server.reply("wait_many", Ok(endless(vec![results(answers)])));
    let client = client_of(&server);
    let all = soon(client.wait_many([3, 1, 2])).await.unwrap();
    assert_eq!(all.iter().map(|result| result.id).collect::<Vec<_>>(), [3, 1, 2]);
    let asked = server.requests::<proto::WaitManyRequest>("wait_many");
    assert_eq!(asked.len(), 1);
    assert_eq!(asked[0].ids.iter().copied().collect::<BTreeSet<_>>(), BTreeSet::from([1, 2, 3]));
}

/// The task may have been redriven while that answer was in flight.
#[tokio::test]
async fn waits_ignore_a_failure_that_was_asked_for_earlier() {
    let server = ScriptedServer::start().await;
    let [first, second] = [TaskStatus::Failed, TaskStatus::Succeeded].map(|status| {
        let result = proto::TaskResult { id: 1, status: status.number(), ..Default::default() };
        gated_wait(&server, results(vec![result]))
    });
    let client = client_of(&server);
    let early = client.waits.begin(1).unwrap();
    soon(first_wait(&server)).await;
    let late = client.waits.begin(1).unwrap();
    first.cancel();
    assert_eq!(soon(early.result()).await.unwrap().status, TaskStatus::Failed);
    second.cancel();
    assert_eq!(soon(late.result()).await.unwrap().status, TaskStatus::Succeeded);
}

/// The later wait's own request may be sent, or sent again, only after the delete.
#[tokio::test]
async fn waits_get_the_end_of_a_task_that_an_earlier_waiter_deletes() {
    for end in [TaskStatus::Succeeded, TaskStatus::Failed] {
        let server = ScriptedServer::start().await;
        let result = proto::TaskResult { id: 1, status: end.number(), ..Default::default() };
        let errors = vec![proto::WaitError {
            task: Some(write_ref(TaskRef::Id(1))),
            status: Some(status_message(Code::NotFound, "TASK_UNKNOWN", "no such task")),
        }];
        let first = gated_wait(&server, results(vec![result]));
        let second = gated_wait(&server, proto::TaskResults { errors, ..Default::default() });
        let client = client_of(&server);
        let early = client.waits.begin(1).unwrap();
        soon(first_wait(&server)).await;
        let late = client.waits.begin(1).unwrap();
        first.cancel();
        soon(early.result()).await.unwrap();
        second.cancel();
        assert_eq!(soon(late.result()).await.unwrap().status, end);
    }
}

/// Scripts a wait that is answered once the returned token is cancelled.
fn gated_wait(
    server: &ScriptedServer,
    answer: proto::TaskResults,
) -> tokio_util::sync::CancellationToken {
    let gate = tokio_util::sync::CancellationToken::new();
    let opened = gate.clone().cancelled_owned();
    let answers = futures_util::stream::once(async move {
        opened.await;
        Ok::<_, Status>(answer)
    });
    server.reply("wait_many", Ok(futures_util::StreamExt::boxed(answers)));
    gate
}

/// A stream that breaks is opened again for what is unanswered; waits survive a failover.
#[tokio::test]
async fn waits_go_on_after_a_break() {
    let server = ScriptedServer::start().await;
    let first = many(vec![results(vec![succeeded(1, b"1")])], Some(Status::unavailable("cut")));
    server.reply("wait_many", Ok(first));
    server.reply("wait_many", Ok(endless(vec![results(vec![succeeded(2, b"2")])])));
    let client = client_of(&server);
    assert_eq!(soon(client.wait_many([1, 2])).await.unwrap().len(), 2);
    let asked = server.requests::<proto::WaitManyRequest>("wait_many");
    assert_eq!(asked[1].ids, [2]);
}

/// A task that does not exist is an error of its own, whoever else waits on the stream.
#[tokio::test]
async fn waits_for_unknown_tasks_fail_alone() {
    let server = ScriptedServer::start().await;
    let error = proto::WaitError {
        task: Some(write_ref(TaskRef::Id(1))),
        status: Some(status_message(Code::NotFound, "TASK_UNKNOWN", "no such task")),
    };
    let message = proto::TaskResults {
        results: vec![succeeded(2, b"2")],
        errors: vec![error],
        ..Default::default()
    };
    server.reply("wait_many", Ok(endless(vec![message])));
    let client = client_of(&server);
    let (unknown, known) = soon(async { tokio::join!(client.wait(1), client.wait(2)) }).await;
    assert_eq!(unknown.unwrap_err().reason(), Some(ErrorReason::TaskUnknown));
    assert_eq!(known.unwrap().id, 2);
}

/// A result is the decoded output, or an error that says what is wrong with it.
#[tokio::test]
async fn results_are_decoded_or_say_why_not() {
    let server = ScriptedServer::start().await;
    let failed = proto::TaskResult {
        id: 2,
        status: TaskStatus::DeadLettered.number(),
        message: "no flour".to_owned(),
        ..Default::default()
    };
    let lost = proto::TaskResult { output: None, output_available: false, ..succeeded(3, b"") };
    let answers = vec![succeeded(1, b"[1,2]"), failed, lost];
    server.reply("wait_many", Ok(endless(vec![results(answers)])));
    let client = client_of(&server);
    let all = soon(client.wait_many([1, 2, 3])).await.unwrap();
    assert_eq!(client.decode::<Vec<u32>>(&all[0]).unwrap(), [1, 2]);
    assert_eq!(client.decode::<String>(&all[0]).unwrap_err().kind(), ErrorKind::Payload);
    let failure = client.decode::<u32>(&all[1]).unwrap_err();
    assert_eq!(failure.task_failure().unwrap().status, TaskStatus::DeadLettered);
    assert_eq!(failure.message(), "task 2 dead_lettered: no flour");
    let gone = client.decode::<u32>(&all[2]).unwrap_err();
    assert_eq!(gone.kind(), ErrorKind::OutputUnavailable);
}

/// Every target gets a long turn for a distant server's answer, within four streams.
#[tokio::test]
async fn steady_waits_leave_a_stream_open() {
    let server = ScriptedServer::start().await;
    let client = client_of(&server);
    let mut last_asked = std::collections::BTreeMap::new();
    for id in 1..=70_u64 {
        server.reply("wait_many", Ok(endless::<proto::TaskResults>(Vec::new())));
        let client = client.clone();
        tokio::spawn(async move { client.wait(id).await });
        let asked = soon(first_wait(&server)).await.ids;
        last_asked.extend(asked.into_iter().map(|target| (target, id)));
        assert!(last_asked.values().collect::<std::collections::HashSet<_>>().len() <= 4);
    }
    assert!(last_asked.values().take(40).all(|last| *last <= 55));
}

/// A wait by key finds the id first; a wait that takes too long says so.
#[tokio::test]
async fn waits_take_keys_and_timeouts() {
    let server = ScriptedServer::start().await;
    server.reply::<proto::TaskInfo>("get", Err(Status::unavailable("failover")));
    let info =
        proto::TaskInfo { id: 9, status: TaskStatus::Running.number(), ..Default::default() };
    server.reply("get", Ok(info));
    server.reply("wait_many", Ok(endless::<proto::TaskResults>(Vec::new())));
    let client = client_of(&server);
    let hour = Duration::from_secs(3600);
    let waiting = tokio::spawn(async move { client.wait_within("the-key", hour).await });
    assert_eq!(soon(first_wait(&server)).await.ids, [9]);
    tokio::time::pause();
    tokio::time::advance(hour).await;
    assert_eq!(soon(waiting).await.unwrap().unwrap_err().reason(), Some(ErrorReason::WaitTimeout));
}

/// A proxy may keep the stream of a dead server open, and answer the pings itself.
#[tokio::test]
async fn a_wait_without_any_answer_is_made_again() {
    let server = ScriptedServer::start().await;
    let has_come = server.withhold("wait_many");
    let status = TaskStatus::Succeeded.number();
    let result = proto::TaskResult { id: 1, status, ..Default::default() };
    server.reply("wait_many", Ok(endless(vec![results(vec![result])])));
    let client = client_of(&server);
    let waiting = tokio::spawn(async move { client.wait(1).await });
    soon(has_come.cancelled()).await;
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(91)).await;
    tokio::time::resume();
    assert_eq!(soon(waiting).await.unwrap().unwrap().id, 1);
}

/// A timeout of zero returns the result of an ended task, and fails for a live one.
#[tokio::test]
async fn a_zero_timeout_polls() {
    for status in [TaskStatus::Succeeded, TaskStatus::Running] {
        let server = ScriptedServer::start().await;
        let (has_ended, status) = (status.is_terminal(), status.number());
        server.reply("get", Ok(proto::TaskInfo { id: 1, status, ..Default::default() }));
        let result = proto::TaskResult { id: 1, status, ..Default::default() };
        let answers = if has_ended { vec![results(vec![result])] } else { Vec::new() };
        server.reply("wait_many", Ok(endless(answers)));
        let outcome = soon(client_of(&server).wait_within(1, Duration::ZERO)).await;
        let expected = if has_ended { Ok(1) } else { Err(Some(ErrorReason::WaitTimeout)) };
        assert_eq!(outcome.map(|result| result.id).map_err(|error| error.reason()), expected);
    }
}

fn event(id: u64, cursor: &'static [u8]) -> proto::StatusEvent {
    let status = TaskStatus::Succeeded.number();
    proto::StatusEvent { id, status, cursor: cursor.into(), ..Default::default() }
}

/// A watch resumes from the cursor of the last event or bookmark that was read.
#[tokio::test]
async fn a_watch_resumes_from_the_last_cursor() {
    let server = ScriptedServer::start().await;
    let batch = proto::StatusEvents {
        events: vec![event(1, b"a"), event(2, b"b")],
        cursor: (&b"c"[..]).into(),
    };
    server.reply("watch_batches", Ok(many(vec![batch], Some(Status::unavailable("cut")))));
    let second = proto::StatusEvents { events: vec![event(3, b"d")], ..Default::default() };
    server.reply("watch_batches", Ok(many(vec![second], None)));
    let slow = Err(refusal(Code::DataLoss, "WATCH_TOO_SLOW"));
    server.reply::<crate::scripted::Many<proto::StatusEvents>>("watch_batches", slow);
    let lost = Err(refusal(Code::DataLoss, "CURSOR_UNKNOWN"));
    server.reply::<crate::scripted::Many<proto::StatusEvents>>("watch_batches", lost);
    let mut watch = client_of(&server).watch(WatchOptions::default());
    for id in [1, 2, 3] {
        assert_eq!(soon(watch.next()).await.unwrap().unwrap().id, id);
    }
    let end = soon(watch.next()).await.unwrap().unwrap_err();
    assert_eq!(end.reason(), Some(ErrorReason::CursorUnknown));
    assert!(soon(watch.next()).await.is_none());
    let asked = server.requests::<proto::WatchRequest>("watch_batches");
    let cursors: Vec<&[u8]> = asked.iter().map(|request| &request.after_cursor[..]).collect();
    assert_eq!(cursors, [&b""[..], b"c", b"d", b"d"]);
    assert!(asked.iter().all(|request| request.bookmarks));
}

/// RR-26: a stream without even bookmarks is reopened from its cursor.
#[tokio::test]
async fn a_silent_watch_resumes() {
    let server = ScriptedServer::start().await;
    for event in [event(1, b"a"), event(2, b"b")] {
        let batch = proto::StatusEvents { events: vec![event], ..Default::default() };
        server.reply("watch_batches", Ok(endless(vec![batch])));
    }
    let mut watch = client_of(&server).watch(WatchOptions::default());
    assert_eq!(soon(watch.next()).await.unwrap().unwrap().id, 1);
    assert!(futures_util::FutureExt::now_or_never(watch.next()).is_none());
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(30)).await;
    tokio::time::resume();
    assert_eq!(soon(watch.next()).await.unwrap().unwrap().id, 2);
    assert_eq!(server.requests::<proto::WatchRequest>("watch_batches")[1].after_cursor, "a");
}

/// Collects this thread's warnings until the guard is dropped.
fn capture_warnings() -> (std::sync::mpsc::Receiver<String>, impl Sized) {
    let (sender, warnings) = std::sync::mpsc::channel();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::WARN)
        .fmt_fields(tracing_subscriber::fmt::format::debug_fn(move |_, _, value| {
            sender.send(format!("{value:?}")).map_err(|_| std::fmt::Error)
        }))
        .with_writer(std::io::sink);
    // With only one subscriber, a test on another thread could disable the shared call site.
    let second = tracing::Dispatch::new(tracing_subscriber::registry());
    (warnings, (tracing::subscriber::set_default(subscriber.finish()), second))
}

#[tokio::test]
async fn a_bulk_change_warns_of_an_empty_filter() {
    let (warnings, _guard) = capture_warnings();
    let server = ScriptedServer::start().await;
    for (keys, expected) in [(vec![], 1), (vec!["k".to_owned()], 0)] {
        server.reply("bulk", Ok(proto::BulkResponse::default()));
        let wanted = TaskFilter { keys, ..TaskFilter::default() }.into();
        let (client, all) = (client_of(&server), crate::BulkOptions::default());
        soon(client.bulk_change(crate::BulkChange::Cancel, &wanted, all)).await.unwrap();
        assert_eq!(
            warnings.try_iter().filter(|text| text.contains("every task")).count(),
            expected
        );
    }
}

/// A listing goes on over short and empty pages until the server says that it was the last.
/// It warns once of a shard that they lack.
#[tokio::test]
async fn listings_read_all_pages() {
    let (warnings, _guard) = capture_warnings();
    let server = ScriptedServer::start().await;
    let status = TaskStatus::Ready.number();
    let task = |id| proto::TaskInfo { id, status, ..Default::default() };
    for (tasks, next_after) in [(vec![task(1)], 1), (vec![], 5), (vec![task(6)], 0)] {
        let unavailable_shards = vec!["north".to_owned()];
        let page = proto::ListTasksResponse {
            by_sequence: false,
            tasks,
            next_after,
            unavailable_shards,
            searched: false,
        };
        server.reply("list_tasks", Ok(page));
    }
    let wanted = TaskFilter { kinds: vec!["k".to_owned()], ..TaskFilter::default() };
    let options = ListOptions { page_size: 2, ..ListOptions::default() };
    let mut pages = client_of(&server).search(&wanted.into(), options);
    assert_eq!(soon(pages.next()).await.unwrap().unwrap().id, 1);
    assert_eq!(soon(pages.next()).await.unwrap().unwrap().id, 6);
    assert!(soon(pages.next()).await.is_none());
    assert!(pages.unavailable_shards().contains("north"));
    assert_eq!(warnings.try_iter().filter(|text| text.contains("north")).count(), 1);
    let asked = server.requests::<proto::ListTasksRequest>("list_tasks");
    assert_eq!(asked.iter().map(|page| page.after).collect::<Vec<_>>(), [0, 1, 5]);
    assert!(asked.iter().all(|page| page.limit == 2 && page.kinds == ["k"]));
}

/// A listing sends the conditions of protocol 8, so an older server cannot ignore them.
#[tokio::test]
async fn an_older_server_refuses_newer_conditions() {
    let server = ScriptedServer::start().await;
    let (client, all) = (client_of(&server), crate::TaskSearch::default);
    for (wanted, field) in [
        (all().without_tenant(), "without_tenant"),
        (all().excluded_shards(["north"]), "excluded_shards"),
    ] {
        let found = client.search(&wanted, ListOptions::default());
        let error = soon(found.collect()).await.unwrap_err();
        assert!(error.is_unsupported() && error.to_string().contains(field), "{error}");
    }
}

/// Closing ends what is under way, for all clones.
#[tokio::test]
async fn closing_ends_everything() {
    let server = ScriptedServer::start().await;
    server.reply("wait_many", Ok(endless::<proto::TaskResults>(Vec::new())));
    let client = client_of(&server);
    let clone = client.clone();
    let waiting = tokio::spawn(async move { clone.wait(1).await });
    soon(first_wait(&server)).await;
    client.close();
    assert_eq!(soon(waiting).await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    let after = soon(client.submit_task(TaskSpec::of("a"))).await.unwrap_err();
    assert_eq!(after.kind(), ErrorKind::Closed);
}

/// A submit that is given up before it went out is not sent.
#[tokio::test]
async fn dropped_submits_are_not_sent() {
    let server = ScriptedServer::start().await;
    server.reply("submit_many", Ok(admitted([2])));
    let client = client_of(&server);
    let mut dropped = Box::pin(client.submit_task(TaskSpec::of("dropped")));
    assert!(futures_util::poll!(dropped.as_mut()).is_pending());
    drop(dropped);
    assert_eq!(soon(client.submit_task(TaskSpec::of("kept"))).await.unwrap().id(), 2);
    let tasks = server.requests::<proto::SubmitManyRequest>("submit_many").remove(0).tasks;
    assert_eq!(tasks.iter().map(|task| task.kind.as_str()).collect::<Vec<_>>(), ["kept"]);
}

/// A broken connection is reopened for the next call, which is not affected.
#[tokio::test]
async fn broken_connections_are_made_anew() {
    // On a runtime of its own, which takes the connections with it.
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let server = runtime.spawn(ScriptedServer::start()).await.unwrap();
    server.reply("cancel", Ok(proto::CancelResponse { cancelled: true, ..Default::default() }));
    let client = client_of(&server);
    assert!(soon(client.cancel(1)).await.unwrap());
    soon(tokio::task::spawn_blocking(|| drop(runtime))).await.unwrap();
    let error = error_at_deadline(&client, async |client| client.cancel(1).await).await;
    assert!(error.is_unavailable(), "{error}");
    let again = ScriptedServer::start_at(server.address).await;
    again.reply("cancel", Ok(proto::CancelResponse { cancelled: true, ..Default::default() }));
    assert!(soon(client.cancel(1)).await.unwrap());
}

/// The client survives the end of a runtime; its unsent requests and connections do not.
#[test]
fn a_client_outlives_the_runtimes_it_is_used_on() {
    let home = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let server = home.block_on(ScriptedServer::start());
    server.reply("cancel", Ok(proto::CancelResponse { cancelled: true, ..Default::default() }));
    server.reply("cancel", Ok(proto::CancelResponse { cancelled: true, ..Default::default() }));
    server.reply("submit_many", Ok(admitted([2])));
    server.reply("wait_many", Ok(many(vec![results(vec![succeeded(1, b"1")])], None)));
    let client = client_of(&server);
    let brief = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    brief.block_on(async {
        assert!(soon(client.cancel(1)).await.unwrap());
        let mut submit = Box::pin(client.submit_task(TaskSpec::of("lost")));
        assert!(futures_util::poll!(submit.as_mut()).is_pending());
        let mut wait = Box::pin(client.wait(1));
        assert!(futures_util::poll!(wait.as_mut()).is_pending());
    });
    drop(brief);
    home.block_on(async {
        assert!(soon(client.cancel(1)).await.unwrap());
        assert_eq!(soon(client.submit_task(TaskSpec::of("kept"))).await.unwrap().id(), 2);
        assert_eq!(soon(client.wait(1)).await.unwrap().id, 1);
    });
}

/// A wait goes on when the runtime ends that has opened its shared stream, or was about to.
#[test]
fn a_wait_outlives_the_runtime_of_its_stream() {
    let home = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    for is_open in [true, false] {
        let server = home.block_on(ScriptedServer::start());
        let client = client_of(&server);
        let brief = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (mut first, mut second) = (Box::pin(client.wait(1)), Box::pin(client.wait(2)));
        brief.block_on(async { assert!(futures_util::poll!(first.as_mut()).is_pending()) });
        home.block_on(async { assert!(futures_util::poll!(second.as_mut()).is_pending()) });
        if is_open {
            server.reply("wait_many", Ok(endless(vec![results(vec![succeeded(1, b"1")])])));
            brief.block_on(soon(first)).unwrap();
        }
        server.reply("wait_many", Ok(endless(vec![results(vec![succeeded(2, b"2")])])));
        drop(brief);
        assert_eq!(home.block_on(soon(second)).unwrap().id, 2);
    }
}

/// A submit goes on when the runtime ends that was about to send its request.
#[test]
fn a_submit_outlives_the_runtime_that_scheduled_it() {
    let home = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let brief = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let server = home.block_on(ScriptedServer::start());
    server.reply("submit_many", Ok(admitted([2])));
    let client = client_of(&server);
    let submit = || Box::pin(client.submit_task(TaskSpec::of("k")));
    let mut kept = submit();
    brief.block_on(async { assert!(futures_util::poll!(submit()).is_pending()) });
    home.block_on(async { assert!(futures_util::poll!(kept.as_mut()).is_pending()) });
    drop(brief);
    assert_eq!(home.block_on(soon(kept)).unwrap().id(), 2);
}

/// A request that ends with its runtime is a lost one: only tasks with a key are sent again.
#[test]
fn a_submit_outlives_the_runtime_of_its_request() {
    let home = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let brief = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let silent = brief.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = silent.local_addr().unwrap();
    let away = ClientOptions { endpoint: address.to_string(), ..ClientOptions::default() };
    let client = Client::new(away).unwrap();
    let submit = |key: &str| Box::pin(client.submit_task(TaskSpec::of("k").key(key.to_owned())));
    let (mut keyed, mut keyless) = (submit("key"), submit(""));
    brief.block_on(async { assert!(futures_util::poll!(submit("")).is_pending()) });
    home.block_on(async {
        assert!(futures_util::poll!(keyed.as_mut()).is_pending());
        assert!(futures_util::poll!(keyless.as_mut()).is_pending());
    });
    let accepted = brief.block_on(soon(silent.accept())).unwrap();
    drop((brief, accepted, silent));
    let server = home.block_on(ScriptedServer::start_at(address));
    server.reply("submit_many", Ok(admitted([2])));
    let error = home.block_on(soon(keyless)).unwrap_err();
    assert_eq!((error.kind(), error.executed()), (ErrorKind::Unavailable, None));
    assert_eq!(home.block_on(soon(keyed)).unwrap().id(), 2);
}

/// A dial that was interrupted by the end of its runtime is restarted on the next one.
#[test]
fn a_dial_ends_with_its_runtime() {
    let home = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let brief = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (client, address) = brief.block_on(async {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = silent.local_addr().unwrap();
        let away = ClientOptions { endpoint: address.to_string(), ..ClientOptions::default() };
        let client = Client::new(away).unwrap();
        let hears = async {
            let mut preface = [0; 24];
            silent.accept().await.unwrap().0.read_exact(&mut preface).await.unwrap();
        };
        tokio::select! {
            biased;
            answer = client.cancel(1) => panic!("{answer:?}"),
            () = soon(hears) => {}
        }
        (client, address)
    });
    drop(brief);
    let server = home.block_on(ScriptedServer::start_at(address));
    server.reply("cancel", Ok(proto::CancelResponse { cancelled: true, ..Default::default() }));
    assert!(home.block_on(soon(client.cancel(1))).unwrap());
}

/// All callers whose deadline has passed get the same error, not only the first.
#[tokio::test]
async fn submits_without_an_answer_run_out_of_time() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = silent.local_addr().unwrap().to_string();
    let away = ClientOptions { endpoint, connect_timeout: FOREVER, ..ClientOptions::default() };
    let client = Client::new(away).unwrap().with_deadline(Duration::from_millis(30));
    for kind in ["first", "second", "third"] {
        let error = soon(client.submit_task(TaskSpec::of(kind))).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Deadline);
    }
}

/// The maximum duration means no limit, and no duration overflows an instant.
#[tokio::test]
async fn times_may_be_as_long_as_there_are() {
    let server = ScriptedServer::start().await;
    server.reply("list_tasks", Ok(proto::ListTasksResponse::default()));
    server.reply("wait_many", Ok(many(vec![results(vec![succeeded(1, b"1")])], None)));
    let longest = Duration::MAX;
    let client =
        Client::new(ClientOptions { deadline: longest, max_wait: longest, ..options(&server) });
    let client = client.unwrap();
    let mut pages = client.search(&crate::TaskSearch::default(), ListOptions::default());
    assert!(soon(pages.next()).await.is_none());
    assert_eq!(soon(client.wait_within(1, longest)).await.unwrap().id, 1);
}

/// Any task reference can name a dependency.
#[tokio::test]
async fn handles_name_their_tasks() {
    let server = ScriptedServer::start().await;
    server.reply("submit_many", Ok(admitted([4])));
    let handle = soon(client_of(&server).submit_task(TaskSpec::of("a").key("k"))).await.unwrap();
    assert_eq!(Dep::from(&handle), Dep::from(4));
    assert_eq!((handle.key(), handle.duplicate()), ("k", false));
    assert_eq!(format!("{handle:?}"), r#"TaskHandle { id: 4, key: "k", duplicate: false, .. }"#);
}

mod failures;
mod sequences;

#[tokio::test]
async fn waits_out_an_outbox_and_notices_an_ignored_search() {
    let server = ScriptedServer::start().await;
    for id in [0, 7] {
        server.reply("get", Ok(proto::TaskInfo { id, status: 1, ..Default::default() }));
    }
    server.reply("list_tasks", Ok(proto::ListTasksResponse::default()));
    let client = client_of(&server);
    assert_eq!(soon(client.id_of("k".to_owned())).await.unwrap(), 7);
    let found = client.search(&crate::TaskSearch::default().text("x"), ListOptions::default());
    assert!(soon(found.collect()).await.unwrap_err().is_unsupported());
}
