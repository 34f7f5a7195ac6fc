//! Failure codes and details: what is encoded, and what the test helpers carry.

use anyhow::Context as _;
use cronoq::testing::{FakeAttempt, FakeJournal, TaskScript, run_handler, run_task};
use cronoq::{Attempt, HandlerError, TaskSpec};

fn coded(code: &str) -> HandlerError {
    HandlerError::permanent("no").with_code(code).with_details([1_u8])
}

async fn order(attempt: Attempt, (): ()) -> Result<(), HandlerError> {
    attempt.step("card", || async { Ok::<_, HandlerError>(()) }).await.context("paying")?;
    Ok(attempt.subtask::<()>(TaskSpec::of("ship")).await?)
}

#[tokio::test]
async fn an_uncaught_step_or_subtask_passes_its_code_on() {
    let step = TaskScript::default().fail_step("card", coded("declined"));
    let subtask = TaskScript::default().fail_subtask_with("ship", coded("declined"));
    for script in [step, subtask] {
        let error = run_task(order, script).await.unwrap().value::<()>().unwrap_err();
        let failure = error.task_failure().unwrap().failure.as_ref().unwrap();
        assert_eq!((&*failure.code, failure.details::<Vec<u8>>().unwrap()), ("declined", vec![1]));
    }
    let (mut step, mut subtask) = (FakeJournal::default(), FakeJournal::default());
    step.fail_step_with("card", &coded("declined"));
    subtask.fail_subtask_with("ship", &coded("declined"));
    for mut journal in [step, subtask] {
        let outcome = journal.run(order, FakeAttempt::default()).await.unwrap();
        assert_eq!(outcome.failure_info.unwrap().code, "declined");
    }
}

#[tokio::test]
async fn steps_with_one_message_keep_their_own_codes() {
    async fn both(attempt: Attempt, (): ()) -> Result<(), HandlerError> {
        let step = |name: &'static str| {
            attempt.step(name, move || async move { Err::<(), _>(coded(name)) })
        };
        let (first, second) = tokio::join!(step("first"), step("second"));
        assert_eq!(attempt.step_failure("second").unwrap().code, "second");
        Ok(first.and(second)?)
    }
    let outcome = run_task(both, TaskScript::default()).await.unwrap();
    assert_eq!(outcome.failure.unwrap().code, "first");
}

#[tokio::test]
async fn large_details_are_dropped_and_the_code_stays() {
    async fn join(attempt: Attempt, (): ()) -> Result<(), HandlerError> {
        let parent = attempt.parent_result(7).await?.failure.unwrap();
        Err(coded(&parent.code).with_details("x".repeat(4095)))
    }
    let fake = FakeAttempt::default().with_parent_failure(7, &coded("declined"));
    let outcome = run_handler(join, fake).await.unwrap();
    assert!(outcome.failure.unwrap().contains("4097 bytes"));
    let failure = outcome.failure_info.unwrap();
    assert_eq!((&*failure.code, failure.details::<Option<u8>>().unwrap()), ("declined", None));
}

/// Callers still act on the code after a handler has added details, and the reverse.
#[tokio::test]
async fn a_new_code_or_new_details_keep_the_other_part() {
    type Change = fn(HandlerError) -> HandlerError;
    let cases: [(Change, &str, &[u8]); 4] = [
        (|error| error.with_details(2), "declined", b"2"),
        (|error| error.with_code("unpaid"), "unpaid", b"[1]"),
        (|error| error.with_code("").with_details(2), "", b"2"),
        (|error| error.with_details("x".repeat(4095)), "declined", b""),
    ];
    for (change, code, details) in cases {
        let handler = move |attempt, ()| async move { order(attempt, ()).await.map_err(change) };
        let subtask = TaskScript::default().fail_subtask_with("ship", coded("declined"));
        let step = TaskScript::default().fail_step("card", coded("declined"));
        for script in [subtask, step] {
            let failure = run_task(handler, script).await.unwrap().failure.unwrap();
            assert_eq!((&*failure.code, &*failure.details_json), (code, details));
        }
    }
}
