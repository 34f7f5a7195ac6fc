//! `run_task` against `conformance/vectors/subtasks.json`, which the server's validation passes too.

use std::time::{Duration, UNIX_EPOCH};

use cronoq::testing::{TaskScript, run_task};
use cronoq::{Attempt, NewTask, RetryPolicy, SequenceOptions, Supersede, TaskSpec, TaskStatus};
use serde_json::Value;

fn read<T: serde::de::DeserializeOwned + Default>(value: &Value) -> T {
    serde_json::from_value::<Option<T>>(value.clone()).unwrap().unwrap_or_default()
}

fn task_of(from: &Value) -> NewTask {
    let time = |value: &Value| value.as_f64().map(Duration::from_secs_f64);
    let at = |name: &str| {
        let nanoseconds: i64 = from[name].as_str()?.parse().unwrap();
        let distance = Duration::from_nanos(nanoseconds.unsigned_abs());
        Some(if nanoseconds < 0 { UNIX_EPOCH - distance } else { UNIX_EPOCH + distance })
    };
    let spec = TaskSpec {
        content_type: read(&from["content_type"]),
        pool: read(&from["pool"]),
        key: read(&from["key"]),
        deadline_in: time(&from["deadline_in_s"]),
        deadline_at: at("deadline_unix_ns"),
        start_in: time(&from["start_in_s"]),
        start_at: at("start_unix_ns"),
        tolerance: time(&from["tolerance_s"]),
        duration_hint: time(&from["duration_hint_s"]),
        timeout: time(&from["timeout_s"]),
        retry: from.get("retry").map(|retry| RetryPolicy {
            initial_backoff: time(&retry["initial_backoff_s"]).unwrap_or_default(),
            multiplier: read(&retry["multiplier"]),
            max_backoff: time(&retry["max_backoff_s"]).unwrap_or_default(),
            ..RetryPolicy::default()
        }),
        resources: read(&from["resources"]),
        tags: read(&from["tags"]),
        labels: read(&from["labels"]),
        tenant: read(&from["tenant"]),
        trace_context: read(&from["trace_context"]),
        delay: time(&from["delay_s"]),
        not_before: at("not_before_unix_ns"),
        expires_in: time(&from["expires_in_s"]),
        ..TaskSpec::new(from["kind"].as_str().unwrap_or("ship"), ())
    };
    let mut options = SequenceOptions::new(read::<String>(&from["sequence"]));
    options.supersede = from["supersede"].as_str().and_then(Supersede::from_word);
    options.max_delay = time(&from["max_delay_s"]);
    options.hold_on_failure = from["hold_on_failure"] == true;
    NewTask::new(spec.skip_kind_defaults(from["skip_kind_defaults"] == true), options)
}

async fn start(
    attempt: Attempt,
    (spec, compensates): (Value, bool),
) -> Result<(), cronoq::JournalError> {
    if compensates {
        return attempt.compensate("it", task_of(&spec)).await;
    }
    // A server also checks the subtask of a `first` that is decided without it.
    let subtask = attempt.subtask_from(task_of(&spec)).named("it");
    attempt.first("race", [attempt.sleep("now", Duration::ZERO), subtask]).await.map(drop)
}

#[tokio::test]
async fn run_task_refuses_the_options_that_every_server_refuses() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../conformance/vectors/subtasks.json");
    let file: Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    let vectors = file["vectors"].as_array().unwrap();
    assert!(vectors.len() >= 50);
    for vector in vectors {
        let (spec, refused) = (&vector["spec"], vector["refused"].as_str());
        // Rust has no unknown variants and no negative durations.
        if matches!(refused, Some("priority" | "on_miss")) || spec["delay_s"] == -1 {
            continue;
        }
        for compensates in [true, false] {
            let script = TaskScript::with_payload((spec.clone(), compensates));
            let end = run_task(start, script).await.unwrap();
            let status = refused.map_or(TaskStatus::Succeeded, |_| TaskStatus::Failed);
            let is_right = end.status == status && end.message.contains(refused.unwrap_or(""));
            assert!(is_right, "{}: {} ({})", vector["name"], end.status, end.message);
        }
    }
}
