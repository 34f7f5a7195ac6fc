//! Steps under Rust's own combinators, and errors inside wrappers. Most tests pause the time.

use std::fmt;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::Context;
use cronoq::testing::{
    FakeAttempt, FakeJournal, HandlerOutcome, run_handler, run_handler_blocking,
};
use cronoq::{Attempt, HandlerError, JournalError, Step};
use futures_util::FutureExt;
use futures_util::future::{join_all, try_join_all};
use futures_util::stream::{FuturesOrdered, StreamExt};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

async fn slow(attempt: &Attempt, name: &str) -> Result<(), JournalError> {
    attempt.step(name, || sleep(10 * SECOND).map(Ok)).await
}

async fn failing(attempt: &Attempt, error: HandlerError) -> Result<(), JournalError> {
    attempt.step("bad", || async { Err(error) }).await
}

async fn declined(attempt: &Attempt) -> Result<(), JournalError> {
    failing(attempt, HandlerError::permanent("declined")).await
}

async fn run<Fut>(handler: fn(Attempt) -> Fut) -> HandlerOutcome
where
    Fut: Future<Output = Result<(), HandlerError>> + Send + 'static,
{
    let running = run_handler(move |attempt, (): ()| handler(attempt), FakeAttempt::default());
    timeout(3600 * SECOND, running).await.expect("the handler hangs").unwrap()
}

#[tokio::test(start_paused = true)]
async fn try_join_finishes_the_other_steps_before_the_fallback() {
    let handler = |attempt: Attempt, (): ()| async move {
        let branch = async { slow(&attempt, "one").await.and(slow(&attempt, "two").await) };
        if tokio::try_join!(declined(&attempt), branch).is_err() {
            slow(&attempt, "fallback").await?;
        }
        Ok::<_, HandlerError>(())
    };
    let first = run_handler(handler, FakeAttempt::default()).await.unwrap();
    assert_eq!(first.steps, ["bad", "one", "two", "fallback"]);
    assert_eq!(first.failure, None);

    let mut journal = FakeJournal::default();
    let replay = journal.fail_step("bad", "declined").run(handler, FakeAttempt::default()).await;
    assert_eq!(replay.unwrap().steps, ["one", "two", "fallback"]);
}

#[tokio::test(start_paused = true)]
async fn a_retryable_failure_waits_for_the_other_steps() {
    let outcome = run(|attempt| async move {
        tokio::try_join!(slow(&attempt, "slow"), failing(&attempt, "later".into()))?;
        Ok(())
    })
    .await;
    assert_eq!(outcome.steps, ["slow"]);
    assert_eq!((outcome.failure.as_deref(), outcome.is_permanent), (Some("later"), false));
}

#[tokio::test(start_paused = true)]
async fn two_failures_in_try_join_allow_a_fallback() {
    let outcome = run(|attempt| async move {
        let other = attempt.step::<(), _>("other", || async { Err(HandlerError::permanent("no")) });
        assert!(tokio::try_join!(declined(&attempt), other, slow(&attempt, "slow")).is_err());
        Ok(slow(&attempt, "fallback").await?)
    })
    .await;
    assert_eq!((outcome.steps.len(), outcome.failure), (4, None));
}

#[tokio::test(start_paused = true)]
async fn a_join_set_aborts_no_step() {
    let outcome = run(|attempt| async move {
        let (mut tasks, other) = (JoinSet::new(), attempt.clone());
        tasks.spawn(async move { slow(&other, "slow").await });
        tasks.spawn(async move { declined(&attempt).await });
        while let Some(result) = tasks.join_next().await {
            result??;
        }
        Ok(())
    })
    .await;
    assert_eq!(outcome.steps, ["bad", "slow"]);
    assert!(outcome.is_permanent);
}

#[tokio::test(start_paused = true)]
async fn a_failure_does_not_wait_for_steps_that_nobody_polls() {
    let outcome = run(|attempt| async move {
        let mut steps: FuturesOrdered<_> = [slow(&attempt, "unpolled")].into_iter().collect();
        assert!(timeout(SECOND, steps.next()).await.is_err());
        Ok(declined(&attempt).await?)
    })
    .await;
    assert_eq!((outcome.failure.as_deref(), outcome.is_permanent), (Some("declined"), true));
}

