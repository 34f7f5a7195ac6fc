//! The state machine of a worker session: leases, reports and receipts, without IO.
//!
//! Rules WP-01 … of docs/internals/worker-protocol.md, cited below. A session outlives its streams:
//! reports keep their numbers and are kept until their receipt, leases are named in every resume.
//! Messages in, messages out: they are written to whatever stream there is, in order.
//!
//! Owned by one task, which also keeps time; handlers share with it only their [`RunningAttempt`].

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use prost::bytes::Bytes;
use tokio::sync::mpsc::UnboundedSender;

use crate::attempt::outcome::{Outcome, single_message};
use crate::attempt::running::{RunningAttempt, Stop};
use crate::clock::{FOREVER, Moment};
use crate::failure_info::{FAILURE_INFO_SINCE, has_failure_info};
use crate::journal::{Limits, subtasks_need, unsupported};
use crate::options::MESSAGE_ROOM;
use crate::outage::{self, Severity};
use crate::proto;
use crate::proto::report::Report;
use crate::proto::server_message::Message as FromServer;
use crate::proto::worker_message::Message as FromWorker;
use crate::random::bits;
use crate::transport::columns::{pack_reports, unpack_leases};
use crate::transport::convert::duration_of;
use crate::worker::host::SharedSession;

mod heartbeat;
mod stalls;

#[cfg(test)]
pub(crate) use heartbeat::{BEATS_PER_TTL, PROGRESS_INTERVAL};

pub(crate) const PROTOCOL_VERSION: u32 = 8;
/// An idle worker sends a heartbeat this often, since keepalive pings end at a proxy.
pub(crate) const IDLE_BEAT_MS: u32 = 20_000;
/// Older servers have no batches, receipts or resume.
pub(crate) const RECEIPTS_SINCE: u32 = 4;
/// Older servers charge the attempts that a closed session leaves unreported.
const LOST_REPORTS_SINCE: u32 = 8;
/// What a server that names none means.
pub(crate) const LEASE_TTL_DEFAULT: Duration = Duration::from_secs(30);
pub(crate) const REPORTS_PER_MESSAGE_MAX: usize = 500;
/// On a slow link, a larger message of several reports could outlast their leases.
const SHARED_BYTES_MAX: usize = 256 * 1024;
/// Messages without a receipt at which further reports are held.
const REPORT_WINDOW: usize = 4;
const REPORT_HOLD_MAX: Duration = Duration::from_millis(250);
/// Leases that are remembered after their end (WP-12).
const RECENT_MAX: usize = 4096;
/// Bytes around one report in its message.
const REPORT_ROOM: usize = 16;
/// A server whose limit is smaller is not believed: single reports need this much.
const REPORTS_SIZE_MIN: usize = 256 * 1024;

/// What one message of the server means for the worker.
#[derive(Default)]
pub(crate) struct Received {
    pub(crate) begun: Vec<Arc<RunningAttempt>>,
    pub(crate) stopped: Vec<Arc<RunningAttempt>>,
    pub(crate) shutdown: Option<proto::Shutdown>,
}

/// A Reports message without receipt.
#[derive(Default)]
struct Sent {
    reports: Vec<proto::Report>,
    /// One for each report.
    origins: Vec<Origin>,
}

/// What the session knows about streams that a proxy cut; see the module `stalls`.
#[derive(Default)]
struct Stalls {
    /// Streams in a row that stalled.
    count: u32,
    /// Number of the oldest unread Reports message at the last registration.
    head: Option<u64>,
    /// The server announced the end of the last stream, so that was not cut.
    saw_shutdown: bool,
}

/// The attempt that a report came from.
struct Origin {
    lease: u64,
    task: u64,
    /// The attempt, if it goes on at the receipt; `None` if the report ends it.
    waiter: Option<Arc<RunningAttempt>>,
    progress: Option<proto::Progress>,
}

pub(crate) type SendQueue = UnboundedSender<proto::WorkerMessage>;

