//! How JSON values of the participant protocol become values of the Rust SDK, and back.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cronoq::{
    BulkOutcome, CatchUp, ClientOptions, Dep, EdgeCond, Error, ErrorKind, FailureInfo, Fold, Gap,
    HeldSequence, JournalEntry, MissPolicy, NewSchedule, NewTask, Overlap, Payload, Priority,
    Progress, RedriveFrom, RedriveOutcome, RetryPolicy, ScheduleDetail, ScheduleInfo,
    SequenceOptions, StatusEvent, Supersede, TaskDetail, TaskFilter, TaskInfo, TaskRef, TaskResult,
    TaskSpec, TaskStatus, WorkerOptions,
};
use serde_json::{Map, Value, json};

const BYTES_SHOWN_MAX: usize = 64 * 1024;

// --- commands --------------------------------------------------------------------------------------

pub fn text_in(fields: &Value, name: &str) -> String {
    fields[name].as_str().unwrap_or_default().to_owned()
}

pub fn flag_in(fields: &Value, name: &str) -> bool {
    fields[name] == true
}

pub fn number_in(fields: &Value, name: &str) -> u32 {
    fields[name].as_u64().and_then(|number| number.try_into().ok()).unwrap_or_default()
}

pub fn seconds_in(fields: &Value, name: &str) -> Option<Duration> {
    fields[name].as_f64().map(Duration::from_secs_f64)
}

pub fn list_in<'a>(fields: &'a Value, name: &str) -> &'a [Value] {
    fields[name].as_array().map_or_default(Vec::as_slice)
}

pub fn id_of(text: &Value) -> u64 {
    text.as_str().and_then(|digits| digits.parse().ok()).expect("an id is decimal digits")
}

fn texts_in(fields: &Value, name: &str) -> Vec<String> {
    list_in(fields, name).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

fn pairs_in(fields: &Value, name: &str) -> BTreeMap<String, String> {
    let text = |(name, value): (&String, &Value)| Some((name.clone(), value.as_str()?.to_owned()));
    fields[name].as_object().into_iter().flatten().filter_map(text).collect()
}

fn instant_in(fields: &Value, name: &str) -> Option<SystemTime> {
    let nanoseconds = fields[name].as_str()?.parse().expect("an instant is decimal digits");
    Some(UNIX_EPOCH + Duration::from_nanos(nanoseconds))
}

pub fn bytes_in(fields: &Value, name: &str) -> Option<Vec<u8>> {
    if let Some(text) = fields[format!("{name}_b64")].as_str() {
        return Some(STANDARD.decode(text).expect("bytes are base64"));
    }
    let count = fields[format!("{name}_bytes")].as_u64()?;
    Some(vec![0; usize::try_from(count).expect("so many bytes")])
}

pub fn payload_in(fields: &Value, name: &str) -> Option<Payload> {
    let value = || fields.get(name).map(|value| Payload::new(value.clone()));
    bytes_in(fields, name).map(Payload::bytes).or_else(value)
}

pub fn target_in(fields: &Value) -> TaskRef {
    match fields["key"].as_str() {
        Some(key) => key.into(),
        None => id_of(&fields["id"]).into(),
    }
}

fn dep_of(fields: &Value) -> Dep {
    let target = target_in(fields);
    match EdgeCond::from_word(&text_in(fields, "cond")) {
        Some(cond) => Dep { target, cond },
        None => target.into(),
    }
}

/// A field that a `Duration` cannot hold: the language refuses it before the SDK could.
pub fn impossible_duration(task: &Value) -> Option<&'static str> {
    let durations = [
        "deadline_in",
        "start_in",
        "tolerance",
        "duration_hint",
        "timeout",
        "delay",
        "expires_in",
        "max_delay",
    ];
    durations.into_iter().find(|name| task[name].as_f64().is_some_and(f64::is_sign_negative))
}

pub fn to_retry(retry: &Value) -> RetryPolicy {
    RetryPolicy {
        max_attempts: number_in(retry, "max_attempts"),
        initial_backoff: seconds_in(retry, "initial_backoff").unwrap_or_default(),
        multiplier: retry["multiplier"].as_f64().unwrap_or_default(),
        max_backoff: seconds_in(retry, "max_backoff").unwrap_or_default(),
        jitter: retry["jitter"].as_bool().unwrap_or(RetryPolicy::default().jitter),
    }
}