#[tokio::test(start_paused = true)]
async fn a_dropped_step_fails_the_attempt_even_if_that_is_caught() {
    let ignored = run(|attempt| async move {
        let _ = timeout(SECOND, slow(&attempt, "slow")).await;
        Ok(())
    });
    let with_fallback = run(|attempt| async move {
        let _ = timeout(SECOND, slow(&attempt, "slow")).await;
        slow(&attempt, "fallback").await.map_err(|_| HandlerError::permanent("no fallback"))
    });
    let raced = run(|attempt| async move {
        tokio::select! {
            result = slow(&attempt, "slow") => Ok(result?),
            () = sleep(SECOND) => Ok(()),
        }
    });
    let held = run(|attempt| async move {
        let _ = tokio::join!(slow(&attempt, "slow"), timeout(SECOND, declined(&attempt)));
        Ok(())
    });
    for outcome in [ignored.await, with_fallback.await, raced.await, held.await] {
        assert!(!outcome.is_permanent && !outcome.steps.contains(&"fallback".to_owned()));
        assert!(outcome.failure.unwrap().contains("step timeout"));
    }
    let own = run(|attempt| async move { Ok(timeout(SECOND, slow(&attempt, "slow")).await??) });
    assert_eq!(own.await.failure.as_deref(), Some("deadline has elapsed"));
}

#[tokio::test(start_paused = true)]
async fn a_snooze_or_a_rejection_hides_no_dropped_step() {
    let errors: [fn() -> HandlerError; 2] =
        [|| HandlerError::snooze(SECOND, "busy"), || HandlerError::reject("not here")];
    for error in errors {
        for goes_on in [false, true] {
            let handler = move |attempt: Attempt, (): ()| async move {
                let dropped = timeout(SECOND, slow(&attempt, "slow"));
                let (_, given_back) = tokio::join!(dropped, failing(&attempt, error()));
                let ended = if goes_on { slow(&attempt, "next").await } else { given_back };
                ended.map_err(HandlerError::from)
            };
            let outcome = run_handler(handler, FakeAttempt::default()).await.unwrap();
            assert!(outcome.failure.is_some_and(|failure| failure.contains("was dropped")));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_beside_a_step_fails_after_the_step_is_recorded() {
    let outcome = run(|attempt| async move {
        tokio::try_join!(slow(&attempt, "slow"), attempt.sleep("nap", SECOND).into_future())?;
        Ok(())
    })
    .await;
    assert_eq!(outcome.steps, ["slow"]);
    assert!(outcome.is_permanent && outcome.failure.unwrap().contains("subtask"));
}

/// The handler awaits the spawned task, so its own step cannot go on.
#[tokio::test(start_paused = true)]
async fn a_spawned_failure_does_not_wait_for_steps_that_nobody_polls() {
    let outcome = run(|attempt| async move {
        let mut steps: FuturesOrdered<_> = [slow(&attempt, "unpolled")].into_iter().collect();
        assert!(timeout(SECOND, steps.next()).await.is_err());
        let other = attempt.clone();
        Ok(tokio::spawn(async move { declined(&other).await }).await??)
    });
    assert_eq!(outcome.await.failure.as_deref(), Some("declined"));

    let polled = run(|attempt| async move {
        let other = attempt.clone();
        let spawned = tokio::spawn(async move { declined(&other).await });
        tokio::try_join!(slow(&attempt, "slow"), spawned.map(Result::unwrap))?;
        Ok(())
    });
    assert_eq!(polled.await.steps, ["bad", "slow"]);
}

/// A restart neither hangs nor discards a step that has begun.
#[tokio::test(start_paused = true)]
async fn a_restart_waits_only_for_steps_that_are_polled() {
    let unpolled = run(|attempt| async move {
        let mut steps: FuturesOrdered<_> = [slow(&attempt, "unpolled")].into_iter().collect();
        assert!(timeout(SECOND, steps.next()).await.is_err());
        attempt.restart(()).await
    });
    assert!(unpolled.await.failure.unwrap().contains("not being polled"));

    let polled =
        run(|attempt| async move { tokio::join!(slow(&attempt, "slow"), attempt.restart(())).1 });
    assert!(polled.await.is_restarted);
}

/// Leaves a step that has begun unpolled for a minute, as the body of a loop over a stream may.
async fn read_slowly(attempt: &Attempt) -> Result<(), JournalError> {
    let mut step = Box::pin(slow(attempt, "slow"));
    assert!(timeout(SECOND, &mut step).await.is_err());
    sleep(60 * SECOND).await;
    step.await
}

/// A slow reader is not taken for one that has stopped.
#[tokio::test(start_paused = true)]
async fn a_restart_waits_for_a_slow_reader() {
    let outcome =
        run(|attempt| async move { tokio::join!(read_slowly(&attempt), attempt.restart(())).1 });
    assert!(outcome.await.is_restarted);
}

/// An earlier delivery would make `try_join!` drop the reader's step.
#[tokio::test(start_paused = true)]
async fn a_spawned_failure_waits_for_a_slow_reader() {
    let outcome = run(|attempt| async move {
        let other = attempt.clone();
        let spawned = tokio::spawn(async move { declined(&other).await });
        tokio::try_join!(read_slowly(&attempt), spawned.map(Result::unwrap))?;
        Ok(())
    });
    assert_eq!(outcome.await.steps, ["bad", "slow"]);
}

/// The step still counts as running when the wait begins, since tokio drops its task later.
#[tokio::test(start_paused = true)]
async fn a_wait_after_an_aborted_step_fails_only_the_attempt() {
    let outcome = run(|attempt| async move {
        let (mut tasks, other) = (JoinSet::new(), attempt.clone());
        tasks.spawn(async move { slow(&other, "slow").await });
        let _ = timeout(SECOND, tasks.join_all()).await;
        Ok(attempt.sleep("nap", SECOND).await?)
    })
    .await;
    assert!(!outcome.is_permanent && outcome.failure.unwrap().contains("step timeout"));
}

#[tokio::test]
async fn a_blocking_failure_waits_for_the_step_of_another_thread() {
    let handler = |attempt: Attempt, (): ()| {
        let ((began, has_begun), (delivered, was_delivered)) = (mpsc::channel(), mpsc::channel());
        let attempt = &attempt;
        std::thread::scope(|scope| {
            scope.spawn(move || {
                has_begun.recv().unwrap();
                let _ = attempt.step_blocking::<()>("bad", || Err(HandlerError::permanent("no")));
                let _ = delivered.send(());
            });
            attempt.step_blocking("slow", || {
                began.send(())?;
                Ok(was_delivered.recv_timeout(SECOND / 5).is_ok())
            })
        })
    };
    let outcome = run_handler_blocking(handler, FakeAttempt::default()).await.unwrap();
    assert!(!outcome.value::<bool>().unwrap(), "the failure overtook the running step");
}

/// Shows what it wraps, but gives no source.
#[derive(Debug)]
struct Opaque<E>(E);

impl<E: fmt::Display> fmt::Display for Opaque<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "saving: {}", self.0)
    }
}

