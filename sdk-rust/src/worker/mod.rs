//! The public worker: handler registration and lifecycle.

mod connection;
mod declarations;
mod fetch;
pub(crate) mod handlers;
mod health;
mod host;
mod leftovers;
pub(crate) mod options;
pub(crate) mod reconnect;
mod run;
mod schedules;
pub(crate) mod session;
mod shutdown;
mod silence;
mod task_log;

use std::fmt;
use std::future::Future;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};

use crate::attempt::Attempt;
use crate::errors::{Error, ErrorKind, Result};
use crate::handler_error::HandlerError;
use crate::kinds::KindSpec;
use crate::outage::{Severity, announce};
use crate::schedule::NewSchedule;
use crate::transport::convert::write_schedule;
use crate::transport::options::ConnectOptions;
use crate::worker::handlers::{Handlers, typed, typed_blocking};
use crate::worker::leftovers::Leftovers;
use crate::worker::options::{PREFETCH_DEFAULT, WorkerOptions};
use crate::worker::run::{Command, State, WorkerRun};
use crate::worker::shutdown::StopSignals;

/// Runs handlers for the tasks of one pool.
///
/// Handlers run as tasks of the tokio runtime that starts the worker; the connection and its
/// heartbeats have a thread of their own, which handlers cannot hold up. A worker that is dropped
/// without a stop ends at once: what runs is dropped where it waits, and its leases run out.
pub struct Worker {
    options: Arc<WorkerOptions>,
    connect: ConnectOptions,
    handlers: Handlers,
    declares_kinds: bool,
    prefetch: u32,
    schedules: Vec<NewSchedule>,
    health: Option<std::net::TcpListener>,
    running: Mutex<Option<Running>>,
    leftovers: Leftovers,
    /// Whether it was stopped before the first start.
    has_early_stop: AtomicBool,
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").field("options", &self.options).finish_non_exhaustive()
    }
}

/// A started worker, seen from outside.
#[derive(Clone)]
struct Running {
    commands: mpsc::UnboundedSender<Command>,
    state: watch::Receiver<State>,
}

impl Running {
    fn is_over(&self) -> bool {
        self.state.borrow().is_over || self.state.has_changed().is_err()
    }

    fn order(&self, command: Command) {
        // A stopped worker takes no commands.
        let _ = self.commands.send(command);
    }

    /// Waits for a condition on the worker; false if it stops first.
    async fn until(&self, is_true: impl FnMut(&State) -> bool) -> Option<State> {
        let mut state = self.state.clone();
        state.wait_for(is_true).await.ok().map(|state| state.clone())
    }

    async fn over(&self) {
        self.until(|state| state.is_over).await;
    }
}

impl Worker {
    /// Makes a worker; nothing is sent before it is started. Fails with
    /// [`ErrorKind::InvalidOption`] when an option is out of its range.
    pub fn new(mut options: WorkerOptions) -> Result<Self> {
        let connect = ConnectOptions::of_worker(&options)?;
        if options.name.is_empty() {
            options.name = default_name();
        }
        Ok(Self {
            options: Arc::new(options),
            connect,
            handlers: Handlers::default(),
            declares_kinds: true,
            prefetch: PREFETCH_DEFAULT,
            schedules: Vec::new(),
            health: None,
            running: Mutex::default(),
            leftovers: Leftovers::default(),
            has_early_stop: AtomicBool::new(false),
        })
    }

    // --- handlers ----------------------------------------------------------------------------------

    /// Makes an async function the handler of a kind. The payload is decoded into an `In` (`()`
    /// takes and ignores any), what it returns is encoded. Fails if the kind has a handler already.
    pub fn handler<In, Out, E, F, Fut>(
        &mut self,
        kind: impl Into<String>,
        function: F,
    ) -> Result<&mut Self>
    where
        In: DeserializeOwned + Send + 'static,
        Out: Serialize + Send + 'static,
        E: Into<HandlerError>,
        F: Fn(Attempt, In) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Out, E>> + Send + 'static,
    {
        let kind = kind.into();
        self.handlers.add(kind.clone(), typed(function))?;
        self.warn_if_started(format_args!("the handler of {kind:?}"));
        Ok(self)
    }

