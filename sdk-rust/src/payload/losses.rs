//! Finds the values that a type has lost without an error: numbers that an untyped value cannot hold,
//! bytes that a buffered `Vec<u8>` has refused, so that another variant was chosen, and integers that
//! an enum has taken for the position of a variant.

use std::collections::BTreeSet;

use rmpv::Value;

use crate::payload::doubts::Doubt;
use crate::payload::excerpt::{Cut, Gap};
use crate::payload::json_text::words;
use crate::payload::read_typed::ReadTyped;
use crate::payload::reader::opaque_probe;
use crate::payload::reading::Reading;
use crate::payload::trials::{Place, Trials, cuts_for, find_places};
use crate::payload::watched::{Cause, NOT_A_BYTE};

/// Go and JavaScript write a float below this without an exponent or a fraction.
const PLAIN_FLOAT_MAX: f64 = 1e21;
/// A shorter integer, with its sign, fits in 64 bits.
const ROUNDED_LENGTH_MIN: usize = 20;

/// Checks `reading`. The last call of `read`, if any, has the same value again.
pub(crate) fn check(reading: &Reading<'_>, read: &mut ReadTyped<'_>) -> Result<(), String> {
    let Reading { payload, syntax, marks, ref seen, .. } = *reading;
    if seen.has_variant_number {
        reading.report("", Doubt::VariantNumber)?;
    }
    if seen.type_name.is_none() {
        let is_safe = !has_unfit_number(reading);
        return if is_safe { Ok(()) } else { reading.report("", Doubt::UnseenNumber) };
    }
    let may_round = syntax.is_json && !seen.extremes.is_empty();
    let rounded = if may_round { rounded_integers(payload) } else { BTreeSet::new() };
    let is_unfit = |number: f64| !number.is_finite() || rounded.contains(&number.to_bits());
    let unfit = || seen.extremes.iter().filter(|it| is_unfit(it.number));
    if unfit().any(|it| it.is_untyped) {
        reading.report("", Doubt::ChangedNumber)?;
    }
    let has_numbers = unfit().any(|it| !it.is_untyped);
    let has_error = |cause| seen.errors.iter().any(|it| it.cause == cause);
    let has_bytes = has_error(Cause::Binary) || (marks.has_base64 && has_error(Cause::Text));
    if !(seen.may_buffer && (has_numbers || has_bytes)) {
        return Ok(());
    }
    let Some(whole) = reading.parse() else {
        return reading.report("", Doubt::Undecided);
    };
    let places = find_places(&whole, marks, &|value, is_base64| match value {
        Value::F32(_) | Value::F64(_) => has_numbers && value.as_f64().is_some_and(is_unfit),
        _ => has_bytes && (is_base64 || matches!(value, Value::Binary(_))),
    });
    let mut trials = Trials::new(&whole, reading, read);
    for place in &places {
        let is_number = place.value.is_number();
        let is_lost = if is_number { loses_number } else { is_plain_bytes };
        let gap = if is_number { Gap::Last } else { Gap::First };
        let found = cuts_for(payload, &places)
            .iter()
            .find_map(|cut| is_lost(&mut trials, place, *cut, gap));
        match found.or_else(|| is_lost(&mut trials, place, Cut::Nothing, Gap::InPlace)) {
            Some(false) => {}
            Some(true) if is_number => reading.report(place.name, Doubt::ChangedNumber)?,
            Some(true) => reading.report(place.name, Doubt::RefusedBytes)?,
            None => reading.report(place.name, Doubt::Undecided)?,
        }
    }
    reading.repeat(read)
}

/// For a callback of the caller's own, whose types cannot be seen.
fn has_unfit_number(reading: &Reading<'_>) -> bool {
    if reading.syntax.is_json {
        return !rounded_integers(reading.payload).is_empty();
    }
    let is_unfit = |value: &Value, _| value.as_f64().is_some_and(|it| !it.is_finite());
    // The start of a float with all exponent bits set; other bytes may match by chance.
    let may_be_unfit = |it: &[u8]| matches!(it, [0xca | 0xcb, 0x7f | 0xff, 0x80..=0xff]);
    if !reading.payload.windows(3).any(may_be_unfit) {
        return false;
    }
    reading.parse().is_some_and(|whole| !find_places(&whole, reading.marks, &is_unfit).is_empty())
}

/// A rounded integer is lost unless its field is a float or ignored. An enum is no float if an earlier
/// variant takes a small integer. NaN is lost in a JSON `Value`, which takes other types, unlike a
/// float, and refuses binary, unlike an `rmpv::Value`.
fn loses_number(
    trials: &mut Trials<'_, '_>,
    place: &Place<'_>,
    cut: Cut,
    gap: Gap,
) -> Option<bool> {
    let excerpt = trials.excerpt(place, cut, gap)?;
    let usual = trials.usual_detours(&excerpt, place, cut)?;
    let mut takes = |probe| trials.answer(&excerpt, &probe).detours() == Some(usual);
    // An earlier variant may take one of the two.
    let is_untyped = takes(true.into()) || takes(Value::Map(Vec::new()));
    Some(match (place.value.as_f64().is_some_and(f64::is_finite), is_untyped) {
        (true, true) => !takes(opaque_probe()),
        (true, false) => {
            !takes(f64::NAN.into())
                || trials.answer(&excerpt, &1.into()).detours().is_some_and(|it| it < usual)
        }
        (false, _) => is_untyped && !takes(place.binary_probe()),
    })
}

/// A `Vec<u8>` refuses a list for an item that is no byte, and also binary, unlike `serde_bytes`.
fn is_plain_bytes(
    trials: &mut Trials<'_, '_>,
    place: &Place<'_>,
    cut: Cut,
    gap: Gap,
) -> Option<bool> {
    let excerpt = trials.excerpt(place, cut, gap)?;
    let list = trials.answer(&excerpt, &Value::Array(vec![NOT_A_BYTE.into()])).errors;
    let own = trials.answer(&excerpt, place.value);
    let has_cut_tuple = cut == Cut::Most && own.errors.iter().any(|it| it.cause == Cause::Length);
    if !own.is_read || has_cut_tuple {
        return None;
    }
    let Some(index) = list.iter().position(|it| it.cause == Cause::NotAByte) else {
        return Some(false);
    };
    let binary = trials.answer(&excerpt, &place.binary_probe()).errors;
    Some(binary.get(index).is_some_and(|it| it.is_of_probe))
}

/// The bits of the floats that `serde_json` makes of the integers beyond 64 bits in valid JSON.
pub(crate) fn rounded_integers(json: &[u8]) -> BTreeSet<u64> {
    let rounded = |word| {
        let word = str::from_utf8(word).ok().filter(|it| !it.contains(['.', 'e', 'E']))?;
        let number: f64 = word.parse().ok()?;
        let is_kept = word.parse::<i64>().is_ok()
            || word.parse::<u64>().is_ok()
            || (number.abs() < PLAIN_FLOAT_MAX && number.to_string() == word);
        (!is_kept).then_some(number.to_bits())
    };
    words(json).filter(|word| word.len() >= ROUNDED_LENGTH_MIN).filter_map(rounded).collect()
}