impl<E: fmt::Display + fmt::Debug> std::error::Error for Opaque<E> {}

#[tokio::test]
async fn wrapped_errors_keep_their_meaning() {
    async fn wrapping(_: Attempt, how: u8) -> anyhow::Result<()> {
        let permanent = HandlerError::permanent("no");
        match how {
            0 => Err(anyhow::Error::from(permanent).context("saving")),
            1 => Err(std::io::Error::other("no")).context(HandlerError::permanent("saving")),
            2 => Err(Opaque(permanent))?,
            3 => Err(Opaque(JournalError::StepFailed("no".into())))?,
            4 => Err(JournalError::StepFailed("no".into())).context("saving"),
            5 => Err(HandlerError::cancel("no"))?,
            _ => anyhow::bail!(HandlerError::retry_after(SECOND, "no")),
        }
    }
    let run = async |how: u8| run_handler(wrapping, FakeAttempt::with_payload(how)).await.unwrap();
    for how in 0..5 {
        let outcome = run(how).await;
        assert_eq!((outcome.failure.as_deref(), outcome.is_permanent), (Some("saving: no"), true));
    }
    assert!(run(5).await.is_cancelled);
    assert_eq!(run(6).await.retry_after, Some(SECOND));
    let lookalike = HandlerError::from(anyhow::anyhow!("permanent: no"));
    assert_eq!(lookalike.to_string(), "retryable: permanent: no");
}

