//! Tests of the test helpers.

use std::sync::{Arc, mpsc};
use std::time::{Duration, SystemTime};

use super::*;
use crate::{ErrorKind, Payload, Priority, Task, TaskStatus};

/// Every outcome of a handler is reported correctly.
#[tokio::test]
async fn outcomes_are_reported() {
    let handler = |attempt: Attempt, how: String| async move {
        match how.as_str() {
            "retry" => Err(HandlerError::retry_after(Duration::from_secs(1), "later")),
            "reject" => Err(HandlerError::reject("elsewhere")),
            "wait" => {
                attempt.cancelled().await;
                Err(HandlerError::cancel("told to"))
            }
            _ => Ok(how),
        }
    };
    let run = |how: &'static str| run_handler(handler, FakeAttempt::with_payload(how));
    assert_eq!(run("fine").await.unwrap().value::<String>().unwrap(), "fine");
    let retried = run("retry").await.unwrap();
    assert_eq!(retried.failure.as_deref(), Some("later"));
    assert_eq!(retried.retry_after, Some(Duration::from_secs(1)));
    assert!(!retried.is_permanent && retried.value::<String>().is_err());
    assert_eq!(run("reject").await.unwrap().rejection.as_deref(), Some("elsewhere"));
    let cancelled = FakeAttempt::with_payload("wait");
    cancelled.cancelled.cancel();
    assert!(run_handler(handler, cancelled).await.unwrap().is_cancelled);
    let wrong = run_handler(handler, FakeAttempt::with_payload(5)).await.unwrap();
    assert!(wrong.is_permanent);
}

/// A handler under test sees the fake attempt, and its progress is recorded.
#[tokio::test]
async fn attempts_are_what_the_test_says() {
    let handler = |attempt: Attempt, (): ()| -> Result<u64, HandlerError> {
        attempt.progress("x", None)?;
        let parent = attempt.output_blocking::<u64>(attempt.parents()[0])?;
        Ok(attempt.task_id() + u64::from(attempt.number()) + parent)
    };
    let (sender, progress) = mpsc::channel();
    let fake = FakeAttempt {
        task_id: 40,
        number: 2,
        outputs: [(7, Payload::new(100))].into(),
        on_progress: Some(Arc::new(move |told| sender.send(told.data).unwrap())),
        ..FakeAttempt::default()
    };
    let outcome = run_handler_blocking(handler, fake).await.unwrap();
    assert_eq!(outcome.value::<u64>().unwrap(), 142);
    assert_eq!(progress.recv().unwrap(), b"x");
}

#[tokio::test]
async fn common_error_types_convert_with_the_question_mark() {
    async fn failing(_: Attempt, how: u8) -> Result<(), HandlerError> {
        match how {
            0 => Err(anyhow::anyhow!("disk full").context("saving"))?,
            1 => Err(Box::<dyn std::error::Error + Send + Sync>::from("boxed"))?,
            2 => Err("owned".to_owned())?,
            _ => Err("borrowed")?,
        }
    }
    for (how, text) in (0u8..).zip(["saving: disk full", "boxed", "owned", "borrowed"]) {
        let outcome = run_handler(failing, FakeAttempt::with_payload(how)).await.unwrap();
        assert_eq!((outcome.failure.as_deref(), outcome.is_permanent), (Some(text), false));
    }
}

#[tokio::test]
async fn handlers_see_how_parents_ended() {
    let join = |attempt: Attempt, (): ()| -> anyhow::Result<u8> {
        let failed = attempt.parent_result_blocking(2)?;
        assert_eq!(failed.status, TaskStatus::DeadLettered);
        assert_eq!(failed.decode::<u8>().unwrap_err().kind(), ErrorKind::TaskFailed);
        assert_eq!(attempt.output_blocking::<Option<u8>>(2)?, None);
        let error = attempt.output_blocking::<u8>(2).unwrap_err();
        assert!(error.message().starts_with("parent 2 ended as dead_lettered"), "{error}");
        Ok(attempt.parent_result_blocking(1)?.decode()?)
    };
    let fake = FakeAttempt { outputs: [(1, Payload::new(42))].into(), ..FakeAttempt::default() };
    let outcome = run_handler_blocking(join, fake.with_parent_status(2, TaskStatus::DeadLettered));
    assert_eq!(outcome.await.unwrap().value::<u8>().unwrap(), 42);
}

/// It is not taken for null.
#[tokio::test]
async fn an_output_that_is_gone_is_refused() {
    let join = |attempt: Attempt, (): ()| -> anyhow::Result<bool> {
        let output = attempt.output_blocking::<Option<u8>>(2);
        Ok(output.is_err_and(|error| error.kind() == ErrorKind::OutputUnavailable))
    };
    let fake = FakeAttempt::default().with_parent_status(2, TaskStatus::Succeeded);
    assert!(run_handler_blocking(join, fake).await.unwrap().value::<bool>().unwrap());
}

