//! One run of a worker: executes leases, reports their outcomes, and drains on stop.
//!
//! One object per start, owned by one task on a thread of its own: heartbeats and reports go out
//! whatever handlers do to their runtime (WP-26). Handlers are tasks on the runtime that started the
//! worker; what has ended by the time a report is made is reported together. A handler cannot be
//! killed while it computes, so its slot is taken until it has really ended.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::attempt::Attempt;
use crate::attempt::outcome::{Outcome, clean_message};
use crate::attempt::running::{RunningAttempt, Stop};
use crate::clock::Moment;
use crate::errors::{Error, ErrorKind, code_name};
use crate::handler_error::text_of;
use crate::outage::{CutLog, NO_ANSWER_YET, OutageLog, SLOW_CONNECT, Severity, Tracked, announce};
use crate::proto;
use crate::proto::server_message::Message as FromServer;
use crate::random::fraction;
use crate::transport::endpoint::Endpoint;
use crate::transport::options::ConnectOptions;
use crate::worker::connection::{ConnectionEvent, WorkerConnection};
use crate::worker::declarations::Declarations;
use crate::worker::fetch::{Fetcher, batch_journals};
use crate::worker::handlers::Handlers;
use crate::worker::host::WorkerHost;
use crate::worker::leftovers::Leftovers;
use crate::worker::options::WorkerOptions;
use crate::worker::reconnect::{Decision, Event, FATAL_CODES, ReconnectPolicy, ReconnectSettings};
use crate::worker::run::slots::{Ended, Slots};
use crate::worker::session::{IDLE_BEAT_MS, PROTOCOL_VERSION, Session};
use crate::worker::task_log::TaskLog;

mod drain;
mod slots;
#[cfg(test)]
mod tests;

/// Ends that are taken at a time.
const ENDS_MAX: usize = 1024;
/// How long a stop waits for the hooks that are still to be called.
const HOOKS_GRACE: Duration = Duration::from_secs(5);
const LEFTOVERS_CHECK_EVERY: Duration = Duration::from_millis(100);

/// A command to a running worker.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Command {
    /// Drain within this time (WP-40).
    Stop(Duration),
    /// The handlers' runtime or the worker is gone: end at once.
    Abandon,
}

/// The observable state of a worker.
#[derive(Clone, Debug, Default)]
pub(crate) struct State {
    pub(crate) is_ready: bool,
    pub(crate) failure: Option<Error>,
    pub(crate) is_over: bool,
    /// The declared schedules are not put yet.
    pub(crate) lacks_schedules: bool,
}

impl State {
    pub(crate) fn takes_work(&self) -> bool {
        self.is_ready && !self.lacks_schedules
    }
}

/// How far a stop has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Running,
    /// Handlers may finish.
    Draining(Moment),
    /// Handlers were told to stop.
    Cancelling(Moment),
    /// All has been reported; receipts are awaited.
    Settling(Moment),
    /// The receipt for log lines is awaited, briefly: a server with a full disk gives none.
    Flushing(Moment),
    /// A registration is in flight. The server returns the leases that are in transit only after
    /// `SetSlots(0)`, which needs its answer.
    Registering(Moment),
    /// The server ends the stream.
    Closing(Moment),
    Over,
}

type Hook = Box<dyn FnOnce() + Send>;

/// One start of a worker, up to its stop.
pub(crate) struct WorkerRun {
    options: Arc<WorkerOptions>,
    slots: Arc<Slots>,
    epoch: Instant,
    session: Session,
    declarations: Declarations,
    policy: ReconnectPolicy,
    connection: WorkerConnection,
    /// The endpoint of the present or last stream, and whether it may get the token.
    target: Option<(Endpoint, bool)>,
    /// The same for a session that may be open; see `say_goodbye`.
    unclosed: Option<(Endpoint, bool)>,
    task_log: TaskLog,
    leftovers: Leftovers,
    /// When they are counted again.
    leftovers_at: Moment,
    outage: OutageLog,
    cuts: CutLog,
    /// When a connection attempt that is still unanswered is logged.
    slow_at: Option<Moment>,
    progress: Arc<Notify>,
    commands: mpsc::UnboundedReceiver<Command>,
    ends: mpsc::UnboundedReceiver<Ended>,
    hooks: mpsc::UnboundedSender<Hook>,
    state: watch::Sender<State>,
    phase: Phase,
}