/// One worker's session over all its streams.
#[expect(clippy::struct_excessive_bools, reason = "facts that do not depend on each other")]
pub(crate) struct Session {
    pub(crate) shared: Arc<SharedSession>,
    register: proto::Register,
    send_queue: Option<SendQueue>,
    token: Bytes,
    /// `None` once the server has answered.
    proposed_token: Option<Bytes>,
    openings: u64,
    version: u32,
    has_warned_of_codes: bool,
    has_warned_of_prefetch: bool,
    is_prefetching: bool,
    ttl: Duration,
    /// The shortest TTL since the registration, including those of ended attempts.
    report_ttl: Duration,
    max_message_bytes: usize,
    runs: BTreeMap<u64, Arc<RunningAttempt>>,
    recent: VecDeque<u64>,
    recent_set: HashSet<u64>,
    sent: BTreeMap<u64, Sent>,
    stalls: Stalls,
    held: Vec<(Arc<RunningAttempt>, Outcome)>,
    held_until: Moment,
    report_number: u64,
    confirmed_number: u64,
    last_lease: u64,
    beat_number: u64,
    beats: VecDeque<(u64, Moment)>,
    beat_at: Moment,
    /// The last heartbeat that was not left out as needless.
    stated_from: Moment,
    /// The shortest TTL among those that count; exact after each tick, else at most as long.
    shortest_ttl: Duration,
    /// No lease runs out before; exact after each tick, else at most as late.
    expiry_due: Moment,
    has_named: bool,
    confirmed_at: Moment,
    opened_at: Moment,
    slots: u32,
    /// What its last Register offered.
    opening_slots: u32,
    is_draining: bool,
    has_progress: bool,
    has_columns: bool,
    announce_above_bytes: u32,
    pub(crate) is_registered: bool,
    pub(crate) is_serving: bool,
    pub(crate) saw_not_leader: bool,
}

impl Session {
    pub(crate) fn new(register: proto::Register, max_message_bytes: usize) -> Self {
        Self {
            shared: Arc::default(),
            slots: register.slots,
            opening_slots: register.slots,
            register,
            send_queue: None,
            token: Bytes::new(),
            proposed_token: Some([bits(), bits()].map(u64::to_le_bytes).concat().into()),
            openings: 0,
            version: PROTOCOL_VERSION,
            has_warned_of_codes: false,
            has_warned_of_prefetch: false,
            is_prefetching: false,
            ttl: LEASE_TTL_DEFAULT,
            report_ttl: LEASE_TTL_DEFAULT,
            max_message_bytes,
            runs: BTreeMap::new(),
            recent: VecDeque::new(),
            recent_set: HashSet::new(),
            sent: BTreeMap::new(),
            stalls: Stalls::default(),
            held: Vec::new(),
            held_until: Moment::MAX,
            report_number: 0,
            confirmed_number: 0,
            last_lease: 0,
            beat_number: 0,
            beats: VecDeque::new(),
            beat_at: Moment::ZERO,
            stated_from: Moment::ZERO,
            shortest_ttl: LEASE_TTL_DEFAULT,
            expiry_due: Moment::MAX,
            has_named: false,
            confirmed_at: Moment::ZERO,
            opened_at: Moment::ZERO,
            is_draining: false,
            has_progress: false,
            has_columns: false,
            announce_above_bytes: 0,
            is_registered: false,
            is_serving: false,
            saw_not_leader: false,
        }
    }

    // --- the stream --------------------------------------------------------------------------------

    /// The first message of a new stream (WP-01, WP-30).
    pub(crate) fn opening(&mut self, now: Moment) -> proto::WorkerMessage {
        let mut register = self.register.clone();
        if self.slots < register.slots {
            // The server would fill the slots before a SetSlots could correct them.
            register.max_slots = std::mem::replace(&mut register.slots, self.slots);
        }
        self.opening_slots = self.slots;
        self.openings += 1;
        if let Some(session_token) = self.proposed_token.clone() {
            register.proposal =
                Some(proto::Resume { session_token, leases: Vec::new(), number: self.openings });
        } else if !self.token.is_empty() {
            let finished = self.unconfirmed_ends().map(|origin| origin.lease);
            register.resume = Some(proto::Resume {
                session_token: self.token.clone(),
                leases: self.runs.keys().copied().chain(finished).collect(),
                number: self.openings,
            });
        }
        self.opened_at = now;
        self.saw_not_leader = false;
        worker_message(FromWorker::Register(register))
    }

