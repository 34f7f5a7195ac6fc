//! The examples, against a real server. `./justw install-check` tests the packed crate.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used)]

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use cronoq::testing::TestServer;

fn crate_folder() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn run(command: &mut Command) -> Output {
    let output = command.output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let printed = format!("{}\n{}", text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "{command:?}: {printed}");
    output
}

/// Runs a program against a server whose clock runs by itself, and returns what it printed.
fn with_a_running_clock(server: &Path, program: &Path) -> String {
    let mut serving = Command::new(server)
        .args(["--grpc-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0"])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(serving.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let endpoint = line.trim().strip_prefix("serving gRPC on ").unwrap();
    let output = run(Command::new(program).arg(endpoint));
    run(Command::new("kill").arg(serving.id().to_string()));
    assert!(serving.wait().unwrap().success());
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The examples do what they are there to show.
#[tokio::test]
async fn the_examples_run() {
    let beside = crate_folder().join("../.venv/bin/cronoq-server");
    let program = std::env::var_os("CRONOQ_SERVER").map_or(beside, PathBuf::from);
    if !program.exists() {
        assert!(std::env::var("CI").as_deref() != Ok("true"), "no server: see CRONOQ_SERVER");
        eprintln!("skipped: no server to test against (see CRONOQ_SERVER)");
        return;
    }
    let server = TestServer::start_program(&program).await.unwrap();
    // Built along with the tests.
    let default_target = concat!(env!("CARGO_MANIFEST_DIR"), "/target");
    let target = option_env!("CARGO_TARGET_DIR").unwrap_or(default_target);
    let profile = if cfg!(debug_assertions) { "debug" } else { "release" };
    let examples = Path::new(target).join(profile).join("examples");
    let endpoint = server.endpoint();
    let output_of = |name: &str| {
        let output = run(Command::new(examples.join(name)).arg(endpoint));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    assert_eq!(
        with_a_running_clock(&program, &examples.join("first_steps")),
        "Ada owes 12.50\nsucceeded in attempt 3\ntrue true\n30\n"
    );
    assert!(output_of("pipeline").contains("sum of squares: 30\n"));
    let worker = Command::new(examples.join("hello_worker")).arg(endpoint).spawn();
    let mut worker = worker.unwrap();
    let printed = output_of("submit_and_wait");
    assert!(
        printed.contains("baked: 3 × bread\n") && printed.contains("nothing to bake"),
        "{printed}"
    );
    // SIGTERM makes it drain and end in order.
    run(Command::new("kill").arg(worker.id().to_string()));
    assert!(worker.wait().unwrap().success());
}