fn to_sequence(fields: &Value) -> SequenceOptions {
    let mut options = SequenceOptions::new(text_in(fields, "sequence"));
    options.supersede = Supersede::from_word(&text_in(fields, "supersede"));
    options.max_delay = seconds_in(fields, "max_delay");
    options.hold_on_failure(flag_in(fields, "hold_on_failure"))
}

pub fn to_spec(fields: &Value) -> NewTask {
    if let Some(name) = fields.get("definition") {
        return crate::definitions::Definition::named(name).task;
    }
    NewTask::new(to_plain_spec(fields), to_sequence(fields))
}

fn to_plain_spec(fields: &Value) -> TaskSpec {
    let amounts = fields["resources"].as_object().into_iter().flatten();
    let amounts = amounts.map(|(name, _)| (name.clone(), number_in(&fields["resources"], name)));
    TaskSpec {
        kind: text_in(fields, "kind"),
        payload: payload_in(fields, "payload").unwrap_or_default(),
        content_type: text_in(fields, "content_type"),
        pool: text_in(fields, "pool"),
        priority: Priority::from_word(&text_in(fields, "priority")),
        key: text_in(fields, "key"),
        deadline_in: seconds_in(fields, "deadline_in"),
        deadline_at: instant_in(fields, "deadline_at"),
        start_in: seconds_in(fields, "start_in"),
        start_at: instant_in(fields, "start_at"),
        tolerance: seconds_in(fields, "tolerance"),
        on_miss: MissPolicy::from_word(&text_in(fields, "on_miss")),
        duration_hint: seconds_in(fields, "duration_hint"),
        timeout: seconds_in(fields, "timeout"),
        retry: fields.get("retry").map(to_retry),
        deps: list_in(fields, "deps").iter().map(dep_of).collect(),
        resources: amounts.collect(),
        tags: pairs_in(fields, "tags"),
        labels: pairs_in(fields, "labels"),
        tenant: text_in(fields, "tenant"),
        trace_context: pairs_in(fields, "trace_context"),
        delay: seconds_in(fields, "delay"),
        not_before: instant_in(fields, "not_before"),
        expires_in: seconds_in(fields, "expires_in"),
    }
}

pub fn to_filter(fields: &Value) -> TaskFilter {
    let statuses = texts_in(fields, "statuses");
    TaskFilter {
        pools: texts_in(fields, "pools"),
        statuses: statuses.iter().filter_map(|word| TaskStatus::from_word(word)).collect(),
        kinds: texts_in(fields, "kinds"),
        keys: texts_in(fields, "keys"),
        tags: pairs_in(fields, "tags"),
        tenants: texts_in(fields, "tenants"),
        schedule: text_in(fields, "schedule"),
    }
}

pub fn to_redrive_from(fields: &Value) -> RedriveFrom {
    match fields["from_entry"].as_str() {
        Some(name) => RedriveFrom::Entry(name.to_owned()),
        None if flag_in(fields, "from_start") => RedriveFrom::Start,
        None => RedriveFrom::Failure,
    }
}

pub fn to_schedule(fields: &Value) -> NewSchedule {
    let (name, cron) = (text_in(fields, "name"), text_in(fields, "cron"));
    let mut made = NewSchedule::cron(name, cron, to_spec(&fields["template"]))
        .tz(fields["tz"].as_str().unwrap_or("UTC"))
        .paused(flag_in(fields, "paused"))
        .both_days(flag_in(fields, "both_days"));
    made.overlap = Overlap::from_word(&text_in(fields, "overlap"));
    made.gap = Gap::from_word(&text_in(fields, "gap"));
    made.fold = Fold::from_word(&text_in(fields, "fold"));
    made.catch_up = CatchUp::from_word(&text_in(fields, "catch_up"));
    made.every = seconds_in(fields, "every");
    made.start_at = instant_in(fields, "start_at");
    made.end_at = instant_in(fields, "end_at");
    made.jitter = seconds_in(fields, "jitter");
    made
}