    /// Takes the server's acceptance and returns the runs that it did not adopt.
    pub(crate) fn registered(
        &mut self,
        answer: &proto::Registered,
        send_queue: SendQueue,
        now: Moment,
    ) -> Vec<Arc<RunningAttempt>> {
        self.version = answer.protocol_version.max(1);
        self.has_columns = answer.columns;
        self.announce_above_bytes = answer.announce_above_bytes;
        self.negotiate_prefetch(answer.prefetch);
        self.token = answer.session_token.clone();
        self.proposed_token = None;
        self.ttl = answer.lease_ttl_s.map_or(LEASE_TTL_DEFAULT, duration_of).min(FOREVER);
        self.report_ttl = self.ttl;
        if answer.max_message_bytes > 0 {
            self.max_message_bytes = answer.max_message_bytes as usize;
        }
        self.send_queue = Some(send_queue);
        self.confirmed_at = self.opened_at; // WP-31
        self.beat_at = now;
        self.stated_from = now;
        self.beats.clear();
        self.is_registered = true;
        self.is_serving = !self.is_draining;
        let adopted: HashSet<u64> = answer.adopted.iter().copied().collect();
        let mut lost = self.lose_unadopted(&adopted);
        self.update_timers();
        if adopted.is_empty() && answer.reports_seen == 0 {
            self.begin_anew();
        }
        // Version 7 announces its subtask options by a flag.
        let subtask_version =
            if answer.sequences { self.version.max(7) } else { self.version.min(6) };
        *self.shared.limits() = Limits {
            version: self.version,
            journal_rows: answer.max_journal_rows,
            journal_bytes: answer.max_journal_bytes,
            is_stopping: self.is_draining,
            is_replay_due: false,
            subtask_version,
            max_bytes: self.max_message_bytes.saturating_sub(MESSAGE_ROOM),
        };
        let unread = answer.reports_seen.saturating_add(1);
        let problem = |report: &proto::Report| unsupported(need_of(report), subtask_version);
        lost.extend(self.fail_reports(unread, problem));
        lost.extend(self.recover_from_stalls(answer.reports_seen));
        self.write_feeds(self.shared.feeds().connected(answer.feeds));
        self.resend_progress(&answer.adopted, now);
        self.send_again(answer.reports_seen);
        if self.is_draining || self.slots != self.opening_slots {
            self.put_slots(); // WP-40
        }
        lost
    }

    /// WP-100
    fn negotiate_prefetch(&mut self, granted: u32) {
        let is_wanted = self.register.prefetch > 0;
        self.is_prefetching = is_wanted && granted > 0;
        if is_wanted && granted == 0 && !self.has_warned_of_prefetch {
            self.has_warned_of_prefetch = true;
            let text = "this server does not prefetch, so `Worker::prefetch` has no effect";
            outage::announce(Severity::Warning, format_args!("{text}; upgrade the server"));
        }
    }

    /// WP-32: drops the leases that were not adopted; returns those still running.
    fn lose_unadopted(&mut self, adopted: &HashSet<u64>) -> Vec<Arc<RunningAttempt>> {
        let (kept, lost): (BTreeMap<_, _>, BTreeMap<_, _>) = std::mem::take(&mut self.runs)
            .into_iter()
            .partition(|(lease, _)| adopted.contains(lease));
        // A lost lease's number may come again, from a server that counts anew.
        self.runs = kept;
        // So may its attempt number. The rest of its feeds goes out with what is sent again.
        self.shared.feeds().hurry(lost.values().map(|run| (&**run, true)));
        let mut running = Vec::new();
        for run in lost.into_values() {
            let was_running = run.stop().is_none();
            run.request_stop(Stop::Lost, "");
            if was_running {
                running.push(run);
            }
        }
        running
    }

    /// WP-34: the server may have restarted, so earlier lease ids mean nothing.
    fn begin_anew(&mut self) {
        if self.confirmed_number > 0 {
            // It has: what it confirmed is gone, and with it every lease of these reports.
            self.sent.clear();
            self.confirmed_number = 0;
        }
        self.recent.clear();
        self.recent_set.clear();
        self.last_lease = 0;
    }

