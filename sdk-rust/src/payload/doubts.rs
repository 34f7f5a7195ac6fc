//! Warns of a value that may be misread, or refuses it for a strict codec.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use crate::outage::{Severity, Tracked};
use crate::payload::serde_methods::Name;

/// Bounds the warnings, whose names come from payloads.
const WARNINGS_MAX: usize = 1024;

/// The types and fields that have been warned of.
pub(crate) static WARNED: Mutex<BTreeSet<(Option<Name>, String, Doubt)>> =
    Mutex::new(BTreeSet::new());

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Doubt {
    TextOrBytes,
    RefusedBytes,
    ChangedNumber,
    UnseenNumber,
    Undecided,
    RoundedOffset,
    NullInSome,
    VariantNumber,
}

impl Doubt {
    fn reason(self) -> &'static str {
        match self {
            Self::TextOrBytes => {
                "its type takes both text and bytes, and gets text although its sender may have meant \
                 bytes; use a tagged enum or serde_bytes"
            }
            Self::RefusedBytes => {
                "a plain Vec<u8> or array in an enum or a flattened struct refuses base64 and binary, \
                 so another variant or a default is chosen; use a Vec<u8> with serde_bytes"
            }
            Self::ChangedNumber => {
                "an untyped JSON value turns NaN and infinity into null, and it or an enum of numbers \
                 turns an integer beyond 64 bits into a float; declare the field as f64, i128 or u128, \
                 or send a string"
            }
            Self::UnseenNumber => {
                "it has NaN, infinity or an integer beyond 64 bits, and it could not be told whether \
                 the callback of Codec::decode keeps it; send a string"
            }
            Self::RoundedOffset => {
                "a time's UTC offset may have had seconds, which chrono rounds away without moving \
                 the clock; call to_utc(), or send a string"
            }
            Self::NullInSome => {
                "a Some that holds None, () or Value::Null is written as null, and read as None; drop \
                 the outer Option, or use a bool, an enum or a struct"
            }
            Self::VariantNumber => {
                "an enum takes an integer for the position of a variant; send the variant's name, or \
                 read integers with serde_repr"
            }
            Self::Undecided => {
                "it could not be told whether a flattened struct or an enum keeps the value; use a \
                 plain struct, or send bytes in MessagePack"
            }
        }
    }
}

/// `field` is empty if it is not known.
pub(crate) fn refuse_or_warn(
    type_name: Option<Name>,
    field: &str,
    doubt: Doubt,
    is_strict: bool,
) -> Result<(), String> {
    let reason = doubt.reason();
    if is_strict {
        let what = if field.is_empty() { "a value".to_owned() } else { format!("field {field:?}") };
        return Err(format!("{what} may be misread: {reason}"));
    }
    let is_new = {
        let mut warned = WARNED.lock().unwrap_or_else(PoisonError::into_inner);
        warned.len() < WARNINGS_MAX && warned.insert((type_name, field.to_owned(), doubt))
    };
    if is_new {
        let text = Tracked::new("a payload may be misread; a strict codec refuses it");
        tracing::warn!(type_name, field, reason, "{text}");
        text.print_if_unread(Severity::Warning, format_args!("{text} (field {field:?}: {reason})"));
    }
    Ok(())
}
