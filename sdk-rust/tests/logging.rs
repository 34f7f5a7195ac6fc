//! What the process prints and what an attempt's log stores, with the subscribers that users install.

#![allow(clippy::unwrap_used)]

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use cronoq::testing::{FakeAttempt, TestServer, run_handler};
use cronoq::{
    Attempt, Client, ClientOptions, HandlerError, RetryPolicy, TaskSpec, Worker, WorkerOptions,
};
use tracing_subscriber::fmt::format::debug_fn;
use tracing_subscriber::prelude::*;

async fn start_server() -> TestServer {
    let beside = concat!(env!("CARGO_MANIFEST_DIR"), "/../.venv/bin/cronoq-server");
    let program = std::env::var("CRONOQ_SERVER").unwrap_or(beside.to_owned());
    TestServer::start_program(program).await.unwrap()
}

async fn log_in(_attempt: Attempt, (): ()) -> Result<(), HandlerError> {
    tracing::info!(password = "hunter2", "logging in");
    Ok(())
}

#[tokio::test]
async fn the_writer_stores_redacted_lines() {
    let redact = debug_fn(|writer, field, value| match field.name() {
        "password" => write!(writer, "\x1b[3mpassword\x1b[0m=***"),
        _ => write!(writer, "{value:?}"),
    });
    let _default = tracing_subscriber::fmt()
        .without_time()
        .with_target(false)
        .fmt_fields(redact.delimited(" "))
        .with_writer(std::io::sink.and(cronoq::log_writer()))
        .set_default();
    let outcome = run_handler(log_in, FakeAttempt::default()).await.unwrap();
    assert_eq!(outcome.lines, ["INFO logging in password=***"]);
}

#[tokio::test]
async fn the_writer_stores_lines_without_colours() {
    // docs: writer
    use tracing_subscriber::fmt::writer::MakeWriterExt;

    tracing_subscriber::fmt().with_writer(std::io::stderr.and(cronoq::log_writer())).init();
    // docs: end
    let outcome = run_handler(log_in, FakeAttempt::default()).await.unwrap();
    assert!(outcome.lines[0].contains("logging in") && !outcome.lines[0].contains('\x1b'));
}

/// Runs itself as a child process, whose worker meets a listener that closes every connection.
#[tokio::test]
async fn the_layer_alone_does_not_silence_the_process() {
    const ENDPOINT: &str = "LOGGING_TEST_ENDPOINT";
    if let Ok(endpoint) = std::env::var(ENDPOINT) {
        tracing_subscriber::registry().with(cronoq::log_layer()).init();
        let mut worker = Worker::new(WorkerOptions { endpoint, ..Default::default() }).unwrap();
        worker.handler("log-in", log_in).unwrap().start().unwrap();
        tokio::time::sleep(Duration::from_secs(60)).await; // The parent ends it sooner.
        return;
    }
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "the_layer_alone_does_not_silence_the_process"])
        .env(ENDPOINT, listener.local_addr().unwrap().to_string())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    std::thread::spawn(move || listener.incoming().for_each(drop));
    let mut line = String::new();
    BufReader::new(child.stderr.take().unwrap()).read_line(&mut line).unwrap();
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(line.starts_with("cronoq: cannot reach"), "{line}");
}

#[tokio::test]
async fn only_the_failure_that_ends_a_task_is_an_error() {
    const CHILD: &str = "LOGGING_TEST_LEVELS";
    if std::env::var_os(CHILD).is_none() {
        let name = "only_the_failure_that_ends_a_task_is_an_error";
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.args(["--exact", name]).env(CHILD, "1").output().unwrap();
        let printed = String::from_utf8_lossy(&output.stderr);
        let failures = printed.lines().filter(|line| line.contains("why=busy"));
        let levels: Vec<_> = failures.filter_map(|line| line.split_whitespace().next()).collect();
        assert_eq!(levels, ["WARN", "ERROR"], "{output:?}");
        assert!(printed.lines().all(|line| line.len() < 40_000), "a huge message is cut");
        let mut failures = printed.lines().filter(|line| line.contains("why=busy"));
        assert!(failures.all(|line| line.contains("cronoq-log")), "nothing may wait for them");
        return;
    }
    tracing_subscriber::fmt()
        .without_time()
        .with_thread_names(true)
        .with_writer(std::io::stderr)
        .init();
    let server = start_server().await;
    let endpoint = server.endpoint().to_owned();
    let mut worker =
        Worker::new(WorkerOptions { endpoint: endpoint.clone(), ..Default::default() }).unwrap();
    let busy = async |_: Attempt, (): ()| {
        Err::<(), _>(HandlerError::retry_after(Duration::ZERO, "busy".repeat(20_000)))
    };
    worker.handler("busy", busy).unwrap().start().unwrap();
    let client = Client::new(ClientOptions { endpoint, ..Default::default() }).unwrap();
    let retry = Some(RetryPolicy { max_attempts: 2, ..Default::default() });
    let task = client.submit_task(TaskSpec { retry, ..TaskSpec::of("busy") }).await.unwrap();
    client.wait_within(&task, Duration::from_secs(60)).await.unwrap();
    worker.stop().await;
}

