//! The calls that a worker makes beside its stream.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::JoinSet;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::attempt::running::{JournalBatch, Journals, RunningAttempt};
use crate::errors::{Error, Result};
use crate::proto;
use crate::transport::calls::clients;
use crate::transport::connection::{call_error, dial, request_of};
use crate::transport::options::ConnectOptions;

const JOURNALS_PER_CALL: usize = 100;
/// More could share a slow link until all of them time out.
const OUTPUTS_AT_ONCE: usize = 16;
/// For all tries together (WP-50).
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(20);
/// It doubles after each expiry, since on a slow link all journals would time out together again.
const JOURNAL_DOUBLINGS_MAX: u32 = 4;
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Pauses between tries of a fetch, about 20 s together.
const FETCH_PAUSES_MS: [u64; 10] = [50, 100, 200, 400, 800, 1600, 3000, 5000, 5000, 5000];

/// The last pause repeats until they outlast the lease, and so any outage that it survives.
fn pauses_for(ttl: Duration) -> impl Iterator<Item = Duration> {
    let pauses = FETCH_PAUSES_MS.map(Duration::from_millis);
    let [earlier @ .., last] = pauses; // No try follows the final pause.
    let repeats = ttl.saturating_sub(earlier.iter().sum()).as_millis().div_ceil(last.as_millis());
    pauses.into_iter().chain((0..repeats).map(move |_| last))
}

pub(crate) fn batch_journals(runs: &[Arc<RunningAttempt>]) {
    let runs: Vec<_> = runs
        .iter()
        .filter(|run| run.message.journal > 0 && run.message.entries.is_empty())
        .collect();
    for group in runs.chunks(JOURNALS_PER_CALL).filter(|group| group.len() > 1) {
        let leases = group.iter().map(|run| run.lease()).collect();
        let batch = Arc::new(JournalBatch { leases, found: OnceCell::new() });
        for run in group {
            run.journal_batch.get_or_init(|| Arc::clone(&batch));
        }
    }
}

type FetchChannel = (Channel, Option<AsciiMetadataValue>);

/// The connection for fetches: at first that of the stream. After a GOAWAY, which a proxy sends
/// when it reloads, that one keeps the stream but takes no new calls.
pub(crate) struct Route {
    channel: Mutex<Channel>,
    credential: Option<AsciiMetadataValue>,
    options: ConnectOptions,
    /// The worker's own runtime, which handlers cannot block.
    runtime: Handle,
    is_dialling: AtomicBool,
}

impl Route {
    pub(crate) fn new(
        channel: Channel,
        credential: Option<AsciiMetadataValue>,
        options: ConnectOptions,
    ) -> Arc<Self> {
        let (channel, runtime) = (Mutex::new(channel), Handle::current());
        Arc::new(Self { channel, credential, options, runtime, is_dialling: false.into() })
    }

    fn channel(&self) -> MutexGuard<'_, Channel> {
        self.channel.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the connection in the background.
    fn redial(self: Arc<Self>) {
        if self.is_dialling.swap(true, Ordering::AcqRel) {
            return;
        }
        self.runtime.clone().spawn(async move {
            match dial(&self.options, &self.options.endpoint).await {
                Ok(channel) => *self.channel() = channel,
                Err(error) => tracing::debug!(%error, "no connection for fetches"),
            }
            self.is_dialling.store(false, Ordering::Release);
        });
    }
}

/// Fetches parents' outputs and journals from the endpoint of the present stream.
pub(crate) struct Fetcher {
    route: Mutex<Option<Arc<Route>>>,
    doublings: AtomicU32,
    output_turns: Arc<Semaphore>,
}

impl Default for Fetcher {
    fn default() -> Self {
        let output_turns = Arc::new(Semaphore::new(OUTPUTS_AT_ONCE));
        Self { route: Mutex::default(), doublings: AtomicU32::new(0), output_turns }
    }
}

