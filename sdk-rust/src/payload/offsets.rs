//! Finds the times whose UTC offset `chrono` may have rounded to a minute, which shifts the instant.
//!
//! A serializer gets only the rounded text, so it can neither restore the seconds nor be sure of them.

use chrono::{DateTime, Datelike as _};

/// Every zone has a multiple of this today.
const QUARTER_HOUR_S: i32 = 15 * 60;
/// The last year in which a zone's offset rounded to such a multiple, except for Liberia's.
const LAST_HIDDEN_YEAR: i32 = 1934;
/// It was -00:44:30 until 1972.
const LIBERIA_S: i32 = -45 * 60;

/// True for every offset with seconds in the time zone database.
pub(crate) fn may_be_rounded(text: &str) -> bool {
    let [.., sign @ (b'+' | b'-'), _, _, b':', _, _] = text.as_bytes() else { return false };
    DateTime::parse_from_rfc3339(text).is_ok_and(|time| match time.offset().local_minus_utc() {
        // Other formatters write UTC as +00:00.
        0 => *sign == b'-',
        LIBERIA_S => true,
        offset_s => offset_s % QUARTER_HOUR_S != 0 || time.year() <= LAST_HIDDEN_YEAR,
    })
}
