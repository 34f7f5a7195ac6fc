//! Opens gRPC connections and maps their failures to errors.
//!
//! Rules a change must keep: each dial makes one connection, which is never made again by itself,
//! so that certificate files are read for each (RR-20) and the caller's backoff is the only one
//! (RR-08); a token travels in call metadata only; whatever breaks a connection is UNAVAILABLE.

use std::collections::BTreeMap;
use std::error::Error as StdError;
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::{BoxFuture, Shared};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use hyper_util::rt::TokioIo;
use prost::Message as _;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, lookup_host};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Notify;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::{AsciiMetadataValue, KeyAndValueRef, MetadataMap};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_types::pb;

use crate::errors::{Error, ErrorReason, Result};
use crate::outage::{NO_ANSWER_YET, OutageLog, SLOW_CONNECT, if_slow};
use crate::transport::causes::{BoxError, root_text};
use crate::transport::certificates::{CertificateCheck, modified_times, tls_config};
use crate::transport::endpoint::Endpoint;
use crate::transport::options::ConnectOptions;
use crate::transport::proxy::is_unrouted;

pub(crate) const SHARD_ENDPOINT_KEY: &str = "cronoq-shard-endpoint";
const METADATA_PREFIX: &str = "cronoq-";
pub(crate) const ERROR_DOMAIN: &str = "cronoq";
const ERROR_INFO_TYPE: &str = "google.rpc.ErrorInfo";
/// Bytes that one stream may hold unread.
const STREAM_WINDOW: u32 = 4 * 1024 * 1024;
/// Unread bytes count against this too, and no answer arrives once they fill it. Stays below
/// HTTP/2's limit of 2^31 - 1.
const CONNECTION_WINDOW: u32 = 511 * STREAM_WINDOW;
/// The head start of each address of a name over the next, as RFC 8305 recommends.
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);

// --- dialling --------------------------------------------------------------------------------------

/// Makes one connection, within `connect_timeout` (RR-08).
///
/// There is a connection once the peer has said something: a listener that takes connections and
/// never speaks counts as unreachable.
pub(crate) async fn dial(options: &ConnectOptions, endpoint: &Endpoint) -> Result<Channel> {
    match tokio::time::timeout(options.connect_timeout, connect(options, endpoint)).await {
        Ok(Ok(channel)) => Ok(channel),
        Ok(Err(error)) => Err(unreachable(endpoint, &root_text(error.as_ref())).caused_by(error)),
        Err(_) => Err(unreachable(endpoint, "no answer in time")),
    }
}

/// Dials for a client, which cannot repeat every call that may have been sent.
///
/// A balancer without a server still answers the TLS handshake, so there a health call goes first.
async fn dial_confirmed(options: &ConnectOptions) -> Result<Channel> {
    let channel = dial(options, &options.endpoint).await?;
    if options.endpoint.is_encrypted { confirm(channel, options).await } else { Ok(channel) }
}

/// Any answer will do, also a refusal.
async fn confirm(channel: Channel, options: &ConnectOptions) -> Result<Channel> {
    let check = async {
        let mut client = tonic::client::Grpc::new(channel.clone());
        client.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
        client.unary(Request::new(()), path, tonic_prost::ProstCodec::<(), ()>::default()).await
    };
    match tokio::time::timeout(options.connect_timeout, check).await {
        Ok(Err(status)) if is_broken_connection(&status) => {
            Err(unreachable(&options.endpoint, &root_text(&status)).caused_by(status))
        }
        Ok(_) => Ok(channel),
        Err(_) => Err(unreachable(&options.endpoint, "no answer in time")),
    }
}

fn unreachable(endpoint: &Endpoint, why: &str) -> Error {
    let text = format!("cannot connect to {endpoint}: {why}");
    Error::from_code(Code::Unavailable, None, &text).never_executed()
}