#[tokio::test]
async fn a_reader_warns_of_the_lost_end_of_its_attempt() {
    const CHILD: &str = "LOGGING_TEST_LOST_END";
    if std::env::var_os(CHILD).is_none() {
        let name = "a_reader_warns_of_the_lost_end_of_its_attempt";
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.args(["--exact", name]).env(CHILD, "1").output().unwrap();
        let printed = String::from_utf8_lossy(&output.stderr);
        let warnings = printed.lines().filter(|line| line.contains("may be missing"));
        let attempts: Vec<_> = warnings.filter_map(|line| line.rsplit('=').next()).collect();
        assert!(output.status.success() && attempts == ["1", "2", "1"], "{output:?}");
        return;
    }
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    let server = start_server().await;
    let endpoint = server.endpoint().to_owned();
    let mut worker =
        Worker::new(WorkerOptions { endpoint: endpoint.clone(), ..Default::default() }).unwrap();
    let (began, mut begins) = tokio::sync::mpsc::unbounded_channel();
    let stall = move |attempt: Attempt, (): ()| {
        began.send(()).unwrap();
        async move {
            attempt.cancelled().await;
            Ok::<_, HandlerError>(())
        }
    };
    worker.handler("stall", stall).unwrap().start().unwrap();
    let client = Client::new(ClientOptions { endpoint, ..Default::default() }).unwrap();
    let task = client.submit_task(TaskSpec::of("stall")).await.unwrap();
    begins.recv().await.unwrap();
    client.cancel(&task).await.unwrap();
    client.redrive(task.id(), cronoq::RedriveOptions::default()).await.unwrap();
    begins.recv().await.unwrap();
    client.cancel(&task).await.unwrap();
    for attempt in [0, 1] {
        assert!(client.logs(&task).attempt(attempt).next().await.is_none());
    }
    worker.stop().await;
}

/// A blocking handler runs in its interceptors' span and context, as an async one does.
#[tokio::test]
async fn a_blocking_handler_keeps_the_spans_around_it() {
    let _default = tracing_subscriber::registry().set_default();
    let around = |_: Attempt, next: cronoq::Next| {
        let work = tracing::Instrument::instrument(next.run(), tracing::info_span!("around"));
        #[cfg(feature = "otel")]
        let work = {
            let context = opentelemetry::Context::new().with_value(7_u8);
            opentelemetry::trace::FutureExt::with_context(work, context)
        };
        work
    };
    let handler = |_: Attempt, (): ()| {
        #[cfg(feature = "otel")]
        assert_eq!(opentelemetry::Context::current().get(), Some(&7_u8));
        Ok::<_, HandlerError>(tracing::Span::current().metadata().map(tracing::Metadata::name))
    };
    let interceptors = vec![std::sync::Arc::new(around) as _];
    let fake = FakeAttempt { interceptors, ..FakeAttempt::default() };
    let outcome = cronoq::testing::run_handler_blocking(handler, fake).await.unwrap();
    assert_eq!(outcome.value::<String>().unwrap(), "around");
}

/// A backfill does not return its warnings, so a program without a subscriber must see them too.
#[tokio::test]
async fn schedule_warnings_are_printed_without_a_subscriber() {
    const CHILD: &str = "LOGGING_TEST_SCHEDULE";
    if std::env::var_os(CHILD).is_none() {
        let name = "schedule_warnings_are_printed_without_a_subscriber";
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.args(["--exact", name]).env(CHILD, "1").output().unwrap();
        let printed = String::from_utf8_lossy(&output.stderr);
        assert_eq!(printed.matches("cronoq: schedule \"salt\": ").count(), 2, "{output:?}");
        return;
    }
    let server = start_server().await;
    let endpoint = server.endpoint().to_owned();
    let client = Client::new(ClientOptions { endpoint, ..Default::default() }).unwrap();
    let hourly = cronoq::NewSchedule::cron("salt", "*/90 * * * *", TaskSpec::of("salt"));
    client.save_schedule(&hourly).await.unwrap();
    let start = std::time::UNIX_EPOCH + Duration::from_secs(1_600_000_000);
    let end = start + Duration::from_hours(24);
    client.backfill_schedule("salt", start, end, true).await.unwrap();
}

fn worker_of(server: &TestServer) -> Worker {
    let endpoint = server.endpoint().to_owned();
    let mut worker = Worker::new(WorkerOptions { endpoint, ..Default::default() }).unwrap();
    worker.handler("log_in", log_in).unwrap();
    worker
}