impl WorkerRun {
    pub(crate) fn new(
        options: Arc<WorkerOptions>,
        connect: ConnectOptions,
        prefetch: u32,
        handlers: Handlers,
        runtime: Handle,
        commands: mpsc::UnboundedReceiver<Command>,
        state: watch::Sender<State>,
    ) -> Self {
        let epoch = Instant::now();
        let (progress, fetcher) = (Arc::new(Notify::new()), Arc::new(Fetcher::default()));
        let (ends_sender, ends) = mpsc::unbounded_channel();
        let (hooks, hook_queue) = mpsc::unbounded_channel();
        runtime.spawn(call_hooks(hook_queue));
        let settings = ReconnectSettings {
            endpoint: connect.endpoint.clone(),
            has_token: connect.token.is_some(),
            insecure_redirect_http: options.insecure_redirect_http,
            backoff_initial: connect.backoff.initial,
            backoff_max: connect.backoff.maximum,
            session_reset: options.session_reset,
        };
        let register = proto::Register { prefetch, ..register_of(&options, &handlers) };
        let session = Session::new(register, options.max_message_bytes);
        let host = Arc::new(WorkerHost {
            codec: Arc::clone(&options.codec),
            progress: Arc::clone(&progress),
            fetcher: Arc::clone(&fetcher),
            runtime: runtime.clone(),
            session: Arc::clone(&session.shared),
            reports: ends_sender.clone(),
        });
        Self {
            policy: ReconnectPolicy::new(settings, Box::new(fraction)),
            connection: WorkerConnection::new(connect, epoch, fetcher),
            target: None,
            unclosed: None,
            task_log: TaskLog::start(),
            leftovers: Leftovers::default(),
            leftovers_at: Moment::MAX,
            session,
            declarations: Declarations::new(
                &handlers.definitions,
                &handlers.schedule_declarations,
                &options.pool,
            ),
            slots: Arc::new(Slots {
                count: options.slots as usize,
                handlers,
                interceptors: options.interceptors.as_slice().into(),
                runtime,
                host,
                epoch,
                ends: ends_sender,
                occupancy: Mutex::default(),
            }),
            options,
            epoch,
            progress,
            commands,
            ends,
            hooks,
            state,
            phase: Phase::Running,
            outage: OutageLog::default(),
            cuts: CutLog::default(),
            slow_at: None,
        }
    }

    fn now(&self) -> Moment {
        self.epoch.elapsed()
    }

    /// Runs until the worker is stopped; returns when all is over.
    pub(crate) async fn run(mut self, leftovers: Leftovers) {
        self.leftovers = leftovers;
        let count = self.count_leftovers();
        if count > 0 {
            let text = "handlers from before the last stop still take slots";
            announce(Severity::Warning, format_args!("{count} {text}"));
        }
        self.apply_policy(Event::Started);
        let mut ended = Vec::new();
        while self.phase != Phase::Over {
            let wake_at = self.epoch + self.wake_at().min(self.session.send_feeds(self.now()));
            tokio::select! {
                event = self.connection.next() => self.on_connection(event),
                _ = self.ends.recv_many(&mut ended, ENDS_MAX) => {
                    // Include the handlers that end at the same time.
                    tokio::task::yield_now().await;
                    self.take_more_ends(&mut ended);
                    self.on_ended(std::mem::take(&mut ended));
                }
                command = self.commands.recv() => {
                    self.on_command(command.unwrap_or(Command::Abandon));
                }
                () = self.progress.notified() => self.session.note_progress(),
                () = self.session.shared.feeds_due.notified() => {}
                () = tokio::time::sleep_until(wake_at) => self.on_time(),
            }
            self.advance_stop();
            self.publish();
        }
        self.leftovers.add(self.slots.abort());
        self.say_goodbye().await;
        // The program may end once the worker has stopped, so the last hooks are waited for.
        let (last, called) = oneshot::channel::<()>();
        let _ = self.hooks.send(Box::new(move || drop(last)));
        let written = self.task_log.flushed();
        let _ = tokio::time::timeout(HOOKS_GRACE, async { tokio::join!(called, written) }).await;
        self.state.send_modify(|state| state.is_over = true);
    }

