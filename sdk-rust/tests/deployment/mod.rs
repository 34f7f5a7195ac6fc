//! What a deployed worker relies on: its environment, probes and declared schedules.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use cronoq::{ClientOptions, ErrorKind, NewSchedule, Overlap, TaskSpec, Worker, WorkerOptions};

use crate::{Bench, PATIENCE, soon, square};

fn probe(address: SocketAddr, path: &str) -> String {
    let (mut stream, mut response) = (TcpStream::connect(address).unwrap(), String::new());
    write!(stream, "GET {path} HTTP/1.1\r\nhost: worker\r\n\r\n").unwrap();
    stream.read_to_string(&mut response).unwrap();
    response[9..12].to_owned()
}

fn declaring(endpoint: &str, cron: &str, template: TaskSpec) -> cronoq::Result<Worker> {
    let mut worker =
        Worker::new(WorkerOptions { endpoint: endpoint.into(), ..Default::default() })?;
    worker.handler("square", square)?.schedule(NewSchedule::cron("", cron, template))?;
    Ok(worker)
}

#[tokio::test]
async fn a_worker_answers_probes_and_puts_its_schedules() -> cronoq::Result<()> {
    let Some(bench) = Bench::new().await else { return Ok(()) };
    let (client, endpoint) = (&bench.client, bench.server.endpoint());
    let template = || TaskSpec::new("square", 3);

    let mut chained = NewSchedule::cron("chain", "@yearly", TaskSpec::new("linger", ()));
    chained.overlap = Some(Overlap::QueueOnSuccess);
    client.save_schedule(&chained).await?;
    client.cancel(client.trigger_schedule("chain").await?).await?;

    let mut worker = declaring(endpoint, "@daily", template().timeout(PATIENCE))?;
    worker.schedule(chained.clone())?;
    let address = worker.serve_health("127.0.0.1:0")?;
    assert_eq!(worker.serve_health(address).unwrap_err().kind(), ErrorKind::InvalidOption);
    worker.start()?;
    soon(worker.wait_ready()).await?;
    assert_eq!(
        ["/healthz", "/readyz?a", "/"].map(|path| probe(address, path)),
        ["200", "200", "404"]
    );
    client.pause_schedule("square").await?;

    // Only an explicit save resumes a schedule that a failure has stopped.
    assert!(client.schedule("chain").await?.chain_broken);
    client.save_schedule(&chained).await?;
    assert!(!client.schedule("chain").await?.chain_broken);

    let next = declaring(endpoint, "@hourly", template())?;
    next.start()?;
    soon(next.wait_ready()).await?;
    let spec = client.schedule("square").await?.definition;
    assert_eq!(
        (spec.cron.as_str(), spec.task.basics().timeout, spec.paused),
        ("@hourly", None, true)
    );

    let refused = soon(declaring(endpoint, "often", template())?.run()).await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::GaveUp);
    Ok(())
}

#[tokio::test]
async fn a_worker_without_a_server_is_healthy_but_not_ready() -> cronoq::Result<()> {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = silent.local_addr().unwrap().to_string();
    let mut worker = declaring(&endpoint, "@daily", TaskSpec::of("square"))?;
    let address = worker.serve_health("127.0.0.1:0")?;
    worker.start()?;
    assert_eq!([probe(address, "/healthz"), probe(address, "/readyz")], ["200", "503"]);
    Ok(())
}

/// Runs itself in a child process, since changing a process's own environment is unsafe.
#[test]
fn default_options_come_from_the_environment() {
    if std::env::var_os("CRONOQ_TEST_CHILD").is_some() {
        let (client, worker) = (ClientOptions::default(), WorkerOptions::default());
        assert_eq!((&client.endpoint, &client.token), (&worker.endpoint, &worker.token));
        return println!("resolved {} {:?}", client.endpoint, client.token);
    }
    for (endpoint, token, expected) in [
        ("127.0.0.1:1", "secret\n", "resolved 127.0.0.1:1 Some(\"secret\")"),
        ("", "", "resolved 127.0.0.1:7070 None"),
    ] {
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["default_options_come_from_the_environment", "--nocapture"])
            .envs([
                ("CRONOQ_TEST_CHILD", "1"),
                ("CRONOQ_ENDPOINT", endpoint),
                ("CRONOQ_TOKEN", token),
            ])
            .output()
            .unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains(expected), "{output:?}");
    }
}

#[tokio::test]
async fn a_schedule_that_has_left_the_code_is_reported() -> cronoq::Result<()> {
    let Some(bench) = Bench::new().await else { return Ok(()) };
    let worker = declaring(bench.server.endpoint(), "@yearly", TaskSpec::new("square", 3))?;
    worker.start()?;
    soon(worker.wait_ready()).await?;
    let warnings = async || bench.client.schedule("square").await.unwrap().schedule.warnings;
    assert_eq!(warnings().await, [""; 0]);
    soon(worker.stop()).await;
    // The bench's own worker takes this kind too.
    soon(async { while warnings().await.is_empty() {} }).await;
    Ok(())
}

/// A server with authentication refuses an anonymous advance. Runs itself in a child process.
#[tokio::test]
async fn the_clock_is_moved_with_the_token_of_the_environment() -> cronoq::Result<()> {
    if std::env::var_os("CRONOQ_TEST_CHILD").is_some() {
        let Some(bench) = Bench::new().await else { return Ok(()) };
        bench.server.advance(std::time::Duration::from_secs(1)).await?;
        bench.server.settle().await?;
        return bench.server.settle_attempts(PATIENCE).await;
    }
    let tokens = r#"[{name = "test", token_env = "CRONOQ_TOKEN", role = "admin"}]"#;
    let output = Command::new(std::env::current_exe().unwrap())
        .arg("the_clock_is_moved_with_the_token_of_the_environment")
        .envs([("CRONOQ_TEST_CHILD", "1"), ("CRONOQ_AUTH__TOKENS", tokens)])
        .env("CRONOQ_TOKEN", "t".repeat(32))
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
    Ok(())
}

/// Placeholders must not break a server without authentication. Runs itself in a child process.
#[tokio::test]
async fn a_test_server_ignores_malformed_variables() -> cronoq::Result<()> {
    if std::env::var_os("CRONOQ_TEST_CHILD").is_some() {
        let Some(program) = crate::server_program() else { return Ok(()) };
        return soon(crate::TestServer::start_program(program)).await?.settle().await;
    }
    let output = Command::new(std::env::current_exe().unwrap())
        .arg("a_test_server_ignores_malformed_variables")
        .envs([("CRONOQ_TEST_CHILD", "1"), ("CRONOQ_TOKEN", "…"), ("CRONOQ_ENDPOINT", "://")])
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
    Ok(())
}