async fn connect(
    options: &ConnectOptions,
    endpoint: &Endpoint,
) -> std::result::Result<Channel, BoxError> {
    let mut made = tonic::transport::Endpoint::from_shared(endpoint.to_string())?
        .user_agent(concat!("cronoq-rust/", env!("CARGO_PKG_VERSION")))?
        .http2_keep_alive_interval(options.keepalive.interval)
        .keep_alive_timeout(options.keepalive.timeout)
        .keep_alive_while_idle(true)
        // Late answers to dropped calls count as errors, and 1024 would close the connection.
        .http2_max_local_error_reset_streams(None)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    if endpoint.is_encrypted {
        made = made.tls_config(tls_config(options.tls.as_ref(), &endpoint.host)?)?;
    }
    let first_byte = Arc::new(FirstByte::default());
    let connector = one_connection(endpoint.clone(), Arc::clone(&first_byte));
    let channel = made.connect_with_connector(tower::service_fn(connector)).await?;
    if !first_byte.received().await {
        return Err(Spent.into());
    }
    Ok(channel)
}

type Connecting = BoxFuture<'static, std::result::Result<TokioIo<FirstByteStream>, BoxError>>;

/// The connection is over, and nothing was sent on it.
#[derive(Debug)]
struct Spent;

impl fmt::Display for Spent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("connection closed")
    }
}

impl StdError for Spent {}

/// The channel when it can take a call. One whose runtime has ended never will again, which the
/// generated clients would call an unknown error of the server's.
pub(crate) async fn usable(mut channel: Channel) -> std::result::Result<Channel, Status> {
    match poll_fn(|context| tower::Service::poll_ready(&mut channel, context)).await {
        Ok(()) => Ok(channel),
        Err(error) => {
            let mut status = Status::unavailable(root_text(&error));
            status.set_source(Arc::new(Spent));
            Err(status)
        }
    }
}

/// A connector that connects once. What would connect again by itself meets an error instead.
fn one_connection(
    endpoint: Endpoint,
    first_byte: Arc<FirstByte>,
) -> impl FnMut(tonic::transport::Uri) -> Connecting + Send {
    let mut is_used = false;
    move |_| {
        let was_used = std::mem::replace(&mut is_used, true);
        let (endpoint, first_byte) = (endpoint.clone(), Arc::clone(&first_byte));
        Box::pin(async move {
            if was_used {
                return Err(Spent.into());
            }
            let addresses = lookup_host((endpoint.host.as_str(), endpoint.port)).await?;
            let socket = connect_any(addresses, TcpStream::connect).await?;
            socket.set_nodelay(true)?;
            Ok(TokioIo::new(FirstByteStream { socket, first_byte: Some(first_byte) }))
        })
    }
}

/// Tries the addresses in random order, or a standby at the first would get every connection. The
/// tries overlap: an address that drops packets would use up the timeout.
pub(super) async fn connect_any<S, F: Future<Output = io::Result<S>>>(
    addresses: impl IntoIterator<Item = SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<S> {
    let mut addresses = Vec::from_iter(addresses);
    addresses.sort_by_cached_key(|_| crate::random::bits());
    let mut tries = FuturesUnordered::new();
    let mut last = Err(io::Error::other("the name has no address"));
    for address in addresses {
        tries.push(connect(address));
        match tokio::time::timeout(NEXT_ADDRESS_AFTER, tries.next()).await {
            Ok(Some(Ok(socket))) => return Ok(socket),
            Ok(Some(failed)) => last = failed,
            Ok(None) | Err(_) => {}
        }
    }
    while last.is_err()
        && let Some(outcome) = tries.next().await
    {
        last = outcome;
    }
    last
}

/// Whether the peer has sent anything.
#[derive(Default)]
struct FirstByte {
    has_come: OnceLock<bool>,
    news: Notify,
}

impl FirstByte {
    fn note(&self, has_come: bool) {
        self.has_come.get_or_init(|| has_come);
        self.news.notify_one();
    }

    /// False if the stream has ended without one.
    async fn received(&self) -> bool {
        loop {
            if let Some(has_come) = self.has_come.get() {
                return *has_come;
            }
            self.news.notified().await;
        }
    }
}

/// A socket that signals the first bytes from its peer, or the end of the stream.
struct FirstByteStream {
    socket: TcpStream,
    first_byte: Option<Arc<FirstByte>>,
}

impl AsyncRead for FirstByteStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.socket).poll_read(context, buffer);
        if polled.is_ready()
            && let Some(first_byte) = self.first_byte.take()
        {
            first_byte.note(buffer.filled().len() > before);
        }
        polled
    }
}

impl AsyncWrite for FirstByteStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }
}

// --- metadata --------------------------------------------------------------------------------------

