//! Schedules a session's heartbeats, and detects its expired leases.

use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;

use super::{FromWorker, RECEIPTS_SINCE, Session, worker_message};
use crate::attempt::PROGRESS_BYTES_MAX;
use crate::attempt::running::{RunningAttempt, Stop};
use crate::clock::Moment;
use crate::proto;

pub(crate) const BEATS_PER_TTL: u32 = 3;
const IDLE_BEATS_SINCE: u32 = 8;
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// What one lease takes in a heartbeat, at most, and the progress of one.
const LEASE_ROOM: usize = 10;
const PROGRESS_ROOM: usize = PROGRESS_BYTES_MAX + 64;

impl Session {
    /// When `tick` is to be called next. Never later than needed; a tick too early does nothing.
    pub(crate) fn next_tick(&self) -> Moment {
        self.beat_due().min(self.expiry_due).min(self.held_until)
    }

    fn beat_due(&self) -> Moment {
        let due = self.stated_due().min(self.beat_at + self.shortest_ttl / BEATS_PER_TTL);
        if self.has_progress && self.is_registered {
            return due.min(self.beat_at + PROGRESS_INTERVAL);
        }
        due
    }

    /// When the server expects a heartbeat also of an idle worker.
    fn stated_due(&self) -> Moment {
        if self.version < IDLE_BEATS_SINCE || self.register.heartbeat_ms == 0 {
            return Moment::MAX;
        }
        self.stated_from + Duration::from_millis(self.register.heartbeat_ms.into())
    }

    /// Sends the heartbeat that is due and returns the runs whose lease ran out (WP-24).
    pub(crate) fn tick(&mut self, now: Moment) -> Vec<Arc<RunningAttempt>> {
        if self.held_until <= now {
            self.flush();
        }
        let mut expired = Vec::new();
        for run in self.runs.values() {
            if run.stop().is_none() && self.expires_at(run) <= now {
                run.request_stop(Stop::Expired, "");
                expired.push(Arc::clone(run));
            }
        }
        self.update_timers();
        if self.beat_due() <= now {
            self.beat(now);
        }
        expired
    }

    /// Recomputes when the next heartbeat and the next expiry are due.
    pub(super) fn update_timers(&mut self) {
        let ttls = self.runs.values().map(|run| run.ttl);
        self.shortest_ttl = ttls.min().map_or(self.ttl, |ttl| ttl.min(self.ttl));
        let running = self.runs.values().filter(|run| run.stop().is_none());
        self.expiry_due = running.map(|run| self.expires_at(run)).min().unwrap_or(Moment::MAX);
    }

    /// RR-03: the time left to reconnect without losing a lease; unlimited if none is held.
    pub(crate) fn time_left(&self, now: Moment) -> Duration {
        if self.is_settled() {
            return Duration::MAX;
        }
        let left = self.runs.values().filter_map(|run| self.expires_at(run).checked_sub(now));
        // The server awaits a report for a TTL, of which an outage may take two thirds.
        left.fold(self.report_ttl / BEATS_PER_TTL, Duration::min)
    }

    /// By our clock alone: the server granted no more than this.
    fn expires_at(&self, run: &RunningAttempt) -> Moment {
        run.arrived_at.max(self.confirmed_at) + run.ttl
    }

    /// WP-23: one message names every lease that runs.
    pub(super) fn beat(&mut self, now: Moment) {
        self.beat_at = now;
        if self.send_queue.is_none() {
            self.stated_from = now;
            return;
        }
        let has_progress = std::mem::take(&mut self.has_progress);
        if self.version < RECEIPTS_SINCE {
            for lease in self.runs.keys() {
                self.write(worker_message(FromWorker::Heartbeat(proto::Heartbeat {
                    lease: *lease,
                })));
            }
            self.confirmed_at = now;
            return;
        }
        if self.runs.is_empty() && !self.has_named && now < self.stated_due() {
            return; // Nothing runs and the server knows.
        }
        self.has_named = !self.runs.is_empty();
        self.stated_from = now;
        self.beat_number += 1;
        let progress = if has_progress { self.unsent_progress() } else { Vec::new() };
        self.beats.push_back((self.beat_number, now));
        self.write(worker_message(FromWorker::Heartbeats(proto::Heartbeats {
            leases: self.runs.keys().copied().collect(),
            progress,
            number: self.beat_number,
            last_lease: self.last_lease,
        })));
    }

    /// WP-25: sends the progress that a broken stream or a former leader may have lost.
    pub(super) fn resend_progress(&mut self, adopted: &[u64], now: Moment) {
        if self.stalls.count > 0 {
            return;
        }
        let origins = self.sent.values().flat_map(|sent| &sent.origins);
        let mut latest: std::collections::HashMap<_, _> = origins
            .map(|origin| (origin.lease, origin.progress.clone()))
            .chain(self.runs.iter().map(|(lease, run)| (*lease, run.progress())))
            .collect();
        let updates: Vec<_> = adopted
            .iter()
            .map(|&lease| proto::LeaseProgress { lease, progress: latest.remove(&lease).flatten() })
            .filter(|update| update.progress.is_some())
            .collect();
        let count = self.room().saturating_sub(adopted.len() * LEASE_ROOM) / PROGRESS_ROOM;
        for part in updates.chunks(count.max(1)) {
            self.beat_number += 1;
            self.beats.push_back((self.beat_number, now));
            self.write(worker_message(FromWorker::Heartbeats(proto::Heartbeats {
                leases: adopted.to_vec(),
                progress: part.to_vec(),
                number: self.beat_number,
                last_lease: self.last_lease,
            })));
        }
    }

    /// The progress that the server has not heard of, as much as fits beside the leases.
    fn unsent_progress(&mut self) -> Vec<proto::LeaseProgress> {
        let mut left = self.room().saturating_sub(self.runs.len() * LEASE_ROOM);
        let mut updates = Vec::new();
        for (lease, run) in &self.runs {
            if left < PROGRESS_ROOM && !updates.is_empty() {
                self.has_progress = true; // The rest goes with the next one.
                break;
            }
            let Some(progress) = run.take_unsent_progress() else { continue };
            left = left.saturating_sub(progress.encoded_len() + PROGRESS_ROOM - PROGRESS_BYTES_MAX);
            updates.push(proto::LeaseProgress { lease: *lease, progress: Some(progress) });
        }
        updates
    }

    /// Some run has new progress; it goes out with a heartbeat soon (WP-25).
    pub(crate) fn note_progress(&mut self) {
        self.has_progress = true;
    }
}