    /// WP-33: everything the server has not read; it detects stale reports itself.
    fn send_again(&mut self, seen: u64) {
        let mut unconfirmed = self.sent.values().flat_map(|sent| &sent.reports);
        let has_codes = unconfirmed.any(has_failure_info);
        self.warn_of_lost_codes(has_codes);
        if self.version < RECEIPTS_SINCE {
            self.sent.clear();
            return;
        }
        for (number, sent) in self.sent.range(seen.saturating_add(1)..) {
            self.write_reports(*number, &sent.reports);
        }
    }

    /// The stream is gone: nothing is written until the next `registered`.
    pub(crate) fn broken(&mut self) {
        self.send_queue = None;
        self.flush();
        self.is_registered = false;
        self.is_serving = false;
    }

    /// This side of the stream has ended; the server may still say something.
    pub(crate) fn half_closed(&mut self) {
        self.send_queue = None;
    }

    fn write(&self, message: proto::WorkerMessage) {
        if let Some(send_queue) = &self.send_queue {
            // A send to a stream that has just ended fails; its end is handled elsewhere.
            let _ = send_queue.send(message);
        }
    }

    fn write_feeds(&self, messages: Vec<proto::Feeds>) {
        for message in messages {
            self.write(worker_message(FromWorker::Feeds(message)));
            self.shared.feeds_taken.notify_waiters();
        }
    }

    /// Sends the log lines and chunks that are due, and returns when the next are.
    pub(crate) fn send_feeds(&self, now: Moment) -> Moment {
        if self.send_queue.is_none() {
            return Moment::MAX;
        }
        let mut feeds = self.shared.feeds();
        self.write_feeds(feeds.take_due(now));
        feeds.due()
    }

    /// Takes one message of the server.
    pub(crate) fn receive(&mut self, message: proto::ServerMessage, now: Moment) -> Received {
        let mut received = Received::default();
        let mut receipt = message.attached_receipt;
        match message.message {
            Some(FromServer::Leases(batch)) => self.begin(batch.leases, &mut received, now),
            Some(FromServer::LeaseColumns(columns)) => {
                self.begin(unpack_leases(columns), &mut received, now);
            }
            Some(FromServer::Lease(lease)) => self.begin(vec![lease], &mut received, now),
            Some(FromServer::Receipt(alone)) => receipt = Some(alone),
            Some(FromServer::Aborts(batch)) => self.abort(&batch.aborts, &mut received),
            Some(FromServer::Abort(abort)) => self.abort(&[abort], &mut received),
            Some(FromServer::Shutdown(shutdown)) => {
                self.saw_not_leader = shutdown.not_leader;
                self.stalls.saw_shutdown = true;
                self.is_serving = false; // WP-03, WP-45
                received.shutdown = Some(shutdown);
            }
            // A second acceptance has no meaning; what is unknown is a newer server's.
            Some(FromServer::Registered(_)) | None => {}
        }
        if let Some(receipt) = receipt {
            self.confirm(receipt);
            self.flush_unless_ahead(now);
        }
        received
    }

    fn begin(&mut self, leases: Vec<proto::Lease>, received: &mut Received, now: Moment) {
        let mut late = Vec::new();
        for message in leases {
            let lease = message.lease;
            if self.runs.contains_key(&lease) || self.recent_set.contains(&lease) {
                continue; // WP-12
            }
            self.last_lease = self.last_lease.max(lease);
            let run = RunningAttempt::new(message, now, self.ttl);
            run.set_prefetched(self.is_prefetching);
            self.shortest_ttl = self.shortest_ttl.min(run.ttl);
            self.report_ttl = self.report_ttl.min(run.ttl);
            self.expiry_due = self.expiry_due.min(now + run.ttl);
            self.runs.insert(lease, Arc::clone(&run));
            if self.is_draining {
                let outcome = Outcome::unstarted("worker is stopping"); // WP-41, WP-103
                late.push((run, outcome));
            } else {
                received.begun.push(run);
            }
        }
        if !late.is_empty() {
            self.put_reports(late);
        }
    }

