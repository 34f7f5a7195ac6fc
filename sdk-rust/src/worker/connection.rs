//! Runs a session over gRPC streams, following the reconnect policy.
//!
//! It is in one state at a time: waiting, opening, reading, or closed. Each stream has a
//! connection of its own (RR-08, RR-09).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{BoxFuture, pending};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};

use crate::clock::{Moment, end_of};
use crate::errors::{Error, ErrorReason};
use crate::proto;
use crate::proto::server_message::Message as FromServer;
use crate::transport::calls::clients;
use crate::transport::connection::{
    SHARD_ENDPOINT_KEY, bearer, call_error, dial, is_broken_connection, request_of,
};
use crate::transport::endpoint::Endpoint;
use crate::transport::options::ConnectOptions;
use crate::worker::fetch::{Fetcher, Route};
use crate::worker::reconnect::Event;
use crate::worker::session::SendQueue;
use crate::worker::silence::SilenceWatchdog;

/// RR-08: the wait for `Registered` doubles after each expiry, so that a slow server gets through.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(20);
const REGISTER_TIMEOUT_MAX: Duration = Duration::from_secs(320);

/// An event of the connection's current state.
pub(crate) enum ConnectionEvent {
    /// The wait is over.
    Elapsed,
    /// The server sent a message.
    Message(Box<proto::ServerMessage>),
    /// The stream ended, or there was no connection.
    Ended(Event),
}

enum State {
    Waiting(Moment),
    Opening(BoxFuture<'static, Opened>),
    Open(Box<Stream>),
    Over,
}

type Opened = std::result::Result<(Channel, Response<Streaming<proto::ServerMessage>>), Failed>;

enum Failed {
    Unreachable(Error),
    Refused(Status),
}

struct Stream {
    inbound: Streaming<proto::ServerMessage>,
    initial: MetadataMap,
    watchdog: SilenceWatchdog,
}

impl Stream {
    /// The result of the next read, or `None` at the silence timeout.
    async fn read(&mut self) -> Option<Result<Option<proto::ServerMessage>, Status>> {
        let read = tokio::select! {
            biased;
            read = self.inbound.message() => read,
            () = self.watchdog.expired() => return None,
        };
        if let Ok(Some(message)) = &read {
            self.watchdog.received(message.silence_timeout_ms);
        }
        Some(read)
    }
}

/// One worker's connection to its servers.
pub(crate) struct WorkerConnection {
    options: ConnectOptions,
    epoch: Instant,
    state: State,
    endpoint: Endpoint,
    credential: Option<AsciiMetadataValue>,
    send_queue: Option<SendQueue>,
    /// Keeps a silent stream open until the resume. Dropping it would half-close the stream, and a
    /// server that still reads it would fail the running attempts.
    silent_queue: Option<SendQueue>,
    fetcher: Arc<Fetcher>,
    has_dialed: Arc<AtomicBool>,
    was_too_large: bool,
    register_timeout: Duration,
    /// Set while a stream awaits `Registered`.
    register_by: Option<Instant>,
}

impl WorkerConnection {
    pub(crate) fn new(options: ConnectOptions, epoch: Instant, fetcher: Arc<Fetcher>) -> Self {
        let endpoint = options.endpoint.clone();
        Self {
            options,
            epoch,
            state: State::Over,
            endpoint,
            credential: None,
            send_queue: None,
            silent_queue: None,
            fetcher,
            has_dialed: Arc::default(),
            was_too_large: false,
            register_timeout: REGISTER_TIMEOUT,
            register_by: None,
        }
    }

    /// Where the present or last stream is.
    pub(crate) fn endpoint(&self) -> String {
        self.endpoint.to_string()
    }

    pub(crate) fn is_open(&self) -> bool {
        matches!(self.state, State::Open(_))
    }

    /// True while a stream is open or being opened.
    pub(crate) fn is_active(&self) -> bool {
        matches!(self.state, State::Opening(_) | State::Open(_))
    }