/// A stop that overtakes the first run and each handler added after the start are logged once.
#[tokio::test]
async fn lifecycle_calls_without_effect_are_printed() {
    const CHILD: &str = "LOGGING_TEST_LIFECYCLE";
    if std::env::var_os(CHILD).is_none() {
        let name = "lifecycle_calls_without_effect_are_printed";
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.args(["--exact", name]).env(CHILD, "1").output().unwrap();
        let printed = String::from_utf8_lossy(&output.stderr);
        let counts = ["stop() was called before", "was added after start()"]
            .map(|text| printed.matches(text).count());
        assert_eq!(counts, [1, 3], "{output:?}");
        return;
    }
    let server = start_server().await;
    let mut worker = worker_of(&server);
    for _ in 0..2 {
        worker.stop().await;
        tokio::join!(worker.run(), worker.stop()).0.unwrap();
    }
    worker.handler("between_runs", log_in).unwrap().start().unwrap();
    worker.handler("late", log_in).unwrap().default_handler(log_in).unwrap();
    worker.handler_blocking("blocking", |_, (): ()| Ok::<_, HandlerError>(())).unwrap();
    worker.stop().await;
}

/// Why a worker ended is not only logged: a caller who asks afterwards learns it too.
#[tokio::test]
async fn lifecycle_outcome_outlasts_the_run() {
    use cronoq::ErrorKind::{Closed, GaveUp};

    let server = start_server().await;
    let mut worker = worker_of(&server);
    assert_eq!(worker.ended().await.unwrap_err().kind(), Closed);
    worker.start().unwrap();
    worker.stop().await;
    worker.ended().await.unwrap();
    assert_eq!(worker.wait_ready().await.unwrap_err().kind(), Closed);

    let invalid = cronoq::NewSchedule::cron("invalid", "99 * * * *", TaskSpec::of("log_in"));
    worker.schedule(invalid).unwrap().run().await.unwrap_err();
    assert_eq!(worker.ended().await.unwrap_err().kind(), GaveUp);
    assert_eq!(worker.wait_ready().await.unwrap_err().kind(), GaveUp);
}

#[tokio::test]
async fn a_blocking_loop_of_refused_calls_is_warned_of_once() {
    const CHILD: &str = "LOGGING_TEST_LOOP";
    if std::env::var_os(CHILD).is_none() {
        let name = "a_blocking_loop_of_refused_calls_is_warned_of_once";
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.args(["--exact", name]).env(CHILD, "1").output().unwrap();
        let warnings = String::from_utf8_lossy(&output.stderr).matches("keeps calling").count();
        assert!(output.status.success() && warnings == 1, "{output:?}");
        return;
    }
    for calls in [10_000, 50_000] {
        let handler = move |attempt: Attempt, (): ()| {
            for index in 0..calls {
                let busy = || Err::<(), _>("busy".into());
                attempt.step_blocking(format!("try-{index}"), busy).unwrap_err();
            }
            Ok::<_, HandlerError>(())
        };
        let outcome = cronoq::testing::run_handler_blocking(handler, FakeAttempt::default()).await;
        assert_eq!(outcome.unwrap().failure.as_deref(), Some("busy"));
    }
}

#[tokio::test]
async fn a_blocking_handler_that_an_interceptor_leaves_running_is_warned_of() {
    const CHILD: &str = "LOGGING_TEST_LEFT_RUNNING";
    if std::env::var_os(CHILD).is_none() {
        let name = "a_blocking_handler_that_an_interceptor_leaves_running_is_warned_of";
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.args(["--exact", name]).env(CHILD, "1").output().unwrap();
        let printed = String::from_utf8_lossy(&output.stderr);
        let warnings = printed.lines().filter(|line| line.contains("outside the slots"));
        let are_apart: Vec<_> = warnings.map(|line| line.contains("cronoq-log")).collect();
        assert!(output.status.success() && are_apart == [true], "{output:?}");
        return;
    }
    tracing_subscriber::fmt().with_thread_names(true).with_writer(std::io::stderr).init();
    let impatient = async |attempt: Attempt, next: cronoq::Next| {
        let limit = if attempt.kind() == "hang" { Duration::ZERO } else { Duration::from_secs(60) };
        let ended = tokio::time::timeout(limit, next.run()).await;
        ended.unwrap_or_else(|_| Err(HandlerError::permanent("too slow")))
    };
    let server = start_server().await;
    let endpoint = server.endpoint().to_owned();
    let mut options = WorkerOptions { endpoint: endpoint.clone(), ..Default::default() };
    options.interceptors.push(std::sync::Arc::new(impatient));
    let mut worker = Worker::new(options).unwrap();
    let handler = |attempt: Attempt, (): ()| {
        while attempt.kind() == "hang" {
            std::thread::park();
        }
        Ok::<_, HandlerError>(())
    };
    worker.default_handler_blocking(handler).unwrap().start().unwrap();
    let client = Client::new(ClientOptions { endpoint, ..Default::default() }).unwrap();
    for kind in ["quick", "hang"] {
        let task = client.submit_task(TaskSpec::of(kind)).await.unwrap();
        client.wait_within(&task, Duration::from_secs(60)).await.unwrap();
    }
    worker.stop().await;
}
