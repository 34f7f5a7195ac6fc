//! Validates the options of a connection.

use std::time::Duration;

use crate::clock::FOREVER;
use crate::errors::{Error, ErrorKind, Result};
use crate::options::{
    Backoff, ClientOptions, KEEPALIVE_INTERVAL_MIN, Keepalive, MESSAGE_ROOM, TlsOptions,
};
use crate::transport::endpoint::{Endpoint, parse_configured};

/// What every connection needs, checked.
#[derive(Clone)]
pub(crate) struct ConnectOptions {
    pub(crate) endpoint: Endpoint,
    pub(crate) token: Option<String>,
    pub(crate) tls: Option<TlsOptions>,
    pub(crate) backoff: Backoff,
    pub(crate) connect_timeout: Duration,
    pub(crate) keepalive: Keepalive,
}

impl ConnectOptions {
    pub(crate) fn of_client(options: &ClientOptions) -> Result<Self> {
        let positive = [
            (options.deadline, "deadline: not positive"),
            (options.max_wait, "max_wait: not positive"),
        ];
        for (value, text) in positive {
            require(!value.is_zero(), text)?;
        }
        require(options.max_tasks_per_batch > 0, "max_tasks_per_batch: at least 1")?;
        require_room(options.max_message_bytes)?;
        Self {
            endpoint: parse_configured(&options.endpoint, options.tls.is_some())?,
            token: options.token.clone(),
            tls: options.tls.clone(),
            backoff: options.backoff,
            connect_timeout: options.connect_timeout,
            keepalive: options.keepalive,
        }
        .checked()
    }

    pub(crate) fn checked(mut self) -> Result<Self> {
        if let Some(tls) = &self.tls {
            require(tls.cert.is_some() == tls.key.is_some(), "tls: cert and key go together")?;
            // The key would otherwise be logged as the name of a missing file.
            let mut paths = [&tls.ca, &tls.cert, &tls.key].into_iter().flatten();
            require(
                !paths.any(|path| path.to_string_lossy().contains("-----BEGIN")),
                "tls: ca, cert and key are paths of files, not their contents",
            )?;
        }
        let Backoff { initial, maximum } = self.backoff;
        require(
            !initial.is_zero() && initial <= maximum,
            "backoff: 0 < initial <= maximum does not hold",
        )?;
        require(!self.connect_timeout.is_zero(), "connect_timeout: not positive")?;
        require(
            self.keepalive.interval >= KEEPALIVE_INTERVAL_MIN,
            "keepalive: interval is below 10 s",
        )?;
        require(!self.keepalive.timeout.is_zero(), "keepalive: timeout is not positive")?;
        let is_sendable = |token: &String| token.bytes().all(|byte| matches!(byte, 0x20..=0x7e));
        require(self.token.as_ref().is_none_or(is_sendable), "token: not printable ASCII")?;
        self.backoff = self.backoff.capped();
        self.keepalive.interval = self.keepalive.interval.min(FOREVER);
        self.keepalive.timeout = self.keepalive.timeout.min(FOREVER);
        Ok(self)
    }
}

pub(crate) fn require_room(max_message_bytes: usize) -> Result<()> {
    require(max_message_bytes > 2 * MESSAGE_ROOM, "max_message_bytes: at least 128 KiB")
}

pub(crate) fn require(holds: bool, text: &str) -> Result<()> {
    if holds { Ok(()) } else { Err(Error::new(ErrorKind::InvalidOption, text)) }
}
