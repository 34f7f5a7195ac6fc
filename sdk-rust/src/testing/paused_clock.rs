//! Slows tokio's paused clock down during a blocking step.
//!
//! That clock jumps to the next timer unless its own runtime has blocking work, and handlers run on
//! other threads. It cannot be stopped instead: the step may be waiting for it.

use std::time::Duration;

use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};

/// A timeout passes in this many jumps, each after [`HOLD`] of real time.
const JUMPS: u32 = 100;
const HOLD: Duration = Duration::from_millis(10);

/// Makes a timeout take up to a second of real time. A clock that is not paused is unaffected.
pub(super) fn pace(runtime: &Handle, timeout: Duration) -> DropGuard {
    let hold = || std::thread::sleep(HOLD);
    let mut holding = runtime.spawn_blocking(hold); // At once, before the step's timer exists.
    let pacing = async move {
        while holding.await.is_ok() {
            tokio::time::sleep((timeout / JUMPS).max(HOLD)).await;
            holding = tokio::task::spawn_blocking(hold);
        }
    };
    let ended = CancellationToken::new();
    runtime.spawn(ended.clone().run_until_cancelled_owned(pacing));
    ended.drop_guard()
}
