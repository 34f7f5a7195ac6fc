//! Steps and feeds: the README's examples, and what is particular to Rust. The conformance scenarios
//! cover the protocol.

use std::time::Duration;

use cronoq::testing::{FakeAttempt, FakeJournal, run_handler};
use cronoq::{
    Attempt, BulkOptions, HandlerError, JournalError, RedriveFrom, RedriveOptions, TaskSearch,
    TaskSpec, TaskStatus,
};

use crate::{Bench, soon};

const DAY: Duration = Duration::from_hours(24);

// docs: steps
async fn order(attempt: Attempt, item: String) -> Result<String, HandlerError> {
    // No retry repeats it once it is recorded.
    let receipt = attempt.step("charge", || async { Ok(format!("paid {item}")) }).await?;
    let address: String = match attempt.receive("address").timeout(3 * DAY).await {
        Err(JournalError::ReceiveTimeout(_)) => return Ok("no address".to_owned()),
        other => other?,
    };
    Ok(attempt.subtask(TaskSpec::new("ship", format!("{receipt} to {address}"))).await?)
}
// docs: end

// docs: emit
async fn spell(attempt: Attempt, word: String) -> Result<String, HandlerError> {
    attempt.log(format!("spelling {word}"));
    for letter in word.chars() {
        attempt.emit(letter).await?;
    }
    Ok(word)
}
// docs: end

#[expect(clippy::needless_pass_by_value, reason = "the signature of a handler")]
fn ship(attempt: Attempt, label: String) -> Result<String, HandlerError> {
    let label = attempt.step_blocking("print", || Ok(label))?;
    attempt.emit_blocking("printed")?;
    attempt.sleep("dry", Duration::ZERO).blocking()?;
    Ok(label)
}

/// Gains a step beside a failed one while it sleeps, as by a deploy.
async fn gain_step(attempt: Attempt, (): ()) -> Result<(), JournalError> {
    let card = attempt.step::<(), _>("card", || async { Err(HandlerError::permanent("declined")) });
    if attempt.number() == 1 {
        assert!(card.await.is_err());
    } else {
        let audit = attempt.step("audit", || async { Ok(()) });
        assert!(futures_util::future::try_join(card, audit).await.is_err());
    }
    attempt.sleep("nap", Duration::ZERO).await
}

pub(crate) fn register(worker: &mut cronoq::Worker) -> cronoq::Result<&mut cronoq::Worker> {
    worker.handler("gain_step", gain_step)?;
    worker.handler("order", order)?.handler("spell", spell)?.handler_blocking("ship", ship)
}

/// New names run, although an earlier attempt got past the failure without them.
#[tokio::test]
async fn a_new_step_runs_beside_a_replayed_failure() {
    let Some(bench) = Bench::new().await else { return };
    let task = soon(bench.client.submit_task(TaskSpec::of("gain_step"))).await.unwrap();
    soon(task.result::<()>()).await.unwrap();
    let entries = soon(bench.client.detail(&task)).await.unwrap().entries;
    assert_eq!(entries.last().unwrap().name, "audit");
    bench.end().await;
}

#[tokio::test]
async fn steps_and_feeds_on_a_server() {
    let Some(bench) = Bench::new().await else { return };
    soon(order_and_follow(&bench.client)).await.unwrap();
    bench.end().await;
}

async fn order_and_follow(client: &cronoq::Client) -> cronoq::Result<()> {
    let task = client.submit_task(TaskSpec::new("order", "tea")).await?;
    client.signal(&task, "address", "dock 4").await?;
    assert_eq!(task.result::<String>().await?, "paid tea to dock 4");
    let subtask = client.detail(&task).await?.entries[3].task_id.unwrap();
    assert_eq!(client.get(subtask).await?.starter, Some(task.id()));

    let task = client.submit_task(TaskSpec::new("spell", "tea")).await?;
    // docs: follow
    let mut text = String::new();
    let mut chunks = client.follow::<char>(&task);
    while let Some(chunk) = chunks.next().await.transpose()? {
        if chunk.first {
            text.clear(); // A retry starts over.
        }
        text.push(chunk.value);
    }
    // docs: end
    assert_eq!(text, "tea");
    assert_eq!(client.logs(&task).attempt(1).last(1).next().await.unwrap()?.text, "spelling tea");
    let search = TaskSearch::default().text("SPEL");
    let (delete, all) = (cronoq::BulkChange::Delete, BulkOptions::default());
    assert!(client.bulk_change(delete.clone(), &search.clone().sequence(""), all).await.is_err());
    let by_starter = client.bulk_change(delete.clone(), &search.clone().starter(1), all).await;
    assert_eq!(by_starter.unwrap_err().details()["field"], "starter");
    assert_eq!(client.bulk_change(delete, &search, all).await?.changed, 1);
    Ok(())
}

