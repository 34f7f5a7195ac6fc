//! Connections, calls and the conversion of messages, for clients and workers alike.

pub(crate) mod calls;
mod causes;
mod certificates;
pub(crate) mod columns;
pub(crate) mod connection;
pub(crate) mod convert;
pub(crate) mod endpoint;
pub(crate) mod gaps;
pub(crate) mod options;
pub(crate) mod proxy;
pub(crate) mod versions;

#[cfg(test)]
mod tests;