impl Fetcher {
    fn place(&self) -> MutexGuard<'_, Option<Arc<Route>>> {
        self.route.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set(&self, route: Option<Arc<Route>>) {
        *self.place() = route;
    }

    pub(crate) async fn output(
        &self,
        lease: u64,
        ttl: Duration,
        task_id: u64,
    ) -> Result<proto::Output> {
        let once = |(channel, credential): FetchChannel| async move {
            let request = proto::GetOutputRequest { lease, task_id };
            let request = request_of(request, credential.as_ref());
            // A task of its own, since a future that the handler stops polling would keep its turn.
            let (turns, mut call) = (Arc::clone(&self.output_turns), JoinSet::new());
            call.spawn(async move {
                let _turn = turns.acquire().await;
                let mut client = clients::workers(channel);
                tokio::time::timeout(FETCH_TIMEOUT, client.get_output(request)).await
            });
            match call.join_next().await {
                Some(Ok(Ok(answer))) => Ok(answer?.into_inner()),
                _ => Err(Status::unavailable("no answer in time")),
            }
        };
        self.fetch(&format!("the output of task {task_id}"), ttl, once).await
    }

    /// A journal that its batch lacks is fetched alone.
    pub(crate) async fn journal(&self, run: &RunningAttempt) -> Result<Vec<proto::JournalEntry>> {
        if !run.message.entries.is_empty() {
            return Ok(run.message.entries.clone());
        }
        let fetching = async {
            if let Some(entries) = self.batched_journal(run).await {
                return Ok(entries);
            }
            Ok(self.journals(&[run.lease()]).await?.remove(&run.lease()).unwrap_or_default())
        };
        let doublings = self.doublings.load(Ordering::Relaxed);
        let fetched = tokio::time::timeout(JOURNAL_TIMEOUT * (1 << doublings), fetching).await;
        if fetched.is_err() && doublings < JOURNAL_DOUBLINGS_MAX {
            self.doublings.fetch_max(doublings + 1, Ordering::Relaxed);
        }
        fetched.map_err(|_| Error::from_code(Code::Unavailable, None, "no server answered"))?
    }

    async fn batched_journal(&self, run: &RunningAttempt) -> Option<Vec<proto::JournalEntry>> {
        let batch = run.journal_batch.get()?;
        let fetch = || async { Mutex::new(self.journals(&batch.leases).await.unwrap_or_default()) };
        batch.found.get_or_init(fetch).await.lock().ok()?.remove(&run.lease())
    }

    async fn journals(&self, leases: &[u64]) -> Result<Journals> {
        let once = |(channel, credential): FetchChannel| async move {
            let (lease, other_leases) = (leases[0], leases[1..].to_vec());
            let request = proto::GetJournalRequest { lease, other_leases };
            let request = request_of(request, credential.as_ref());
            let mut parts = clients::workers(channel).get_journal(request).await?.into_inner();
            let mut found = Journals::new();
            while let Some(part) = parts.message().await? {
                found.entry(lease).or_default().extend(part.entries);
                found.extend(part.others.into_iter().map(|other| (other.lease, other.entries)));
            }
            Ok(found)
        };
        self.fetch("the journal", Duration::ZERO, once).await
    }

