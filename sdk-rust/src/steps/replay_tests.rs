//! Replays that meet a nearly full journal, changed code or the failures of parallel steps.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join;

use crate::proto::{EntryKind, EntryState, JournalEntry};
use crate::testing::{FakeAttempt, TaskScript, run_handler, run_task};
use crate::{Attempt, HandlerError, Step, TaskStatus};

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn a_check_at_the_top_sees_the_fill_before_a_large_wake_overflows() {
    let handler = |attempt: Attempt, has_restarted: Option<bool>| async move {
        if has_restarted.is_some() {
            return Ok(());
        }
        let fill = attempt.journal_fill();
        if fill > 0.0 {
            assert!(fill > 0.95, "{fill}");
            return attempt.restart(true).await;
        }
        // Each takes 12 % of the rows, so the fill would go from 0.96 to 1.08.
        for wake in 0..9 {
            attempt.all((0..600).map(|it| attempt.sleep(format!("{wake} {it}"), HOUR))).await?;
        }
        Err(HandlerError::permanent("no restart"))
    };
    let outcome = run_task(handler, TaskScript::default()).await.unwrap();
    assert_eq!((outcome.status, outcome.message.as_str()), (TaskStatus::Succeeded, ""));
}

#[tokio::test]
async fn a_sibling_with_its_own_tries_gives_a_step_no_further_attempt() {
    let (seen, tries) = (Arc::new(Mutex::new(Vec::new())), Arc::new(AtomicU32::new(0)));
    let noted = Arc::clone(&seen);
    let handler = move |attempt: Attempt, (): ()| {
        let (noted, tries) = (Arc::clone(&noted), Arc::clone(&tries));
        async move {
            let own = attempt.step_with(Step::new("own").retries(5), async || {
                tokio::task::yield_now().await;
                if tries.fetch_add(1, Ordering::Relaxed) == 0 { Err("busy".into()) } else { Ok(()) }
            });
            let plain = attempt.step("plain", async || {
                for _ in 0..10 {
                    tokio::task::yield_now().await;
                }
                noted.lock().unwrap().push(attempt.is_last());
                Err::<(), _>("down".into())
            });
            let (own, plain) = join(own, plain).await;
            Ok::<_, HandlerError>(own.and(plain)?)
        }
    };
    let outcome = run_task(handler, TaskScript::default().max_attempts(2)).await.unwrap();
    assert_eq!(outcome.status, TaskStatus::DeadLettered);
    assert_eq!(*seen.lock().unwrap(), [false, true]);
}

fn receive(name: &str, first: &str, state: EntryState) -> JournalEntry {
    JournalEntry {
        name: name.to_owned(),
        first: first.to_owned(),
        signal: "pay".to_owned(),
        kind: EntryKind::Receive.into(),
        state: state.into(),
        ..Default::default()
    }
}

async fn make_calls(attempt: Attempt, calls: &str) -> Result<(), HandlerError> {
    let pay = |name: &str| attempt.receive::<()>("pay").named(name);
    for call in calls.split(' ') {
        match call {
            "restart" => attempt.restart(()).await?,
            "race" => attempt.first(call, [pay("a"), attempt.sleep("limit", HOUR)]).await?.value,
            "other" => attempt.receive(call).await?,
            "sleep" => attempt.sleep(call, HOUR).await?,
            _ => pay(call).await?,
        }
    }
    Err(HandlerError::permanent("not suspended"))
}

#[tokio::test]
async fn a_replay_warns_of_signals_that_it_skips() {
    let [a, b, c] = ["a", "b", "c"].map(|name| receive(name, "", EntryState::Done));
    let [won, lost] = [EntryState::Done, EntryState::Lost].map(|it| receive("a", "race", it));
    let late = receive("b", "", EntryState::TimedOut);
    let path = std::env::temp_dir().join(format!("cronoq-skipped-{}", std::process::id()));
    // With only one subscriber, a test on another thread could disable the shared call site.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    for (entries, calls, wanted) in [
        (vec![&a, &b, &c], "a restart", r#"count=2 waits=["b", "c"]"#),
        (vec![&a], "restart", r#"count=1 waits=["a"]"#),
        (vec![&a], "race", r#"count=1 waits=["a"]"#),
        (vec![&won], "a", r#"count=1 waits=["race"]"#),
        (vec![&a, &b], "a b restart", ""),
        (vec![&won, &b], "race b c", ""),
        (vec![&a, &b], "b restart", ""),
        (vec![&lost, &late], "restart", ""),
        (vec![&a], "other", ""),
        (vec![&a], "sleep", ""),
    ] {
        let log = tracing_subscriber::fmt().with_ansi(false);
        let log = log.with_writer(std::fs::File::create(&path).unwrap());
        let _default = tracing::subscriber::set_default(log.finish());
        let entries: Vec<_> = entries.into_iter().cloned().collect();
        let handler = move |attempt: Attempt, (): ()| {
            attempt.run.load_journal(entries.clone());
            make_calls(attempt, calls)
        };
        assert_eq!(run_handler(handler, FakeAttempt::default()).await.unwrap().failure, None);
        let logged = std::fs::read_to_string(&path).unwrap();
        assert!(logged.contains(wanted), "{calls}: {logged}");
        assert_eq!(logged.lines().count(), usize::from(!wanted.is_empty()), "{calls}: {logged}");
    }
    std::fs::remove_file(path).unwrap();
}