    /// WP-11: offers only the slots that no handler of an earlier start takes.
    fn count_leftovers(&mut self) -> u32 {
        let count = self.leftovers.count();
        let taken = count.min(self.options.slots.saturating_sub(1)); // They may never return.
        self.session.set_slots(self.options.slots - taken);
        self.slots.set_leftovers(taken as usize);
        self.leftovers_at =
            if count > 0 { self.now() + LEFTOVERS_CHECK_EVERY } else { Moment::MAX };
        count
    }

    fn take_more_ends(&mut self, ended: &mut Vec<Ended>) {
        while ended.len() < ENDS_MAX
            && let Ok(more) = self.ends.try_recv()
        {
            ended.push(more);
        }
    }

    fn publish(&self) {
        let is_ready = self.session.is_serving && self.phase == Phase::Running; // WP-03
        self.state.send_if_modified(|state| {
            let is_changed = state.is_ready != is_ready;
            state.is_ready = is_ready;
            is_changed
        });
    }

    fn wake_at(&self) -> Moment {
        let tick = self.session.next_tick().min(self.slow_at.unwrap_or(Moment::MAX));
        let tick = tick.min(self.slots.give_back_at()).min(self.leftovers_at);
        match self.phase {
            Phase::Running | Phase::Over => tick,
            Phase::Draining(until)
            | Phase::Cancelling(until)
            | Phase::Settling(until)
            | Phase::Flushing(until)
            | Phase::Registering(until)
            | Phase::Closing(until) => tick.min(until),
        }
    }

    // --- the connection ----------------------------------------------------------------------------

    fn on_connection(&mut self, event: ConnectionEvent) {
        match event {
            ConnectionEvent::Elapsed => self.apply_policy(Event::Elapsed),
            ConnectionEvent::Message(message) => self.on_message(*message),
            ConnectionEvent::Ended(event) => self.on_stream_end(event),
        }
    }

    fn on_message(&mut self, message: proto::ServerMessage) {
        if !self.session.is_registered {
            match message.message {
                Some(FromServer::Registered(answer)) => self.on_registered(&answer),
                // A refusal may name the leader (RR-07); nothing else has a meaning yet.
                Some(FromServer::Shutdown(_)) => {
                    self.session.receive(message, self.now());
                }
                _ => {}
            }
            return;
        }
        let received = self.session.receive(message, self.now());
        if !received.begun.is_empty() {
            batch_journals(&received.begun);
            self.slots.enqueue(received.begun);
        }
        if !received.stopped.is_empty() {
            self.told_to_stop(received.stopped);
        }
        if let Some(shutdown) = received.shutdown {
            self.unclosed = None;
            tracing::info!(reason = shutdown.reason, "server is shutting down");
        }
    }

    fn on_registered(&mut self, answer: &proto::Registered) {
        let now = self.now();
        let Some(send_queue) = self.connection.send_queue() else { return };
        self.policy.decide(Event::Registered, now);
        self.declarations.registered(answer);
        self.unclosed.clone_from(&self.target);
        let lost = self.session.registered(answer, send_queue, now);
        // The worker is ready before the hook is called.
        self.publish();
        let endpoint = self.connection.endpoint();
        self.slow_at = None;
        if !self.outage.connected(&endpoint) {
            tracing::info!(endpoint, slots = answer.slots, "connected");
        }
        if let Some(hook) = self.options.on_connect.clone() {
            self.hook(move || hook(&endpoint));
        }
        self.told_to_stop(lost);
    }

