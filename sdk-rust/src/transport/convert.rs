//! Converts between the SDK's values and protobuf messages.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::enums::{
    CatchUp, EdgeCond, Fold, Gap, MissPolicy, Numbered, Overlap, Priority, Supersede, TaskStatus,
};
use crate::errors::{Error, ErrorKind, ErrorReason, Result};
use crate::payload::{Codec, Encoded, JSON_TYPE, MSGPACK_TYPE, Payload, TRANSFORM_MARK, media_of};
use crate::proto;
use crate::schedule::NewSchedule;
use crate::sequence::SequenceOptions;
use crate::spec::{
    Dep, NewTask, RetryPolicy, ScheduleOptions, ScheduleSpec, TaskFilter, TaskRef, TaskSpec,
};
use crate::views::{
    AttemptRecord, EntryKind, EntryState, HeldSequence, JournalEntry, ParentRecord, PoolSnapshot,
    Progress, QueuePosition, ResourceInfo, ScheduleInfo, StatusEvent, TaskDetail, TaskInfo,
    TaskResult, Totals, WorkerGroup, WorkerInfo,
};

// --- scalars ---------------------------------------------------------------------------------------

/// An instant as Unix nanoseconds.
pub(crate) fn unix_ns(instant: SystemTime) -> Result<i64> {
    let nanoseconds = match instant.duration_since(UNIX_EPOCH) {
        Ok(after) => i64::try_from(after.as_nanos()).ok(),
        // The first instant of the wire is further from the epoch than the last.
        Err(before) => 0i64
            .checked_sub_unsigned(u64::try_from(before.duration().as_nanos()).unwrap_or(u64::MAX)),
    };
    nanoseconds.ok_or_else(|| {
        Error::of(ErrorReason::InvalidField, "an instant lies beyond what the wire can hold")
    })
}

/// Unix nanoseconds as an instant.
pub(crate) fn instant_of(nanoseconds: i64) -> SystemTime {
    let distance = Duration::from_nanos(nanoseconds.unsigned_abs());
    if nanoseconds < 0 { UNIX_EPOCH - distance } else { UNIX_EPOCH + distance }
}

/// Seconds of the wire as a duration, clamped to its range; NaN is zero.
pub(crate) fn duration_of(seconds: f64) -> Duration {
    let nearest = if seconds > 0.0 { Duration::MAX } else { Duration::ZERO };
    Duration::try_from_secs_f64(seconds).unwrap_or(nearest)
}

fn maybe_duration(seconds: Option<f64>) -> Option<Duration> {
    seconds.map(duration_of)
}

fn seconds_of(duration: Option<Duration>) -> Option<f64> {
    duration.map(|value| value.as_secs_f64())
}

fn maybe_unix_ns(instant: Option<SystemTime>) -> Result<Option<i64>> {
    instant.map(unix_ns).transpose()
}

pub(crate) fn maybe_instant(nanoseconds: Option<i64>) -> Option<SystemTime> {
    nanoseconds.map(instant_of)
}

fn maybe_id(id: u64) -> Option<u64> {
    (id != 0).then_some(id)
}

fn write_map<V: Clone>(pairs: &BTreeMap<String, V>) -> HashMap<String, V> {
    pairs.iter().map(|(name, value)| (name.clone(), value.clone())).collect()
}

pub(crate) fn read_map<V>(pairs: HashMap<String, V>) -> BTreeMap<String, V> {
    pairs.into_iter().collect()
}

pub(crate) fn missing(part: &str) -> Error {
    Error::new(ErrorKind::Internal, format!("the server's answer lacks {part}"))
}

pub(crate) fn read_status(number: i32) -> Result<TaskStatus> {
    TaskStatus::from_number(number).ok_or_else(|| {
        Error::new(ErrorKind::Internal, format!("the server names an unknown status {number}"))
    })
}

// --- requests --------------------------------------------------------------------------------------

