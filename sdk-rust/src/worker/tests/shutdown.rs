//! How a worker's process ends. Tests with signals run themselves again as that process.

use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitStatus, Stdio};

use super::*;

const ENDPOINT_VARIABLE: &str = "CRONOQ_TEST_ENDPOINT";

/// The `main` of a program whose handler never returns.
fn stuck_program(endpoint: String, is_async: bool) {
    fn stuck(_: Attempt, (): ()) -> Result<(), HandlerError> {
        eprintln!("running");
        loop {
            std::thread::park();
        }
    }
    let options = WorkerOptions { endpoint, drain_timeout: Duration::ZERO, ..Default::default() };
    let mut worker = Worker::new(options).unwrap();
    if is_async {
        worker.handler("echo", |attempt, (): ()| async move { stuck(attempt, ()) }).unwrap();
    } else {
        worker.handler_blocking("echo", stuck).unwrap();
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(worker.run_forever()).unwrap();
    eprintln!("drained");
}

struct Program(Child);

impl Program {
    fn terminate(&self) {
        assert!(Command::new("kill").arg(self.0.id().to_string()).status().unwrap().success());
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::main(flavor = "current_thread")]
async fn drain_by_signal(signals_again: bool) -> ExitStatus {
    let mut server = ScriptedServer::start().await;
    server.refuse_stream(Status::unavailable("starting"));
    let child = Command::new(std::env::current_exe().unwrap())
        .args([std::thread::current().name().unwrap(), "--exact", "--nocapture"])
        .env(ENDPOINT_VARIABLE, server.endpoint())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn();
    let mut program = Program(child.unwrap());
    let stderr = BufReader::new(program.0.stderr.take().unwrap());
    let (sender, mut lines) = mpsc::unbounded_channel();
    std::thread::spawn(move || stderr.lines().try_for_each(|line| sender.send(line.unwrap())));
    let mut stream = server.stream().await;
    stream.accept();
    stream.lease([lease_of(1)]);
    // The program has no subscriber and still shows the outage.
    for start in ["cronoq: cannot reach", "cronoq: connected to", "running"] {
        let line = soon(lines.recv()).await.unwrap();
        assert!(line.starts_with(start), "{line}");
    }
    program.terminate();
    assert!(matches!(stream.next_but_beats().await, Some(FromWorker::SetSlots(_))));
    assert!(matches!(&stream.reports(1).await[0], Report::Fail(fail) if fail.interrupted));
    stream.finish().await;
    assert_eq!(soon(lines.recv()).await.unwrap(), "cronoq: handlers do not end: tasks [1001]");
    assert_eq!(soon(lines.recv()).await.unwrap(), "drained");
    if signals_again {
        program.terminate();
    }
    assert_eq!(soon(lines.recv()).await, None);
    program.0.wait().unwrap()
}

#[test]
fn a_stuck_blocking_handler_does_not_keep_the_process() {
    match std::env::var(ENDPOINT_VARIABLE) {
        Ok(endpoint) => stuck_program(endpoint, false),
        Err(_) => assert!(drain_by_signal(false).success()),
    }
}

#[test]
fn a_signal_after_the_drain_ends_a_stuck_process() {
    match std::env::var(ENDPOINT_VARIABLE) {
        Ok(endpoint) => stuck_program(endpoint, true),
        Err(_) => assert_eq!(drain_by_signal(true).signal(), Some(signal_hook::consts::SIGTERM)),
    }
}

#[tokio::test]
async fn a_stop_drains_although_the_registration_is_not_answered() {
    let mut server = ScriptedServer::start().await;
    let worker = echoing(&server);
    worker.start().unwrap();
    let mut stream = server.stream().await;
    let serve = async {
        assert!(matches!(stream.next().await, Some(FromWorker::SetSlots(_))));
        stream.finish().await;
    };
    tokio::join!(soon(worker.stop()), serve);
}

#[tokio::test]
async fn a_stop_during_registration_still_drains() {
    let mut server = ScriptedServer::start().await;
    let worker = echoing(&server);
    worker.start().unwrap();
    let mut stream = server.stream().await;
    let serve = async {
        stream.accept();
        assert!(matches!(stream.next().await, Some(FromWorker::SetSlots(_))));
        stream.finish().await;
    };
    tokio::join!(soon(worker.stop()), serve);
}
