//! Runs one attempt of a handler under test, in place of worker and server.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio_util::sync::DropGuard;

use crate::attempt::outcome::Outcome;
use crate::attempt::running::{RunningAttempt, Stop};
use crate::attempt::{Attempt, Host, Returned};
use crate::enums::TaskStatus;
use crate::errors::Result;
use crate::journal::Limits;
use crate::options::MESSAGE_ROOM;
use crate::payload::{Codec, Content, Payload};
use crate::proto;
use crate::testing::fake_attempt::FakeAttempt;
use crate::testing::paused_clock::pace;
use crate::testing::task_script::StepScripts;
use crate::transport::convert::{missing, read_progress};
use crate::worker::handlers::{Handler, execute};
use crate::worker::options::WorkerOptions;
use crate::worker::session::{LEASE_TTL_DEFAULT, PROTOCOL_VERSION};

/// The server's default limits of a journal.
pub(super) const JOURNAL_ROWS_MAX: u32 = 10_000;
pub(super) const JOURNAL_BYTES_MAX: u64 = 16 << 20;

pub(super) fn report_bytes_max() -> usize {
    WorkerOptions::default().max_message_bytes - MESSAGE_ROOM
}

/// What [`run_task`](super::run_task) adds to an attempt. With it, receipts come only once the
/// handler yields, and replayed log lines are dropped, as on a server.
pub(super) struct Driven {
    pub(super) steps: Arc<StepScripts>,
    /// Suspend the attempt at the first step that begins after a receipt, while no other runs.
    pub(super) replays: bool,
    /// The run only repeats one that was cut short, which a server would not do.
    pub(super) is_repeat: bool,
}

/// Runs a handler with a journal; the lease names its size.
pub(super) async fn play(
    handler: Handler,
    fake: FakeAttempt,
    lease: proto::Lease,
    entries: Vec<proto::JournalEntry>,
    driven: Option<Driven>,
) -> (Outcome, Written) {
    let run = RunningAttempt::new(lease, Duration::ZERO, LEASE_TTL_DEFAULT);
    let (interceptors, cancelled) = (fake.interceptors.as_slice().into(), fake.cancelled.clone());
    let host = Arc::new(FakeHost {
        fake,
        entries: Mutex::new(entries),
        driven,
        runtime: Handle::try_current().ok(),
        written: Mutex::default(),
        recorded: Notify::new(),
        is_replay_due: false.into(),
    });
    let work =
        execute(handler, Attempt { run: Arc::clone(&run), host: host.clone() }, interceptors);
    tokio::pin!(work);
    let mut confirmed = 0;
    let outcome = loop {
        tokio::select! {
            biased;
            () = cancelled.cancelled(), if run.stop().is_none() => run.request_stop(Stop::Aborted, ""),
            outcome = &mut work => break outcome,
            () = host.recorded.notified() => confirmed += host.confirm_from(&run, confirmed),
        }
    };
    let mut written = std::mem::take(&mut *host.written());
    written.tried = run.journal().with_entries(|entries| entries.changes.tried());
    written.has_unknown_change =
        run.journal().with_entries(|entries| entries.changes.has_unknown());
    (outcome, written)
}

/// Stands in for worker and server.
struct FakeHost {
    fake: FakeAttempt,
    entries: Mutex<Vec<proto::JournalEntry>>,
    driven: Option<Driven>,
    runtime: Option<Handle>,
    written: Mutex<Written>,
    recorded: Notify,
    is_replay_due: AtomicBool,
}

#[derive(Default)]
pub(super) struct Written {
    pub(super) records: Vec<proto::StepRecord>,
    /// The steps that began and have no outcome.
    pub(super) tried: Vec<String>,
    pub(super) has_unknown_change: bool,
    pub(super) lines: Vec<String>,
    pub(super) chunks: Vec<proto::FeedEntry>,
    pub(super) progress: Option<proto::Progress>,
    /// How many lines and chunks preceded the last record.
    pub(super) at_last_record: (usize, usize),
}

