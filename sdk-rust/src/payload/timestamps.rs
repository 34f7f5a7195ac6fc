//! `MessagePack` timestamps arrive as RFC 3339 text, as they do in JSON: serde has no type for instants,
//! and the date libraries read that form.

use chrono::{DateTime, SecondsFormat};
use rmpv::Value;

pub(crate) const TIMESTAMP_TYPE: i8 = -1;

/// Replaces every timestamp by its text, and returns how many there were.
pub(crate) fn replace_timestamps(value: &mut Value) -> usize {
    match value {
        Value::Array(items) => items.iter_mut().map(replace_timestamps).sum(),
        Value::Map(pairs) => {
            pairs.iter_mut().flat_map(|(key, item)| [key, item]).map(replace_timestamps).sum()
        }
        Value::Ext(TIMESTAMP_TYPE, data) => {
            let Some(text) = timestamp_text(data) else { return 0 };
            *value = text.into();
            1
        }
        _ => 0,
    }
}

pub(crate) fn timestamp_text(data: &[u8]) -> Option<String> {
    let (seconds, nanoseconds) = if let Ok(seconds) = <[u8; 4]>::try_from(data) {
        (i64::from(u32::from_be_bytes(seconds)), 0)
    } else if let Ok(packed) = <[u8; 8]>::try_from(data) {
        // 30 bits of nanoseconds, then 34 bits of seconds.
        let packed = u64::from_be_bytes(packed);
        ((packed % (1 << 34)).cast_signed(), u32::try_from(packed >> 34).ok()?)
    } else {
        let (nanoseconds, seconds) = data.split_first_chunk()?;
        (i64::from_be_bytes(seconds.try_into().ok()?), u32::from_be_bytes(*nanoseconds))
    };
    let instant = DateTime::from_timestamp(seconds, nanoseconds)?;
    Some(instant.to_rfc3339_opts(SecondsFormat::AutoSi, true))
}