/// The second branch fails before the others begin, and the first ends while their steps run.
async fn staggered(attempt: &Attempt, index: u32) -> Result<(), JournalError> {
    if index == 1 {
        return declined(attempt).await;
    }
    sleep(SECOND * (index + 1)).await;
    slow(attempt, &format!("step {index}")).await
}

/// Above 30 branches, `try_join_all` keeps an error until the branches before it have ended.
#[tokio::test(start_paused = true)]
async fn steps_dropped_for_a_late_error_name_a_remedy_that_works() {
    let dropped = run(|attempt| async move {
        assert!(try_join_all((0..31).map(|index| staggered(&attempt, index))).await.is_err());
        Ok(slow(&attempt, "fallback").await?)
    });
    let failure = dropped.await.failure.unwrap();
    assert!(failure.contains("try_join_all") && failure.contains("use join_all"), "{failure}");

    let joined = run(|attempt| async move {
        let results = join_all((0..31).map(|index| staggered(&attempt, index))).await;
        assert!(results[1].is_err());
        Ok(slow(&attempt, "fallback").await?)
    })
    .await;
    assert_eq!((joined.steps.len(), joined.failure), (32, None));
}

async fn ignore_errors(attempt: Attempt, calls: u32) {
    for index in 0..calls {
        let busy = || async { Err::<(), _>("busy".into()) };
        attempt.step(format!("try-{index}"), busy).await.unwrap_err();
    }
}

#[tokio::test]
async fn a_loop_of_refused_calls_ends_the_attempt() {
    for is_spawned in [false, true] {
        let handler = move |attempt: Attempt, (): ()| async move {
            let calls = ignore_errors(attempt, 10_001);
            if is_spawned {
                tokio::spawn(calls);
            } else {
                calls.await;
            }
            std::future::pending::<Result<(), HandlerError>>().await
        };
        let running = run_handler(handler, FakeAttempt::default());
        let outcome = timeout(60 * SECOND, running).await.unwrap().unwrap();
        assert_eq!((outcome.failure.as_deref(), outcome.is_permanent), (Some("busy"), false));
    }
}

#[tokio::test]
async fn a_loop_that_outlives_a_suspension_yields_and_runs_to_its_end() {
    let (sender, attempts) = mpsc::channel();
    let handler = move |attempt: Attempt, (): ()| {
        sender.send(attempt.clone()).unwrap();
        async move { attempt.restart::<()>(()).await }
    };
    run_handler(handler, FakeAttempt::default()).await.unwrap();
    let mut calls = Box::pin(ignore_errors(attempts.recv().unwrap(), 50_000));
    assert!(calls.as_mut().now_or_never().is_none());
    tokio::spawn(calls).await.unwrap();
}

/// The loop's body keeps the stream from being polled, so its steps must run for the others to end.
#[tokio::test]
async fn a_stopping_worker_finishes_a_buffered_stream_of_steps() -> cronoq::Result<()> {
    let Some(bench) = crate::Bench::new().await else { return Ok(()) };
    let (began, mut fetched) = tokio::sync::mpsc::unbounded_channel();
    let gate = tokio_util::sync::CancellationToken::new();
    let opener = gate.clone();
    let handler = move |attempt: Attempt, (): ()| {
        let (began, gate) = (began.clone(), gate.clone());
        async move {
            let fetch = async |page: u8| {
                began.send(page).unwrap();
                gate.cancelled().await;
                Ok(page)
            };
            let pages =
                (0..8).map(|page| attempt.step(format!("fetch-{page}"), move || fetch(page)));
            let mut pages = futures_util::stream::iter(pages.collect::<Vec<_>>()).buffered(4);
            while let Some(page) = pages.next().await {
                attempt.step(format!("save-{}", page?), async || Ok(())).await?;
            }
            Ok::<_, HandlerError>(())
        }
    };
    let endpoint = bench.server.endpoint().to_owned();
    let options =
        cronoq::WorkerOptions { endpoint, drain_timeout: 3600 * SECOND, ..Default::default() };
    let mut worker = cronoq::Worker::new(options)?;
    worker.handler("pages", handler)?.start()?;
    let task = bench.client.submit_task(cronoq::TaskSpec::new("pages", ())).await?;
    for page in 0..4 {
        assert_eq!(crate::soon(fetched.recv()).await, Some(page));
    }
    let release = async {
        while !has_stopping_worker(&bench).await {}
        opener.cancel();
    };
    crate::soon(async { tokio::join!(worker.stop(), release) }).await;

    let journal = bench.client.detail(&task).await?.entries;
    assert_eq!(journal.iter().filter(|it| it.name.starts_with("fetch")).count(), 4);
    assert!(fetched.try_recv().is_err());
    bench.end().await;
    Ok(())
}

