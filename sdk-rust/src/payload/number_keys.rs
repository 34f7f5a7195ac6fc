//! Gives number and bool keys as text to the buffered maps that refuse them. Other maps keep theirs.

use std::collections::HashSet;

use rmpv::Value;

use crate::payload::doubts::Doubt;
use crate::payload::excerpt::{Cut, Gap};
use crate::payload::read_typed::ReadTyped;
use crate::payload::reading::Reading;
use crate::payload::trials::{Place, Trials, cuts_for, find_places, value_at};
use crate::payload::watched::Cause;

/// Returns the payload to read in place of a refused one, or `None` if text keys do not help.
pub(crate) fn as_text(reading: &Reading<'_>, read: &mut ReadTyped<'_>) -> Option<Vec<u8>> {
    let Reading { payload, syntax, marks, ref seen, .. } = *reading;
    if syntax.is_json || (seen.type_name.is_some() && !seen.may_buffer) {
        return None;
    }
    let mut rest = payload;
    let sent = rmpv::decode::read_value(&mut rest).ok().filter(|_| rest.is_empty())?;
    let places = find_places(&sent, marks, &|value, _| {
        value
            .as_map()
            .is_some_and(|pairs| pairs.iter().any(|(key, _)| key.is_number() || key.is_bool()))
    });
    if places.is_empty() {
        return None;
    }
    let all_text = with_text(&sent, &places);
    (syntax.read)(&pack(&all_text)?, marks, read).ok()?;
    let (mut trials, mut probes) = (Trials::new(&all_text, reading, read), all_text.clone());
    let (cuts, mut for_text) = (cuts_for(payload, &places), Vec::new());
    for place in places {
        let text = value_at(&mut probes, &place.path);
        match cuts.iter().find_map(|cut| wants_text(&mut trials, &place, text, *cut)) {
            Some(false) => continue,
            Some(true) => {}
            None => reading.report(place.name, Doubt::Undecided).ok()?,
        }
        let mut keys = HashSet::new();
        if !text.as_map()?.iter().filter_map(|(key, _)| key.as_str()).all(|key| keys.insert(key)) {
            return None;
        }
        for_text.push(place);
    }
    pack(&with_text(&sent, &for_text))
}

fn pack(value: &Value) -> Option<Vec<u8>> {
    let mut packed = Vec::new();
    rmpv::encode::write_value(&mut packed, value).ok()?;
    Some(packed)
}

fn with_text(sent: &Value, places: &[Place<'_>]) -> Value {
    let mut changed = sent.clone();
    for place in places {
        let Value::Map(pairs) = value_at(&mut changed, &place.path) else { continue };
        for (key, _) in pairs {
            *key = Value::from(match *key {
                Value::Boolean(flag) => flag.to_string(),
                Value::Integer(integer) => integer.to_string(),
                Value::F64(float) if float.is_finite() => serde_json::json!(float).to_string(),
                _ => continue,
            });
        }
    }
    changed
}

/// `text` is the place's map with text keys at all depths. Returns `None` if this cut cannot tell.
fn wants_text(
    trials: &mut Trials<'_, '_>,
    place: &Place<'_>,
    text: &Value,
    cut: Cut,
) -> Option<bool> {
    let excerpt = trials.excerpt(place, cut, Gap::Last)?;
    let usual = trials.trial(&excerpt, text, false);
    let has_cut_tuple = cut == Cut::Most && usual.errors.iter().any(|it| it.cause == Cause::Length);
    if !usual.is_read || has_cut_tuple {
        return None;
    }
    let pairs = place.value.as_map()?.iter().zip(text.as_map()?);
    let numbers = pairs.map(|((key, _), (_, item))| (key.clone(), item.clone())).collect();
    Some(!trials.trial(&excerpt, &Value::Map(numbers), false).is_read)
}
