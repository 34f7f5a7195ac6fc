//! What handlers, on their runtime, share with the worker's own thread.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc};

use crate::attempt::Host;
use crate::attempt::outcome::Outcome;
use crate::attempt::running::RunningAttempt;
use crate::errors::Result;
use crate::feeds::writer::FeedWriter;
use crate::journal::Limits;
use crate::payload::Codec;
use crate::proto;
use crate::worker::fetch::Fetcher;

/// The part of a session that handlers use.
#[derive(Default)]
pub(crate) struct SharedSession {
    limits: Mutex<Limits>,
    feeds: Mutex<FeedWriter>,
    pub(crate) feeds_due: Notify,
    pub(crate) feeds_taken: Notify,
}

impl SharedSession {
    pub(crate) fn limits(&self) -> MutexGuard<'_, Limits> {
        self.limits.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn feeds(&self) -> MutexGuard<'_, FeedWriter> {
        self.feeds.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) struct WorkerHost {
    pub(crate) codec: Arc<dyn Codec>,
    pub(crate) runtime: Handle,
    pub(crate) progress: Arc<Notify>,
    pub(crate) fetcher: Arc<Fetcher>,
    pub(crate) session: Arc<SharedSession>,
    pub(crate) reports: mpsc::UnboundedSender<(Arc<RunningAttempt>, Outcome)>,
}

impl Host for WorkerHost {
    fn codec(&self) -> &dyn Codec {
        self.codec.as_ref()
    }

    fn runtime(&self) -> Handle {
        self.runtime.clone()
    }

    fn note_progress(&self, _run: &RunningAttempt, _progress: &proto::Progress) {
        self.progress.notify_one();
    }

    fn fetch_output(
        &self,
        run: &RunningAttempt,
        task_id: u64,
    ) -> BoxFuture<'_, Result<proto::Output>> {
        self.fetcher.output(run.lease(), run.ttl, task_id).boxed()
    }

    fn fetch_journal<'a>(
        &'a self,
        run: &'a RunningAttempt,
    ) -> BoxFuture<'a, Result<Vec<proto::JournalEntry>>> {
        self.fetcher.journal(run).boxed()
    }

    fn limits(&self) -> Limits {
        *self.session.limits()
    }

    fn record(&self, run: &Arc<RunningAttempt>, record: proto::StepRecord) {
        // A stopped worker has cancelled its attempts.
        let _ = self.reports.send((Arc::clone(run), Outcome::Recorded(Box::new(record))));
    }

    fn write_feed(&self, run: &RunningAttempt, feed: proto::Feed, entry: proto::FeedEntry) {
        if !run.is_replaying() && self.session.feeds().add(run, feed, entry) {
            self.session.feeds_due.notify_one();
        }
    }

    fn live_room<'a>(&'a self, run: &'a RunningAttempt) -> BoxFuture<'a, ()> {
        Box::pin(async {
            loop {
                let taken = self.session.feeds_taken.notified();
                if !self.session.feeds().is_full(run) {
                    return;
                }
                taken.await;
            }
        })
    }
}
