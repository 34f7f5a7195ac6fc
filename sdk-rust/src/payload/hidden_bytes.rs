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

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rmpv::Value;

use crate::payload::excerpt::{Cut, Excerpt};
use crate::payload::json_bytes::from_base64;
use crate::payload::marks::Marks;
use crate::payload::msgpack::decode_as_json_would;
use crate::payload::read_typed::ReadTyped;
use crate::payload::reader::Reader;
use crate::payload::watched::{Cause, Refusal, observe};

/// Trials use short excerpts if the payload's size times its places is more than this.
const WHOLE_BYTES_MAX: usize = 64 << 10;
/// The trials of a payload read at most this many times its size, plus `TRIAL_BYTES_MIN`.
const TRIAL_READINGS_MAX: usize = 128;
const TRIAL_BYTES_MIN: usize = 16 << 20;
const PROBE_LENGTH_MAX: usize = 64;
/// A tag takes a number for the index of a variant, but only if it is written with 8 or 64 bits.
const PROBE_NUMBER: u64 = 1 << 40;
/// Bounds the warnings, whose names come from payloads.
const WARNINGS_MAX: usize = 1024;

/// The names that have been warned of.
pub(crate) static WARNED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// How to read one of the two formats.
#[derive(Clone, Copy)]
pub(crate) struct Syntax {
    pub(crate) read: fn(&[u8], Marks<'_>, &mut ReadTyped<'_>) -> Result<(), String>,
    pub(crate) parse: fn(&[u8]) -> Option<Value>,
}

/// A string that could be base64, under the nearest key.
struct Place<'a> {
    name: &'a str,
    text: &'a Value,
    length: usize,
    /// The index at each level.
    path: Vec<usize>,
}

impl Place<'_> {
    /// Binary that is not UTF-8, so that a `String` refuses it.
    fn binary_probe(&self) -> Value {
        Value::Binary(vec![0xff; self.length.min(PROBE_LENGTH_MAX)])
    }
}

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

/// The outcome of one trial.
struct Answer {
    is_read: bool,
    errors: Vec<Refusal>,
}

impl Answer {
    /// How many errors the type has made and discarded; `None` if it has failed.
    fn detours(&self) -> Option<usize> {
        self.is_read.then_some(self.errors.len())
    }
}

/// Reads a payload. `read` may be called with other values first; its last call has the right one.
pub(crate) fn decode(
    payload: &[u8],
    syntax: Syntax,
    marks: Marks<'_>,
    is_strict: bool,
    read: &mut ReadTyped<'_>,
) -> Result<(), String> {
    if !marks.has_base64 || marks.is_all_text() {
        return (syntax.read)(payload, marks, read);
    }
    let (outcome, seen) = observe(|| (syntax.read)(payload, marks, read));
    if outcome.is_err() || (seen.is_watched && !seen.may_buffer) {
        return outcome;
    }
    let Some(mut whole) = (syntax.parse)(payload) else {
        return refuse_or_warn("", Field::Unknown, is_strict);
    };
    let mut places = Vec::new();
    find_base64(&whole, "", marks, &mut Vec::new(), &mut places);
    if places.is_empty() {
        return outcome;
    }
    places.sort_by_key(|place| Reverse(place.length));
    let is_short = places.len().saturating_mul(payload.len()) > WHOLE_BYTES_MAX;
    let bytes_left =
        payload.len().saturating_mul(TRIAL_READINGS_MAX).saturating_add(TRIAL_BYTES_MIN);
    let (is_watched, detours) = (seen.is_watched, seen.errors.len());
    let mut trials = Trials { whole: &whole, marks, read, is_watched, detours, bytes_left };
    let cuts: &[Cut] =
        if is_short { &[Cut::Most, Cut::Long, Cut::Nothing] } else { &[Cut::Nothing] };
    let fields = trials.fields(&places, cuts);
    let mut with_bytes = Vec::new();
    for (place, field) in places.into_iter().zip(fields) {
        match field {
            Field::Bytes => with_bytes.push(place.path),
            Field::CatchAll | Field::Other => {}
            Field::TextOrBytes | Field::Unknown => refuse_or_warn(place.name, field, is_strict)?,
        }
    }
    if with_bytes.is_empty() {
        return (syntax.read)(payload, marks, read);
    }
    for path in with_bytes {
        let text = value_at(&mut whole, &path);
        *text = Value::Binary(from_base64(text.as_slice().unwrap_or_default()));
    }
    let outcome = read_value(&whole, marks, read);
    // An excerpt may lack what only `serde_json` reads, such as an integer beyond 64 bits.
    if outcome.is_err()
        && (syntax.parse)(payload).is_some_and(|sent| read_value(&sent, marks, read).is_err())
    {
        refuse_or_warn("", Field::Unknown, is_strict)?;
        return (syntax.read)(payload, marks, read);
    }
    outcome
}