/// The value of the authorization metadata, marked as secret; options have checked the token.
pub(crate) fn bearer(token: &str) -> Option<AsciiMetadataValue> {
    let mut value = AsciiMetadataValue::try_from(format!("Bearer {token}")).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// A request with the caller's credential.
pub(crate) fn request_of<T>(message: T, credential: Option<&AsciiMetadataValue>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(credential) = credential {
        request.metadata_mut().insert("authorization", credential.clone());
    }
    request
}

// --- failures --------------------------------------------------------------------------------------

/// True when a status was made here, since the connection broke, and not by the server.
pub(crate) fn is_broken_connection(status: &Status) -> bool {
    status.source().is_some()
}

/// The error for a call that failed, with what the server said in its metadata.
pub(crate) fn call_error(status: &Status, initial: Option<&MetadataMap>) -> Error {
    if is_broken_connection(status) {
        let text = format!("the connection broke: {}", root_text(status));
        let error = Error::from_code(Code::Unavailable, None, &text);
        let error = if was_never_sent(status) { error.never_executed() } else { error };
        return error.caused_by(status.clone());
    }
    let (reason, mut details) = match pb::Status::decode(status.details()) {
        Ok(carried) => error_info_of(&carried),
        Err(_) => (None, BTreeMap::new()),
    };
    for metadata in initial.into_iter().chain([status.metadata()]) {
        details.extend(cronoq_metadata(metadata));
    }
    // gRPC rejects an oversized message before the server can give a reason. Retrying cannot help.
    let is_too_large =
        status.code() == Code::ResourceExhausted && status.message().contains("larger than max");
    let reason = reason.or(is_too_large.then_some(ErrorReason::TooLarge));
    let error = Error::from_code(status.code(), reason, status.message()).with_details(details);
    let error = if is_unrouted(status) { error.never_executed() } else { error };
    error.caused_by(status.clone())
}

fn cronoq_metadata(metadata: &MetadataMap) -> impl Iterator<Item = (String, String)> + '_ {
    metadata.iter().filter_map(|pair| match pair {
        KeyAndValueRef::Ascii(key, value) if key.as_str().starts_with(METADATA_PREFIX) => {
            Some((key.to_string(), String::from_utf8_lossy(value.as_encoded_bytes()).into_owned()))
        }
        _ => None,
    })
}

/// Reason and details of a google.rpc.Status; none when it carries none of ours.
fn error_info_of(status: &pb::Status) -> (Option<ErrorReason>, BTreeMap<String, String>) {
    let infos = status.details.iter().filter(|any| any.type_url.ends_with(ERROR_INFO_TYPE));
    let found = infos
        .filter_map(|any| pb::ErrorInfo::decode(any.value.as_slice()).ok())
        .find(|info| info.domain == ERROR_DOMAIN);
    match found {
        Some(info) => (ErrorReason::from_wire(&info.reason), info.metadata.into_iter().collect()),
        None => (None, BTreeMap::new()),
    }
}

/// The error for a status that travels inside a message. `place` is where in the request the server
/// says the fault is, such as `tasks[3].`; it is left out, since the caller knows of one task only.
pub(crate) fn status_error(status: &pb::Status, place: &str) -> Error {
    let (reason, mut details) = error_info_of(status);
    let strip = |text: &str| text.strip_prefix(place).unwrap_or(text).to_owned();
    if !place.is_empty() {
        details.remove("index");
        for text in details.values_mut() {
            *text = strip(text);
        }
    }
    Error::from_code(Code::from(status.code), reason, &strip(&status.message)).with_details(details)
}

