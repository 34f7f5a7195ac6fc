//! The buffered integers that may be the position of a variant, for
//! [`variant_numbers`](super::variant_numbers).

use std::ops::Range;

use serde::Deserialize;
use serde::de::value::{Error as PlainError, I64Deserializer};
use serde::de::{Error as _, Expected, Unexpected};

/// What one reading does with them.
#[derive(Default)]
pub(crate) struct Positions {
    /// Which of them the buffer gets as signed integers, by their order.
    signed: Range<usize>,
    /// How many the current deserializer has given the buffer.
    pub(crate) count: usize,
    pub(crate) has_changed_sign: bool,
    /// Whether an enum has refused a signed integer for a variant.
    pub(crate) has_refusal: bool,
}

impl Positions {
    pub(crate) fn new(signed: Range<usize>) -> Self {
        Self { signed, ..Self::default() }
    }

    /// Counts the next one, and returns whether it is to be signed.
    pub(crate) fn add(&mut self) -> bool {
        let is_signed = self.signed.contains(&self.count);
        self.count += 1;
        self.has_changed_sign |= is_signed;
        is_signed
    }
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