/// Sets the options that workers and clients share, where they are given.
macro_rules! set_options {
    ($options:ident, $fields:expr) => {{
        let given: &serde_json::Value = $fields;
        let seconds = |name| $crate::values::seconds_in(given, name);
        let text = |name: &str| given[name].as_str().map(str::to_owned);
        if let Some(endpoint) = text("endpoint") {
            $options.endpoint = endpoint;
        }
        $options.token = text("token");
        let files = ["tls_ca", "tls_cert", "tls_key"].map(|name| text(name).map(Into::into));
        if files.iter().any(Option::is_some) {
            let [ca, cert, key] = files;
            $options.tls = Some(cronoq::TlsOptions { ca, cert, key });
        }
        for (name, place) in [
            ("backoff_initial", &mut $options.backoff.initial),
            ("backoff_max", &mut $options.backoff.maximum),
            ("connect_timeout", &mut $options.connect_timeout),
            ("keepalive_interval", &mut $options.keepalive.interval),
            ("keepalive_timeout", &mut $options.keepalive.timeout),
        ] {
            *place = seconds(name).unwrap_or(*place);
        }
        if let Some(bytes) = given["max_message_bytes"].as_u64() {
            $options.max_message_bytes = usize::try_from(bytes).expect("so many bytes");
        }
    }};
}
pub(crate) use set_options;

pub fn set_worker_options(options: &mut WorkerOptions, fields: &Value) {
    options.pool = text_in(fields, "pool");
    options.name = text_in(fields, "name");
    options.labels = pairs_in(fields, "labels");
    options.insecure_redirect_http = flag_in(fields, "insecure_redirect_http");
    if fields["slots"].is_u64() {
        options.slots = number_in(fields, "slots");
    }
    options.drain_timeout = seconds_in(fields, "drain_timeout").unwrap_or(options.drain_timeout);
    options.session_reset = seconds_in(fields, "session_reset").unwrap_or(options.session_reset);
}

pub fn set_client_options(options: &mut ClientOptions, fields: &Value) {
    options.deadline = seconds_in(fields, "deadline").unwrap_or(options.deadline);
    options.max_wait = seconds_in(fields, "max_wait").unwrap_or(options.max_wait);
    if fields["max_tasks_per_batch"].is_u64() {
        options.max_tasks_per_batch = number_in(fields, "max_tasks_per_batch") as usize;
    }
}

// --- facts -----------------------------------------------------------------------------------------

/// Adds bytes with their size, and without themselves when they are many.
pub fn sized(fields: &mut Value, name: &str, bytes: &[u8]) {
    fields[format!("{name}_size")] = bytes.len().into();
    if bytes.len() <= BYTES_SHOWN_MAX {
        fields[format!("{name}_b64")] = STANDARD.encode(bytes).into();
    }
}

pub fn instant_json(instant: SystemTime) -> String {
    let since = instant.duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_nanos().to_string()
}

fn seconds_json(duration: Option<Duration>) -> Option<f64> {
    duration.map(|duration| duration.as_secs_f64())
}

pub fn progress_json(progress: &Progress) -> Value {
    json!({"data_b64": STANDARD.encode(&progress.data), "fraction": progress.fraction})
}

fn target_json(target: &TaskRef) -> Value {
    match target {
        TaskRef::Id(id) => json!({"id": id.to_string()}),
        TaskRef::Key(key) => json!({"key": key}),
    }
}

/// The words of an enum's name, as the protocol has them.
fn snake(name: &str) -> String {
    let mut words = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !words.is_empty() {
            words.push('_');
        }
        words.extend(letter.to_lowercase());
    }
    words
}

pub fn error_json(error: &Error) -> Value {
    let family = match error.kind() {
        ErrorKind::InvalidOption => "option".to_owned(),
        kind => snake(&format!("{kind:?}")),
    };
    let kind = error.reason().map_or(family.clone(), |reason| reason.word().to_owned());
    let (message, details) = (error.message(), error.details());
    let mut fields =
        json!({"type": kind, "family": family, "message": message, "details": details});
    fields["not_executed"] = (error.executed() == Some(false)).into();
    if let Some(failure) = error.task_failure() {
        fields["status"] = failure.status.word().into();
        fields["message"] = failure.message.clone().into();
        fields["superseded_by"] = id_json(failure.superseded_by).into();
        fields["failure"] = failure_json(failure.failure.as_ref());
    }
    fields
}