/// The server recognizes this wording, with the name unescaped (WP-54).
#[tokio::test]
async fn an_undecodable_signal_is_named() {
    const NAME: &str = r#"it's "ok""#;
    let handler = |attempt: Attempt, (): ()| async move {
        anyhow::Context::context(attempt.receive::<u8>(NAME).await, "wrapped")
    };
    let mut journal = FakeJournal::default();
    let outcome =
        journal.end_wait(NAME, "text").run(handler, FakeAttempt::default()).await.unwrap();
    let failure = outcome.failure.unwrap();
    assert!(failure.starts_with(r#"the signal for 'it's "ok"' is not decodable: "#), "{failure}");
    assert!(outcome.is_permanent);
}

/// A later attempt has a higher fencing token.
#[tokio::test]
async fn fencing_token_rises() {
    let handler =
        |attempt: Attempt, _: String| async move { Ok::<_, HandlerError>(attempt.fencing_token()) };
    let token = async |number| {
        let fake = FakeAttempt { number, ..FakeAttempt::with_payload("") };
        run_handler(handler, fake).await.unwrap().value::<u64>().unwrap()
    };
    assert!(token(1).await < token(2).await);
}

/// Progress outlasts an attempt that reports none, and the replay after a step does not see it.
#[tokio::test]
async fn progress_reaches_later_attempts() {
    let resume = |attempt: Attempt, (): ()| async move {
        if attempt.number() == 1 {
            attempt.progress("", 0.5)?;
        }
        if attempt.number() < 3 {
            return Err(HandlerError::from("again"));
        }
        attempt.step("rest", || async { Ok(attempt.progress("", 1.0)?) }).await?;
        Ok(attempt.last_progress().and_then(|last| last.fraction))
    };
    let outcome = run_task(resume, TaskScript::default()).await.unwrap();
    assert_eq!(outcome.value::<Option<f64>>().unwrap(), Some(0.5));
}

/// A server makes no such replay.
#[tokio::test]
async fn the_replay_after_a_step_does_not_report_earlier_progress_again() {
    let resume = |attempt: Attempt, (): ()| async move {
        attempt.progress("", 0.0)?;
        attempt.step("work", || async { Ok(attempt.progress("", 1.0)?) }).await?;
        attempt.sleep("pause", std::time::Duration::from_secs(1)).await?;
        Ok::<_, HandlerError>(attempt.last_progress().and_then(|last| last.fraction))
    };
    let outcome = run_task(resume, TaskScript::default()).await.unwrap();
    assert_eq!(outcome.value::<Option<f64>>().unwrap(), Some(1.0));
}

/// A typed task's attempt has its options, unless the script has its own.
#[tokio::test]
async fn options_of_a_task_reach_its_attempt() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Describe;
    impl Task for Describe {
        const KIND: &str = "describe";
        type Output = String;
    }
    let describe = |it: Attempt, _: Describe| async move {
        Ok::<_, HandlerError>(format!("{} {:?} {:?}", it.pool(), it.priority(), it.timeout()))
    };
    let second = Duration::from_secs(1);
    let own = FakeAttempt { pool: "b".into(), timeout: Some(second * 2), ..FakeAttempt::default() };
    for (fake, wanted) in [(FakeAttempt::default(), "a High Some(1s)"), (own, "b High Some(2s)")] {
        let task = Describe.spec().pool("a").priority(Priority::High).timeout(second);
        let outcome = run_task_of(describe, task, fake.into()).await.unwrap();
        assert_eq!(outcome.value::<String>().unwrap(), wanted);
    }
}

/// A typed task's attempt has its deadline and trace, unless the script has its own.
#[tokio::test]
async fn deadline_and_trace_of_a_task_reach_its_attempt() {
    const DAY: Duration = Duration::from_hours(24);
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Due;
    impl Task for Due {
        const KIND: &str = "due";
        type Output = String;
        fn defaults() -> crate::TaskSpec {
            let trace_context = [("id".into(), "a".into())].into();
            crate::TaskSpec { deadline_in: Some(DAY), trace_context, ..crate::TaskSpec::default() }
        }
    }
    let now = SystemTime::now();
    let describe = move |it: Attempt, _: Due| async move {
        let days = it.deadline().unwrap_or(now).duration_since(now).unwrap().div_duration_f64(DAY);
        Ok::<_, HandlerError>(format!("{days:.0} {}", it.trace_context().get("id").unwrap_or(&"")))
    };
    let trace_context = [("id".into(), "b".into())].into();
    let own =
        FakeAttempt { deadline: Some(now + DAY * 2), trace_context, ..FakeAttempt::default() };
    for (fake, wanted) in [(FakeAttempt::default(), "1 a"), (own, "2 b")] {
        let outcome = run_task_of(describe, Due, fake.into()).await.unwrap();
        assert_eq!(outcome.value::<String>().unwrap(), wanted);
    }
}

/// A thread that a blocking handler spawns has no runtime of its own.
#[tokio::test]
async fn a_spawned_thread_can_wait_for_cancellation() {
    let fake = FakeAttempt::default();
    let cancelled = fake.cancelled.clone();
    let (sender, answers) = mpsc::channel();
    let handler = move |attempt: Attempt, (): ()| -> Result<(), HandlerError> {
        std::thread::scope(|scope| {
            scope.spawn(|| {
                sender.send(attempt.wait_cancelled(Duration::ZERO)).unwrap();
                cancelled.cancel();
                sender.send(attempt.wait_cancelled(Duration::MAX)).unwrap();
            });
        });
        Ok(())
    };
    run_handler_blocking(handler, fake).await.unwrap();
    assert_eq!(answers.try_iter().collect::<Vec<_>>(), [false, true]);
}
