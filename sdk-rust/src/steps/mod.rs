//! Steps, waits, compensations and restarts: the calls of a handler that use its journal.

mod delivery;
pub(crate) mod options;
mod restart;
pub(crate) mod run;
mod step;
pub(crate) mod waits;
