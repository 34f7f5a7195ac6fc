//! Finds binary that an untagged enum has taken for text although a later variant takes bytes.
//!
//! In serde's buffer, a `String` takes binary that is valid UTF-8. Only a list would get past it, and
//! that reaches other variants than binary does, so the text stays and is a doubt.

use std::collections::BTreeSet;

use rmpv::Value;

use crate::payload::doubts::Doubt;
use crate::payload::excerpt::{Cut, Gap};
use crate::payload::read_typed::ReadTyped;
use crate::payload::reading::Reading;
use crate::payload::trials::{PROBE_LENGTH_MAX, Place, Trials, cuts_for, find_places, value_at};
use crate::payload::watched::observe;

/// Checks `reading`. The last call of `read`, if any, has the same value again.
pub(crate) fn check(reading: &Reading<'_>, read: &mut ReadTyped<'_>) -> Result<(), String> {
    if !reading.seen.has_utf8_binary {
        return Ok(());
    }
    let Some(whole) = reading.parse() else {
        return reading.report("", Doubt::Undecided);
    };
    let places = find_places(
        &whole,
        reading.marks,
        &|value, _| matches!(value, Value::Binary(bytes) if str::from_utf8(bytes).is_ok()),
    );
    if !takes_any_binary(reading, whole.clone(), &places, read) {
        let cuts = cuts_for(reading.payload, &places);
        let mut trials = Trials::new(&whole, reading, read);
        let mut reported = BTreeSet::new();
        for place in &places {
            if reported.contains(place.name) {
                continue;
            }
            let found = cuts.iter().find_map(|cut| is_misread(&mut trials, place, *cut, Gap::Last));
            match found.or_else(|| is_misread(&mut trials, place, Cut::Nothing, Gap::InPlace)) {
                Some(false) => continue,
                Some(true) => reading.report(place.name, Doubt::TextOrBytes)?,
                None => reading.report(place.name, Doubt::Undecided)?,
            }
            reported.insert(place.name);
        }
    }
    reading.repeat(read)
}

/// Whether nothing changes if no place has UTF-8. That settles all fields for bytes in one reading.
fn takes_any_binary(
    reading: &Reading<'_>,
    mut probed: Value,
    places: &[Place<'_>],
    read: &mut ReadTyped<'_>,
) -> bool {
    for place in places {
        *value_at(&mut probed, &place.path) = Value::Binary(vec![0xff; place.length.max(1)]);
    }
    let mut packed = Vec::with_capacity(reading.payload.len());
    if rmpv::encode::write_value(&mut packed, &probed).is_err() {
        return false;
    }
    let (outcome, seen) = observe(|| (reading.syntax.read)(&packed, reading.marks, read));
    outcome.is_ok() && seen.errors.len() == reading.seen.errors.len()
}

/// Whether the field takes other text, and leaves other binary to a variant that is no catch-all.
fn is_misread(trials: &mut Trials<'_, '_>, place: &Place<'_>, cut: Cut, gap: Gap) -> Option<bool> {
    let excerpt = trials.excerpt(place, cut, gap)?;
    let usual = Some(trials.usual_detours(&excerpt, place, cut)?);
    let mut with = |probe: Value| trials.answer(&excerpt, &probe).detours();
    let binary = with(place.binary_probe());
    Some(
        binary.is_some()
            && binary != usual
            && with("?".repeat(place.length.clamp(1, PROBE_LENGTH_MAX)).into()) == usual
            && with(true.into()) != binary
            && with(Value::Ext(1, vec![0])) != binary,
    )
}