#[tokio::test]
async fn a_handlers_own_thread_reads_the_output_of_a_parent() {
    let handler = |attempt: Attempt, (): ()| {
        std::thread::scope(|scope| scope.spawn(|| attempt.output_blocking::<u8>(7)).join().unwrap())
    };
    let outputs = [(7, cronoq::Payload::new(42))].into();
    let outcome =
        run_handler_blocking(handler, FakeAttempt { outputs, ..Default::default() }).await;
    assert_eq!(outcome.unwrap().value::<u8>().unwrap(), 42);
}

/// The second failure's end releases the first, whose delivery aborts the second on another thread.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_join_set_may_stop_at_the_first_of_two_failures() {
    for _ in 0..2000 {
        let outcome = run(|attempt| async move {
            let (mut set, both) =
                (JoinSet::new(), std::sync::Arc::new(tokio::sync::Barrier::new(2)));
            for name in ["a", "b"] {
                let (attempt, both) = (attempt.clone(), both.clone());
                let fail = async move || {
                    both.wait().await;
                    Err::<(), _>(HandlerError::permanent("no"))
                };
                set.spawn(async move { attempt.step(name, fail).await });
            }
            assert!(set.join_next().await.unwrap()?.is_err());
            drop(set);
            Ok(attempt.step("fallback", async || Ok(())).await?)
        })
        .await;
        assert_eq!(outcome.failure, None);
    }
}

/// The sibling learns of the failure before the handler does, so it calls its step just before the abort.
async fn drop_a_join_set_at_a_failure(
    attempt: Attempt,
    drains: bool,
) -> Result<bool, HandlerError> {
    let (mut set, has_run) = (JoinSet::new(), std::sync::Arc::new(std::sync::OnceLock::new()));
    let (failed, has_failed) = tokio::sync::oneshot::channel();
    let (called, was_called) = tokio::sync::oneshot::channel();
    let (first, second, ran) = (attempt.clone(), attempt.clone(), has_run.clone());
    set.spawn(async move {
        let result = declined(&first).await;
        failed.send(()).unwrap();
        was_called.await.unwrap();
        result
    });
    set.spawn(async move {
        has_failed.await.unwrap();
        let work = async move || {
            ran.set(()).unwrap();
            sleep(SECOND).await;
            Ok(())
        };
        tokio::join!(second.step("next", work), async { called.send(()).unwrap() }).0
    });
    assert!(set.join_next().await.unwrap()?.is_err());
    if drains {
        set.join_next().await.unwrap()??;
    }
    drop(set);
    attempt.step("fallback", async || Ok(())).await?;
    Ok(has_run.get().is_some())
}

#[tokio::test(start_paused = true)]
async fn a_join_set_that_is_dropped_at_a_failure_cuts_off_no_function() {
    for (drains, steps) in [(false, &["bad", "fallback"][..]), (true, &["bad", "next", "fallback"])]
    {
        let fake = FakeAttempt::with_payload(drains);
        let outcome = run_handler(drop_a_join_set_at_a_failure, fake).await.unwrap();
        assert_eq!(outcome.failure, None);
        assert_eq!(outcome.steps, steps);
        assert_eq!(outcome.value::<bool>().unwrap(), drains);
    }
}

/// Tokio drops the aborted task only after the wait was refused for its step.
#[tokio::test(start_paused = true)]
async fn a_wait_after_a_step_that_gave_way_fails_only_the_attempt() {
    let outcome = run(|attempt| async move {
        declined(&attempt).await.unwrap_err();
        let (mut set, other) = (JoinSet::new(), attempt.clone());
        let (called, was_called) = tokio::sync::oneshot::channel();
        set.spawn(async move { tokio::join!(slow(&other, "slow"), async { called.send(()) }) });
        was_called.await?;
        drop(set);
        Ok(attempt.sleep("nap", SECOND).await?)
    })
    .await;
    assert!(!outcome.is_permanent && outcome.failure.unwrap().contains("drain a JoinSet"));
}

