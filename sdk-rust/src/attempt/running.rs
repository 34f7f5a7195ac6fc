//! The state of one lease in this process, shared with its handler.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use crate::clock::{FOREVER, Moment};
use crate::journal::Journal;
use crate::proto;
use crate::transport::convert::duration_of;

/// Takes the value out of an `Option<T>` if `T` is the handler's own task type.
pub(crate) type PayloadOf = fn(&mut dyn std::any::Any) -> Option<crate::payload::Payload>;

/// Why a handler was told to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    Aborted,
    Expired,
    Lost,
    Stopped,
}

impl Stop {
    pub(crate) const fn text(self) -> &'static str {
        match self {
            Self::Aborted => "aborted by the server",
            Self::Expired => "lease expired: the server confirmed no heartbeat in time",
            Self::Lost => "lease lost: the server no longer holds it for this worker",
            Self::Stopped => "worker stopped",
        }
    }
}

/// One lease in this process, from its arrival until its report is written.
pub(crate) struct RunningAttempt {
    /// Distinguishes attempts with the same lease id, which a restarted server may reuse.
    pub(crate) serial: u64,
    pub(crate) message: proto::Lease,
    pub(crate) arrived_at: Moment,
    pub(crate) ttl: Duration,
    pub(crate) cancelled: CancellationToken,
    shared: Mutex<SharedState>,
    journal: OnceLock<Box<Journal>>,
    /// The last restart, whose content replaces the payload (WP-87).
    restart: OnceLock<Box<proto::JournalEntry>>,
    pub(crate) journal_batch: OnceLock<Arc<JournalBatch>>,
    /// Woken when the attempt is suspended or a step ends, which may happen in another task.
    pub(crate) handler_waker: AtomicWaker,
    /// The handler has a thread, so it cannot be dropped.
    pub(crate) is_blocking: AtomicBool,
    /// That thread still ran when the interceptors returned.
    pub(crate) outlives_interceptor: AtomicBool,
    /// Set by the handler of a `Task`, so that a restart sends its type as a submit does.
    pub(crate) payload_of: OnceLock<PayloadOf>,
    is_prefetched: AtomicBool,
    pub(crate) has_logged: AtomicBool,
    /// Used under the lock of the feed writer.
    pub(crate) are_feeds_closed: AtomicBool,
    /// The attempt's span, if it is traced.
    #[cfg(feature = "otel")]
    pub(crate) trace: OnceLock<opentelemetry::Context>,
}

#[derive(Default)]
struct SharedState {
    stop: Option<Stop>,
    reason: String,
    progress: Option<proto::Progress>,
    is_new_progress: bool,
}

impl RunningAttempt {
    pub(crate) fn new(message: proto::Lease, arrived_at: Moment, ttl: Duration) -> Arc<Self> {
        static SERIALS: AtomicU64 = AtomicU64::new(1);
        let ttl = message.lease_ttl_s.map_or(ttl, duration_of).min(FOREVER);
        Arc::new(Self {
            serial: SERIALS.fetch_add(1, Ordering::Relaxed),
            message,
            arrived_at,
            ttl,
            cancelled: CancellationToken::new(),
            shared: Mutex::default(),
            journal: OnceLock::new(),
            restart: OnceLock::new(),
            journal_batch: OnceLock::new(),
            handler_waker: AtomicWaker::new(),
            is_blocking: false.into(),
            outlives_interceptor: false.into(),
            payload_of: OnceLock::new(),
            is_prefetched: false.into(),
            has_logged: false.into(),
            are_feeds_closed: false.into(),
            #[cfg(feature = "otel")]
            trace: OnceLock::new(),
        })
    }

    fn shared(&self) -> MutexGuard<'_, SharedState> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Made on first use, so that other handlers do not pay for it.
    pub(crate) fn journal(&self) -> &Journal {
        self.journal.get_or_init(|| Box::new(Journal::new(&self.message.tried)))
    }

    pub(crate) fn used_journal(&self) -> Option<&Journal> {
        self.journal.get().map(Box::as_ref)
    }

    pub(crate) fn load_journal(&self, entries: Vec<proto::JournalEntry>) {
        self.journal().with_entries(|loaded| {
            for entry in entries {
                if entry.kind() == proto::EntryKind::Restart {
                    self.restart.get_or_init(|| Box::new(entry));
                } else {
                    loaded.add(entry);
                }
            }
        });
    }

    /// The handler's input and its content type.
    pub(crate) fn payload(&self) -> (&[u8], &str) {
        match self.restart.get() {
            Some(entry) => (&entry.content, &entry.content_type),
            None => (&self.message.payload, &self.message.content_type),
        }
    }

    /// True while log lines and chunks repeat those of an earlier attempt (WP-64).
    pub(crate) fn is_replaying(&self) -> bool {
        self.used_journal().is_some_and(|journal| journal.with_entries(|it| it.is_replaying()))
    }

    /// Whether a retryable failure now, inside this step or none, would end the task (WP-83).
    pub(crate) fn is_last(&self, step: Option<&str>) -> bool {
        self.message.last_attempt.as_ref().is_some_and(|last| {
            self.used_journal().is_none_or(|journal| journal.ledger().is_last(last, step))
        })
    }

    pub(crate) fn lease(&self) -> u64 {
        self.message.lease
    }

    /// Whether it came in a session that prefetches, so that it may be given back.
    pub(crate) fn is_prefetched(&self) -> bool {
        self.is_prefetched.load(Ordering::Relaxed)
    }

    pub(crate) fn set_prefetched(&self, is_prefetched: bool) {
        self.is_prefetched.store(is_prefetched, Ordering::Relaxed);
    }

    pub(crate) fn stop(&self) -> Option<Stop> {
        self.shared().stop
    }

    /// Why it should stop; empty while it need not.
    pub(crate) fn stop_reason(&self) -> String {
        let shared = self.shared();
        match shared.stop {
            None => String::new(),
            Some(_) if !shared.reason.is_empty() => shared.reason.clone(),
            Some(stop) => stop.text().to_owned(),
        }
    }

    /// Tells the handler to stop.
    pub(crate) fn request_stop(&self, stop: Stop, reason: &str) {
        {
            let mut shared = self.shared();
            shared.stop = Some(stop);
            reason.clone_into(&mut shared.reason);
        }
        self.cancelled.cancel();
    }

    /// Keeps the handler's latest progress.
    pub(crate) fn set_progress(&self, progress: proto::Progress) {
        let mut shared = self.shared();
        shared.progress = Some(progress);
        shared.is_new_progress = true;
    }

    pub(crate) fn progress(&self) -> Option<proto::Progress> {
        self.shared().progress.clone()
    }

    /// Whether there is progress that no heartbeat has carried.
    pub(crate) fn has_unsent_progress(&self) -> bool {
        self.shared().is_new_progress
    }

    /// Takes the latest progress, if no heartbeat has carried it yet.
    pub(crate) fn take_unsent_progress(&self) -> Option<proto::Progress> {
        let mut shared = self.shared();
        let is_new = std::mem::take(&mut shared.is_new_progress);
        if is_new { shared.progress.clone() } else { None }
    }
}

/// Entries by lease.
pub(crate) type Journals = HashMap<u64, Vec<proto::JournalEntry>>;

/// Lets leases that arrived together share one call, which the first to start makes.
pub(crate) struct JournalBatch {
    pub(crate) leases: Vec<u64>,
    pub(crate) found: OnceCell<Mutex<Journals>>,
}