/// True when the call certainly did not leave this process, or was refused before it was begun.
fn was_never_sent(status: &Status) -> bool {
    let mut cause: Option<&(dyn StdError + 'static)> = status.source();
    while let Some(error) = cause {
        let is_unsent = error
            .downcast_ref::<hyper::Error>()
            .is_some_and(|error| error.is_canceled() || error.is_closed())
            || error.is::<Spent>()
            || error.downcast_ref::<h2::Error>().is_some_and(is_unprocessed);
        if is_unsent {
            return true;
        }
        cause = error.source();
    }
    false
}

/// h2 fails a stream with the peer's GOAWAY only if its id is above the last one that the peer
/// processes. That happens when a server closes an idle connection just as a call begins.
fn is_unprocessed(error: &h2::Error) -> bool {
    (error.is_go_away() && error.is_remote()) || error.reason() == Some(h2::Reason::REFUSED_STREAM)
}

// --- a client's connection -------------------------------------------------------------------------

/// A connection of a client, told apart from those before and after it.
#[derive(Clone)]
pub(crate) struct Live {
    pub(crate) channel: Channel,
    number: u64,
    made_at: Instant,
}

impl Live {
    /// A connection that breaks this early was never usable: a proxy without a backend, or a refused
    /// client certificate.
    pub(crate) fn is_new(&self) -> bool {
        self.made_at.elapsed() < SLOW_CONNECT
    }
}

/// A connection that is younger is kept when its server says that another leads, which bounds how often
/// a client connects.
const LEAVE_AFTER: Duration = Duration::from_millis(100);

type Dialling = Shared<BoxFuture<'static, Result<Live>>>;

/// A client's connection to its server, opened on demand and reopened when it breaks.
pub(crate) struct Connection {
    options: ConnectOptions,
    pub(crate) credential: Option<AsciiMetadataValue>,
    state: Mutex<ConnectionState>,
    outage: OutageLog,
}

#[derive(Default)]
struct ConnectionState {
    live: Option<Live>,
    dialling: Option<Dialling>,
    certificates: Vec<Option<SystemTime>>,
    check: CertificateCheck,
    number: u64,
}

impl Connection {
    pub(crate) fn new(options: ConnectOptions) -> Self {
        let credential = options.token.as_deref().and_then(bearer);
        Self { options, credential, state: Mutex::default(), outage: OutageLog::default() }
    }

    pub(crate) fn log_failure(&self, cause: &str) {
        self.outage.failed(&self.options.endpoint, cause);
    }

    pub(crate) fn log_connected(&self) {
        self.outage.connected(&self.options.endpoint);
    }

    fn state(&self) -> MutexGuard<'_, ConnectionState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The connection for a call that begins now. Calls that need a new one share the dial.
    pub(crate) async fn live(self: &Arc<Self>) -> Result<Live> {
        if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
            // Between two `block_on`, nobody reads the socket, where the server's close may lie.
            // One turn polls it, and the next lets the connection's task see that.
            tokio::task::yield_now().await;
            tokio::task::yield_now().await;
        }
        let dialling = {
            let mut state = self.state();
            let certificates = modified_times(&self.options);
            if state.certificates != certificates
                && (state.live.is_none() || state.check.passes(&self.options))
            {
                // Calls under way go on there; it closes when the last one has ended.
                state.live = None;
                state.dialling = None;
                state.certificates = certificates;
            }
            if let Some(live) = &state.live {
                return Ok(live.clone());
            }
            if let Some(dialling) = &state.dialling {
                dialling.clone()
            } else {
                state.number += 1;
                let dialling = self.begin_dial(state.number);
                state.dialling = Some(dialling.clone());
                dialling
            }
        };
        dialling.await
    }

    fn begin_dial(self: &Arc<Self>, number: u64) -> Dialling {
        let connection = Arc::clone(self);
        // Spawned, so that it ends with its runtime; polling it from another runtime would panic.
        let task = tokio::spawn(async move {
            let dialling = dial_confirmed(&connection.options);
            let dialled = if_slow(dialling, SLOW_CONNECT, || connection.log_failure(NO_ANSWER_YET))
                .await
                .inspect_err(|error| connection.log_failure(error.message()));
            let live = dialled.map(|channel| Live { channel, number, made_at: Instant::now() });
            let mut state = connection.state();
            // A dial that was overtaken, since certificates changed meanwhile, serves its callers only.
            if state.number == number && state.dialling.take().is_some() {
                state.live = live.as_ref().ok().cloned();
            }
            live
        });
        let connection = Arc::clone(self);
        let dialling = async move {
            if let Ok(live) = task.await {
                return live;
            }
            let mut state = connection.state();
            if state.number == number {
                state.dialling = None;
            }
            Err(unreachable(&connection.options.endpoint, "the runtime has ended"))
        };
        dialling.boxed().shared()
    }

    /// Gives up a connection that broke; the next call makes another.
    pub(crate) fn broke(&self, broken: &Live) {
        let mut state = self.state();
        if state.live.as_ref().is_some_and(|live| live.number == broken.number) {
            state.live = None;
        }
    }

    /// Gives up a connection whose server does not lead: another one at the same address may.
    pub(crate) fn leave(&self, standby: &Live) {
        if standby.made_at.elapsed() >= LEAVE_AFTER {
            self.broke(standby);
        }
    }

    pub(crate) fn close(&self) {
        let mut state = self.state();
        state.live = None;
        state.dialling = None;
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("endpoint", &self.options.endpoint)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::options::{ClientOptions, TlsOptions};

    /// A balancer without a server closes at once, or after the greeting that stands in for TLS here.
    #[tokio::test]
    async fn a_peer_that_closes_before_any_answer_was_not_reached() {
        use tokio::io::AsyncWriteExt;

        let options_for = |endpoint| {
            ConnectOptions::of_client(&ClientOptions { endpoint, ..Default::default() }).unwrap()
        };
        for greeting in [&[][..], &[0, 0, 0, 4, 0, 0, 0, 0, 0]] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let options = options_for(listener.local_addr().unwrap().to_string());
            let close = async { listener.accept().await.unwrap().0.write_all(greeting).await };
            let reach = async {
                let channel = dial(&options, &options.endpoint).await?;
                assert_ne!(greeting, b"");
                confirm(channel, &options).await
            };
            let error = tokio::join!(close, reach).1.unwrap_err();
            assert!(error.message().starts_with("cannot connect"), "{error}");
        }
        let server = crate::scripted::ScriptedServer::start().await;
        let options = options_for(server.endpoint());
        confirm(dial(&options, &options.endpoint).await.unwrap(), &options).await.unwrap();
    }

    /// During a rotation a file can be missing, or the key can be that of another certificate.
    #[tokio::test]
    async fn a_connection_outlasts_unusable_certificate_files() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../sdk-python/tests/certs");
        let file = |name| Some(folder.join(name));
        let server = crate::scripted::ScriptedServer::start().await;
        for (key, is_kept) in [("server.key", true), ("none.key", true), ("client.key", false)] {
            let given = ClientOptions { endpoint: server.endpoint(), ..Default::default() };
            let mut options = ConnectOptions::of_client(&given).unwrap();
            options.tls =
                Some(TlsOptions { ca: file("ca.pem"), cert: file("client.pem"), key: file(key) });
            let connection = Arc::new(Connection::new(options));
            let first = connection.live().await.unwrap().number;
            connection.state().certificates.clear(); // As if the files had changed.
            assert_eq!(connection.live().await.unwrap().number == first, is_kept, "{key}");
        }
    }

    /// The connection is kept until the second certificate is complete.
    #[tokio::test]
    async fn each_cut_of_a_bundle_is_warned_of_once() {
        let certs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../sdk-python/tests/certs");
        let pem = std::fs::read_to_string(certs.join("ca.pem")).unwrap();
        let own = std::env::temp_dir().join(format!("cronoq-bundle-{}", std::process::id()));
        std::fs::create_dir_all(&own).unwrap();
        let (ca, log) = (own.join("ca.pem"), own.join("log"));
        let subscriber =
            tracing_subscriber::fmt().with_writer(std::fs::File::create(&log).unwrap());
        // With only one subscriber, a test on another thread could disable the shared call site.
        let _second = tracing::Dispatch::new(tracing_subscriber::registry());
        let _default = tracing::subscriber::set_default(subscriber.finish());
        let server = crate::scripted::ScriptedServer::start().await;
        let given = ClientOptions { endpoint: server.endpoint(), ..Default::default() };
        let mut options = ConnectOptions::of_client(&given).unwrap();
        options.tls = Some(TlsOptions { ca: Some(ca.clone()), ..Default::default() });
        let connection = Arc::new(Connection::new(options));
        let first = connection.live().await.unwrap().number;
        let is_kept_with = async |text: &str| {
            std::fs::write(&ca, text).unwrap();
            // Writes in one tick of the file system's clock.
            let file = std::fs::File::options().write(true).open(&ca).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
            connection.live().await.unwrap().number == first
        };
        for cut in [200, 200, 3, 20, pem.len() - 3] {
            assert!(is_kept_with(&format!("{pem}{}", &pem[..cut])).await, "{cut}");
        }
        assert!(is_kept_with("# A comment\n").await);
        assert!(!is_kept_with(&format!("{pem}{pem}---\n# A comment").replace('\n', "\r\n")).await);
        assert_eq!(std::fs::read_to_string(log).unwrap().matches("ca.pem").count(), 5);
        std::fs::remove_dir_all(own).unwrap();
    }
}
