//! Finds an integer that an enum takes for the position of a variant inside serde's buffer, where no
//! deserializer sees it.
//!
//! The buffer gives an enum an unsigned integer as a position, but refuses a signed one, which any
//! number takes all the same. So a payload is first read with signed integers in the buffer. For
//! `{"type": 1}` in a flattened struct that reading fails, and the real one, which follows, does not.

use serde::Deserialize;
use serde::de::value::{Error as PlainError, I64Deserializer};
use serde::de::{Error as _, Expected, Unexpected};

use crate::payload::watched::{self, Seen};

/// Like [`watched::observe`], and also sets `has_variant_number` for a buffered enum.
pub(crate) fn observe(
    mut reading: impl FnMut() -> Result<(), String>,
) -> (Result<(), String>, Seen) {
    let (signed_outcome, signed) = watched::observe_signed(&mut reading);
    if !signed.has_changed_sign {
        return (signed_outcome, signed);
    }
    let (outcome, mut seen) = watched::observe(reading);
    // An untagged enum may pass over that variant anyway, for its content or a position too high.
    let is_diverted = signed_outcome.is_err() || signed.errors.len() > seen.errors.len();
    seen.has_variant_number |= signed.has_refused_position && is_diverted;
    (outcome, seen)
}

/// Whether this is a derived enum's refusal of a signed integer for a variant.
pub(crate) fn is_refused_position(found: Unexpected<'_>, expected: &dyn Expected) -> bool {
    #[derive(Deserialize)]
    #[serde(variant_identifier)]
    enum Sample {
        Only,
    }
    let Unexpected::Signed(number @ 0..) = found else { return false };
    let sample = Sample::deserialize(I64Deserializer::<PlainError>::new(number));
    sample.is_err_and(|error| error == PlainError::invalid_type(found, expected))
}