    fn on_stream_end(&mut self, event: Event) {
        let endpoint = self.connection.endpoint();
        let was_registered = self.session.is_registered;
        if self.connection.take_too_large() && !was_registered {
            self.declarations.exhausted();
        }
        // WP-46: leases may have been lost with a stream, unless the server itself ended it.
        if matches!(event, Event::Ended { code, not_leader: false, .. } if code != tonic::Code::Ok)
        {
            self.note_break();
        } else if was_registered {
            self.unclosed = None;
        }
        // A Shutdown or a stop ends the serving before the stream.
        let was_cut = self.session.is_serving;
        self.session.broken();
        self.slow_at = None;
        self.publish();
        let event = match event {
            Event::Ended { code, not_leader, message } => {
                let not_leader = not_leader || self.session.saw_not_leader;
                self.note_end(&endpoint, was_registered, &message);
                if was_cut {
                    self.cuts.cut(&endpoint, &message, self.now());
                }
                if !was_registered && !FATAL_CODES.contains(&code) && self.phase == Phase::Running {
                    self.outage.failed(&endpoint, &message);
                }
                Event::Ended { code, not_leader, message }
            }
            redirected => {
                self.note_end(&endpoint, was_registered, "redirected");
                redirected
            }
        };
        if matches!(self.phase, Phase::Flushing(_) | Phase::Registering(_) | Phase::Closing(_)) {
            self.phase = Phase::Over;
        } else {
            self.apply_policy(event);
        }
    }

    fn note_end(&self, endpoint: &str, was_registered: bool, reason: &str) {
        if !was_registered {
            tracing::debug!(endpoint, reason, "no session");
            return;
        }
        tracing::info!(endpoint, reason, "disconnected");
        if let Some(hook) = self.options.on_disconnect.clone() {
            let (endpoint, reason) = (endpoint.to_owned(), reason.to_owned());
            self.hook(move || hook(&endpoint, &reason));
        }
    }

    /// Does what the policy says about an event.
    fn apply_policy(&mut self, event: Event) {
        let now = self.now();
        let named = match &event {
            Event::Redirected { endpoint } => Some(endpoint.clone()),
            _ => None,
        };
        self.policy.time_left = self.session.time_left(now).min(self.phase_left(now));
        let decision = self.policy.decide(event, now);
        if let Some(endpoint) = named {
            self.note_redirect(endpoint, &decision);
        }
        match decision {
            Decision::Connect { endpoint, may_send_token, .. } => {
                let first = self.declarations.added_to(self.session.opening(now));
                self.slow_at = Some(now + SLOW_CONNECT);
                self.target = Some((endpoint.clone(), may_send_token));
                self.connection.open(endpoint, may_send_token, first);
            }
            Decision::Wait { until, .. } => self.connection.wait(until),
            Decision::GiveUp { code, message } => self.give_up(code, &message),
            Decision::Stay => {}
        }
    }

    fn note_redirect(&self, endpoint: String, decision: &Decision) {
        let refused = match decision {
            Decision::Connect { refused, .. } | Decision::Wait { refused, .. } => refused.clone(),
            Decision::GiveUp { .. } | Decision::Stay => String::new(),
        };
        if refused.is_empty() {
            tracing::info!(endpoint, "redirected");
        } else {
            tracing::warn!(refused, "redirect not followed");
        }
        if let Some(hook) = self.options.on_redirect.clone() {
            self.hook(move || hook(&endpoint, &refused));
        }
    }

    fn give_up(&mut self, code: tonic::Code, message: &str) {
        self.unclosed = None;
        let code = code_name(code);
        let why = Tracked::new(message);
        tracing::error!(code, %why, "giving up");
        why.print_if_unread(
            Severity::Error,
            format_args!("the worker gives up: {code}: {message}"),
        );
        let details = [("code".to_owned(), code.to_owned())].into();
        let error = Error::new(ErrorKind::GaveUp, format!("{code}: {message}"));
        self.state.send_modify(|state| state.failure = Some(error.with_details(details)));
        // No heartbeat will renew their leases, so the tasks will run elsewhere.
        let lost = self.session.stop_attempts(Stop::Lost);
        self.told_to_stop(lost);
        // No server accepts the handlers' results, so a stop has nothing to wait for.
        let now = self.now();
        self.shorten(now);
    }

