//! The calls that a worker makes beside its stream.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::OnceCell;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::attempt::running::{JournalBatch, Journals, RunningAttempt};
use crate::errors::{Error, Result};
use crate::proto;
use crate::transport::calls::clients;
use crate::transport::connection::{call_error, request_of};

const JOURNALS_PER_CALL: usize = 100;
/// For all tries together (WP-50).
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(20);
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Pauses between tries of a fetch, about 20 s together.
const FETCH_PAUSES_MS: [u64; 10] = [50, 100, 200, 400, 800, 1600, 3000, 5000, 5000, 5000];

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

/// Fetches parents' outputs and journals over the connection of the present stream.
#[derive(Default)]
pub(crate) struct Fetcher(Mutex<Option<FetchChannel>>);

impl Fetcher {
    fn place(&self) -> MutexGuard<'_, Option<FetchChannel>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set(&self, way: Option<FetchChannel>) {
        *self.place() = way;
    }

    pub(crate) async fn output(&self, lease: u64, task_id: u64) -> Result<proto::Output> {
        let once = |(channel, credential): FetchChannel| async move {
            let request = proto::GetOutputRequest { lease, task_id };
            let request = request_of(request, credential.as_ref());
            Ok(clients::workers(channel).get_output(request).await?.into_inner())
        };
        self.fetch(&format!("the output of task {task_id}"), once).await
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
        let fetched = tokio::time::timeout(JOURNAL_TIMEOUT, fetching).await;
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
        self.fetch("the journal", once).await
    }

    /// Waits out a broken connection.
    async fn fetch<T, Fut: Future<Output = Result<T, Status>>>(
        &self,
        what: &str,
        once: impl Fn(FetchChannel) -> Fut,
    ) -> Result<T> {
        for pause in FETCH_PAUSES_MS {
            let way = self.place().clone();
            if let Some(way) = way {
                match tokio::time::timeout(FETCH_TIMEOUT, once(way)).await {
                    Ok(Ok(answer)) => return Ok(answer),
                    Ok(Err(status)) => {
                        let error = call_error(&status, None);
                        if !error.is_unavailable() {
                            return Err(error);
                        }
                        tracing::debug!(what, %error, "fetch failed");
                    }
                    Err(_) => tracing::debug!(what, "fetch timed out"),
                }
            }
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        let text = format!("no server answered for {what}");
        Err(Error::from_code(Code::Unavailable, None, &text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripted::{ScriptedServer, lease_of, many, soon};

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
        let channel = Channel::from_shared(format!("http://{}", server.endpoint())).unwrap();
        let fetcher = Fetcher(Mutex::new(Some((channel.connect_lazy(), None))));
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
