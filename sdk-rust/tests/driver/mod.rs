//! `run_task`, and through it the calls of workflows.

mod subtask_options;
mod vectors;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cronoq::testing::{
    FakeAttempt, TaskOutcome, TaskScript, run_handler, run_task, run_task_blocking,
};
use cronoq::{Attempt, HandlerError, JournalError, Step, TaskSpec, TaskStatus};

const DAY: Duration = Duration::from_hours(24);

async fn reserve(_show: &str, _key: &str) -> Result<u32, HandlerError> {
    tokio::task::yield_now().await;
    Ok(12)
}

async fn charge(_seat: u32, _key: &str) -> Result<(), HandlerError> {
    tokio::task::yield_now().await;
    Ok(())
}

// docs: booking
async fn booking(attempt: Attempt, show: String) -> Result<u32, HandlerError> {
    // Registered before the effect; runs if this task fails or is cancelled.
    attempt.compensate("release", TaskSpec::new("release", show.clone())).await?;
    let key = attempt.idempotency_key("reserve");
    let seat = attempt.step("reserve", || reserve(&show, &key)).await?;

    let answer = attempt.receive::<bool>("confirmed");
    let expiry = attempt.sleep("expiry", DAY).map(|()| false);
    if !attempt.first("confirmation", [answer, expiry]).await?.value {
        return Err(HandlerError::permanent("not confirmed"));
    }

    let pay = Step::new("pay").retries(5).timeout(Duration::from_secs(30));
    let key = attempt.idempotency_key("pay");
    attempt.step_with(pay, async || attempt.until_cancelled(charge(seat, &key)).await?).await?;
    Ok(seat)
}
// docs: end

async fn run<Fut>(handler: fn(Attempt) -> Fut, script: TaskScript) -> cronoq::Result<TaskOutcome>
where
    Fut: Future<Output = Result<(), HandlerError>> + Send + 'static,
{
    run_task(move |attempt, (): ()| handler(attempt), script).await
}

#[tokio::test]
async fn a_booking_is_paid_or_released() -> cronoq::Result<()> {
    // docs: driver
    let confirmed = || TaskScript::with_payload("opera").signal("confirmed", true);
    let outcome = run_task(booking, confirmed().step("reserve", 7)).await?;
    assert_eq!(outcome.value::<u32>()?, 7);

    let outcome = run_task(booking, confirmed().fail_step("pay", "bank is down".into())).await?;
    assert_eq!(outcome.status, TaskStatus::Failed);
    assert_eq!(outcome.compensations[0].name, "release");
    // docs: end
    assert_eq!(outcome.compensations[0].payload::<String>()?, "opera");
    assert_eq!(outcome.message, "bank is down");

    let mut flaky = confirmed();
    for _ in 0..5 {
        flaky = flaky.fail_step("pay", "busy".into());
    }
    let outcome = run_task(booking, flaky.step("pay", ()).max_attempts(1)).await?;
    assert!(outcome.status == TaskStatus::Succeeded && outcome.compensations.is_empty());
    assert_eq!(outcome.steps, ["reserve", "pay"]);

    assert_eq!(
        run_task(booking, TaskScript::with_payload("opera")).await?.message,
        "not confirmed"
    );
    Ok(())
}