pub(crate) fn write_ref(target: TaskRef) -> proto::TaskRef {
    let named = match target {
        TaskRef::Id(id) => proto::task_ref::Ref::Id(id),
        TaskRef::Key(key) => proto::task_ref::Ref::Key(key),
    };
    proto::TaskRef { r#ref: Some(named) }
}

fn read_ref(target: Option<proto::TaskRef>) -> TaskRef {
    match target.and_then(|target| target.r#ref) {
        Some(proto::task_ref::Ref::Key(key)) => TaskRef::Key(key),
        Some(proto::task_ref::Ref::Id(id)) => TaskRef::Id(id),
        None => TaskRef::Id(0),
    }
}

/// Whether a value has replaced a payload of the other format, whose content type the spec kept.
fn has_stale_type(spec: &TaskSpec, encoded: &Encoded) -> bool {
    let formats = [media_of(&spec.content_type), media_of(&encoded.content_type)];
    spec.payload.as_bytes().is_none()
        && formats.iter().any(|name| name == JSON_TYPE)
        && formats.iter().any(|name| name == MSGPACK_TYPE)
}

/// Updates a content type without transforms with the parameters that the codec wrote for a value.
fn with_parameters_of(given: &str, written: &str) -> String {
    let media = media_of(written);
    if (media != JSON_TYPE && media != MSGPACK_TYPE) || media_of(given) != media {
        return given.to_owned();
    }
    let name_of = |part: &str| part.split('=').next().unwrap_or_default().trim().to_lowercase();
    let has_form = given.split(';').any(|part| name_of(part) == "form");
    let written = written.split(TRANSFORM_MARK).next().unwrap_or_default();
    let fresh = written.split(';').skip(1).filter(|part| !has_form || *part != "form=plain");
    // The first two count the values of one payload.
    let stale: Vec<_> =
        ["strings", "floats"].into_iter().chain(fresh.clone()).map(name_of).collect();
    let kept = given.split(';').filter(|part| !stale.contains(&name_of(part)));
    kept.chain(fresh).collect::<Vec<_>>().join(";")
}

/// The spec's content type replaces the codec's, but not the transforms that the codec applied.
fn write_payload(spec: &TaskSpec, codec: &dyn Codec) -> Result<(Vec<u8>, String)> {
    let given = &spec.content_type;
    // Bytes that were read from the server have been through their transforms already.
    if let Some(bytes) = spec.payload.as_bytes().filter(|_| given.contains(TRANSFORM_MARK)) {
        return Ok((bytes.to_vec(), given.clone()));
    }
    Ok(match spec.payload.encode(codec)? {
        None => (Vec::new(), given.clone()),
        Some(encoded) if given.is_empty() || has_stale_type(spec, &encoded) => {
            (encoded.payload, encoded.content_type)
        }
        Some(Encoded { payload, content_type }) => {
            let transforms = content_type.find(TRANSFORM_MARK).map_or("", |at| &content_type[at..]);
            let plain = given.split(TRANSFORM_MARK).next().unwrap_or_default();
            let plain = match spec.payload.as_bytes() {
                Some(_) => plain.to_owned(),
                None => with_parameters_of(plain, &content_type),
            };
            (payload, plain + transforms)
        }
    })
}

pub(crate) fn write_spec(spec: &TaskSpec, codec: &dyn Codec) -> Result<proto::TaskSpec> {
    if spec.timeout == Some(Duration::ZERO) {
        return Err(Error::invalid_field("timeout_s", "must be positive; None means no limit"));
    }
    if let Some(index) = spec.deps.iter().position(|dep| dep.target == TaskRef::Id(0)) {
        return Err(Error::invalid_field(&format!("deps[{index}]"), "0 is not a task id"));
    }
    let (payload, content_type) = write_payload(spec, codec)?;
    Ok(proto::TaskSpec {
        payload: payload.into(),
        content_type,
        kind: spec.kind.clone(),
        pool: spec.pool.clone(),
        priority: spec.priority.map_or(0, Priority::number),
        key: spec.key.clone(),
        deadline_in_s: seconds_of(spec.deadline_in),
        deadline_unix_ns: maybe_unix_ns(spec.deadline_at)?,
        start_in_s: seconds_of(spec.start_in),
        start_unix_ns: maybe_unix_ns(spec.start_at)?,
        tolerance_s: seconds_of(spec.tolerance),
        on_miss: spec.on_miss.map_or(0, MissPolicy::number),
        duration_hint_s: seconds_of(spec.duration_hint),
        timeout_s: seconds_of(spec.timeout),
        retry: spec.retry.map(|retry| proto::RetryPolicy {
            inherit_jitter: retry.jitter && !spec.payload.1.has_own_jitter,
            ..write_retry(retry)
        }),
        deps: spec.deps.iter().map(write_dep).collect(),
        resources: write_map(&spec.resources),
        tags: write_map(&spec.tags),
        labels: write_map(&spec.labels),
        tenant: spec.tenant.clone(),
        trace_context: write_map(&spec.trace_context),
        delay_s: seconds_of(spec.delay),
        not_before_unix_ns: maybe_unix_ns(spec.not_before)?,
        expires_in_s: seconds_of(spec.expires_in),
        ..Default::default()
    })
}

pub(crate) fn write_task<T>(task: &NewTask<T>, codec: &dyn Codec) -> Result<proto::TaskSpec> {
    Ok(with_sequence(write_spec(&task.spec, codec)?, &task.options))
}

fn with_sequence(task: proto::TaskSpec, options: &SequenceOptions) -> proto::TaskSpec {
    proto::TaskSpec {
        sequence: options.sequence.clone(),
        supersede: options.supersede.map_or(0, Supersede::number),
        max_delay_s: seconds_of(options.max_delay),
        hold_on_failure: options.hold_on_failure,
        ..task
    }
}

pub(crate) fn read_sequence(task: &proto::TaskSpec) -> SequenceOptions {
    SequenceOptions {
        sequence: task.sequence.clone(),
        supersede: Supersede::from_number(task.supersede),
        max_delay: maybe_duration(task.max_delay_s),
        hold_on_failure: task.hold_on_failure,
    }
}

/// True if a task has any of the sequence options.
pub(crate) fn is_sequenced(task: &proto::TaskSpec) -> bool {
    !task.sequence.is_empty()
        || task.supersede != 0
        || task.max_delay_s.is_some()
        || task.hold_on_failure
}

pub(crate) fn write_retry(retry: RetryPolicy) -> proto::RetryPolicy {
    proto::RetryPolicy {
        max_attempts: retry.max_attempts,
        initial_backoff_s: retry.initial_backoff.as_secs_f64(),
        multiplier: retry.multiplier,
        max_backoff_s: retry.max_backoff.as_secs_f64(),
        jitter: retry.jitter,
        inherit_jitter: retry.jitter,
    }
}

fn write_dep(dep: &Dep) -> proto::Dep {
    proto::Dep { target: Some(write_ref(dep.target.clone())), cond: dep.cond.number() }
}

pub(crate) fn write_filter(wanted: &TaskFilter) -> proto::TaskFilter {
    proto::TaskFilter {
        pools: wanted.pools.clone(),
        statuses: wanted.statuses.iter().map(|status| status.number()).collect(),
        kinds: wanted.kinds.clone(),
        keys: wanted.keys.clone(),
        tags: write_map(&wanted.tags),
        tenants: wanted.tenants.clone(),
        schedule: wanted.schedule.clone(),
        ..Default::default()
    }
}

pub(crate) fn write_schedule(
    spec: &NewSchedule,
    codec: &dyn Codec,
) -> Result<proto::RecurringRequest> {
    if spec.every == Some(Duration::ZERO) {
        return Err(Error::invalid_field("every_s", "must be at least a second"));
    }
    Ok(proto::RecurringRequest {
        name: spec.name.clone(),
        cron: spec.cron.clone(),
        tz: spec.tz.clone(),
        template: Some(write_task(&spec.task, codec)?),
        overlap: spec.overlap.map_or(0, Overlap::number),
        gap: spec.gap.map_or(0, Gap::number),
        fold: spec.fold.map_or(0, Fold::number),
        catch_up: spec.catch_up.map_or(0, CatchUp::number),
        paused: spec.paused,
        every_s: seconds_of(spec.every).unwrap_or_default(),
        start_unix_ns: maybe_unix_ns(spec.start_at)?,
        end_unix_ns: maybe_unix_ns(spec.end_at)?,
        jitter_s: seconds_of(spec.jitter).unwrap_or_default(),
        both_days: spec.both_days,
        kind_defaults: None,
        keep_broken_chain: false,
        declared: None,
        paused_in_code: None,
    })
}

// --- tasks ----------------------------------------------------------------------------------------

pub(crate) fn read_progress(message: proto::Progress) -> Progress {
    Progress { data: message.data.into(), fraction: message.fraction }
}

pub(crate) fn read_result(message: proto::TaskResult) -> Result<TaskResult> {
    Ok(TaskResult {
        id: message.id,
        status: read_status(message.status)?,
        output: message.output.map(Vec::from),
        content_type: message.content_type,
        message: message.message,
        output_available: message.output_available,
        superseded_by: maybe_id(message.superseded_by),
        failure: message.failure.map(Into::into),
    })
}

pub(crate) fn read_info(message: proto::TaskInfo) -> Result<TaskInfo> {
    Ok(TaskInfo {
        id: message.id,
        status: read_status(message.status)?,
        pool: message.pool,
        kind: message.kind,
        key: message.key,
        attempt: message.attempt,
        max_attempts: message.max_attempts,
        created_at: maybe_instant(message.created_unix_ns),
        started_at: maybe_instant(message.started_unix_ns),
        finished_at: maybe_instant(message.finished_unix_ns),
        next_run_at: maybe_instant(message.next_run_unix_ns),
        message: message.message,
        output_available: message.output_available,
        tenant: message.tenant,
        priority: Priority::from_number(message.priority).unwrap_or(Priority::Normal),
        tags: read_map(message.tags),
        labels: read_map(message.labels),
        progress: message.progress.map(read_progress),
        waiting_for: message.waiting_for,
        schedule: message.schedule,
        starter: maybe_id(message.starter),
        journal_rows: message.journal,
        worker: message.worker,
        compensating: message.compensating,
        sequence: message.sequence,
        sequence_head: maybe_id(message.sequence_head),
        superseded_by: maybe_id(message.superseded_by),
        failure: message.failure.map(Into::into),
    })
}

pub(crate) fn read_event(message: proto::StatusEvent) -> Result<StatusEvent> {
    Ok(StatusEvent {
        id: message.id,
        pool: message.pool,
        key: message.key,
        status: read_status(message.status)?,
        attempt: message.attempt,
        at: instant_of(message.at_unix_ns),
        message: message.message,
        cursor: message.cursor.into(),
        superseded_by: maybe_id(message.superseded_by),
        failure: message.failure.map(Into::into),
        progress: message.progress.map(read_progress),
    })
}

pub(crate) fn read_spec(message: proto::TaskSpec) -> TaskSpec {
    let mut payload = if message.payload.is_empty() && message.content_type.is_empty() {
        Payload::nothing()
    } else {
        Payload::bytes(message.payload.into())
    };
    payload.1.has_own_jitter = message.retry.is_some_and(|it| it.jitter && !it.inherit_jitter);
    TaskSpec {
        kind: message.kind,
        payload,
        content_type: message.content_type,
        pool: message.pool,
        priority: Priority::from_number(message.priority),
        key: message.key,
        deadline_in: maybe_duration(message.deadline_in_s),
        deadline_at: maybe_instant(message.deadline_unix_ns),
        start_in: maybe_duration(message.start_in_s),
        start_at: maybe_instant(message.start_unix_ns),
        tolerance: maybe_duration(message.tolerance_s),
        on_miss: MissPolicy::from_number(message.on_miss),
        duration_hint: maybe_duration(message.duration_hint_s),
        timeout: maybe_duration(message.timeout_s),
        retry: message.retry.map(read_retry),
        deps: message.deps.into_iter().map(read_dep).collect(),
        resources: read_map(message.resources),
        tags: read_map(message.tags),
        labels: read_map(message.labels),
        tenant: message.tenant,
        trace_context: read_map(message.trace_context),
        delay: maybe_duration(message.delay_s),
        not_before: maybe_instant(message.not_before_unix_ns),
        expires_in: maybe_duration(message.expires_in_s),
    }
}

fn read_retry(retry: proto::RetryPolicy) -> RetryPolicy {
    RetryPolicy {
        max_attempts: retry.max_attempts,
        initial_backoff: duration_of(retry.initial_backoff_s),
        multiplier: retry.multiplier,
        max_backoff: duration_of(retry.max_backoff_s),
        jitter: retry.jitter || retry.inherit_jitter,
    }
}

fn read_dep(dep: proto::Dep) -> Dep {
    let cond = EdgeCond::from_number(dep.cond).unwrap_or(EdgeCond::OnSuccess);
    Dep { target: read_ref(dep.target), cond }
}

pub(crate) fn read_detail(message: proto::TaskDetail) -> Result<TaskDetail> {
    Ok(TaskDetail {
        task: read_info(message.info.ok_or_else(|| missing("the task"))?)?,
        sequence: message.spec.as_ref().map_or_default(read_sequence),
        spec: read_spec(message.spec.unwrap_or_default()),
        attempts: message.attempts.into_iter().map(read_attempt).collect(),
        parents: message.parents.into_iter().map(read_parent).collect(),
        children: message.children,
        entries: message.entries.into_iter().filter_map(read_entry).collect(),
        entries_omitted: message.entries_omitted,
        queue: message.queue.map(|queue| QueuePosition {
            waited: duration_of(queue.waited_s),
            ahead: queue.ahead,
            start_in: maybe_duration(queue.start_in_s),
        }),
        signature: message.signature,
    })
}

/// `None` for a kind or state of a newer server.
pub(crate) fn read_entry(message: proto::JournalEntry) -> Option<JournalEntry> {
    Some(JournalEntry {
        name: message.name,
        kind: EntryKind::from_number(message.kind)?,
        state: EntryState::from_number(message.state)?,
        content: (!message.content_omitted).then(|| message.content.into()),
        content_type: message.content_type,
        at: instant_of(message.at_unix_ns),
        attempt: message.attempt,
        limit_at: maybe_instant(message.limit_unix_ns),
        task_id: maybe_id(message.task_id),
        status: TaskStatus::from_number(message.status),
        message: message.message,
        signal: message.signal,
        began_at: maybe_instant(message.began_unix_ns),
        first: message.first,
        tries: message.tries,
        error_type: message.error_type,
        generation: message.generation,
        superseded_by: maybe_id(message.superseded_by),
        failure: message.failure.map(Into::into),
    })
}

fn read_attempt(message: proto::Attempt) -> AttemptRecord {
    AttemptRecord {
        number: message.number,
        worker: message.worker,
        started_at: instant_of(message.started_unix_ns),
        ended_at: maybe_instant(message.ended_unix_ns),
        outcome: message.outcome,
        message: message.message,
    }
}

fn read_parent(message: proto::Parent) -> ParentRecord {
    ParentRecord {
        target: read_ref(message.task),
        cond: EdgeCond::from_number(message.cond).unwrap_or(EdgeCond::OnSuccess),
        status: TaskStatus::from_number(message.status),
    }
}

// --- operations ------------------------------------------------------------------------------------

pub(crate) fn read_pool(message: proto::PoolSnapshot) -> PoolSnapshot {
    PoolSnapshot {
        name: message.name,
        capacity: message.capacity,
        busy: message.busy,
        held: message.held,
        desired: message.desired,
        pending_by_class: message.pending_by_class,
        reservations: message.reservations,
        dispatched: message.dispatched,
        succeeded: message.succeeded,
        failed: message.failed,
        priority_adherence: message.priority_adherence,
        fixed_start_hit_rate: message.fixed_start_hit_rate,
        utilization: message.utilization,
        schedule_efficiency: message.schedule_efficiency,
        wait_p50: duration_of(message.wait_p50_s),
        wait_p90: duration_of(message.wait_p90_s),
        wait_p99: duration_of(message.wait_p99_s),
        cost: message.cost,
        workers_connected: message.workers_connected,
        groups: message.groups.into_iter().map(read_group).collect(),
        groups_omitted: message.groups_omitted,
        paused: message.paused,
        oldest_ready: duration_of(message.oldest_ready_s),
        ready: message.ready,
        retrying: message.retrying,
        waiting_for: message.waiting_for,
    }
}

fn read_group(message: proto::WorkerGroup) -> WorkerGroup {
    WorkerGroup { labels: read_map(message.labels), capacity: message.capacity, busy: message.busy }
}

pub(crate) fn read_totals(message: proto::Totals) -> Totals {
    Totals {
        submitted: message.submitted,
        dispatched: message.dispatched,
        succeeded: message.succeeded,
        failed: message.failed,
        dead_lettered: message.dead_lettered,
        cancelled: message.cancelled,
        skipped: message.skipped,
        missed: message.missed,
        shed: message.shed,
        retries: message.retries,
        timeouts: message.timeouts,
        lease_expiries: message.lease_expiries,
        stale_completions: message.stale_completions,
    }
}

pub(crate) fn read_resource(message: proto::Resource) -> ResourceInfo {
    ResourceInfo {
        name: message.name,
        kind: message.kind,
        permits: message.permits,
        rate: message.rate,
        burst: message.burst,
        held: message.held,
        tokens: message.tokens,
        waiting: message.waiting,
        overridden: message.overridden,
        per_value: message.per_value,
        values: message.values,
    }
}

pub(crate) fn read_worker(message: proto::WorkerInfo) -> WorkerInfo {
    WorkerInfo {
        id: message.id,
        name: message.name,
        pool: message.pool,
        labels: read_map(message.labels),
        slots: message.slots,
        busy: message.busy,
        connected_at: instant_of(message.connected_unix_ns),
        sdk: message.sdk,
        kinds: message.kinds,
        unresponsive: message.unresponsive,
        known_kinds: message.known_kinds,
        outage: message.outage,
        prefetch: message.prefetch,
        ahead: message.ahead,
        hung: message.hung,
    }
}

pub(crate) fn read_schedule(message: proto::RecurringInfo) -> ScheduleInfo {
    ScheduleInfo {
        name: message.name,
        cron: message.cron,
        tz: message.tz,
        pool: message.pool,
        kind: message.kind,
        overlap: Overlap::from_number(message.overlap).unwrap_or(Overlap::Skip),
        next_at: maybe_instant(message.next_unix_ns),
        last_task_id: message.last_task_id,
        paused: message.paused,
        gap: Gap::from_number(message.gap).unwrap_or(Gap::RunAfter),
        fold: Fold::from_number(message.fold).unwrap_or(Fold::First),
        catch_up: CatchUp::from_number(message.catch_up).unwrap_or(CatchUp::Latest),
        skipped_at: maybe_instant(message.skipped_unix_ns),
        skip_reason: message.skip_reason,
        quarantined: message.quarantined,
        every: (message.every_s > 0.0).then(|| duration_of(message.every_s)),
        warnings: message.warnings,
    }
}

pub(crate) fn read_schedule_spec(message: proto::RecurringRequest) -> ScheduleSpec {
    ScheduleSpec {
        name: message.name,
        cron: message.cron,
        template: read_spec(message.template.unwrap_or_default())
            .skip_kind_defaults(message.kind_defaults == Some(false)),
        tz: message.tz,
        overlap: Overlap::from_number(message.overlap),
        gap: Gap::from_number(message.gap),
        fold: Fold::from_number(message.fold),
        catch_up: CatchUp::from_number(message.catch_up),
        paused: message.paused,
    }
}

pub(crate) fn read_schedule_options(message: &proto::RecurringRequest) -> ScheduleOptions {
    let positive = |seconds: f64| (seconds > 0.0).then(|| duration_of(seconds));
    ScheduleOptions {
        every: positive(message.every_s),
        start_at: maybe_instant(message.start_unix_ns),
        end_at: maybe_instant(message.end_unix_ns),
        jitter: positive(message.jitter_s),
        both_days: message.both_days,
        sequence: message.template.as_ref().map_or_default(read_sequence),
    }
}

pub(crate) fn read_hold(message: proto::HeldSequence) -> HeldSequence {
    HeldSequence {
        pool: message.pool,
        tenant: message.tenant,
        sequence: message.sequence,
        task_id: message.task_id,
        since: instant_of(message.since_unix_ns),
        waiting: message.waiting,
    }
}

#[cfg(test)]
#[path = "convert_tests.rs"]
mod tests;