impl FakeHost {
    fn written(&self) -> MutexGuard<'_, Written> {
        self.written.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives receipts for the records from this index on, and returns how many.
    fn confirm_from(&self, run: &RunningAttempt, index: usize) -> usize {
        self.is_replay_due
            .store(self.driven.as_ref().is_some_and(|it| it.replays), Ordering::Relaxed);
        let records = self.written().records[index..].to_vec();
        for record in &records {
            run.journal().confirm(record);
        }
        records.len()
    }
}

impl Host for FakeHost {
    fn runtime(&self) -> Handle {
        self.runtime.clone().unwrap_or_else(Handle::current)
    }

    fn fetch_journal<'a>(
        &'a self,
        _run: &'a RunningAttempt,
    ) -> BoxFuture<'a, Result<Vec<proto::JournalEntry>>> {
        let entries =
            std::mem::take(&mut *self.entries.lock().unwrap_or_else(PoisonError::into_inner));
        Box::pin(async { Ok(entries) })
    }

    fn limits(&self) -> Limits {
        Limits {
            version: PROTOCOL_VERSION,
            subtask_version: PROTOCOL_VERSION,
            is_stopping: false,
            is_replay_due: self.is_replay_due.load(Ordering::Relaxed),
            max_bytes: report_bytes_max(),
            journal_rows: JOURNAL_ROWS_MAX,
            journal_bytes: JOURNAL_BYTES_MAX,
        }
    }

    fn record(&self, run: &Arc<RunningAttempt>, record: proto::StepRecord) {
        {
            let mut written = self.written();
            written.at_last_record = (written.lines.len(), written.chunks.len());
            written.records.push(record.clone());
        }
        if self.driven.is_some() {
            self.recorded.notify_one();
        } else {
            run.journal().confirm(&record);
        }
    }

    fn note_step_called(&self, name: &str) {
        if let Some(driven) = &self.driven {
            driven.steps.note_called(name);
        }
    }

    fn pace_clock(&self, timeout: Duration) -> Option<DropGuard> {
        Some(pace(&self.runtime(), timeout))
    }

    fn replace_step(&self, name: &str) -> Option<Returned> {
        self.driven.as_ref()?.steps.next(name, self.codec())
    }

    fn write_feed(&self, run: &RunningAttempt, feed: proto::Feed, entry: proto::FeedEntry) {
        if self.driven.is_some() && run.is_replaying() {
            return;
        }
        if feed == proto::Feed::Log {
            self.written().lines.push(String::from_utf8_lossy(&entry.content).into_owned());
        } else {
            self.written().chunks.push(entry);
        }
    }

    fn live_room<'a>(&'a self, _run: &'a RunningAttempt) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    fn codec(&self) -> &dyn Codec {
        self.fake.codec.as_ref()
    }

    fn note_progress(&self, run: &RunningAttempt, progress: &proto::Progress) {
        if !(self.driven.as_ref().is_some_and(|it| it.is_repeat) && run.is_replaying()) {
            self.written().progress = Some(progress.clone());
        }
        if let Some(hear) = &self.fake.on_progress {
            hear(read_progress(progress.clone()));
        }
    }

    fn fetch_output(
        &self,
        _: &RunningAttempt,
        task_id: u64,
    ) -> BoxFuture<'_, Result<proto::Output>> {
        let found = self.fake.outputs.get(&task_id).ok_or_else(|| missing("that parent's output"));
        let (status, failure) = match found {
            Ok(Payload(Content::Absent(status, failure), _)) => {
                (*status, failure.as_deref().cloned())
            }
            _ => (TaskStatus::Succeeded, None),
        };
        let encoded = found.and_then(|output| output.encode(self.codec()));
        let answer = encoded.map(|encoded| {
            let (output, content_type) =
                encoded.map_or_default(|made| (Some(made.payload.into()), made.content_type));
            proto::Output { output, content_type, status: status.number(), failure }
        });
        futures_util::future::ready(answer).boxed()
    }
}