    fn abort(&self, aborts: &[proto::Abort], received: &mut Received) {
        for abort in aborts {
            let Some(run) = self.runs.get(&abort.lease) else { continue }; // WP-15
            if run.stop() != Some(Stop::Aborted) {
                run.request_stop(Stop::Aborted, &abort.reason);
                received.stopped.push(Arc::clone(run));
            }
        }
    }

    /// WP-22: reports are durable, and this heartbeat was read.
    fn confirm(&mut self, receipt: proto::Receipt) {
        self.confirmed_number = self.confirmed_number.max(receipt.reports);
        let unconfirmed = self.sent.split_off(&receipt.reports.saturating_add(1));
        let confirmed = std::mem::replace(&mut self.sent, unconfirmed);
        for (report, origin) in confirmed.values().flat_map(|it| it.reports.iter().zip(&it.origins))
        {
            if let Some(run) = &origin.waiter
                && let Some(proto::report::Report::Record(record)) = &report.report
            {
                run.journal().confirm(record);
            }
        }
        self.shared.feeds().confirm(receipt);
        let renewed_at = self.opened_at + Duration::from_millis(receipt.renewed_ms);
        while let Some((number, sent_at)) = self.beats.front().copied() {
            if number > receipt.heartbeats && sent_at >= renewed_at {
                break;
            }
            self.confirmed_at = self.confirmed_at.max(sent_at);
            self.beats.pop_front();
        }
    }

    // --- reports -----------------------------------------------------------------------------------

    /// Reports how runs ended, in as few messages as fit (WP-20, WP-21).
    pub(crate) fn report(&mut self, ended: Vec<(Arc<RunningAttempt>, Outcome)>, now: Moment) {
        let reporting = || ended.iter().map(|(run, _)| &**run);
        if reporting().any(RunningAttempt::has_unsent_progress) {
            self.has_progress = true;
            // WP-25: the last progress goes out before a step or report, in as many as it takes.
            while self.has_progress
                && self.send_queue.is_some()
                && reporting().any(RunningAttempt::has_unsent_progress)
            {
                self.beat(now);
            }
        }
        self.held.extend(ended);
        self.flush_unless_ahead(now);
    }

    /// WP-27: a server that is behind gets fewer, larger messages.
    fn flush_unless_ahead(&mut self, now: Moment) {
        let is_ahead =
            self.sent.len() >= REPORT_WINDOW && self.send_queue.is_some() && !self.is_draining;
        if !is_ahead || self.held.len() >= REPORTS_PER_MESSAGE_MAX {
            self.flush();
        } else if !self.held.is_empty() {
            self.held_until = self.held_until.min(now + REPORT_HOLD_MAX);
        }
    }

    fn flush(&mut self) {
        let held = std::mem::take(&mut self.held);
        self.held_until = Moment::MAX;
        let runs = held.iter().map(|(run, how)| (&**run, how.is_final()));
        self.write_feeds(self.shared.feeds().hurry(runs)); // WP-60
        self.put_reports(held);
    }

    /// WP-93: the failure itself must still be reported.
    fn warn_of_lost_codes(&mut self, has_codes: bool) {
        if has_codes && self.version < FAILURE_INFO_SINCE && !self.has_warned_of_codes {
            self.has_warned_of_codes = true;
            tracing::warn!(
                needs_protocol = FAILURE_INFO_SINCE,
                "this server drops the codes and details of failures"
            );
        }
    }