#[tokio::test]
async fn a_failed_task_is_redriven_from_a_step() -> cronoq::Result<()> {
    let Some(bench) = Bench::new().await else { return Ok(()) };
    let client = &bench.client;
    let task = client.submit_task(TaskSpec::new("order", "tea")).await?;
    client.signal(&task, "address", 4).await?;
    assert_eq!(soon(task.wait()).await?.status, TaskStatus::Failed);
    // docs: redrive
    let from = RedriveFrom::Entry("charge".into());
    let preview =
        client.redrive(&task, RedriveOptions { from: from.clone(), dry_run: true }).await?;
    assert_eq!(preview.repeated_steps, ["charge"]);
    client.redrive(&task, RedriveOptions { from, dry_run: false }).await?;
    // docs: end
    bench.server.settle_attempts(crate::PATIENCE).await?;
    assert_eq!(client.get(&task).await?.status, TaskStatus::Blocked);
    client.signal(&task, "address", "dock 4").await?;
    assert_eq!(soon(task.result::<String>()).await?, "paid tea to dock 4");
    bench.end().await;
    Ok(())
}

#[tokio::test]
async fn a_fake_journal_follows_firsts_and_restarts() -> cronoq::Result<()> {
    let handler = |attempt: Attempt, round: u8| async move {
        if round > 0 {
            return Ok(round);
        }
        let winner = attempt.first("race", ["a", "b"].map(|it| attempt.receive::<u8>(it))).await?;
        attempt.restart(winner.value + u8::try_from(winner.index)?).await
    };
    let (mut journal, fake) = (FakeJournal::default(), || FakeAttempt::with_payload(0));
    assert_eq!(journal.run(handler, fake()).await?.waiting_for, ["a", "b"]);
    assert!(journal.win_first("race", "b", 6).run(handler, fake()).await?.is_restarted);
    assert_eq!(journal.run(handler, fake()).await?.value::<u8>()?, 7);
    Ok(())
}

#[tokio::test]
async fn a_fake_journal_carries_steps_from_run_to_run() -> cronoq::Result<()> {
    // docs: journal
    let mut journal = FakeJournal::default();
    let first = journal.run(order, FakeAttempt::with_payload("tea")).await?;
    assert_eq!(first.waiting_for, ["address"]);
    let second = journal.time_out("address").run(order, FakeAttempt::with_payload("tea")).await?;
    assert_eq!(second.value::<String>()?, "no address");
    // docs: end
    assert_eq!((first.steps.len(), second.steps.len()), (1, 0));
    let blocked = journal.run_blocking(ship, FakeAttempt::with_payload("tea")).await?;
    assert_eq!(blocked.waiting_for, ["dry"]);
    assert_eq!(blocked.chunks::<String>()?, ["printed"]);
    Ok(())
}

#[tokio::test]
async fn recorded_failures_stay_permanent_through_anyhow() -> cronoq::Result<()> {
    let handler = |attempt: Attempt, (): ()| async move {
        anyhow::Ok(
            attempt.receive::<u8>("a").and(attempt.subtask::<char>(TaskSpec::of("b"))).await?,
        )
    };
    let mut journal = FakeJournal::default();
    journal.end_wait("a", 1).fail_subtask("b", TaskStatus::Failed, "sunk");
    let outcome = journal.run(handler, FakeAttempt::default()).await?;
    assert!(outcome.is_permanent && outcome.failure.unwrap().ends_with("sunk"));
    let outcome = journal.end_wait("b", 'x').run(handler, FakeAttempt::default()).await?;
    assert_eq!(outcome.value::<(u8, char)>()?, (1, 'x'));
    Ok(())
}

#[tokio::test]
async fn selecting_between_waits_is_refused() {
    let handler = |attempt: Attempt, (): ()| async move {
        tokio::select! {
            result = attempt.receive("go") => result,
            result = attempt.sleep("nap", DAY) => result,
        }
    };
    let outcome = soon(run_handler(handler, FakeAttempt::default())).await.unwrap();
    assert!(outcome.is_permanent && outcome.failure.unwrap().contains("one wait at a time"));
}

#[tokio::test]
async fn a_wait_in_a_spawned_task_suspends_the_handler_and_lets_the_task_end() {
    let (sender, mut results) = tokio::sync::mpsc::unbounded_channel();
    let handler = move |attempt: Attempt, (): ()| {
        let sender = sender.clone();
        tokio::spawn(async move { sender.send(attempt.sleep("nap", DAY).await).unwrap() })
    };
    let outcome = soon(run_handler(handler, FakeAttempt::default())).await.unwrap();
    assert_eq!(outcome.waiting_for, ["nap"]);
    assert_eq!(soon(results.recv()).await, Some(Err(JournalError::Suspended)));
}

#[cfg(feature = "log-layer")]
#[tokio::test]
async fn the_layer_captures_handlers_only() -> cronoq::Result<()> {
    use tracing_subscriber::{filter::LevelFilter, prelude::*};

    tracing_subscriber::registry().with(cronoq::log_layer().with_filter(LevelFilter::INFO)).init();
    let handler = |attempt: Attempt, (): ()| {
        tracing::info_span!("order", id = 7).in_scope(|| tracing::info!(size = 3, "blocking"));
        tracing::debug!("filtered");
        let runtime = tokio::runtime::Handle::current();
        runtime.block_on(tokio::spawn(async { tracing::info!("outside") }))?;
        runtime
            .block_on(tokio::spawn(attempt.capture_logs(async { tracing::info!("spawned") })))?;
        Ok::<(), HandlerError>(attempt.step_blocking("a", || panic!("boom"))?)
    };
    let outcome = FakeJournal::default().run_blocking(handler, FakeAttempt::default()).await?;
    assert_eq!(outcome.lines, ["blocking size=3 id=7", "spawned", "panic: boom"]);
    Ok(())
}