pub fn info_json(task: &TaskInfo) -> Value {
    json!({
        "task_id": task.id.to_string(), "status": task.status.word(), "pool": task.pool,
        "kind": task.kind, "key": task.key, "attempt": task.attempt,
        "max_attempts": task.max_attempts, "message": task.message,
        "output_available": task.output_available, "tenant": task.tenant,
        "priority": task.priority.word(), "tags": task.tags, "labels": task.labels,
        "waiting_for": task.waiting_for, "schedule": task.schedule,
        "created_at": task.created_at.map(instant_json),
        "started_at": task.started_at.map(instant_json),
        "finished_at": task.finished_at.map(instant_json),
        "next_run_at": task.next_run_at.map(instant_json),
        "progress": task.progress.as_ref().map(progress_json),
        "starter": task.starter.map(|id| id.to_string()), "compensating": task.compensating,
        "sequence": task.sequence, "sequence_head": id_json(task.sequence_head),
        "superseded_by": id_json(task.superseded_by),
        "failure": failure_json(task.failure.as_ref()),
    })
}

fn id_json(id: Option<u64>) -> Option<String> {
    id.map(|id| id.to_string())
}

fn ids_json(ids: &[u64]) -> Value {
    ids.iter().map(u64::to_string).collect()
}

fn entries_json(entries: &[JournalEntry]) -> Value {
    let to_json = |entry: &JournalEntry| {
        json!({
            "name": entry.name, "kind": entry.kind.word(), "state": entry.state.word(),
            "task_id": entry.task_id.map(|id| id.to_string()), "first": entry.first,
            "tries": entry.tries, "error_type": entry.error_type,
            "failure": failure_json(entry.failure.as_ref()),
        })
    };
    entries.iter().map(to_json).collect()
}

pub fn redrive_json(done: &RedriveOutcome) -> Value {
    json!({
        "redriven": done.redriven, "forgotten": entries_json(&done.forgotten),
        "forgotten_count": done.forgotten_count, "repeated_steps": done.repeated_steps,
        "dropped_signals": done.dropped_signals, "unread_signals": done.unread_signals,
        "redriven_subtasks": ids_json(&done.redriven_subtasks),
        "cancelled_subtasks": ids_json(&done.cancelled_subtasks),
        "repeats_failure": done.repeats_failure,
        "starter_waits": done.starter_waits, "warnings": done.warnings,
    })
}

pub fn bulk_json(done: &BulkOutcome) -> Value {
    json!({
        "matched": done.matched, "changed": done.changed, "next_after": done.next_after.to_string(),
        "skipped_subtasks": done.skipped_subtasks, "refused": done.refused,
    })
}

pub fn result_json(result: &TaskResult) -> Value {
    let mut fields = json!({
        "task_id": result.id.to_string(), "status": result.status.word(),
        "content_type": result.content_type, "message": result.message,
        "output_available": result.output_available,
        "superseded_by": id_json(result.superseded_by),
        "failure": failure_json(result.failure.as_ref()),
    });
    if let Some(output) = &result.output {
        sized(&mut fields, "output", output);
    }
    fields
}

pub fn event_json(event: &StatusEvent) -> Value {
    json!({
        "task_id": event.id.to_string(), "pool": event.pool, "key": event.key,
        "status": event.status.word(), "attempt": event.attempt, "at": instant_json(event.at),
        "message": event.message, "cursor_b64": STANDARD.encode(&event.cursor),
        "progress": event.progress.as_ref().map(progress_json),
        "superseded_by": id_json(event.superseded_by),
        "failure": failure_json(event.failure.as_ref()),
    })
}

pub fn detail_json(detail: &TaskDetail) -> Value {
    let attempts = detail.attempts.iter().map(|attempt| {
        json!({
            "number": attempt.number, "worker": attempt.worker, "outcome": attempt.outcome,
            "started_at": instant_json(attempt.started_at), "message": attempt.message,
            "ended_at": attempt.ended_at.map(instant_json),
        })
    });
    let parents = detail.parents.iter().map(|parent| {
        let mut fields = target_json(&parent.target);
        fields["cond"] = parent.cond.word().into();
        fields["status"] = parent.status.map(TaskStatus::word).into();
        fields
    });
    json!({
        "task": info_json(&detail.task), "spec": spec_json(&detail.spec, &detail.sequence),
        "attempts": attempts.collect::<Vec<_>>(), "parents": parents.collect::<Vec<_>>(),
        "children": ids_json(&detail.children), "entries": entries_json(&detail.entries),
    })
}