    fn put_reports(&mut self, ended: Vec<(Arc<RunningAttempt>, Outcome)>) {
        let room = self.room().min(SHARED_BYTES_MAX);
        let (mut next, mut left) = (Sent::default(), room);
        for (run, outcome) in ended {
            let lease = run.lease();
            let is_ours = self.runs.get(&lease).is_some_and(|held| held.serial == run.serial);
            if !is_ours {
                continue; // Lost, or reported already by a stop that could not wait for it.
            }
            let mut is_final = outcome.is_final();
            if is_final {
                self.runs.remove(&lease);
                self.remember(lease);
            } else if run.stop() == Some(Stop::Aborted) {
                continue;
            }
            let mut report = self.sendable(&run, outcome).into_report(lease);
            if is_final && let Some(journal) = run.used_journal() {
                journal.with_entries(|entries| entries.changes.explain(&mut report));
            }
            // The session may have moved to an older server since the handler's call. Without a
            // stream, the next registration decides.
            let need = need_of(&report);
            let is_checked = need.version > 0 && self.send_queue.is_some();
            let version = is_checked.then(|| self.shared.limits().subtask_version);
            if let Some(problem) = version.and_then(|version| unsupported(need, version)) {
                report = Outcome::permanent(problem).into_report(lease);
                self.abandon(&run);
                is_final = true;
            }
            self.warn_of_lost_codes(has_failure_info(&report));
            let (size, count) = (report.encoded_len() + REPORT_ROOM, next.reports.len());
            if count > 0 && (size > left || count >= REPORTS_PER_MESSAGE_MAX) {
                self.put_message(std::mem::take(&mut next));
                left = room;
            }
            let task = run.message.task_id;
            let progress = run.progress();
            next.origins.push(Origin { lease, task, waiter: (!is_final).then_some(run), progress });
            next.reports.push(report);
            left = left.saturating_sub(size);
        }
        if !next.reports.is_empty() {
            self.put_message(next);
        }
    }

    /// Replaces each report from message `head` on that has a problem with a permanent failure.
    /// Returns the attempts that were stopped for that.
    fn fail_reports(
        &mut self,
        head: u64,
        problem_of: impl Fn(&proto::Report) -> Option<String>,
    ) -> Vec<Arc<RunningAttempt>> {
        let mut stopped = Vec::new();
        let unread = self.sent.range_mut(head..).map(|(_, sent)| sent);
        for (report, origin) in unread.flat_map(|it| it.reports.iter_mut().zip(&mut it.origins)) {
            let Some(text) = problem_of(report) else { continue };
            outage::announce(Severity::Error, format_args!("task {} failed: {text}", origin.task));
            *report = Outcome::permanent(text).into_report(origin.lease);
            stopped.extend(origin.waiter.take());
        }
        stopped.retain(|run| self.abandon(run));
        stopped
    }

    /// Stops an attempt whose record will get no receipt; false if it has ended already.
    fn abandon(&mut self, run: &RunningAttempt) -> bool {
        let is_held = self.runs.remove(&run.lease()).is_some();
        if is_held {
            self.remember(run.lease());
            run.request_stop(Stop::Lost, "the record of a step was not delivered");
        }
        is_held
    }

    /// What a message of many parts may take.
    fn room(&self) -> usize {
        self.max_message_bytes.max(REPORTS_SIZE_MIN) - MESSAGE_ROOM / 2
    }

    fn sendable(&self, run: &RunningAttempt, outcome: Outcome) -> Outcome {
        if run.stop() == Some(Stop::Aborted) && !matches!(outcome, Outcome::LeftRunning) {
            // WP-16: whatever its result, the task is cancelled.
            return Outcome::Cancelled { reason: String::new() };
        }
        match outcome {
            Outcome::Completed(encoded) => {
                let limit = self.max_message_bytes.saturating_sub(MESSAGE_ROOM);
                let size = encoded.payload.len();
                if size > limit {
                    // WP-18
                    let (task, text) =
                        (run.message.task_id, format!("output too large ({size} > {limit})"));
                    outage::announce(Severity::Error, format_args!("task {task} failed: {text}"));
                    return Outcome::permanent(text);
                }
                Outcome::Completed(encoded)
            }
            other => other,
        }
    }

    fn remember(&mut self, lease: u64) {
        self.recent.push_back(lease);
        self.recent_set.insert(lease);
        if self.recent.len() > RECENT_MAX
            && let Some(oldest) = self.recent.pop_front()
        {
            self.recent_set.remove(&oldest);
        }
    }

    fn put_message(&mut self, sent: Sent) {
        if self.version < RECEIPTS_SINCE {
            // Forgotten once written: an old server cannot resume.
            sent.reports
                .into_iter()
                .filter_map(single_message)
                .for_each(|message| self.write(message));
            return;
        }
        self.report_number += 1;
        let number = self.report_number;
        self.write_reports(number, &sent.reports);
        self.sent.insert(number, sent);
    }

