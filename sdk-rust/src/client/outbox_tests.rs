//! Outbox text against the vectors that all SDKs share.

use std::time::Duration;

use super::*;
use crate::enums::{MissPolicy, Priority, Supersede};
use crate::{ErrorReason, Payload, RetryPolicy, SequenceOptions};

fn read<T: serde::de::DeserializeOwned + Default>(value: &Value) -> T {
    serde_json::from_value::<Option<T>>(value.clone()).unwrap().unwrap_or_default()
}

fn spec_of(from: &Value) -> TaskSpec {
    let time = |value: &Value| value.as_f64().map(Duration::from_secs_f64);
    let at = |name: &str| {
        Some(crate::transport::convert::instant_of(from[name].as_str()?.parse().unwrap()))
    };
    let dep = |dep: &Value| Dep {
        target: match dep["id"].as_str() {
            Some(id) => TaskRef::Id(id.parse().unwrap()),
            None => TaskRef::Key(read(&dep["key"])),
        },
        cond: dep["cond"].as_str().and_then(EdgeCond::from_word).unwrap_or(EdgeCond::OnSuccess),
    };
    let bytes = from["payload_hex"].as_str().map(|hex| {
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        Payload::bytes((0..hex.len()).step_by(2).map(byte).collect())
    });
    TaskSpec {
        kind: read(&from["kind"]),
        payload: from.get("payload").cloned().map(Payload::new).or(bytes).unwrap_or_default(),
        content_type: read(&from["content_type"]),
        pool: read(&from["pool"]),
        priority: from["priority"].as_str().and_then(Priority::from_word),
        key: read(&from["key"]),
        deadline_in: time(&from["deadline_in_s"]),
        deadline_at: at("deadline_unix_ns"),
        start_in: time(&from["start_in_s"]),
        start_at: at("start_unix_ns"),
        tolerance: time(&from["tolerance_s"]),
        on_miss: from["on_miss"].as_str().and_then(MissPolicy::from_word),
        duration_hint: time(&from["duration_hint_s"]),
        timeout: time(&from["timeout_s"]),
        retry: from.get("retry").map(|retry| RetryPolicy {
            max_attempts: read(&retry["max_attempts"]),
            initial_backoff: time(&retry["initial_backoff_s"]).unwrap_or_default(),
            multiplier: read(&retry["multiplier"]),
            max_backoff: time(&retry["max_backoff_s"]).unwrap_or_default(),
            jitter: retry["jitter"] != false,
        }),
        deps: from["deps"].as_array().into_iter().flatten().map(dep).collect(),
        resources: read(&from["resources"]),
        tags: read(&from["tags"]),
        labels: read(&from["labels"]),
        tenant: read(&from["tenant"]),
        trace_context: read(&from["trace_context"]),
        delay: time(&from["delay_s"]),
        not_before: at("not_before_unix_ns"),
        expires_in: time(&from["expires_in_s"]),
    }
}

fn sequenced(from: &Value) -> NewTask {
    let options = SequenceOptions {
        sequence: read(&from["sequence"]),
        supersede: from["supersede"].as_str().and_then(Supersede::from_word),
        max_delay: from["max_delay_s"].as_f64().map(Duration::from_secs_f64),
        hold_on_failure: from["hold_on_failure"] == true,
    };
    NewTask::new(spec_of(from).skip_kind_defaults(from["skip_kind_defaults"] == true), options)
}

fn with_floats(value: &Value) -> Value {
    match value {
        Value::Number(number) => json!(number.as_f64()),
        Value::Object(fields) => fields.iter().map(|(key, it)| (key, with_floats(it))).collect(),
        other => other.clone(),
    }
}

#[test]
fn texts_match_the_shared_vectors() {
    let file = std::fs::read("../conformance/vectors/outbox.json").unwrap();
    for vector in serde_json::from_slice::<Value>(&file).unwrap()["vectors"].as_array().unwrap() {
        let text = sequenced(&vector["spec"]).outbox_text().unwrap_or_else(|error| {
            assert_eq!(error.reason(), Some(ErrorReason::InvalidField));
            "null".to_owned()
        });
        assert_eq!(with_floats(&text.parse().unwrap()), with_floats(&vector["text"]));
    }
}

/// A definition without other options can skip the defaults that its kind has declared.
#[test]
fn a_definition_can_skip_kind_defaults() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Book<const SKIP: bool>;

    impl<const SKIP: bool> crate::Task for Book<SKIP> {
        const KIND: &str = "book";
        type Output = ();

        fn defaults() -> TaskSpec {
            TaskSpec::default().skip_kind_defaults(SKIP)
        }
    }

    let row = |spec: TaskSpec| outbox_text(&spec).unwrap().parse::<Value>().unwrap();
    assert_eq!(row(Book::<true>.into()).get("kind_defaults"), Some(&Value::Null));
    assert_eq!(row(Book::<false>.into()).get("kind_defaults"), None);
}