#[tokio::test(start_paused = true)]
async fn a_step_that_a_join_set_aborts_fails_the_attempt_and_names_the_remedy() {
    let outcome = run(|attempt| async move {
        let (mut set, other) = (JoinSet::new(), attempt.clone());
        declined(&attempt).await.unwrap_err();
        set.spawn(async move { slow(&other, "slow").await });
        sleep(SECOND).await;
        Ok(())
    })
    .await;
    assert!(!outcome.is_permanent && outcome.failure.unwrap().contains("drain a JoinSet"));
}

/// Returns whether the step's timeout passed before this much real time.
fn times_out(attempt: &Attempt, patience: Duration) -> Result<bool, JournalError> {
    let (step, began) = (Step::new("work").timeout(3600 * SECOND), std::time::Instant::now());
    attempt.step_with_blocking(step, || {
        let token = attempt.cancellation_token();
        while !token.is_cancelled() && began.elapsed() < patience {
            std::thread::yield_now();
        }
        Ok(token.is_cancelled())
    })
}

#[tokio::test(start_paused = true)]
async fn a_paused_clock_times_out_only_a_blocking_step_that_does_not_end() {
    for (patience, expected) in [(SECOND / 50, false), (60 * SECOND, true)] {
        let handler = |attempt: Attempt, patience| times_out(&attempt, patience);
        let outcome = run_handler_blocking(handler, FakeAttempt::with_payload(patience)).await;
        assert_eq!(outcome.unwrap().value::<bool>().unwrap(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocking_step_may_wait_for_a_paused_clock() {
    let handler = |attempt: Attempt, (): ()| {
        let step = Step::new("work").timeout(3600 * SECOND);
        attempt.step_with_blocking(step, || {
            Ok([attempt.wait_cancelled(60 * SECOND), attempt.wait_cancelled(7200 * SECOND)])
        })
    };
    let outcome = run_handler_blocking(handler, FakeAttempt::default()).await;
    assert_eq!(outcome.unwrap().value::<[bool; 2]>().unwrap(), [false, true]);
}

/// A step in the middle of a poll makes no further polls, but is not stalled.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_stopping_worker_begins_no_step_beside_one_that_blocks() -> cronoq::Result<()> {
    let Some(bench) = crate::Bench::new().await else { return Ok(()) };
    let (began, mut beginnings) = tokio::sync::mpsc::unbounded_channel();
    let gate = tokio_util::sync::CancellationToken::new();
    let opener = gate.clone();
    let handler = move |attempt: Attempt, (): ()| {
        let (began, gate) = (began.clone(), gate.clone());
        async move {
            let (other, sender, open) = (attempt.clone(), began.clone(), gate.clone());
            let resize = async move || {
                sender.send("resize").unwrap();
                let runtime = tokio::runtime::Handle::current();
                let work = async { open.cancelled().then(|()| sleep(SECOND / 5)).await };
                tokio::task::block_in_place(|| runtime.block_on(work));
                Ok(())
            };
            let resizing = tokio::spawn(async move { other.step("resize", resize).await });
            gate.cancelled().await;
            attempt.step("next", async || Ok(began.send("next")?)).await?;
            Ok::<_, HandlerError>(resizing.await??)
        }
    };
    let endpoint = bench.server.endpoint().to_owned();
    let mut worker = cronoq::Worker::new(cronoq::WorkerOptions { endpoint, ..Default::default() })?;
    worker.handler("images", handler)?.start()?;
    bench.client.submit_task(cronoq::TaskSpec::new("images", ())).await?;
    assert_eq!(crate::soon(beginnings.recv()).await, Some("resize"));
    let release = async {
        while !has_stopping_worker(&bench).await {}
        opener.cancel();
    };
    crate::soon(async { tokio::join!(worker.stop(), release) }).await;

    assert!(beginnings.try_recv().is_err());
    bench.end().await;
    Ok(())
}

async fn has_stopping_worker(bench: &crate::Bench) -> bool {
    bench.client.workers().await.unwrap().iter().any(|it| it.slots == 0)
}