#[tokio::test]
async fn a_wrong_script_is_an_error() {
    let misspelt = TaskScript::with_payload("opera").signal("confirmd", true).step("pai", ());
    let error = run_task(booking, misspelt).await.unwrap_err().to_string();
    assert!(
        error.contains(r#"step "pai", signal "confirmd""#) && error.contains("not confirmed"),
        "{error}"
    );
    let stuck =
        run(|attempt| async move { Ok(attempt.receive("go").await?) }, TaskScript::default());
    assert!(stuck.await.unwrap_err().message().contains(r#"for ever at "go""#));
}

#[tokio::test]
async fn code_that_breaks_on_replay_is_exposed() {
    let handler = |attempt: Attempt, (): ()| async move {
        let has_run = AtomicBool::new(false);
        attempt.step("only", || async { Ok(has_run.swap(true, Ordering::Relaxed)) }).await?;
        if has_run.into_inner() { Ok(()) } else { Err(HandlerError::permanent("state was lost")) }
    };
    assert_eq!(run_task(handler, TaskScript::default()).await.unwrap().message, "state was lost");
}

#[tokio::test]
async fn replays_repeat_no_line_and_no_chunk() -> cronoq::Result<()> {
    let handler = |attempt: Attempt, (): ()| {
        for name in ["a", "b"] {
            attempt.log(name);
            attempt.step_blocking(name, || Ok(attempt.emit_blocking(name.to_owned())?))?;
        }
        attempt.log("c");
        attempt.sleep("nap", DAY).blocking()?;
        attempt.log("d");
        Ok::<_, HandlerError>(attempt.number())
    };
    let outcome = run_task_blocking(handler, TaskScript::default()).await?;
    assert_eq!(outcome.lines, ["a", "b", "c", "d"]);
    assert_eq!(outcome.chunks::<String>()?, ["a", "b"]);
    assert_eq!(outcome.value::<u32>()?, 4);
    Ok(())
}

#[tokio::test]
async fn progress_renews_the_budget_and_the_last_attempt_knows_it() -> cronoq::Result<()> {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&seen);
    let handler = move |attempt: Attempt, (): ()| {
        let noted = Arc::clone(&noted);
        async move {
            for name in ["a", "b", "c"] {
                attempt.step(name, || async { Ok(()) }).await?;
            }
            let stuck = async || {
                noted.lock().unwrap().push(attempt.is_last());
                Err::<(), _>("stuck".into())
            };
            Ok::<_, HandlerError>(attempt.step("d", stuck).await?)
        }
    };
    let mut script = TaskScript::default().max_attempts(2);
    for name in ["a", "b", "c"] {
        script = script.fail_step(name, "busy".into()).step(name, ());
    }
    let outcome = run_task(handler, script).await?;
    assert_eq!((outcome.status, outcome.steps.len()), (TaskStatus::DeadLettered, 3));
    assert_eq!(*seen.lock().unwrap(), [false, true]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn used_up_tries_name_their_error() -> cronoq::Result<()> {
    let handler = |attempt: Attempt, (): ()| async move {
        let parse =
            attempt.step_with(Step::new("parse").retries(1), async || Ok("x".parse::<u8>()?));
        assert!(matches!(parse.await, Err(JournalError::StepFailed(_))));
        let hang = async || attempt.until_cancelled(std::future::pending::<()>()).await;
        let slow = attempt.step_with(Step::new("slow").retries(0).timeout(DAY), hang).await;
        Ok::<_, HandlerError>((attempt.step_error_type("parse"), slow.unwrap_err().to_string()))
    };
    let outcome = run_task(handler, TaskScript::default()).await?;
    let (error_type, slow): (String, String) = outcome.value()?;
    assert!(
        error_type.ends_with("ParseIntError") && slow.contains("step timeout"),
        "{error_type} {slow}"
    );
    Ok(())
}

#[tokio::test]
async fn subtasks_are_scripted_by_name_or_kind() -> cronoq::Result<()> {
    let handler = |attempt: Attempt, (): ()| async move {
        let weigh =
            |name: &str| attempt.subtask::<u8>(TaskSpec::new("weigh", name.to_owned())).named(name);
        let weights = attempt.all_settled(["a", "b", "c"].map(weigh)).await?;
        let early = attempt.receive::<u8>("go").named("early").timeout(DAY).await;
        let late = attempt.receive::<u8>("go").await;
        Ok::<Vec<_>, HandlerError>(
            weights.into_iter().chain([early, late]).map(Result::ok).collect(),
        )
    };
    let script = TaskScript::default().subtask("weigh", 2).fail_subtask("b", "too heavy");
    let outcome = run_task(handler, script.time_out("early").signal("go", 9)).await?;
    assert_eq!(outcome.value::<Vec<Option<u8>>>()?, [Some(2), None, Some(2), None, Some(9)]);
    assert_eq!(outcome.subtasks[2].payload::<String>()?, "c");
    Ok(())
}

// docs: restart
async fn billing(attempt: Attempt, month: u32) -> Result<(), HandlerError> {
    let key = attempt.idempotency_key("charge");
    attempt.step("charge", || charge(month, &key)).await?;
    attempt.sleep("month", 30 * DAY).await?;
    attempt.restart(month + 1).await
}
// docs: end

#[tokio::test]
async fn an_endless_task_stops_at_a_restart() -> cronoq::Result<()> {
    let outcome = run_task(billing, TaskScript::with_payload(1).stop_at_restart(3)).await?;
    assert_eq!((outcome.status, outcome.restarts::<u32>()?), (TaskStatus::Ready, vec![2, 3, 4]));
    assert_eq!(outcome.steps, ["charge"; 3]);
    let endless = run(|attempt| async move { attempt.restart(()).await }, TaskScript::default());
    assert!(endless.await.unwrap_err().message().contains("stop_at_restart"));
    Ok(())
}

#[tokio::test]
async fn a_failed_step_prevents_the_restart_beside_it() -> cronoq::Result<()> {
    let handler = |attempt: Attempt| async move {
        let failing = attempt.step::<(), _>("bad", async || {
            tokio::task::yield_now().await;
            Err("busy".into())
        });
        tokio::join!(failing, attempt.restart(())).1
    };
    assert_eq!(run(handler, TaskScript::default()).await?.status, TaskStatus::DeadLettered);
    Ok(())
}

#[tokio::test]
async fn the_limits_and_rules_of_a_server_apply() -> cronoq::Result<()> {
    async fn excess(attempt: Attempt, how: u8) -> Result<(), HandlerError> {
        let nap = |name: u32| attempt.sleep(name.to_string(), DAY);
        match how {
            0 => drop(attempt.all((0..1001).map(nap)).await?),
            1 => {
                for round in 0..6 {
                    attempt.all((round * 1000..(round + 1) * 1000).map(nap)).await?;
                }
            }
            2 => {
                for index in 0..9 {
                    attempt.step(index.to_string(), async || Ok(vec![0u8; 2 << 20])).await?;
                }
            }
            3 => attempt.sleep("long", 400 * DAY).await?,
            4 => attempt.compensate("undo", TaskSpec::of("undo").key("k")).await?,
            5 => drop(tokio::join!(attempt.step("a", async || Ok(())), nap(1).into_future())),
            6 => drop(attempt.all([attempt.first("inner", [nap(1)])]).await?),
            _ => attempt.step_with(Step::new("a").timeout(Duration::ZERO), async || Ok(())).await?,
        }
        Ok(())
    }
    let expected = [
        "at most 1000",
        "10000 rows",
        "bytes",
        "a year",
        "no key",
        "while step",
        "combined",
        "positive",
    ];
    for (how, text) in (0u8..).zip(expected) {
        let outcome = run_task(excess, TaskScript::with_payload(how)).await?;
        assert!(
            outcome.status == TaskStatus::Failed && outcome.message.contains(text),
            "{outcome:?}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn a_suspended_attempt_frees_the_variables_of_its_handler() -> cronoq::Result<()> {
    let shared = Arc::new(());
    let handler = move |attempt: Attempt, (): ()| {
        let held = Arc::clone(&shared);
        async move {
            attempt.sleep("nap", DAY).await?;
            Ok::<_, HandlerError>(Arc::strong_count(&held))
        }
    };
    assert_eq!(run_task(handler, TaskScript::default()).await?.value::<usize>()?, 2);
    Ok(())
}

#[tokio::test]
async fn a_tried_step_makes_a_later_change_false() {
    let handler = |attempt: Attempt, (): ()| async move {
        if attempt.number() == 1 {
            attempt
                .step("charge", || async { Err::<(), _>(HandlerError::retryable("down")) })
                .await?;
        }
        Ok::<_, HandlerError>(attempt.changed("audit added", "charge").await?)
    };
    let outcome = run_task(handler, TaskScript::default()).await.unwrap();
    assert!(!outcome.value::<bool>().unwrap());
}

#[tokio::test]
async fn a_scripted_subtask_can_be_superseded() {
    let handler = |attempt: Attempt, (): ()| async move {
        match attempt.subtask::<()>(TaskSpec::new("part", ())).await {
            Err(JournalError::SubtaskFailed(failure)) => Ok(failure.superseded_by),
            other => Err(HandlerError::permanent(format!("{other:?}"))),
        }
    };
    let outcome = run_task(handler, TaskScript::default().supersede_subtask("part", 9)).await;
    assert_eq!(outcome.unwrap().value::<u64>().unwrap(), 9);
}

#[tokio::test]
async fn snoozes_use_no_attempt_within_their_bound() {
    let always = |_| async { Err(HandlerError::snooze(DAY, "429")) };
    let outcome = run(always, TaskScript::default()).await.unwrap();
    assert_eq!((outcome.status, outcome.snoozes), (TaskStatus::DeadLettered, vec![DAY; 3003]));
}

#[tokio::test]
async fn a_handler_can_answer_the_error_of_a_step_with_a_snooze() {
    let handler = |attempt: Attempt| async move {
        let is_first = attempt.number() == 1;
        let call =
            || async move { if is_first { Err(HandlerError::retryable("429")) } else { Ok(()) } };
        attempt.step("call", call).await.map_err(|_| HandlerError::snooze(DAY, "429"))
    };
    let outcome = run(handler, TaskScript::default()).await.unwrap();
    assert_eq!((outcome.status, outcome.snoozes), (TaskStatus::Succeeded, vec![DAY]));
}

/// The next attempt repeats all the calls, and none may come early.
#[tokio::test]
async fn the_longest_of_several_snoozes_counts() {
    let handler = |attempt: Attempt| async move {
        if attempt.number() == 1 {
            let begun = &tokio::sync::Barrier::new(3);
            let call = |name, delay| {
                attempt.step(name, move || async move {
                    begun.wait().await;
                    Err::<(), _>(HandlerError::snooze(delay, "429"))
                })
            };
            tokio::try_join!(call("a", DAY), call("b", DAY / 2), call("c", DAY / 3))?;
        }
        Ok(())
    };
    assert_eq!(run(handler, TaskScript::default()).await.unwrap().snoozes, [DAY]);
}

/// The attempt counts, but repeats no call early.
#[tokio::test]
async fn a_failure_waits_for_the_longest_delay_beside_it() {
    for is_snooze in [false, true] {
        let handler = move |attempt: Attempt, (): ()| async move {
            let begun = &tokio::sync::Barrier::new(2);
            let call = |name, error: HandlerError| {
                attempt.step(name, move || async move {
                    begun.wait().await;
                    Err::<(), _>(error)
                })
            };
            let (longest, other) = if is_snooze {
                (HandlerError::snooze(DAY, "429"), HandlerError::retryable("down"))
            } else {
                (HandlerError::retry_after(DAY, "429"), HandlerError::retry_after(DAY / 2, "down"))
            };
            tokio::try_join!(call("a", longest), call("b", other))?;
            Ok::<_, HandlerError>(())
        };
        let outcome = run_handler(handler, FakeAttempt::default()).await.unwrap();
        assert_eq!(outcome.retry_after, Some(DAY));
    }
}

/// Runs two steps that both begin, and then fail in this order.
async fn fail_both(
    steps: [Step; 2],
    errors: impl Fn() -> [HandlerError; 2] + Send + Sync + 'static,
) -> cronoq::testing::HandlerOutcome {
    let handler = move |attempt: Attempt, (): ()| {
        let ([first, second], [early, late]) = (steps.clone(), errors());
        async move {
            let (begun, failed) = (&tokio::sync::Notify::new(), &tokio::sync::Notify::new());
            tokio::try_join!(
                attempt.step_with(first, move || async move {
                    begun.notified().await;
                    failed.notify_one();
                    Err::<(), _>(early)
                }),
                attempt.step_with(second, move || async move {
                    begun.notify_one();
                    failed.notified().await;
                    Err::<(), _>(late)
                }),
            )?;
            Ok::<_, HandlerError>(())
        }
    };
    run_handler(handler, FakeAttempt::default()).await.unwrap()
}

#[tokio::test]
async fn a_cancel_wins_over_an_earlier_failure_of_another_step() {
    for flaky in [Step::new("flaky"), Step::new("flaky").retries(3)] {
        let errors = || [HandlerError::retryable("down"), HandlerError::cancel("gone")];
        assert!(fail_both([flaky, Step::new("check")], errors).await.is_cancelled);
    }
}

#[tokio::test]
async fn two_errors_end_the_attempt_alike_in_either_order() {
    let errors: [fn() -> HandlerError; 6] = [
        || HandlerError::retryable("down"),
        || HandlerError::retry_after(Duration::from_secs(5), "429"),
        || HandlerError::permanent("no"),
        || HandlerError::cancel("gone"),
        || HandlerError::reject("busy"),
        || HandlerError::snooze(Duration::from_secs(9), ""),
    ];
    // Rows and columns are in the order of `errors`. The other SDKs test the same table.
    let endings = [
        "retry     retry:5   retry     cancel    retry     retry:9",
        "retry:5   retry:5   retry:5   cancel    retry:5   retry:9",
        "retry     retry:5   permanent cancel    reject    snooze:9",
        "cancel    cancel    cancel    cancel    cancel    cancel",
        "retry     retry:5   reject    cancel    reject    snooze:9",
        "retry:9   retry:9   snooze:9  cancel    snooze:9  snooze:9",
    ];
    let plain = ["early", "late"].map(Step::new);
    for steps in [plain.clone(), plain.map(|step| step.retries(3))] {
        for (early, row) in errors.into_iter().zip(endings) {
            for (late, wanted) in errors.into_iter().zip(row.split_whitespace()) {
                let outcome = fail_both(steps.clone(), move || [early(), late()]).await;
                assert_eq!(ending_of(&outcome), wanted, "{}, then {}", early(), late());
            }
        }
    }
}

#[tokio::test]
async fn a_result_that_cannot_be_recorded_fails_the_task_beside_any_retry() {
    #[derive(serde::Serialize, serde::Deserialize)]
    enum Broken {
        #[serde(skip_serializing)]
        NotEncodable,
        #[serde(skip_deserializing)]
        NotDecodable,
    }
    let errors: [fn() -> HandlerError; 3] = [
        || HandlerError::retryable("down"),
        || HandlerError::reject("busy"),
        || HandlerError::snooze(DAY, ""),
    ];
    let values: [fn() -> Broken; 2] = [|| Broken::NotEncodable, || Broken::NotDecodable];
    for (error, value) in errors.into_iter().flat_map(|error| values.map(|value| (error, value))) {
        let handler = move |attempt: Attempt, (): ()| async move {
            let (begun, failed) = (&tokio::sync::Notify::new(), &tokio::sync::Notify::new());
            tokio::try_join!(
                attempt.step("early", move || async move {
                    begun.notified().await;
                    failed.notify_one();
                    Err::<(), _>(error())
                }),
                attempt.step("late", move || async move {
                    begun.notify_one();
                    failed.notified().await;
                    Ok(value())
                }),
            )?;
            Ok::<_, HandlerError>(())
        };
        let outcome = run_handler(handler, FakeAttempt::default()).await.unwrap();
        assert!(outcome.is_permanent, "{}", error());
    }
}

fn ending_of(outcome: &cronoq::testing::HandlerOutcome) -> String {
    let kinds = [
        (outcome.is_cancelled, "cancel"),
        (outcome.rejection.is_some(), "reject"),
        (outcome.snooze.is_some(), "snooze"),
        (outcome.is_permanent, "permanent"),
        (outcome.failure.is_some(), "retry"),
    ];
    let kind = kinds.into_iter().find_map(|(is_it, kind)| is_it.then_some(kind)).unwrap();
    outcome.retry_after.map_or_else(|| kind.into(), |delay| format!("{kind}:{}", delay.as_secs()))
}

#[tokio::test]
async fn a_step_keeps_its_backoff_beside_another_failure() {
    let after = |name: &str, initial_backoff| {
        let policy = cronoq::RetryPolicy { max_attempts: 3, initial_backoff, ..Default::default() };
        Step::new(name).retry(policy)
    };
    let down = || [HandlerError::retryable("down"), HandlerError::retryable("down")];
    for other in [after("quick", DAY / 4), Step::new("plain")] {
        assert_eq!(fail_both([other, after("slow", DAY)], down).await.retry_after, Some(DAY));
    }
    let alike = [after("a", DAY), after("b", DAY)];
    assert_eq!(fail_both(alike.clone(), down).await.retry_after, None); // The server applies it.
    let busy = || [HandlerError::retry_after(DAY / 2, "429"), HandlerError::retryable("down")];
    assert_eq!(fail_both(alike, busy).await.retry_after, Some(DAY));
}

/// The handler may have computed it from the real clock after its earlier sleeps.
#[tokio::test]
async fn a_deadline_comes_nearer_from_its_first_wait() {
    let deadline = std::time::SystemTime::now() + DAY * 7 / 2;
    let handler = move |attempt: Attempt, (): ()| async move {
        attempt.all([attempt.sleep("a", DAY), attempt.sleep("b", DAY)]).await?;
        for index in 0..10 {
            let waits = [attempt.sleep("remind", DAY), attempt.sleep_until("end", deadline)];
            if attempt.first(format!("turn-{index}"), waits).await?.name == "end" {
                return Ok(index);
            }
        }
        Err(HandlerError::permanent("the deadline never came"))
    };
    let outcome = run_task(handler, TaskScript::default()).await.unwrap();
    assert_eq!(outcome.value::<u32>().unwrap(), 3);
}

/// A replay in between would leave it waiting forever.
#[tokio::test(start_paused = true)]
async fn a_running_step_may_wait_for_a_later_step_of_another_branch() {
    let handler = |attempt: Attempt, (): ()| async move {
        let gate = tokio::sync::Notify::new();
        let waiting = attempt.step("waits", || async {
            gate.notified().await;
            Ok::<_, HandlerError>(())
        });
        let opening = async {
            attempt.step("first", || charge(0, "")).await?;
            let open = || async {
                gate.notify_one();
                Ok::<_, HandlerError>(())
            };
            attempt.step("opens", open).await
        };
        tokio::try_join!(waiting, opening)?;
        Ok::<_, HandlerError>(())
    };
    let outcome = run_task(handler, TaskScript::default()).await.unwrap();
    assert_eq!(outcome.status, TaskStatus::Succeeded);
}

/// Otherwise a step could rely on a variable that an earlier step has set.
#[tokio::test]
async fn a_branch_is_replayed_between_its_steps_while_another_runs() {
    let handler = |attempt: Attempt, (): ()| async move {
        let (gate, has_run) = (tokio::sync::Notify::new(), std::sync::OnceLock::new());
        let slow = attempt.step("slow", || async {
            gate.notified().await;
            Ok::<_, HandlerError>(())
        });
        let branch = async {
            attempt.step("write", || async { Ok(has_run.set(()).is_ok()) }).await?;
            gate.notify_one();
            attempt.step("read", || async { Ok(has_run.get().is_some()) }).await
        };
        assert_eq!(tokio::try_join!(slow, branch)?, ((), false));
        Ok::<_, HandlerError>(())
    };
    let outcome = run_task(handler, TaskScript::default()).await.unwrap();
    assert_eq!(outcome.status, TaskStatus::Succeeded);
}

/// Otherwise `try_join!` would drop the other branch, and its script would count as unused.
#[tokio::test]
async fn a_scripted_error_lets_a_concurrent_step_begin() {
    let handler = |attempt: Attempt, (): ()| async move {
        tokio::try_join!(attempt.step("a", || charge(0, "")), attempt.step("b", || charge(0, "")))?;
        Ok::<_, HandlerError>(())
    };
    let script = TaskScript::default().fail_step("a", "down".into()).step("b", ());
    assert_eq!(run_task(handler, script).await.unwrap().status, TaskStatus::DeadLettered);
}

/// On a server, the step would begin at once.
#[tokio::test(start_paused = true)]
async fn a_timeout_around_a_step_does_not_count_the_wait_for_a_replay() {
    let handler = |attempt: Attempt, (): ()| async move {
        let slow = attempt.step("slow", || async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            Ok::<_, HandlerError>(())
        });
        let branch = async {
            attempt.step("first", || charge(0, "")).await?;
            let second = attempt.step("second", || charge(0, ""));
            let timed = tokio::time::timeout(Duration::from_millis(200), second).await;
            timed.map_err(|_| HandlerError::permanent("late"))??;
            Ok::<_, HandlerError>(())
        };
        tokio::join!(slow, branch).1
    };
    let outcome = run_task(handler, TaskScript::default()).await.unwrap();
    assert_eq!(outcome.status, TaskStatus::Succeeded);
}

/// The handler has called the step, so its name is not misspelt.
#[tokio::test]
async fn a_scripted_step_that_a_siblings_failure_cuts_off_counts_as_used() {
    let handler = |attempt: Attempt, (): ()| async move {
        let failing = attempt.step("a", || async { Err::<(), _>("down".into()) });
        let (first, second) = tokio::join!(failing, attempt.step("b", || charge(0, "")));
        first.and(second)?;
        Ok::<_, HandlerError>(())
    };
    let script = || TaskScript::default().step("b", ());
    assert_eq!(run_task(handler, script()).await.unwrap().status, TaskStatus::DeadLettered);
    assert!(run_task(handler, script().step("b", ())).await.is_err());
}

/// A cancelled attempt does not wait for its steps to be durable.
#[tokio::test]
async fn a_handler_that_cancels_its_token_does_not_stop_its_attempt() {
    let handler = |attempt: Attempt, (): ()| async move {
        drop(attempt.cancellation_token().drop_guard());
        attempt.until_cancelled(tokio::task::yield_now()).await
    };
    let outcome = run_task(handler, TaskScript::default()).await.unwrap();
    assert_eq!(outcome.status, TaskStatus::Succeeded);
}
