//! Finds base64 that a type would take for text, because serde has hidden that it asks for bytes.
//!
//! For a flattened struct, and an untagged or internally tagged enum, serde first copies the input
//! into a buffer and then reads the fields from that. A `serde_bytes` field gets the letters of a
//! string there, and no deserializer learns of it. So the type is tried with other values in the
//! string's place:
//!
//! | field                       | binary  | other text | `true`  |
//! |-----------------------------|---------|------------|---------|
//! | `serde_bytes`               | takes   | takes      | refuses |
//! | `String`, JSON `Value`      | refuses |            |         |
//! | one that decodes base64     |         | refuses    |         |
//! | ignored, or takes any value | takes   | takes      | takes   |
//!
//! Such a string is not converted, since the same answers come from an untagged enum of text and
//! bytes, for which it may be either. Nor is it refused, since a handler may decode the letters
//! itself. It gets a warning, once for each field name.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use base64::Engine as _;
use rmpv::Value;

use crate::payload::marks::Marks;
use crate::payload::msgpack::decode_as_json_would;
use crate::payload::read_typed::ReadTyped;
use crate::payload::reader::Reader;

/// Each name costs up to three readings of the payload.
const NAMES_MAX: usize = 64;
/// Bounds the warnings, whose names come from payloads.
const WARNINGS_MAX: usize = 1024;

/// The names that have been warned of.
pub(crate) static WARNED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// The longest string under one name that could be base64; `path` has the index at each level.
struct Place {
    length: usize,
    path: Vec<usize>,
}

/// Warns of such JSON. `read` is called with other values, so the caller must read once more.
pub(crate) fn warn_of_hidden_bytes(payload: &[u8], marks: Marks<'_>, read: &mut ReadTyped<'_>) {
    let Ok(mut value) = serde_json::from_slice::<Value>(payload) else { return };
    let mut by_name = BTreeMap::new();
    find_base64(&value, "", &mut Vec::new(), &mut by_name);
    let mut places: Vec<_> = by_name.into_iter().collect();
    places.retain(|(name, _)| !marks.is_all_text() && !marks.is_text(name));
    places.sort_by_key(|(_, place)| Reverse(place.length));
    for (name, Place { path, .. }) in places.into_iter().take(NAMES_MAX) {
        let mut takes = |other: Value| {
            let original = replace(&mut value, &path, other);
            let packed = rmp_serde::to_vec(&value);
            replace(&mut value, &path, original);
            packed.is_ok_and(|packed| {
                decode_as_json_would(Reader::new(&packed, marks).for_trial(), read).is_ok()
            })
        };
        if takes(Value::Binary(vec![0xff])) && takes("?".into()) && !takes(true.into()) {
            warn_once(&name);
        }
    }
}

fn warn_once(name: &str) {
    let is_new = {
        let mut warned = WARNED.lock().unwrap_or_else(PoisonError::into_inner);
        warned.len() < WARNINGS_MAX && warned.insert(name.to_owned())
    };
    if is_new {
        tracing::warn!(
            field = name,
            "a field in a flattened or untagged type gets the letters of base64, not its bytes; \
             send MessagePack, or let the field decode base64"
        );
    }
}

fn find_base64(
    value: &Value,
    name: &str,
    path: &mut Vec<usize>,
    found: &mut BTreeMap<String, Place>,
) {
    let parts: Vec<_> = match value {
        Value::Array(items) => items.iter().map(|item| (name, item)).collect(),
        Value::Map(pairs) => {
            pairs.iter().map(|(key, item)| (key.as_str().unwrap_or_default(), item)).collect()
        }
        _ => Vec::new(),
    };
    for (index, (name, part)) in parts.into_iter().enumerate() {
        path.push(index);
        find_base64(part, name, path, found);
        path.pop();
    }
    if let Some(text) = value.as_str()
        && text.len() > found.get(name).map_or(0, |place| place.length)
        && base64::prelude::BASE64_STANDARD.decode(text).is_ok()
    {
        found.insert(name.to_owned(), Place { length: text.len(), path: path.clone() });
    }
}

/// Puts a value at a path, and returns what was there.
fn replace(value: &mut Value, path: &[usize], other: Value) -> Value {
    match (value, path) {
        (Value::Array(items), [index, rest @ ..]) => replace(&mut items[*index], rest, other),
        (Value::Map(pairs), [index, rest @ ..]) => replace(&mut pairs[*index].1, rest, other),
        (value, _) => std::mem::replace(value, other),
    }
}
