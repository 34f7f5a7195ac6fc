//! Gives Node's `{"type":"Buffer","data":[1,2]}` as a list to the fields that serde buffers.
//!
//! A field for bytes is one that refuses a list for an item that is no byte. Others keep the object.

use rmpv::Value;

use crate::payload::doubts::Doubt;
use crate::payload::excerpt::{Cut, Gap};
use crate::payload::losses::rounded_integers;
use crate::payload::read_typed::ReadTyped;
use crate::payload::reading::Reading;
use crate::payload::trials::{Place, Trials, cuts_for, find_places, value_at};
use crate::payload::watched::{Cause, NOT_A_BYTE};

const TAG: &str = "Buffer";

/// Returns the payload to read again, or `None` if `reading` is still the last.
pub(crate) fn as_lists(
    reading: &Reading<'_>,
    read: &mut ReadTyped<'_>,
) -> Result<Option<Vec<u8>>, String> {
    let Reading { payload, syntax, marks, ref seen, .. } = *reading;
    let may_be_refused = seen.may_buffer
        && !seen.errors.is_empty()
        && payload.windows(TAG.len()).any(|it| it == TAG.as_bytes());
    let Some(sent) = may_be_refused.then(|| reading.parse()).flatten() else {
        return Ok(None);
    };
    let places = find_places(&sent, marks, &|value, _| is_buffer(value));
    let all_lists = with_lists(&sent, &places);
    let mut trials = Trials::new(&all_lists, reading, read);
    let (cuts, mut for_bytes) = (cuts_for(payload, &places), Vec::new());
    for place in places {
        match cuts.iter().find_map(|cut| wants_bytes(&mut trials, &place, *cut)) {
            Some(true) => for_bytes.push(place),
            Some(false) => {}
            None => reading.report(place.name, Doubt::Undecided)?,
        }
    }
    if for_bytes.is_empty() {
        return Ok(Some(payload.to_vec()));
    }
    let wanted = with_lists(&sent, &for_bytes);
    if !syntax.is_json {
        rmp_serde::to_vec(&wanted).map(Some).map_err(|error| error.to_string())
    } else if rounded_integers(payload).is_empty() {
        serde_json::to_vec(&wanted).map(Some).map_err(|error| error.to_string())
    } else {
        reading.report("", Doubt::Undecided).map(|()| Some(payload.to_vec()))
    }
}

fn is_buffer(value: &Value) -> bool {
    let is_byte = |item: &Value| item.as_u64().is_some_and(|it| it < NOT_A_BYTE);
    value.as_map().is_some_and(|pairs| pairs.len() == 2)
        && value["type"].as_str() == Some(TAG)
        && value["data"].as_array().is_some_and(|items| items.iter().all(is_byte))
}

fn with_lists(sent: &Value, places: &[Place<'_>]) -> Value {
    let mut changed = sent.clone();
    for place in places {
        *value_at(&mut changed, &place.path) = place.value["data"].clone();
    }
    changed
}

/// Returns `None` if this cut cannot tell.
fn wants_bytes(trials: &mut Trials<'_, '_>, place: &Place<'_>, cut: Cut) -> Option<bool> {
    let excerpt = trials.excerpt(place, cut, Gap::First).filter(|it| !it.may_shift_tuple)?;
    let errors = trials.answer(&excerpt, &Value::Array(vec![NOT_A_BYTE.into()])).errors;
    let has = |cause| errors.iter().any(|it| it.cause == cause);
    let is_bytes = has(Cause::NotAByte);
    (is_bytes || cut == Cut::Nothing || !has(Cause::Length)).then_some(is_bytes)
}
