//! The client's calls for operators: pools, resources, workers and held sequences.

use crate::client::Client;
use crate::client::pages::{PageOptions, gathered, page, page_after};
use crate::errors::{Error, Result};
use crate::proto;
use crate::transport::calls::rpc;
use crate::transport::convert::{read_hold, read_pool, read_resource, read_totals, read_worker};
use crate::views::{
    Gathered, HeldSequence, Page, PoolSnapshot, ResourceInfo, Snapshot, WorkerInfo,
};

/// Names a sequence: a [`HeldSequence`], or a name in the default pool without a tenant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SequenceRef {
    /// Its name.
    pub name: String,
    /// Its pool; empty is the server's default.
    pub pool: String,
    /// Its tenant; empty is the credential's, or none.
    pub tenant: String,
}

impl From<&str> for SequenceRef {
    fn from(name: &str) -> Self {
        name.to_owned().into()
    }
}

impl From<String> for SequenceRef {
    fn from(name: String) -> Self {
        Self { name, ..Self::default() }
    }
}

impl From<&HeldSequence> for SequenceRef {
    fn from(held: &HeldSequence) -> Self {
        Self { name: held.sequence.clone(), pool: held.pool.clone(), tenant: held.tenant.clone() }
    }
}

/// A new size for a resource; `None` leaves a part as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ResourceSize {
    /// Of a semaphore.
    pub permits: Option<u32>,
    /// Of a token bucket, per second.
    pub rate: Option<f64>,
    /// Of a token bucket.
    pub burst: Option<u32>,
}

impl Client {
    /// Returns pools, totals and resources at one moment.
    pub async fn snapshot(&self) -> Result<Snapshot> {
        let answer = self.ask("snapshot", rpc!(admin, snapshot), proto::Empty {}, true).await?;
        Ok(Snapshot {
            pools: answer.pools.into_iter().map(read_pool).collect(),
            live_tasks: answer.live_tasks,
            running: answer.running,
            pending: answer.pending,
            totals: read_totals(answer.totals.unwrap_or_default()),
            workers_connected: answer.workers_connected,
            unavailable_shards: answer.unavailable_shards,
            values_omitted: answer.values_omitted,
            resources: answer.resources.into_iter().map(read_resource).collect(),
        })
    }

    /// Returns the connected workers.
    pub async fn workers(&self) -> Result<Gathered<WorkerInfo>> {
        let first = proto::PageRequest::default();
        let paged = self.ask("workers", rpc!(admin, list_workers_page), first, true).await;
        #[allow(deprecated)]
        let mut answer = match paged {
            Err(error) if error.is_unsupported() => {
                self.ask("workers", rpc!(admin, list_workers), proto::Empty {}, true).await?
            }
            answer => answer?,
        };
        let mut all = gathered(answer.workers, read_worker, answer.unavailable_shards);
        while let Some(request) = page_after(answer.next_after) {
            answer = self.ask("workers", rpc!(admin, list_workers_page), request, true).await?;
            all.append(gathered(answer.workers, read_worker, answer.unavailable_shards));
        }
        Ok(all)
    }

    /// Returns all sequences that a failed task holds.
    pub async fn held_sequences(&self) -> Result<Gathered<HeldSequence>> {
        let mut all = Gathered { items: Vec::new(), omitted: 0, unavailable_shards: Vec::new() };
        let mut next = Some(String::new());
        while let Some(after) = next {
            let Page { items, next_after, unavailable_shards } =
                self.held_sequences_page(PageOptions::default().after(after)).await?;
            all.append(Gathered { items, omitted: 0, unavailable_shards });
            next = next_after;
        }
        Ok(all)
    }

    /// Returns one page of the sequences that a failed task holds.
    pub async fn held_sequences_page(&self, wanted: PageOptions) -> Result<Page<HeldSequence>> {
        let answer =
            self.ask("held_sequences", rpc!(admin, list_held_sequences), wanted.0, true).await?;
        Ok(page(answer.sequences, read_hold, answer.next_after, answer.unavailable_shards))
    }

    /// Lets a held sequence continue without the task that failed; true if it was held. To run that
    /// task again first, [`retry`](Self::retry) it instead. Not retried if its outcome is unknown,
    /// since the next task may hold the sequence by then.
    pub async fn release_sequence(&self, sequence: impl Into<SequenceRef>) -> Result<bool> {
        self.release_hold(sequence.into(), 0).await
    }

    /// Like [`release_sequence`](Self::release_sequence), but releases only a hold of the given
    /// task, so that it cannot pass over a task that has failed since the caller looked.
    pub async fn release_sequence_held_by(
        &self,
        sequence: impl Into<SequenceRef>,
        task_id: u64,
    ) -> Result<bool> {
        if task_id == 0 {
            // On the wire, that means any task.
            return Err(Error::invalid_field("held_by", "0 is not a task id"));
        }
        self.release_hold(sequence.into(), task_id).await
    }

    async fn release_hold(&self, sequence: SequenceRef, held_by: u64) -> Result<bool> {
        let SequenceRef { name, pool, tenant } = sequence;
        let request = proto::ReleaseSequenceRequest { pool, tenant, sequence: name, held_by };
        Ok(self
            .ask("release_sequence", rpc!(admin, release_sequence), request, false)
            .await?
            .released)
    }

    /// Returns the pools at one moment.
    pub async fn pools(&self) -> Result<Gathered<PoolSnapshot>> {
        let answer = self.ask("pools", rpc!(admin, list_pools), proto::Empty {}, true).await?;
        Ok(gathered(answer.pools, read_pool, answer.unavailable_shards))
    }

    /// Starts no more attempts in a pool; running ones continue.
    pub async fn pause_pool(&self, pool: impl Into<String>) -> Result<()> {
        let request = proto::PausePoolRequest { pool: pool.into() };
        self.ask("pause_pool", rpc!(admin, pause_pool), request, true).await?;
        Ok(())
    }

    /// Starts attempts in a pool again.
    pub async fn resume_pool(&self, pool: impl Into<String>) -> Result<()> {
        let request = proto::ResumePoolRequest { pool: pool.into() };
        self.ask("resume_pool", rpc!(admin, resume_pool), request, true).await?;
        Ok(())
    }

    /// Returns the resources at one moment, with their busiest values; `omitted` counts the others.
    pub async fn resources(&self) -> Result<Gathered<ResourceInfo>> {
        let request = proto::Empty {};
        let answer = self.ask("resources", rpc!(admin, list_resources), request, true).await?;
        let all = gathered(answer.resources, read_resource, answer.unavailable_shards);
        Ok(Gathered { omitted: answer.values_omitted, ..all })
    }

    /// Changes the size of a resource until its configured size changes.
    pub async fn set_resource(
        &self,
        name: impl Into<String>,
        size: ResourceSize,
    ) -> Result<ResourceInfo> {
        let request = proto::SetResourceRequest {
            name: name.into(),
            permits: size.permits,
            rate: size.rate,
            burst: size.burst,
            restore: false,
        };
        self.ask("set_resource", rpc!(admin, set_resource), request, true).await.map(read_resource)
    }

    /// Gives a resource its configured size again.
    pub async fn restore_resource(&self, name: impl Into<String>) -> Result<ResourceInfo> {
        let request =
            proto::SetResourceRequest { name: name.into(), restore: true, ..Default::default() };
        let answer = self.ask("set_resource", rpc!(admin, set_resource), request, true).await?;
        Ok(read_resource(answer))
    }
}
