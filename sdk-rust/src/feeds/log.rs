//! How a handler writes its attempt's log and live output.

use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use serde::Serialize;

use crate::attempt::Attempt;
use crate::attempt::outcome::Outcome;
use crate::enums::wire_enum;
use crate::errors::{Error, ErrorReason, Result};
use crate::outage::IS_CAPTURING;
use crate::payload::{self, Encoded};
use crate::proto::{Feed, FeedEntry};
use crate::transport::convert::unix_ns;

const LINE_BYTES_MAX: usize = 16 << 10;
const CHUNK_BYTES_MAX: usize = 64 << 10;
const CUT_MARK: &str = " … (cut) … ";
const EMIT_TIMEOUT: Duration = Duration::from_secs(5);

wire_enum! {
    /// The severity of a log line.
    LogLevel {
        /// Debug.
        Debug = 1, "debug";
        /// Info.
        Info = 2, "info";
        /// Warning.
        Warning = 3, "warning";
        /// Error.
        Error = 4, "error";
    }
}

impl Attempt {
    /// Adds a line to the attempt's log, at the info level. Never blocks or fails. A line above
    /// 16 KiB is cut in its middle.
    pub fn log(&self, text: impl AsRef<str>) {
        self.log_at(LogLevel::Info, text);
    }

    /// [`log`](Self::log) at another level.
    pub fn log_at(&self, level: LogLevel, text: impl AsRef<str>) {
        self.run.has_logged.store(true, Ordering::Relaxed);
        let content = clean_line(text.as_ref()).into();
        self.write(Feed::Log, FeedEntry { level: level.number(), content, ..Default::default() });
    }

    /// Adds a chunk of at most 64 KiB to the attempt's live output; see
    /// [`Client::follow`](crate::Client::follow). While 256 KiB are unsent it waits up to 5 s, then
    /// the oldest chunks are dropped.
    pub async fn emit<T: Serialize + 'static>(&self, value: T) -> Result<()> {
        let Encoded { payload, content_type } = payload::encode(self.host.codec(), &value)?;
        let size = payload.len().max(content_type.len());
        if size > CHUNK_BYTES_MAX {
            let text = format!("chunk too large ({size} > {CHUNK_BYTES_MAX})");
            return Err(Error::of(ErrorReason::TooLarge, text));
        }
        let room = tokio::time::timeout(EMIT_TIMEOUT, self.host.live_room(&self.run));
        self.run.cancelled.run_until_cancelled(room).await;
        let content = payload.into();
        self.write(Feed::Live, FeedEntry { content, content_type, ..Default::default() });
        // A loop that awaits only this would keep its thread from other tasks.
        tokio::task::coop::consume_budget().await;
        Ok(())
    }

    /// [`emit`](Self::emit) for handlers that block their thread.
    pub fn emit_blocking<T: Serialize + 'static>(&self, value: T) -> Result<()> {
        self.host.runtime().block_on(self.emit(value))
    }

    fn write(&self, feed: Feed, entry: FeedEntry) {
        let at_unix_ns = unix_ns(SystemTime::now()).unwrap_or_default();
        self.host.write_feed(&self.run, feed, FeedEntry { at_unix_ns, ..entry });
    }

    /// Makes an attempt's error its last line, in programs that use logs (WP-61).
    pub(crate) fn log_failure(&self, outcome: &Outcome) {
        if let Outcome::Failed { message, .. } = outcome
            && outcome.snooze().is_none()
            && !self.is_cancelled()
            && (IS_CAPTURING.load(Ordering::Relaxed) || self.run.has_logged.load(Ordering::Relaxed))
        {
            self.log_at(LogLevel::Error, message);
        }
    }
}

fn clean_line(text: &str) -> String {
    let text = text.replace('\0', "\u{fffd}");
    if text.len() <= LINE_BYTES_MAX {
        return text;
    }
    let half = (LINE_BYTES_MAX - CUT_MARK.len()) / 2;
    let head = (0..=half).rev().find_map(|end| text.get(..end)).unwrap_or_default();
    let tail = (text.len() - half..text.len()).find_map(|at| text.get(at..)).unwrap_or_default();
    [head, CUT_MARK, tail].concat()
}