    /// True when no stream will come unless one is opened.
    pub(crate) fn is_over(&self) -> bool {
        matches!(self.state, State::Over)
    }

    /// Whether the present or last stream got a connection, so that its Register may have arrived.
    pub(crate) fn has_dialed(&self) -> bool {
        self.has_dialed.load(Ordering::Relaxed)
    }

    /// Whether the last stream ended as one does after a message beyond the server's limit.
    pub(crate) fn take_too_large(&mut self) -> bool {
        std::mem::take(&mut self.was_too_large)
    }

    /// Where a session writes to.
    pub(crate) fn send_queue(&self) -> Option<SendQueue> {
        self.send_queue.clone()
    }

    /// Does nothing until then.
    pub(crate) fn wait(&mut self, until: Moment) {
        self.state = State::Waiting(until);
    }

    /// Ends a pending `wait`.
    pub(crate) fn end_wait(&mut self) {
        if let State::Waiting(until) = &mut self.state {
            *until = Moment::ZERO;
        }
    }

    /// Begins a stream on a fresh connection, with `first` as its first message.
    pub(crate) fn open(
        &mut self,
        endpoint: Endpoint,
        may_send_token: bool,
        first: proto::WorkerMessage,
    ) {
        let token = self.options.token.as_deref().filter(|_| may_send_token);
        let credential = token.and_then(bearer);
        let (send_queue, messages) = mpsc::unbounded_channel();
        // The receiver is at hand, so this cannot fail.
        let _ = send_queue.send(first);
        self.send_queue = Some(send_queue);
        self.endpoint = endpoint.clone();
        self.credential.clone_from(&credential);
        let options = self.options.clone();
        let timeout = options.connect_timeout.saturating_add(self.register_timeout);
        self.register_by = Some(end_of(timeout));
        self.has_dialed = Arc::default();
        let has_dialed = Arc::clone(&self.has_dialed);
        self.state = State::Opening(Box::pin(async move {
            let channel = dial(&options, &endpoint).await.map_err(Failed::Unreachable)?;
            has_dialed.store(true, Ordering::Relaxed);
            let request = request_of(UnboundedReceiverStream::new(messages), credential.as_ref());
            let answer = clients::workers(channel.clone()).work(request).await;
            Ok((channel, answer.map_err(Failed::Refused)?))
        }));
    }

    /// Ends this side of the stream; the server ends the other (WP-44).
    pub(crate) fn half_close(&mut self) {
        if let Some(send_queue) = self.send_queue.take()
            && self.register_by.is_some()
        {
            // A slow server must not take this end for a break.
            let none = proto::worker_message::Message::SetSlots(proto::SetSlots { slots: 0 });
            let _ = send_queue.send(proto::WorkerMessage { message: Some(none) });
        }
    }

    /// Ends everything now.
    pub(crate) fn abandon(&mut self) {
        self.silent_queue = None;
        self.leave();
    }

    fn leave(&mut self) {
        self.state = State::Over;
        self.send_queue = None;
        self.register_by = None;
        self.fetcher.set(None);
    }

    /// Waits for what comes next. The future may be dropped and called for again.
    pub(crate) async fn next(&mut self) -> ConnectionEvent {
        let Some(deadline) = self.register_by else { return self.next_event().await };
        let Ok(event) = tokio::time::timeout_at(deadline, self.next_event()).await else {
            self.register_timeout = (2 * self.register_timeout).min(REGISTER_TIMEOUT_MAX);
            self.leave();
            let (code, message) = (Code::Unavailable, "no answer in time".to_owned());
            return ConnectionEvent::Ended(Event::Ended { code, not_leader: false, message });
        };
        if let ConnectionEvent::Message(message) = &event
            && matches!(message.message, Some(FromServer::Registered(_)))
        {
            (self.register_by, self.register_timeout) = (None, REGISTER_TIMEOUT);
            self.silent_queue = None;
        }
        event
    }

