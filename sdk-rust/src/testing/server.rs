//! A server with a manual clock, for tests.

use std::fmt;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tokio::sync::oneshot;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;

use crate::errors::{Error, ErrorKind, Result};
use crate::proto;
use crate::proto::testing_client::TestingClient;
use crate::testing::fake_attempt::failed;
use crate::transport::connection::{bearer, call_error, dial, request_of};
use crate::transport::endpoint::parse_configured;
use crate::transport::options::ConnectOptions;
use crate::worker::options::WorkerOptions;

/// A server of a test's own, in memory, whose time stands still until the test moves it.
///
/// It is ended when this is dropped.
pub struct TestServer {
    child: Child,
    endpoint: String,
    clock: TestingClient<Channel>,
    credential: Option<AsciiMetadataValue>,
}

impl fmt::Debug for TestServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestServer").field("endpoint", &self.endpoint).finish_non_exhaustive()
    }
}

impl TestServer {
    /// Starts what the environment variable `CRONOQ_SERVER` names, or `cronoq-server` on the path.
    pub async fn start() -> Result<Self> {
        let program = std::env::var_os("CRONOQ_SERVER").map(PathBuf::from);
        Self::start_program(program.unwrap_or_else(|| "cronoq-server".into())).await
    }

    /// Starts this program as the server, on a free port of loopback.
    pub async fn start_program(program: impl AsRef<Path>) -> Result<Self> {
        let mut child = Command::new(program.as_ref())
            .args(["--test-clock", "--grpc-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0"])
            .env("CRONOQ_TEST_WATCH_STDIN", "1") // It exits when this process dies.
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| {
                let text = format!("cannot start {}", program.as_ref().display());
                failed(text).caused_by(error)
            })?;
        let found = match (child.stdout.take(), child.stderr.take()) {
            (Some(stdout), Some(stderr)) => endpoint_in(stdout, stderr).await,
            _ => Err(String::new()),
        };
        let endpoint = found.map_err(|last_line| {
            end(&mut child);
            failed(format!("the server ended without serving: {last_line}"))
        })?;
        let mut given = WorkerOptions { endpoint: endpoint.clone(), ..WorkerOptions::default() };
        // A malformed token is no obstacle without authentication.
        let credential =
            given.token.take().filter(|one| one.is_ascii()).as_deref().and_then(bearer);
        let options = ConnectOptions::of_worker(&given)?;
        match dial(&options, &parse_configured(&endpoint, false)?).await {
            Ok(channel) => {
                Ok(Self { child, endpoint, clock: TestingClient::new(channel), credential })
            }
            Err(error) => {
                end(&mut child);
                Err(error)
            }
        }
    }

    /// Where it listens: `host:port`.
    #[must_use]
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Moves the server's clock forward. It pauses for the attempts that start on the way, each time
    /// for at most 2 seconds of real time.
    pub async fn advance(&self, by: Duration) -> Result<()> {
        let request = proto::AdvanceRequest { seconds: by.as_secs_f64() };
        let answer = self.clock.clone().advance(self.with_token(request)).await;
        answer.map(|_| ()).map_err(|status| call_error(&status, None))
    }

    /// Returns when everything that is due has been done.
    pub async fn settle(&self) -> Result<()> {
        let answer = self.clock.clone().settle(self.with_token(proto::Empty {})).await;
        answer.map(|_| ()).map_err(|status| call_error(&status, None))
    }

    /// [`settle`](Self::settle), which also waits until no handler runs. Fails with
    /// [`ErrorKind::Deadline`] if some still do after `timeout` of real time.
    pub async fn settle_attempts(&self, timeout: Duration) -> Result<()> {
        // On the wire 0 means the default.
        let request = proto::SettleAttemptsRequest { timeout_s: timeout.as_secs_f64().max(1e-9) };
        let answer = self.clock.clone().settle_attempts(self.with_token(request)).await;
        match answer.map_err(|status| call_error(&status, None))?.into_inner().running {
            0 => Ok(()),
            running => {
                Err(Error::new(ErrorKind::Deadline, format!("attempts still running: {running}")))
            }
        }
    }

    fn with_token<T>(&self, message: T) -> tonic::Request<T> {
        request_of(message, self.credential.as_ref())
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        end(&mut self.child);
    }
}

fn end(child: &mut Child) {
    // It may have exited already.
    let _ = child.kill();
    let _ = child.wait();
}

/// Reads both outputs to their ends, so that the server is never held up, and tells where it says
/// it serves.
async fn endpoint_in(
    stdout: impl Read + Send + 'static,
    stderr: impl Read + Send + 'static,
) -> Result<String, String> {
    let (found, endpoint) = oneshot::channel();
    let (ended, last_error) = oneshot::channel();
    std::thread::spawn(move || {
        let last = BufReader::new(stderr).split(b'\n').map_while(Result::ok).last();
        ended.send(String::from_utf8_lossy(&last.unwrap_or_default()).into_owned())
    });
    std::thread::spawn(move || {
        let mut found = Some(found);
        for line in BufReader::new(stdout).lines().map_while(Result::ok) {
            if let Some((_, address)) = line.split_once("serving gRPC on ")
                && let Some(found) = found.take()
            {
                // The receiver may have been dropped.
                let _ = found.send(address.trim().to_owned());
            }
        }
    });
    if let Ok(endpoint) = endpoint.await {
        return Ok(endpoint);
    }
    let last_error = tokio::time::timeout(Duration::from_secs(1), last_error).await;
    Err(last_error.ok().and_then(Result::ok).unwrap_or_default())
}
