//! Steps, waits, compensations and restarts: the calls of a handler that use its journal.

mod delivery;
pub(crate) mod options;
mod restart;
pub(crate) mod run;
#[cfg(feature = "otel")]
pub(crate) mod spans;
mod step;
pub(crate) mod waits;

#[cfg(test)]
#[cfg(feature = "testing")]
mod replay_tests;
#[cfg(test)]
mod stop_tests;
