//! Logs and live output, from the handler that writes them to the client that reads them.

pub(crate) mod log;
#[cfg(feature = "log-layer")]
pub(crate) mod log_layer;
pub(crate) mod poller;
pub(crate) mod reader;
pub(crate) mod writer;