    /// Packs again for each stream: the next server may read no columns.
    fn write_reports(&self, number: u64, rows: &[proto::Report]) {
        let reports = if self.has_columns { pack_reports(rows) } else { rows.to_vec() };
        let message = proto::Reports { reports, number };
        if self.announce_above_bytes > 0 {
            // WP-29
            let size = u32::try_from(message.encoded_len()).unwrap_or(u32::MAX);
            if size > self.announce_above_bytes {
                self.write(worker_message(FromWorker::NextMessageBytes(size)));
            }
        }
        self.write(worker_message(FromWorker::Reports(message)));
    }

    // --- stopping ----------------------------------------------------------------------------------

    /// WP-40: no more leases; what arrives late is given back.
    pub(crate) fn drain(&mut self) {
        if !self.is_draining {
            self.flush();
            self.is_draining = true;
            self.shared.limits().is_stopping = true;
            self.is_serving = false;
            self.slots = 0;
            self.put_slots();
        }
    }

    /// Changes how many attempts the server may send at once.
    pub(crate) fn set_slots(&mut self, slots: u32) {
        if slots != self.slots && !self.is_draining {
            self.slots = slots;
            self.put_slots();
        }
    }

    fn put_slots(&self) {
        self.write(worker_message(FromWorker::SetSlots(proto::SetSlots { slots: self.slots })));
    }

    /// WP-46: whether closing the session is better than letting its leases expire.
    pub(crate) fn wants_goodbye(&self) -> bool {
        self.version >= if self.is_settled() { RECEIPTS_SINCE } else { LOST_REPORTS_SINCE }
    }

    /// The only message of a stream that closes the session. It leaves out the leases that never
    /// started, so that they go back unused.
    pub(crate) fn goodbye(&mut self, now: Moment) -> proto::WorkerMessage {
        let reports = self.sent.values().flat_map(|sent| &sent.reports);
        let unstarted: HashSet<u64> = reports
            .filter_map(|report| match &report.report {
                Some(proto::report::Report::Nack(nack)) if nack.unstarted => Some(nack.lease),
                _ => None,
            })
            .collect();
        let mut message = self.opening(now);
        if let Some(FromWorker::Register(register)) = &mut message.message
            && let Some(resume) = &mut register.resume
        {
            resume.leases.retain(|lease| !unstarted.contains(lease));
        }
        message
    }

    /// Marks every run that was not told to stop yet, and returns them.
    pub(crate) fn stop_attempts(&self, stop: Stop) -> Vec<Arc<RunningAttempt>> {
        let running = self.runs.values().filter(|run| run.stop().is_none());
        let stopped: Vec<Arc<RunningAttempt>> = running.cloned().collect();
        for run in &stopped {
            run.request_stop(stop, "");
        }
        stopped
    }

    /// The runs without a report.
    pub(crate) fn open_attempts(&self) -> Vec<Arc<RunningAttempt>> {
        self.runs.values().cloned().collect()
    }

    /// The tasks whose report has no receipt yet.
    pub(crate) fn unconfirmed_tasks(&self) -> Vec<u64> {
        self.unconfirmed_ends().map(|origin| origin.task).collect()
    }

    fn unconfirmed_ends(&self) -> impl Iterator<Item = &Origin> {
        self.sent.values().flat_map(|sent| &sent.origins).filter(|origin| origin.waiter.is_none())
    }

    /// True when nothing runs and every report has its receipt.
    pub(crate) fn is_settled(&self) -> bool {
        self.runs.is_empty() && self.sent.is_empty()
    }
}

fn worker_message(message: FromWorker) -> proto::WorkerMessage {
    proto::WorkerMessage { message: Some(message) }
}

/// What the subtasks or the compensation of a report need.
fn need_of(report: &proto::Report) -> proto::Need {
    match &report.report {
        Some(Report::Suspend(open)) => subtasks_need(open),
        Some(Report::Record(proto::StepRecord { compensation: Some(task), .. })) => task.need(),
        _ => proto::Need::default(),
    }
}

#[cfg(test)]
mod tests;
