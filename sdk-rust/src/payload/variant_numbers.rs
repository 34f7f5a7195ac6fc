//! Finds an integer that an enum takes for the position of a variant inside serde's buffer, where no
//! deserializer sees it.
//!
//! The buffer gives an enum an unsigned integer as a position, but refuses a signed one, which any
//! number takes all the same. So a payload is first read with signed integers in the buffer. For
//! `{"type": 1}` in a flattened struct that reading fails, and the real one, which follows, does not.

use crate::payload::watched::{self, Seen};

/// Bounds the readings that look for the integer at fault.
const READINGS_MAX: usize = 32;

type Observed = (Result<(), String>, Seen);

/// Like [`watched::observe`], and also sets `has_variant_number` for a buffered enum.
pub(crate) fn observe(mut reading: impl FnMut() -> Result<(), String>) -> Observed {
    let signed = watched::observe_signed(0..usize::MAX, &mut reading);
    if !signed.1.positions.has_changed_sign {
        return signed;
    }
    let real = watched::observe(&mut reading);
    if real.0.is_err() || !may_hide_variant(&signed) {
        return real;
    }
    let has_variant_number = search(&mut reading, &real.1);
    let (outcome, mut seen) = watched::observe(reading);
    seen.has_variant_number |= has_variant_number;
    (outcome, seen)
}

/// Halves the signed integers down to single ones, since one refusal can hide another: a visitor
/// may take only unsigned integers. Nothing is refused without proof, so the bound may hide a loss.
fn search(mut reading: impl FnMut() -> Result<(), String>, real: &Seen) -> bool {
    let mut ranges = Vec::new();
    ranges.push(0..real.positions.count);
    for _ in 0..READINGS_MAX {
        let Some(range) = ranges.pop() else { return false };
        let signed = watched::observe_signed(range.clone(), &mut reading);
        if range.len() > 1 && may_hide_variant(&signed) {
            let middle = range.start.midpoint(range.end);
            ranges.extend([middle..range.end, range.start..middle]);
        } else if has_lost_variant(&signed, real) {
            return true;
        }
    }
    false
}

fn may_hide_variant((outcome, signed): &Observed) -> bool {
    outcome.is_err() || signed.positions.has_refusal
}

/// An untagged enum may pass over a variant anyway, for its content or a position that is too high.
fn has_lost_variant((outcome, signed): &Observed, real: &Seen) -> bool {
    signed.positions.has_refusal && (outcome.is_err() || signed.errors.len() > real.errors.len())
}