pub fn spec_json(spec: &TaskSpec, options: &SequenceOptions) -> Value {
    let deps = spec.deps.iter().map(|dep| {
        let mut fields = target_json(&dep.target);
        fields["cond"] = dep.cond.word().into();
        fields
    });
    let retry = spec.retry.map(|retry| {
        json!({
            "max_attempts": retry.max_attempts, "multiplier": retry.multiplier,
            "initial_backoff": retry.initial_backoff.as_secs_f64(),
            "max_backoff": retry.max_backoff.as_secs_f64(), "jitter": retry.jitter,
        })
    });
    let mut fields = json!({
        "kind": spec.kind, "content_type": spec.content_type, "pool": spec.pool,
        "priority": spec.priority.map(Priority::word), "key": spec.key,
        "deadline_in": seconds_json(spec.deadline_in),
        "deadline_at": spec.deadline_at.map(instant_json),
        "start_in": seconds_json(spec.start_in), "start_at": spec.start_at.map(instant_json),
        "tolerance": seconds_json(spec.tolerance), "on_miss": spec.on_miss.map(MissPolicy::word),
        "duration_hint": seconds_json(spec.duration_hint), "timeout": seconds_json(spec.timeout),
        "retry": retry, "deps": deps.collect::<Vec<_>>(), "resources": spec.resources,
        "tags": spec.tags, "labels": spec.labels, "tenant": spec.tenant,
        "trace_context": spec.trace_context, "delay": seconds_json(spec.delay),
        "not_before": spec.not_before.map(instant_json),
        "expires_in": seconds_json(spec.expires_in),
        "sequence": options.sequence, "supersede": options.supersede.map(Supersede::word),
        "max_delay": seconds_json(options.max_delay),
        "hold_on_failure": options.hold_on_failure,
    });
    sized(&mut fields, "payload", spec.payload.as_bytes().unwrap_or_default());
    without_unset(&fields)
}

fn without_unset(fields: &Value) -> Value {
    let is_set = |value: &Value| !value.is_null() && *value != "" && *value != json!([]);
    let all = fields.as_object().cloned().unwrap_or_default();
    all.into_iter().filter(|(_, value)| is_set(value)).collect::<Map<_, _>>().into()
}

pub fn schedule_json(schedule: &ScheduleInfo) -> Value {
    json!({
        "name": schedule.name, "cron": schedule.cron, "tz": schedule.tz, "pool": schedule.pool,
        "kind": schedule.kind, "overlap": schedule.overlap.word(), "gap": schedule.gap.word(),
        "fold": schedule.fold.word(), "catch_up": schedule.catch_up.word(),
        "paused": schedule.paused, "next_at": schedule.next_at.map(instant_json),
        "last_task_id": schedule.last_task_id.map(|id| id.to_string()),
    })
}

pub fn schedule_spec_json(ScheduleDetail { definition: spec, .. }: &ScheduleDetail) -> Value {
    without_unset(&json!({
        "name": spec.name, "cron": spec.cron, "tz": spec.tz, "template": spec_json(spec.task.basics(), spec.task.sequence_options()),
        "overlap": spec.overlap.map(Overlap::word), "gap": spec.gap.map(Gap::word),
        "fold": spec.fold.map(Fold::word), "catch_up": spec.catch_up.map(CatchUp::word),
        "paused": spec.paused, "every": seconds_json(spec.every),
        "start_at": spec.start_at.map(instant_json), "end_at": spec.end_at.map(instant_json),
        "jitter": seconds_json(spec.jitter), "both_days": spec.both_days,
    }))
}

pub fn hold_json(held: &HeldSequence) -> Value {
    json!({
        "pool": held.pool, "tenant": held.tenant, "sequence": held.sequence,
        "task_id": held.task_id.to_string(), "since": instant_json(held.since),
        "waiting": held.waiting,
    })
}

pub fn failure_json(failure: Option<&FailureInfo>) -> Value {
    failure.map_or(Value::Null, |failure| {
        json!({"code": failure.code, "details": failure.details::<Value>().expect("it is JSON")})
    })
}