fn read_value(value: &Value, marks: Marks<'_>, read: &mut ReadTyped<'_>) -> Result<(), String> {
    let mut packed = Vec::new();
    rmpv::encode::write_value(&mut packed, value).map_err(|error| error.to_string())?;
    decode_as_json_would(Reader::new(&packed, marks), read)
}

struct Trials<'a, 'r> {
    whole: &'a Value,
    marks: Marks<'a>,
    read: &'a mut ReadTyped<'r>,
    /// Whether errors are counted. If not, a diverted probe looks like one that is taken.
    is_watched: bool,
    /// How many errors the type makes and discards for the payload as it was sent.
    detours: usize,
    bytes_left: usize,
}

impl Trials<'_, '_> {
    /// Tries each place with the first of the cuts that the type reads as it reads the whole.
    fn fields(&mut self, places: &[Place<'_>], cuts: &[Cut]) -> Vec<Field> {
        let field = |place| cuts.iter().find_map(|cut| self.field_at(place, *cut));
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
    fn field_at(&mut self, place: &Place<'_>, cut: Cut) -> Option<Field> {
        if self.bytes_left == 0 {
            return None;
        }
        let excerpt = Excerpt::new(self.whole, &place.path, cut)?;
        let binary = self.answer(&excerpt, &place.binary_probe());
        let usual = match (binary.is_read, binary.errors.as_slice()) {
            (false, [only]) if only.cause == Cause::Binary => return Some(Field::Other),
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

    /// The detours for an excerpt with its own string; `None` if the cut may have caused some.
    fn usual_detours(&mut self, excerpt: &Excerpt, place: &Place<'_>, cut: Cut) -> Option<usize> {
        let answer = self.answer(excerpt, place.text);
        let has_cut_tuple =
            cut == Cut::Most && answer.errors.iter().any(|it| it.cause == Cause::Length);
        let has_more_errors = cut != Cut::Nothing && answer.errors.len() > self.detours;
        answer.detours().filter(|_| !has_cut_tuple && !has_more_errors)
    }

    fn answer(&mut self, excerpt: &Excerpt, probe: &Value) -> Answer {
        // A field that is not buffered gets its bytes anyway, and must not count as unknown.
        self.trial(excerpt, probe, !self.is_watched)
    }

    fn trial(&mut self, excerpt: &Excerpt, probe: &Value, is_buffered_only: bool) -> Answer {
        let packed = excerpt.with(probe).unwrap_or_default();
        self.bytes_left = self.bytes_left.saturating_sub(packed.len());
        let reader = Reader::new(&packed, self.marks);
        let reader = if is_buffered_only { reader.for_trial() } else { reader };
        let (outcome, seen) = observe(|| decode_as_json_would(reader, self.read));
        Answer { is_read: outcome.is_ok(), errors: seen.errors }
    }
}

fn refuse_or_warn(name: &str, field: Field, is_strict: bool) -> Result<(), String> {
    let reason = if field == Field::TextOrBytes {
        "its type takes both text and bytes, and gets text although its sender may have meant bytes; \
         use a tagged enum or serde_bytes, or send bytes in MessagePack"
    } else {
        "it could not be told whether a flattened struct or an enum takes base64 for bytes; send \
         bytes in MessagePack"
    };
    if is_strict {
        return Err(format!("field {name:?} may be misread: {reason}"));
    }
    let is_new = {
        let mut warned = WARNED.lock().unwrap_or_else(PoisonError::into_inner);
        warned.len() < WARNINGS_MAX && warned.insert(name.to_owned())
    };
    if is_new {
        tracing::warn!(field = name, reason, "a payload may be misread; a strict codec refuses it");
    }
    Ok(())
}

fn find_base64<'a>(
    value: &'a Value,
    name: &'a str,
    marks: Marks<'_>,
    path: &mut Vec<usize>,
    found: &mut Vec<Place<'a>>,
) {
    let parts: Vec<_> = match value {
        Value::Array(items) => items.iter().map(|item| (name, item)).collect(),
        Value::Map(pairs) => {
            pairs.iter().map(|(key, item)| (key.as_str().unwrap_or(name), item)).collect()
        }
        _ => Vec::new(),
    };
    for (index, (name, part)) in parts.into_iter().enumerate() {
        if !(marks.has_text() && marks.is_text(name)) {
            path.push(index);
            find_base64(part, name, marks, path, found);
            path.pop();
        }
    }
    if let Some(text) = value.as_str()
        && !text.is_empty()
        && BASE64_STANDARD.decode(text).is_ok()
    {
        found.push(Place { name, text: value, length: text.len(), path: path.clone() });
    }
}

fn value_at<'a>(whole: &'a mut Value, path: &[usize]) -> &'a mut Value {
    path.iter().fold(whole, |value, index| match value {
        Value::Array(items) => &mut items[*index],
        Value::Map(pairs) => &mut pairs[*index].1,
        scalar => scalar,
    })
}
