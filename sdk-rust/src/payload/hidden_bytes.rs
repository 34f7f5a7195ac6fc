//! Decodes base64 for a field that asks for bytes where serde hides that it does.
//!
//! For a flattened struct, and an untagged or internally tagged enum, serde first copies the input
//! into a buffer and then reads the fields from that. A `serde_bytes` field would get the letters of
//! a string there, and no deserializer learns of it. So the type is tried with other values in the
//! place of each string that could be base64:
//!
//! | field                         | binary  | list of bytes | other text | `true`, extension |
//! |-------------------------------|---------|---------------|------------|-------------------|
//! | `serde_bytes`                 | takes   | takes         | takes      | does not take     |
//! | `String`, JSON `Value`        | refuses |               |            |                   |
//! | a tag with `#[serde(other)]`  | takes   | refuses       |            |                   |
//! | one that decodes base64       |         |               | refuses    |                   |
//! | ignored, or takes any value   | takes   | takes         | takes      | takes             |
//! | untagged `String`, then bytes | diverts | diverts       | takes      | refuses           |
//!
//! A probe is diverted if another variant takes it, which shows in the number of errors that the
//! type makes on its way. In the first row, the string is replaced by its bytes. In the last, the
//! sender may have meant either, so the text stays, with a warning, or a strict codec refuses it.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rmpv::Value;

use crate::payload::excerpt::Excerpt;
use crate::payload::json_bytes::from_base64;
use crate::payload::marks::Marks;
use crate::payload::msgpack::decode_as_json_would;
use crate::payload::read_typed::ReadTyped;
use crate::payload::reader::Reader;
use crate::payload::watched::observe;

/// Trials use short excerpts if the payload's size times its places is more than this.
const WHOLE_BYTES_MAX: usize = 64 << 10;
/// The trials of a payload read at most this many times its size, plus `TRIAL_BYTES_MIN`.
const TRIAL_READINGS_MAX: usize = 128;
const TRIAL_BYTES_MIN: usize = 16 << 20;
const PROBE_LENGTH_MAX: usize = 64;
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

/// What a type makes of the string in a place.
#[derive(Clone, Copy, PartialEq)]
enum Field {
    Bytes,
    TextOrBytes,
    Other,
    Unknown,
}

#[derive(Clone, Copy, PartialEq)]
enum Answer {
    Takes,
    DivertsToEarlier,
    DivertsToLater,
    Refuses,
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
    places.sort_by_key(|place| Reverse(place.length));
    let is_short = places.len().saturating_mul(payload.len()) > WHOLE_BYTES_MAX;
    let bytes_left =
        payload.len().saturating_mul(TRIAL_READINGS_MAX).saturating_add(TRIAL_BYTES_MIN);
    let mut trials = Trials { marks, read, is_watched: seen.is_watched, bytes_left };
    let mut with_bytes = Vec::new();
    for place in places {
        let excerpt = Excerpt { whole: &whole, path: &place.path, is_short };
        let mut field = trials.field_at(&place, excerpt);
        if field == Field::Unknown && is_short {
            field = trials.field_at(&place, Excerpt { is_short: false, ..excerpt });
        }
        match field {
            Field::Bytes => with_bytes.push(place.path),
            Field::Other => {}
            Field::TextOrBytes | Field::Unknown => refuse_or_warn(place.name, field, is_strict)?,
        }
    }
    if with_bytes.is_empty() {
        return (syntax.read)(payload, marks, read);
    }
    for path in with_bytes {
        replace_by_bytes(&mut whole, &path);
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
    marks: Marks<'a>,
    read: &'a mut ReadTyped<'r>,
    /// Whether errors are counted. If not, a diverted probe looks like one that is taken.
    is_watched: bool,
    bytes_left: usize,
}

impl Trials<'_, '_> {
    fn field_at(&mut self, place: &Place<'_>, excerpt: Excerpt<'_>) -> Field {
        if self.bytes_left == 0 {
            return Field::Unknown;
        }
        let Some(usual) = self.errors_with(place.text, excerpt) else { return Field::Unknown };
        let is_watched = self.is_watched;
        let mut answer = |probe: Value| match self.errors_with(&probe, excerpt) {
            Some(errors) if errors == usual => Answer::Takes,
            Some(errors) if errors < usual => Answer::DivertsToEarlier,
            Some(_) => Answer::DivertsToLater,
            None => Answer::Refuses,
        };
        let length = place.length.min(PROBE_LENGTH_MAX);
        let binary = answer(Value::Binary(vec![0xff; length]));
        if binary == Answer::Refuses {
            return Field::Other;
        }
        let unrelated = [answer(true.into()), answer(Value::Ext(1, vec![0]))];
        if unrelated.contains(&Answer::Takes) {
            return Field::Other;
        }
        let list = answer(Value::Array(vec![0xff.into(); length]));
        if list == Answer::Refuses || answer("?".repeat(length).into()) != Answer::Takes {
            return Field::Other;
        }
        match (binary, list) {
            (Answer::Takes, Answer::DivertsToLater) => Field::Other,
            (Answer::Takes, _) if is_watched => Field::Bytes,
            (Answer::Takes, _) => Field::Unknown,
            _ if unrelated.contains(&Answer::Refuses) => Field::TextOrBytes,
            _ => Field::Other,
        }
    }

    /// How many errors the type makes and discards with `probe` in the place; `None` if it fails.
    fn errors_with(&mut self, probe: &Value, excerpt: Excerpt<'_>) -> Option<usize> {
        let packed = excerpt.with(probe)?;
        self.bytes_left = self.bytes_left.saturating_sub(packed.len());
        let reader = Reader::new(&packed, self.marks);
        // A field that is not buffered gets its bytes anyway, and must not count as unknown.
        let reader = if self.is_watched { reader } else { reader.for_trial() };
        let (outcome, seen) = observe(|| decode_as_json_would(reader, self.read));
        outcome.ok().map(|()| seen.errors)
    }
}

fn refuse_or_warn(name: &str, field: Field, is_strict: bool) -> Result<(), String> {
    let reason = if field == Field::TextOrBytes {
        "an untagged enum takes it as text, but its sender may have meant bytes; give the enum a \
         tag, or send bytes in MessagePack"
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

fn replace_by_bytes(value: &mut Value, path: &[usize]) {
    match (value, path) {
        (Value::Array(items), [index, rest @ ..]) => replace_by_bytes(&mut items[*index], rest),
        (Value::Map(pairs), [index, rest @ ..]) => replace_by_bytes(&mut pairs[*index].1, rest),
        (text, _) => *text = Value::Binary(from_base64(text.as_slice().unwrap_or_default())),
    }
}