    fn hook(&self, hook: impl FnOnce() + Send + 'static) {
        // A runtime that is gone calls no hooks.
        let _ = self.hooks.send(Box::new(hook));
    }

    // --- running -----------------------------------------------------------------------------------

    /// Reports all that has ended, together (WP-20).
    fn on_ended(&mut self, ended: Vec<Ended>) {
        self.slots.release(&ended);
        for (run, outcome) in &ended {
            if let Some(line) = end_line(run, outcome) {
                self.task_log.write(line);
            }
            if run.outlives_interceptor.load(Ordering::Relaxed) {
                let task = run.message.task_id;
                self.task_log.write(move || warn_of_left_handler(task));
            }
        }
        self.session.report(ended, self.now());
    }

    fn on_time(&mut self) {
        let now = self.now();
        if self.slow_at.take_if(|due| *due <= now).is_some() {
            self.outage.failed(&self.connection.endpoint(), NO_ANSWER_YET);
        }
        if self.leftovers_at <= now {
            self.count_leftovers();
        }
        let expired = self.session.tick(now);
        self.told_to_stop(expired);
        self.slots.give_back_overdue();
    }

    fn told_to_stop(&self, runs: Vec<Arc<RunningAttempt>>) {
        for run in self.slots.give_back_stopped(runs) {
            let reason = run.stop_reason();
            let (task, why) = (run.message.task_id, reason.clone());
            self.task_log.write(move || tracing::info!(task, reason = why, "handler told to stop"));
            if let Some(hook) = self.options.on_abort.clone() {
                let attempt = Attempt { run, host: Arc::clone(&self.slots.host) };
                self.hook(move || hook(&attempt, &reason));
            }
        }
    }
}

fn register_of(options: &WorkerOptions, handlers: &Handlers) -> proto::Register {
    proto::Register {
        pool: options.pool.clone(),
        slots: options.slots,
        worker_name: options.name.clone(),
        protocol_version: PROTOCOL_VERSION,
        labels: options.labels.clone().into_iter().collect(),
        resume: None,
        sdk: concat!("rust/", env!("CARGO_PKG_VERSION")).to_owned(),
        kinds: handlers.kinds(),
        schedules: handlers.schedules.clone(),
        columns: true,
        task_columns: true,
        attached_receipts: true,
        keepalives: true,
        heartbeat_ms: IDLE_BEAT_MS,
        ..Default::default()
    }
}

/// The log line of an attempt's end, if it has one.
fn end_line(run: &RunningAttempt, outcome: &Outcome) -> Option<Hook> {
    let task = run.message.task_id;
    match outcome {
        Outcome::Failed { message, is_permanent, .. }
            if run.stop().is_none() && outcome.snooze().is_none() =>
        {
            let (message, kind) = (clean_message(message).to_string(), run.message.kind.clone());
            let (permanent, is_last) = (*is_permanent, run.is_last(None));
            Some(Box::new(move || {
                let why = Tracked::new(&message);
                // Error trackers look at errors, so those are the failures that end a task.
                let severity = if permanent || is_last {
                    tracing::error!(task, kind, %why, permanent, "task failed");
                    Severity::Error
                } else {
                    tracing::warn!(task, kind, %why, permanent, "handler failed");
                    Severity::Warning
                };
                let line = format_args!("handler of task {task} failed: {message}");
                why.print_if_unread(severity, line);
            }))
        }
        Outcome::Cancelled { reason } => {
            let reason = clean_message(reason).to_string();
            Some(Box::new(move || tracing::info!(task, reason, "handler cancels its task")))
        }
        _ => None,
    }
}

fn warn_of_left_handler(task: u64) {
    let text = "an interceptor has left its blocking handler running, outside the slots";
    announce(Severity::Warning, format_args!("task {task}: {text}; use the task's timeout"));
}

async fn call_hooks(mut hooks: mpsc::UnboundedReceiver<Hook>) {
    while let Some(hook) = hooks.recv().await {
        // A hook is the user's; its fault must not end the worker.
        if let Err(thrown) = catch_unwind(AssertUnwindSafe(hook)) {
            tracing::error!(why = text_of(thrown.as_ref()), "a hook panicked");
        }
    }
}