    /// Makes a function that blocks its thread the handler of a kind; it runs on a thread pool that
    /// does not keep the process alive. A thread cannot be ended from outside, so look at
    /// [`Attempt::is_cancelled`] now and then.
    pub fn handler_blocking<In, Out, E, F>(
        &mut self,
        kind: impl Into<String>,
        function: F,
    ) -> Result<&mut Self>
    where
        In: DeserializeOwned + Send + 'static,
        Out: Serialize + Send + 'static,
        E: Into<HandlerError> + Send + 'static,
        F: Fn(Attempt, In) -> Result<Out, E> + Send + Sync + 'static,
    {
        let kind = kind.into();
        self.handlers.add(kind.clone(), typed_blocking(function))?;
        self.warn_if_started(format_args!("the handler of {kind:?}"));
        Ok(self)
    }

    /// Makes an async function the handler of every kind that has no other.
    pub fn default_handler<In, Out, E, F, Fut>(&mut self, function: F) -> Result<&mut Self>
    where
        In: DeserializeOwned + Send + 'static,
        Out: Serialize + Send + 'static,
        E: Into<HandlerError>,
        F: Fn(Attempt, In) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Out, E>> + Send + 'static,
    {
        self.handlers.add_default(typed(function))?;
        self.warn_if_started("the default handler");
        Ok(self)
    }

    /// Makes a function that blocks its thread the handler of every kind that has no other.
    pub fn default_handler_blocking<In, Out, E, F>(&mut self, function: F) -> Result<&mut Self>
    where
        In: DeserializeOwned + Send + 'static,
        Out: Serialize + Send + 'static,
        E: Into<HandlerError> + Send + 'static,
        F: Fn(Attempt, In) -> Result<Out, E> + Send + Sync + 'static,
    {
        self.handlers.add_default(typed_blocking(function))?;
        self.warn_if_started("the default handler");
        Ok(self)
    }

    /// A run keeps the handlers that it was started with.
    fn warn_if_started(&self, handler: impl fmt::Display) {
        if self.current().is_some() {
            let text = "was added after start() and gets no tasks until the next start";
            announce(Severity::Warning, format_args!("{handler} {text}"));
        }
    }

    pub(crate) fn declaring(&mut self, kind: KindSpec) -> &mut Self {
        self.handlers.definitions.push(kind);
        self
    }

    /// Sets whether the worker declares the options and schemas of the [`Task`](crate::Task)s that it
    /// handles, which it does by default. Call it before the start.
    pub fn declare_kinds(&mut self, declares: bool) -> Result<&mut Self> {
        self.require_stopped("declare_kinds")?;
        self.declares_kinds = declares;
        Ok(self)
    }

    /// Lets up to so many further tasks wait in the worker for a slot, so that short handlers need not
    /// wait for the server; 0 by default. Handlers at once never exceed the slots, and a task that has
    /// waited for a second is given back. Call it before the start.
    pub fn prefetch(&mut self, count: u32) -> Result<&mut Self> {
        self.require_stopped("prefetch")?;
        self.prefetch = count;
        Ok(self)
    }

    /// Declares a schedule that the worker puts each time it starts, so that the schedule ships with
    /// its handler. An empty name is its task's kind, and an empty pool is the worker's.
    ///
    /// The declaration replaces the stored schedule, but a pause or a broken chain stays. The worker
    /// is not ready before that is done, and gives up if the server refuses it; its token needs the
    /// role `admin`. A schedule that is no longer declared is reported, and stays until it is removed.
    /// One for another shard that is down is put when that returns; a refusal is then only logged.
    pub fn schedule(&mut self, mut spec: NewSchedule) -> Result<&mut Self> {
        self.require_stopped("schedule")?;
        if spec.name.is_empty() {
            spec.name.clone_from(&spec.task.spec.kind);
        }
        if spec.task.spec.pool.is_empty() {
            spec.task.spec.pool.clone_from(&self.options.pool);
        }
        if self.schedules.iter().any(|other| other.name == spec.name) {
            let text = format!("schedule {:?} is declared already; give it a name", spec.name);
            return Err(Error::new(ErrorKind::InvalidOption, text));
        }
        self.handlers.schedules.push(spec.name.clone());
        // An error is reported when the schedule is put.
        if let Ok(mut request) = write_schedule(&spec, self.options.codec.as_ref()) {
            request.kind_defaults = Some(spec.task.spec.asks_for_kind_defaults());
            self.handlers.schedule_declarations.push(request);
        }
        self.schedules.push(spec);
        Ok(self)
    }

