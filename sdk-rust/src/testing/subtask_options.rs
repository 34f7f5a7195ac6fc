//! The options of a subtask that every server refuses; `conformance/vectors/subtasks.json` has them.

use std::collections::HashMap;

use crate::proto::TaskSpec;

const YEAR_SECONDS: f64 = 366.0 * 86_400.0;
const INSTANT_MAX: i64 = i64::MAX - 2 * 366 * 86_400 * 1_000_000_000;

/// Says why every server would refuse a subtask or a compensation.
pub(super) fn check_subtask(spec: &TaskSpec, kind_defaults: bool) -> Result<(), String> {
    if !spec.key.is_empty() || !spec.deps.is_empty() {
        return Err("a subtask has no key and no dependencies".to_owned());
    }
    let retry = spec.retry.unwrap_or_default();
    for (field, seconds) in [
        ("deadline_in_s", spec.deadline_in_s()),
        ("start_in_s", spec.start_in_s()),
        ("tolerance_s", spec.tolerance_s()),
        ("duration_hint_s", spec.duration_hint_s()),
        ("timeout_s", spec.timeout_s()),
        ("delay_s", spec.delay_s()),
        ("expires_in_s", spec.expires_in_s()),
        ("max_delay_s", spec.max_delay_s()),
        ("retry.initial_backoff_s", retry.initial_backoff_s),
        ("retry.max_backoff_s", retry.max_backoff_s),
    ] {
        require(seconds <= YEAR_SECONDS, field, "must be from 0 to one year")?;
    }
    for (field, at, relative_field, relative) in [
        ("deadline_unix_ns", spec.deadline_unix_ns, "deadline_in_s", spec.deadline_in_s),
        ("start_unix_ns", spec.start_unix_ns, "start_in_s", spec.start_in_s),
        ("not_before_unix_ns", spec.not_before_unix_ns, "delay_s", spec.delay_s),
    ] {
        let Some(at) = at else { continue };
        require((0..=INSTANT_MAX).contains(&at), field, "must be from 1970 to April 2260")?;
        require(relative.is_none(), relative_field, &format!("excludes {field}"))?;
    }
    for (field, name) in [("pool", &spec.pool), ("tenant", &spec.tenant)] {
        require(name.is_empty() || is_name(name), field, "must match [A-Za-z0-9_.:-]{1,64}")?;
    }
    for (field, text) in [("kind", &spec.kind), ("content_type", &spec.content_type)] {
        require(is_text(text, 256), field, "is too long or has a control character")?;
    }
    let rule = "has an empty name, too long a text or a control character";
    require(are_pairs(&spec.tags, 256), "tags", rule)?;
    require(are_pairs(&spec.labels, 256), "labels", rule)?;
    require(are_pairs(&spec.trace_context, 1024), "trace_context", rule)?;
    require(spec.trace_context.len() <= 8, "trace_context", "has more than 8 entries")?;
    let is_in_range = (0.0..=1e6).contains(&retry.multiplier);
    require(is_in_range, "retry.multiplier", "must be from 0 to 1000000")?;
    require(!spec.sequence.contains('\0'), "sequence", "contains NUL")?;
    for (name, amount) in &spec.resources {
        let has_value = name.split_once(':').is_some_and(|(base, it)| is_name(base) && is_word(it));
        let is_valid = (is_name(name) || has_value) && *amount > 0;
        require(is_valid, "resources", "has an invalid name or amount")?;
    }
    // The kind may declare what an option needs, but a task with a fixed start gets no delay.
    let has_sequence = !spec.sequence.is_empty() || kind_defaults;
    require(has_sequence || spec.supersede == 0, "supersede", "needs a sequence")?;
    require(has_sequence || !spec.hold_on_failure, "hold_on_failure", "needs a sequence")?;
    if let Some(limit) = spec.max_delay_s {
        require(spec.supersede != 0 || kind_defaults, "max_delay_s", "needs supersede")?;
        let has_start = spec.start_in_s.is_some() || spec.start_unix_ns.is_some();
        let has_delay = spec.delay_s.is_some() || spec.not_before_unix_ns.is_some();
        require(has_delay || (kind_defaults && !has_start), "max_delay_s", "needs a delay")?;
        // A server compares rounded values.
        require(spec.delay_s() - limit < 1e-6, "max_delay_s", "is shorter than the delay")?;
    }
    Ok(())
}

fn require(holds: bool, field: &str, problem: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(format!("{field}: {problem}")) }
}

fn is_name(text: &str) -> bool {
    (1..=64).contains(&text.len())
        && text.chars().all(|it| it.is_ascii_alphanumeric() || "_.:-".contains(it))
}

fn is_text(text: &str, limit: usize) -> bool {
    text.chars().count() <= limit && !text.contains(char::is_control)
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && is_text(text, 256)
}

fn are_pairs(pairs: &HashMap<String, String>, limit: usize) -> bool {
    pairs.iter().all(|(name, value)| is_word(name) && is_text(value, limit))
}
