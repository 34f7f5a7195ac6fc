//! Random numbers from the standard library's randomly seeded hash keys.
//!
//! Good enough for jitter, unique keys and session tokens, which only work with the worker's own
//! credential. It saves a dependency.

use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, SystemTime};

/// 64 random bits.
pub(crate) fn bits() -> u64 {
    bits_of(&RandomState::new(), std::process::id(), SystemTime::now())
}

/// A thread's states count up from one random key, which a forked child inherits.
fn bits_of(state: &RandomState, process: u32, now: SystemTime) -> u64 {
    state.hash_one((process, now))
}

/// A fraction that is uniformly distributed in [0, 1).
pub(crate) fn fraction() -> f64 {
    let high = u32::try_from(bits() >> 32).unwrap_or_default();
    f64::from(high) / (f64::from(u32::MAX) + 1.0)
}

/// A fraction of the backoff after so many failures, which doubles up to its bound.
pub(crate) fn jittered(
    initial: Duration,
    maximum: Duration,
    failures: u32,
    fraction: f64,
) -> Duration {
    // The exponent is capped: a float overflows long before the backoff matters.
    let grown = initial.as_secs_f64() * 2f64.powi(failures.min(64).cast_signed());
    Duration::from_secs_f64(fraction * grown.min(maximum.as_secs_f64()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Forked processes have the same state, and can read the same time.
    #[test]
    fn forked_processes_draw_different_bits() {
        let (state, now) = (RandomState::new(), SystemTime::now());
        assert_ne!(bits_of(&state, 1, now), bits_of(&state, 2, now));
    }

    /// Fractions lie in [0, 1) and are spread over all of it.
    #[test]
    fn fractions_are_spread() {
        let drawn: Vec<f64> = (0..10_000).map(|_| fraction()).collect();
        assert!(drawn.iter().all(|part| (0.0..1.0).contains(part)));
        for tenth in 0..10 {
            let bounds = f64::from(tenth) / 10.0..f64::from(tenth + 1) / 10.0;
            let count = drawn.iter().filter(|part| bounds.contains(part)).count();
            assert!((800..1200).contains(&count), "{count} in {bounds:?}");
        }
    }
}
