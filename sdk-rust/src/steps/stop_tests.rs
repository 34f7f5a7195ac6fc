//! Steps that their worker or their handler stops, with a paused clock.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use futures_util::{FutureExt, StreamExt, stream};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use crate::attempt::outcome::Outcome;
use crate::attempt::running::RunningAttempt;
use crate::attempt::{Attempt, Host};
use crate::errors::Result;
use crate::handler_error::HandlerError;
use crate::journal::{Limits, WORKFLOWS_SINCE};
use crate::payload::{Codec, JsonCodec};
use crate::proto;
use crate::worker::handlers::{execute, typed};
use crate::worker::options::WorkerOptions;

const MILLISECOND: Duration = Duration::from_millis(1);

struct StoppingHost {
    stops_at: Instant,
}

impl Host for StoppingHost {
    fn codec(&self) -> &dyn Codec {
        &JsonCodec
    }

    fn note_progress(&self, _: &RunningAttempt, _: &proto::Progress) {}

    fn fetch_output(&self, _: &RunningAttempt, _: u64) -> BoxFuture<'_, Result<proto::Output>> {
        std::future::pending().boxed()
    }

    fn fetch_journal<'a>(
        &'a self,
        _: &'a RunningAttempt,
    ) -> BoxFuture<'a, Result<Vec<proto::JournalEntry>>> {
        std::future::pending().boxed()
    }

    fn runtime(&self) -> Handle {
        Handle::current()
    }

    fn limits(&self) -> Limits {
        let is_stopping = Instant::now() >= self.stops_at;
        Limits { version: WORKFLOWS_SINCE, is_stopping, max_bytes: 1024, ..Limits::default() }
    }

    fn record(&self, run: &Arc<RunningAttempt>, record: proto::StepRecord) {
        let run = Arc::clone(run);
        tokio::spawn(sleep(3 * MILLISECOND).map(move |()| run.journal().confirm(&record)));
    }

    fn write_feed(&self, _: &RunningAttempt, _: proto::Feed, _: proto::FeedEntry) {}

    fn live_room<'a>(&'a self, _: &'a RunningAttempt) -> BoxFuture<'a, ()> {
        async {}.boxed()
    }
}

#[derive(Clone, Copy, Debug)]
struct Shape {
    fetch_ms: u32,
    save_ms: u32,
    is_spawned: bool,
}

async fn copy_pages(attempt: Attempt, shape: Shape, index: u32) -> Result<(), HandlerError> {
    let work = |name: &str, page: u32, time_ms: u32| {
        let time = MILLISECOND * (time_ms + time_ms * ((page * 7 + index * 3) % 5) / 10);
        attempt.step(format!("{name}-{index}-{page}"), move || sleep(time).map(move |()| Ok(page)))
    };
    let fetches: Vec<_> = (0..200).map(|page| work("fetch", page, shape.fetch_ms)).collect();
    let mut pages = stream::iter(fetches).buffered(8);
    while let Some(page) = pages.next().await {
        work("save", page?, shape.save_ms).await?;
    }
    Ok(())
}

/// Returns how long the stop took.
async fn stop(shape: Shape, after: Duration) -> Duration {
    let handler = typed(move |attempt: Attempt, (): ()| {
        let loops = (0..8).map(|index| {
            let copying = copy_pages(attempt.clone(), shape, index);
            if shape.is_spawned {
                tokio::spawn(copying).map(|it| it?).boxed()
            } else {
                copying.boxed()
            }
        });
        join_all(loops).map(|ends| ends.into_iter().collect::<Result<(), _>>())
    });
    let host = Arc::new(StoppingHost { stops_at: Instant::now() + after });
    let run = RunningAttempt::new(proto::Lease::default(), Duration::ZERO, Duration::ZERO);
    let outcome = execute(handler, Attempt { run, host: host.clone() }, [].into()).await;
    assert_eq!(outcome, Outcome::Suspended(proto::Suspend::default()));
    host.stops_at.elapsed()
}

/// Each loop has to save the pages that its stream has begun, but need not wait for the other loops.
#[tokio::test(start_paused = true)]
async fn several_loops_over_buffered_steps_stop_within_the_drain_timeout() {
    for is_spawned in [false, true] {
        for (fetch_ms, save_ms) in [(1000, 5), (1000, 200), (200, 1000)] {
            for tenths in [5, 23, 47] {
                let shape = Shape { fetch_ms, save_ms, is_spawned };
                let took = stop(shape, MILLISECOND * fetch_ms * tenths / 10).await;
                assert!(took < WorkerOptions::default().drain_timeout, "{shape:?}: {took:?}");
            }
        }
    }
}

/// The failure is then still unhandled, so a plain redrive forgets it.
#[tokio::test(start_paused = true)]
async fn a_step_that_gave_way_has_handled_no_failure() {
    for (drains, unhandled) in [(false, &["bad"][..]), (true, &[])] {
        let handler = typed(move |attempt: Attempt, (): ()| async move {
            let declined = async || Err::<(), _>(HandlerError::permanent("no"));
            let failure = attempt.step("bad", declined).await;
            let (called, was_called) = tokio::sync::oneshot::channel();
            let next = tokio::spawn(async move {
                let step = attempt.step("next", async || Ok(()));
                tokio::join!(step, async { called.send(()).unwrap() }).0
            });
            was_called.await.unwrap();
            if !drains {
                next.abort();
            }
            assert_eq!(next.await.is_ok(), drains);
            Ok::<_, HandlerError>(failure?)
        });
        let host = Arc::new(StoppingHost { stops_at: Instant::now() + Duration::from_secs(60) });
        let run = RunningAttempt::new(proto::Lease::default(), Duration::ZERO, Duration::ZERO);
        execute(handler, Attempt { run: run.clone(), host }, [].into()).await;
        assert_eq!(run.journal().ledger().describe_failure(true, 1024).unhandled_steps, unhandled);
    }
}