    async fn next_event(&mut self) -> ConnectionEvent {
        loop {
            let event = match &mut self.state {
                State::Waiting(until) => {
                    tokio::time::sleep_until(self.epoch + *until).await;
                    return ConnectionEvent::Elapsed;
                }
                State::Over => pending().await,
                State::Opening(opening) => match opening.await {
                    Ok((channel, answer)) => {
                        let (initial, inbound, _) = answer.into_parts();
                        let options = ConnectOptions {
                            endpoint: self.endpoint.clone(),
                            ..self.options.clone()
                        };
                        self.fetcher.set(Some(Route::new(
                            channel,
                            self.credential.clone(),
                            options,
                        )));
                        let watchdog = SilenceWatchdog::new();
                        self.state = State::Open(Box::new(Stream { inbound, initial, watchdog }));
                        continue;
                    }
                    Err(Failed::Unreachable(error)) => Event::Ended {
                        code: Code::Unavailable,
                        not_leader: false,
                        message: error.to_string(),
                    },
                    Err(Failed::Refused(status)) => {
                        self.was_too_large = may_be_too_large(&status);
                        event_of(&status, None)
                    }
                },
                State::Open(stream) => match stream.read().await {
                    None => {
                        self.silent_queue = self.send_queue.take();
                        let message = "the server went silent".to_owned();
                        Event::Ended { code: Code::Unavailable, not_leader: false, message }
                    }
                    Some(Ok(Some(message))) => return ConnectionEvent::Message(Box::new(message)),
                    Some(Ok(None)) => Event::Ended {
                        code: Code::Ok,
                        not_leader: false,
                        message: "the server ended the stream".to_owned(),
                    },
                    Some(Err(status)) => {
                        self.was_too_large = may_be_too_large(&status);
                        event_of(&status, Some(&stream.initial))
                    }
                },
            };
            self.leave();
            return ConnectionEvent::Ended(event);
        }
    }
}

fn may_be_too_large(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted
        && !is_broken_connection(status)
        && matches!(call_error(status, None).reason(), None | Some(ErrorReason::TooLarge))
}

/// What the end of a stream means. The endpoint of a redirect may come with either metadata.
fn event_of(status: &Status, initial: Option<&MetadataMap>) -> Event {
    let error = call_error(status, initial);
    let code = if is_broken_connection(status) { Code::Unavailable } else { status.code() };
    match error.details().get(SHARD_ENDPOINT_KEY) {
        Some(endpoint) if code == Code::FailedPrecondition => {
            Event::Redirected { endpoint: endpoint.clone() }
        }
        _ => Event::Ended {
            code,
            not_leader: error.reason() == Some(ErrorReason::NotLeader),
            message: error.message().to_owned(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::WorkerOptions;
    use crate::proto::worker_message::Message as FromWorker;
    use crate::scripted::{ScriptedServer, soon};

    /// A proxy answers keepalive pings itself, so nothing else would end the stream.
    #[tokio::test]
    async fn only_a_stream_without_registered_expires() {
        let mut server = ScriptedServer::start().await;
        let mut options = WorkerOptions { endpoint: server.endpoint(), ..Default::default() };
        options.keepalive.interval = Duration::from_secs(3600);
        let options = ConnectOptions::of_worker(&options).unwrap();
        let mut connection = WorkerConnection::new(options, Instant::now(), Arc::default());
        // The deadline doubles after an expiry, and starts over after an answer.
        for (is_answered, wait_s, expires) in
            [(false, 26, true), (false, 26, false), (true, 99, false), (false, 26, true)]
        {
            let message = Some(FromWorker::Register(proto::Register::default()));
            connection.open(connection.endpoint.clone(), true, proto::WorkerMessage { message });
            let stream = tokio::select! {
                stream = server.stream() => stream,
                _ = connection.next() => panic!("the stream did not open"),
            };
            if is_answered {
                stream.accept();
                soon(connection.next()).await;
            }
            tokio::time::pause();
            let event = tokio::time::timeout(Duration::from_secs(wait_s), connection.next()).await;
            tokio::time::resume();
            assert_eq!(matches!(event, Ok(ConnectionEvent::Ended(_))), expires);
        }
    }
}
