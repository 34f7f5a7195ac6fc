//! Decodes base64 for a field that asks for bytes where serde hides that it does.
//!
//! For a flattened struct, and an untagged or internally tagged enum, serde first copies the input
//! into a buffer and then reads the fields from that. A `serde_bytes` field would get the letters of
//! a string there, and no deserializer learns of it. So the type is tried with other values in the
//! place of each string that could be base64:
//!
//! | field                          | binary  | number        | other text | list of bytes |
//! |--------------------------------|---------|---------------|------------|---------------|
//! | `String`, JSON `Value`         | refuses |               |            |               |
//! | ignored, any value, a tag      | takes   | takes         |            |               |
//! | one that decodes base64        | takes   | does not take | refuses    |               |
//! | `serde_bytes`                  | takes   | does not take | takes      | takes         |
//! | a hand-written bytes visitor   | takes   | does not take | takes      | is offered it |
//! | untagged `String`, then bytes  | diverts | does not take | takes      |               |
//!
//! A probe is diverted if another variant takes it, which shows in the number of errors that the
//! type makes on its way. A field for bytes gets them in place of the string. In the last row, the
//! sender may have meant either, so the text stays, with a warning, or a strict codec refuses it.

use rmpv::Value;

use crate::payload::doubts::Doubt;
use crate::payload::excerpt::{Cut, Gap};
use crate::payload::marks::Marks;
use crate::payload::msgpack::decode_as_json_would;
use crate::payload::read_typed::ReadTyped;
use crate::payload::reader::Reader;
use crate::payload::reading::Reading;
use crate::payload::trials::{PROBE_LENGTH_MAX, Place, Trials, cuts_for, find_places, value_at};
use crate::payload::watched::{Cause, observe};

/// A tag takes a number for the index of a variant, but only if it is written with 8 or 64 bits.
const PROBE_NUMBER: u64 = 1 << 40;

/// What a type makes of the string in a place.
#[derive(Clone, Copy, PartialEq)]
enum Field {
    Bytes,
    TextOrBytes,
    /// Any value is taken, after some variant has been refused.
    CatchAll,
    Other,
    Unknown,
}

/// Corrects `reading`. The last call of `read`, if any, has the right value.
pub(crate) fn correct(reading: &Reading<'_>, read: &mut ReadTyped<'_>) -> Result<(), String> {
    let Reading { payload, marks, ref seen, .. } = *reading;
    if !marks.has_base64 || marks.is_all_text() || (seen.type_name.is_some() && !seen.may_buffer) {
        return Ok(());
    }
    let Some(mut whole) = reading.parse() else {
        return reading.report("", Doubt::Undecided);
    };
    let places =
        find_places(&whole, marks, &|text, is_base64| is_base64 && text.as_str() != Some(""));
    if places.is_empty() {
        return Ok(());
    }
    let mut trials = Trials::new(&whole, reading, read);
    let fields = trials.fields(&places, cuts_for(payload, &places));
    let mut with_bytes = Vec::new();
    for (place, field) in places.into_iter().zip(fields) {
        match field {
            Field::Bytes => with_bytes.push(place.path),
            Field::CatchAll | Field::Other => {}
            Field::TextOrBytes => reading.report(place.name, Doubt::TextOrBytes)?,
            Field::Unknown => reading.report(place.name, Doubt::Undecided)?,
        }
    }
    if with_bytes.is_empty() {
        return reading.repeat(read);
    }
    for path in with_bytes {
        let text = value_at(&mut whole, &path);
        *text = Value::Binary(marks.bytes_of(text.as_slice().unwrap_or_default()));
    }
    let outcome = read_value(&whole, marks, read);
    // An excerpt may lack what only `serde_json` reads, such as an integer beyond 64 bits.
    if outcome.is_err()
        && reading.parse().is_some_and(|sent| read_value(&sent, marks, read).is_err())
    {
        reading.report("", Doubt::Undecided)?;
        return reading.repeat(read);
    }
    outcome
}