    /// Waits out a broken connection.
    async fn fetch<T, Fut: Future<Output = Result<T, Status>>>(
        &self,
        what: &str,
        ttl: Duration,
        once: impl Fn(FetchChannel) -> Fut,
    ) -> Result<T> {
        for pause in pauses_for(ttl) {
            let route = self.place().clone();
            if let Some(route) = route {
                let way = (route.channel().clone(), route.credential.clone());
                match once(way).await {
                    Ok(answer) => return Ok(answer),
                    Err(status) => {
                        let error = call_error(&status, None);
                        if !error.is_unavailable() {
                            return Err(error);
                        }
                        tracing::debug!(what, %error, "fetch failed");
                        if error.executed() == Some(false) {
                            route.redial();
                        }
                    }
                }
            }
            tokio::time::sleep(pause).await;
        }
        let text = format!("no server answered for {what}");
        Err(Error::from_code(Code::Unavailable, None, &text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::ClientOptions;
    use crate::scripted::{ScriptedServer, lease_of, many, soon};

    async fn fetcher_at(endpoint: String) -> Fetcher {
        let options =
            ConnectOptions::of_client(&ClientOptions { endpoint, ..Default::default() }).unwrap();
        let channel = dial(&options, &options.endpoint).await.unwrap();
        Fetcher {
            route: Mutex::new(Some(Route::new(channel, None, options))),
            ..Fetcher::default()
        }
    }

    /// A GOAWAY does not end the worker's stream, so no reconnect brings a new connection.
    #[tokio::test]
    async fn a_fetch_replaces_a_connection_that_takes_no_calls() {
        let server = ScriptedServer::start().await;
        server.reply("get_journal", Ok(many(vec![proto::Journal::default()], None)));
        let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let going_away = async {
            let mut first = h2::server::handshake(proxy.accept().await.unwrap().0).await.unwrap();
            first.graceful_shutdown();
            first.accept().await;
        };
        let (fetcher, ()) =
            tokio::join!(fetcher_at(proxy.local_addr().unwrap().to_string()), going_away);
        let mut upstream = tokio::net::TcpStream::connect(server.address).await.unwrap();
        tokio::spawn(async move {
            tokio::io::copy_bidirectional(&mut proxy.accept().await?.0, &mut upstream).await
        });
        assert!(soon(fetcher.journals(&[1])).await.unwrap().contains_key(&1));
    }

    /// An outage that the lease survives must not use an attempt.
    #[tokio::test(start_paused = true)]
    async fn a_fetch_is_repeated_for_as_long_as_the_lease_lasts() {
        for (ttl_s, expected_s) in [(0, 21), (120, 126)] {
            let start = tokio::time::Instant::now();
            let fetched = Fetcher::default().output(1, Duration::from_secs(ttl_s), 2).await;
            assert!(fetched.unwrap_err().is_unavailable());
            assert_eq!(start.elapsed().as_secs(), expected_s);
        }
    }

    #[tokio::test]
    async fn fetches_that_are_not_polled_give_their_turns_back() {
        let server = ScriptedServer::start().await;
        let fetcher = fetcher_at(server.endpoint()).await;
        let mut begun: Vec<_> =
            (0..=OUTPUTS_AT_ONCE).map(|_| Box::pin(fetcher.output(1, Duration::ZERO, 2))).collect();
        for fetch in &mut begun {
            server.reply("get_output", Ok(proto::Output::default()));
            assert!(futures_util::FutureExt::now_or_never(fetch).is_none());
        }
        soon(begun.pop().unwrap()).await.unwrap();
    }

    #[tokio::test]
    async fn journals_are_fetched_together_and_the_rest_alone() {
        let entries = |task_id| vec![proto::JournalEntry { task_id, ..Default::default() }];
        let server = ScriptedServer::start().await;
        for (lease, others) in
            [(1, vec![proto::LeaseJournal { lease: 2, entries: entries(2) }]), (3, Vec::new())]
        {
            let answer = proto::Journal { entries: entries(lease), others };
            server.reply("get_journal", Ok(many(vec![answer], None)));
        }
        let fetcher = fetcher_at(server.endpoint()).await;
        let runs = [1, 2, 3].map(|id| {
            RunningAttempt::new(
                proto::Lease { journal: 1, ..lease_of(id) },
                Duration::ZERO,
                Duration::ZERO,
            )
        });
        batch_journals(&runs);
        for run in runs {
            assert_eq!(soon(fetcher.journal(&run)).await.unwrap(), entries(run.lease()));
        }
        assert_eq!(
            server.requests::<proto::GetJournalRequest>("get_journal")[0].other_leases,
            [2, 3]
        );
    }
}
