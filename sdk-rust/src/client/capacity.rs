//! Pools and resources that a program declares.

use std::time::Duration;

use crate::client::Client;
use crate::errors::Result;
use crate::proto;
use crate::spec::RetryPolicy;
use crate::transport::calls::rpc;
use crate::transport::convert::write_retry;

/// A pool, with the settings of `[[pools]]` in the server's file. An unset one has its default.
#[derive(Clone, Debug, PartialEq)]
#[must_use]
pub struct PoolSpec(proto::PoolDeclaration);

impl PoolSpec {
    /// A pool with all defaults.
    pub fn new(name: impl Into<String>) -> Self {
        Self(proto::PoolDeclaration { name: name.into(), ..Default::default() })
    }

    /// Sets the fewest slots that the autoscaler recommends.
    pub fn min(self, slots: u32) -> Self {
        Self(proto::PoolDeclaration { min: Some(slots), ..self.0 })
    }

    /// Sets the most slots that are in use at a time.
    pub fn max(self, slots: u32) -> Self {
        Self(proto::PoolDeclaration { max: Some(slots), ..self.0 })
    }

    /// Limits the pending tasks.
    pub fn max_pending(self, tasks: u32) -> Self {
        Self(proto::PoolDeclaration { max_pending: Some(tasks), ..self.0 })
    }

    /// Sets what a full queue does: `wait`, `reject`, `shed_lowest` or `shed_oldest`.
    pub fn overflow(self, policy: impl Into<String>) -> Self {
        Self(proto::PoolDeclaration { overflow: Some(policy.into()), ..self.0 })
    }

    /// Sets the time without a heartbeat after which a lease is lost.
    pub fn lease_ttl(self, time: Duration) -> Self {
        Self(proto::PoolDeclaration { lease_ttl_s: Some(time.as_secs_f64()), ..self.0 })
    }

    /// Sets the retry policy of its tasks.
    pub fn retry(self, policy: RetryPolicy) -> Self {
        Self(proto::PoolDeclaration { retry: Some(write_retry(policy)), ..self.0 })
    }

    /// Sets whether tenants share a priority class by weight.
    pub fn fair_share(self, is_fair: bool) -> Self {
        Self(proto::PoolDeclaration { fair_share: Some(is_fair), ..self.0 })
    }

    /// Adds the weight of a tenant; others weigh 1.
    pub fn tenant_weight(mut self, tenant: impl Into<String>, weight: f64) -> Self {
        self.0.tenant_weights.insert(tenant.into(), weight);
        self
    }

    /// Limits the slots that one worker is granted.
    pub fn max_slots_per_worker(self, slots: u32) -> Self {
        Self(proto::PoolDeclaration { max_slots_per_worker: Some(slots), ..self.0 })
    }
}

/// A resource, with the settings of `[[resources]]` in the server's file.
#[derive(Clone, Debug, PartialEq)]
#[must_use]
pub struct ResourceSpec(proto::ResourceDeclaration);

impl ResourceSpec {
    /// A resource of which `permits` may be held at a time.
    pub fn semaphore(name: impl Into<String>, permits: u32) -> Self {
        let (name, permits) = (name.into(), Some(permits));
        Self(proto::ResourceDeclaration { name, permits, ..Default::default() })
    }

    /// A token bucket that is refilled with `rate` tokens per second.
    pub fn bucket(name: impl Into<String>, rate: f64) -> Self {
        let (name, rate) = (name.into(), Some(rate));
        Self(proto::ResourceDeclaration { name, rate, ..Default::default() })
    }

    /// Sets the capacity of a bucket.
    pub fn burst(self, tokens: u32) -> Self {
        Self(proto::ResourceDeclaration { burst: Some(tokens), ..self.0 })
    }

    /// Sets whether each value (`name:value`) is counted separately.
    pub fn per_value(self, per_value: bool) -> Self {
        Self(proto::ResourceDeclaration { per_value, ..self.0 })
    }
}

/// The pools and resources of [`Client::declare_capacity`]. Those that it does not name stay.
///
/// ```
/// # use cronoq::{Capacity, PoolSpec, ResourceSpec};
/// let capacity =
///     Capacity::default().pool(PoolSpec::new("mail")).resource(ResourceSpec::bucket("smtp", 10.0));
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
#[must_use]
pub struct Capacity(proto::DeclareCapacityRequest);

impl Capacity {
    /// Creates a pool, or replaces its earlier declaration.
    pub fn pool(mut self, pool: PoolSpec) -> Self {
        self.0.pools.push(pool.0);
        self
    }

    /// Creates a resource, or replaces its earlier declaration.
    pub fn resource(mut self, resource: ResourceSpec) -> Self {
        self.0.resources.push(resource.0);
        self
    }

    /// Removes the declaration of a pool.
    pub fn remove_pool(mut self, name: impl Into<String>) -> Self {
        self.0.remove_pools.push(name.into());
        self
    }

    /// Removes the declaration of a resource.
    pub fn remove_resource(mut self, name: impl Into<String>) -> Self {
        self.0.remove_resources.push(name.into());
        self
    }

    /// Replaces no earlier declaration, and warns of each that differs.
    pub fn keep_existing(mut self) -> Self {
        self.0.keep_existing = true;
        self
    }
}

/// The outcome of [`Client::declare_capacity`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CapacityChanges {
    /// The pools that were created, changed or removed.
    pub pools: Vec<String>,
    /// The same for resources.
    pub resources: Vec<String>,
    /// Each declaration that is not in effect, and why.
    pub warnings: Vec<String>,
}

impl Client {
    /// Declares pools and resources, all or none; it needs the role `admin`. The server's file takes
    /// precedence, and an operator's resizes and pauses stay.
    pub async fn declare_capacity(&self, capacity: Capacity) -> Result<CapacityChanges> {
        let done =
            self.ask("declare_capacity", rpc!(admin, declare_capacity), capacity.0, true).await?;
        let (pools, resources) = (done.changed_pools, done.changed_resources);
        Ok(CapacityChanges { pools, resources, warnings: done.warnings })
    }
}