    /// Listens for probes, which the worker answers while it runs: `/healthz` with 200, and `/readyz`
    /// with 200 while it [is ready](Self::is_ready) and 503 otherwise. Call it before the start. Returns
    /// the address, or fails with [`ErrorKind::InvalidOption`] if it cannot listen there.
    pub fn serve_health(&mut self, address: impl ToSocketAddrs) -> Result<SocketAddr> {
        self.require_stopped("serve_health")?;
        let listen = || {
            let listener = std::net::TcpListener::bind(address)?;
            listener.set_nonblocking(true)?;
            std::io::Result::Ok((listener.local_addr()?, listener))
        };
        let (address, listener) = listen().map_err(|error| {
            let text = format!("cannot listen for probes: {error}");
            Error::new(ErrorKind::InvalidOption, text).caused_by(error)
        })?;
        self.health = Some(listener);
        Ok(address)
    }

    // --- life --------------------------------------------------------------------------------------

    fn running(&self) -> MutexGuard<'_, Option<Running>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn current(&self) -> Option<Running> {
        self.running().clone().filter(|running| !running.is_over())
    }

    /// The last run, even if it is over.
    fn latest(&self) -> Result<Running> {
        let running = self.running().clone();
        running.ok_or_else(|| Error::new(ErrorKind::Closed, "the worker is not running"))
    }

    fn require_stopped(&self, call: &str) -> Result<()> {
        let text = format!("{call}: the worker was started already");
        self.current().map_or(Ok(()), |_| Err(Error::new(ErrorKind::Closed, text)))
    }

    /// True while this worker receives work: connected, accepted, neither side stopping.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.current().is_some_and(|running| running.state.borrow().takes_work())
    }

    /// Starts the worker; returns at once, connects in the background. Call it inside the tokio
    /// runtime that is to run the handlers.
    pub fn start(&self) -> Result<()> {
        let runtime = Handle::try_current().map_err(|error| {
            Error::new(ErrorKind::InvalidOption, "a worker starts inside a tokio runtime")
                .caused_by(error)
        })?;
        if self.handlers.is_empty() {
            return Err(Error::new(ErrorKind::InvalidOption, "the worker has no handler"));
        }
        let mut running = self.running();
        if running.as_ref().is_some_and(|present| !present.is_over()) {
            return Err(Error::new(ErrorKind::Closed, "the worker was started already"));
        }
        *running = Some(self.spawn_run(runtime)?);
        Ok(())
    }

    fn spawn_run(&self, runtime: Handle) -> Result<Running> {
        let (commands, orders) = mpsc::unbounded_channel();
        let lacks_schedules = !self.schedules.is_empty();
        let (state_sender, state) = watch::channel(State { lacks_schedules, ..State::default() });
        let guard = RuntimeGuard(commands.clone());
        let failed = |error: std::io::Error| {
            Error::new(ErrorKind::Internal, "cannot start the worker's thread").caused_by(error)
        };
        let health = self.health.as_ref().map(std::net::TcpListener::try_clone);
        let health = health.transpose().map_err(failed)?;
        let own = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let own = own.map_err(failed)?;
        let (options, connect) = (Arc::clone(&self.options), self.connect.clone());
        // These tasks end with the runtime, when the worker's thread does.
        if let Some(listener) = health {
            own.spawn(health::serve(listener, state.clone()));
        }
        if lacks_schedules {
            let (declared, options) = (self.schedules.clone(), Arc::clone(&options));
            own.spawn(schedules::declare(
                declared,
                options,
                state_sender.clone(),
                commands.clone(),
            ));
        }
        let (mut handlers, end, prefetch) = (self.handlers.clone(), state.clone(), self.prefetch);
        handlers.definitions.retain(|_| self.declares_kinds);
        let leftovers = self.leftovers.clone();
        runtime.spawn(guard.keep_until_over(end));
        std::thread::Builder::new()
            .name("cronoq-worker".to_owned())
            .spawn(move || {
                own.block_on(async move {
                    WorkerRun::new(
                        options,
                        connect,
                        prefetch,
                        handlers,
                        runtime,
                        orders,
                        state_sender,
                    )
                    .run(leftovers)
                    .await;
                });
            })
            .map_err(failed)?;
        Ok(Running { commands, state })
    }

    /// Waits until the worker receives work. Fails with [`ErrorKind::GaveUp`] if it never will.
    pub async fn wait_ready(&self) -> Result<()> {
        let running = self.latest()?;
        let is_decided =
            |state: &State| state.takes_work() || state.failure.is_some() || state.is_over;
        match running.until(is_decided).await {
            Some(state) if state.takes_work() && !running.is_over() => Ok(()),
            Some(State { failure: Some(failure), .. }) => Err(failure),
            _ => Err(Error::new(ErrorKind::Closed, "the worker was stopped")),
        }
    }

    /// Takes no more work, lets handlers finish, reports, disconnects. May be called again, and
    /// returns when all is over, so a handler or hook must spawn it rather than await it.
    ///
    /// It does nothing before the start, as just after spawning [`run`](Self::run); the first run then
    /// logs a warning. Call [`start`](Self::start) and spawn [`ended`](Self::ended) instead.
    pub async fn stop(&self) {
        self.stop_within(self.options.drain_timeout).await;
    }

    /// [`stop`](Self::stop) with another drain timeout; the shortest one wins.
    pub async fn stop_within(&self, drain_timeout: Duration) {
        let running = {
            let running = self.running();
            self.has_early_stop.store(running.is_none(), Ordering::Relaxed);
            running.clone()
        };
        if let Some(running) = running {
            running.order(Command::Stop(drain_timeout));
            running.over().await;
        }
    }

    /// Runs until [`stop`](Self::stop) is called from elsewhere. Fails as [`ended`](Self::ended)
    /// does.
    ///
    /// Dropping the future leaves the worker running, until it is stopped or dropped itself.
    pub async fn run(&self) -> Result<()> {
        self.start()?;
        self.warn_of_early_stop();
        self.ended().await
    }

    /// The run goes on, because a function that restarts a worker also stops it the first time.
    fn warn_of_early_stop(&self) {
        if self.has_early_stop.swap(false, Ordering::Relaxed) {
            let text = "stop() was called before the worker started, and has no effect";
            announce(Severity::Warning, format_args!("{text}; use start() and ended()"));
        }
    }

    /// Waits until a started worker has ended: normally after a stop, or with [`ErrorKind::GaveUp`]
    /// when a server returns a non-retryable error. A panic on the worker's thread, as of a
    /// subscriber that cannot write, is [`ErrorKind::Internal`].
    pub async fn ended(&self) -> Result<()> {
        let running = self.latest()?;
        let state = running.until(|state| state.is_over || state.failure.is_some()).await;
        let Some(state) = state else {
            return Err(Error::new(ErrorKind::Internal, "the worker's thread has panicked"));
        };
        match state.failure {
            Some(failure) => {
                self.stop().await;
                Err(failure)
            }
            None => Ok(()),
        }
    }

    /// Runs until SIGTERM or SIGINT (Ctrl-C on Windows), then drains. A second signal ends the drain;
    /// one after the drain ends the process. Fails as [`run`](Self::run) does.
    ///
    /// If it ends without a signal, both signals stay caught, because tokio cannot tell whether the
    /// program listens too. A program that goes on afterwards should use [`run`](Self::run).
    pub async fn run_forever(&self) -> Result<()> {
        let mut signals = StopSignals::listen().map_err(|error| {
            Error::new(ErrorKind::Internal, "cannot listen for signals").caused_by(error)
        })?;
        self.start()?;
        self.warn_of_early_stop();
        let running = self.latest()?;
        let mut drain_timeout = self.options.drain_timeout;
        let ended = self.ended();
        tokio::pin!(ended);
        loop {
            tokio::select! {
                outcome = &mut ended => return outcome,
                () = signals.next() => {}
            }
            running.order(Command::Stop(drain_timeout));
            drain_timeout = Duration::ZERO;
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if let Some(running) = self.running().take() {
            running.order(Command::Abandon);
        }
    }
}

/// Tells the worker's thread when the runtime that runs its handlers is gone.
struct RuntimeGuard(mpsc::UnboundedSender<Command>);

impl RuntimeGuard {
    async fn keep_until_over(self, mut state: watch::Receiver<State>) {
        // An error means that the worker's thread has ended, which is over as well.
        let _ = state.wait_for(|state| state.is_over).await;
    }
}

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        // No runtime is left for handlers; a stopped worker ignores the command.
        let _ = self.0.send(Command::Abandon);
    }
}

/// Host and process id: tells workers apart in listings.
fn default_name() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").ok();
    let host = host.or_else(|| std::env::var("HOSTNAME").ok()).unwrap_or_default();
    let host = if host.trim().is_empty() { "worker" } else { host.trim() };
    format!("{host}:{}", std::process::id())
}

#[cfg(test)]
mod tests;