fn read_value(value: &Value, marks: Marks<'_>, read: &mut ReadTyped<'_>) -> Result<(), String> {
    let mut packed = Vec::new();
    rmpv::encode::write_value(&mut packed, value).map_err(|error| error.to_string())?;
    decode_as_json_would(Reader::new(&packed, marks), read)
}

impl Trials<'_, '_> {
    /// Tries each place with the first of the cuts that the type reads as it reads the whole.
    fn fields(&mut self, places: &[Place<'_>], cuts: &[Cut]) -> Vec<Field> {
        let field = |place| {
            cuts.iter()
                .find_map(|cut| self.field_at(place, *cut, Gap::Last))
                .or_else(|| self.field_at(place, Cut::Nothing, Gap::InPlace))
        };
        let fields: Vec<_> =
            places.iter().map(field).map(|it| it.unwrap_or(Field::Unknown)).collect();
        if cuts.len() == 1 || self.detours == 0 || self.whole_agrees(places, &fields) {
            return fields;
        }
        self.fields(places, &cuts[1..])
    }

    /// An untagged enum may choose another variant for an excerpt than for the whole payload.
    fn whole_agrees(&mut self, places: &[Place<'_>], fields: &[Field]) -> bool {
        let mut probed = self.whole.clone();
        for (place, field) in places.iter().zip(fields) {
            *value_at(&mut probed, &place.path) = match field {
                Field::Bytes => place.binary_probe(),
                Field::CatchAll => true.into(),
                _ => continue,
            };
        }
        let (outcome, seen) = observe(|| read_value(&probed, self.marks, self.read));
        outcome.is_ok() && seen.errors.len() == self.detours
    }

    /// Returns `None` if this cut cannot tell. Common fields are decided by the fewest trials.
    fn field_at(&mut self, place: &Place<'_>, cut: Cut, gap: Gap) -> Option<Field> {
        let excerpt = self.excerpt(place, cut, gap)?;
        let binary = self.answer(&excerpt, &place.binary_probe());
        let usual = match (binary.is_read, binary.errors.as_slice()) {
            (false, [only]) if only.cause == Cause::Binary && !excerpt.may_shift_tuple => {
                return Some(Field::Other);
            }
            (true, []) if self.detours == 0 => 0,
            _ => self.usual_detours(&excerpt, place, cut)?,
        };
        let (binary, taken) = (binary.detours(), Some(usual));
        let is_binary_preferred = binary.is_some_and(|detours| detours < usual);
        let mut with = |probe: Value| self.answer(&excerpt, &probe);
        if usual > 0 && !is_binary_preferred && with(true.into()).detours() == taken {
            return Some(Field::CatchAll);
        }
        if binary.is_none() {
            return Some(Field::Other);
        }
        let number = with(PROBE_NUMBER.into());
        let length = place.length.min(PROBE_LENGTH_MAX);
        if number.detours() == binary
            || (number.is_read && with(Value::Ext(1, vec![0])).detours() == binary)
            || with("?".repeat(length).into()).detours() != taken
        {
            return Some(Field::Other);
        }
        if binary != taken {
            let is_any = !is_binary_preferred && number.detours() == taken;
            return Some(if is_any { Field::Other } else { Field::TextOrBytes });
        }
        let list = with(Value::Array(vec![0xff.into(); length]));
        if list.detours().is_some_and(|detours| detours <= usual) {
            return Some(if self.is_watched { Field::Bytes } else { Field::Unknown });
        }
        // For a field that asks for bytes, serde's buffer refuses all scalars in one place but leaves
        // a list to the visitor. Outside a buffer, the reader sees the request. Any other visitor may
        // be one for text that tolerates binary.
        let [flag, number, list] =
            [with(true.into()), number, list].map(|it| it.errors.get(usual).map(|it| it.origin));
        let asks_for_bytes = (flag.is_some() && flag == number && flag != list)
            || !self.trial(&excerpt, &place.binary_probe(), true).is_read;
        Some(if asks_for_bytes { Field::Bytes } else { Field::TextOrBytes })
    }
}
