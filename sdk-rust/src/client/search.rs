//! Listings and bulk changes.

use std::sync::Arc;
use std::time::SystemTime;

use crate::client::redrive::RedriveFrom;
use crate::client::reschedule::Rescheduling;
use crate::client::watch::{ListOptions, TaskPages};
use crate::client::{BulkOptions, Client};
use crate::enums::BulkAction;
use crate::errors::{Error, Result};
use crate::proto;
use crate::spec::TaskFilter;
use crate::transport::calls::rpc;
use crate::transport::convert::{unix_ns, write_filter};
use crate::views::BulkOutcome;

/// A [`TaskFilter`] with further conditions, all of which must hold. A server that predates them
/// fails the call rather than ignoring them.
///
/// ```
/// let search = cronoq::TaskSearch::from(cronoq::TaskFilter::default()).text("timeout");
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
#[must_use]
pub struct TaskSearch {
    filter: proto::TaskFilter,
    starter: u64,
    has_empty_sequence: bool,
}

impl From<TaskFilter> for TaskSearch {
    fn from(filter: TaskFilter) -> Self {
        Self { filter: write_filter(&filter), ..Self::default() }
    }
}

impl TaskSearch {
    /// Part of a key, kind, tag, tenant, sequence or message; ASCII letters match in any case.
    pub fn text(mut self, text: impl Into<String>) -> Self {
        self.filter.text = text.into();
        self
    }

    /// Ended at or after this instant.
    pub fn ended_since(mut self, instant: SystemTime) -> Self {
        self.filter.ended_since_unix_ns = Some(clamped(instant));
        self
    }

    /// Ended before this instant.
    pub fn ended_before(mut self, instant: SystemTime) -> Self {
        self.filter.ended_before_unix_ns = Some(clamped(instant));
        self
    }

    /// Failed with this [signature](crate::TaskDetail::signature).
    pub fn signature(mut self, signature: impl Into<String>) -> Self {
        self.filter.signature = signature.into();
        self
    }

    /// Needs this resource, or any value of it.
    pub fn resource(mut self, name: impl Into<String>) -> Self {
        self.filter.resource = name.into();
        self
    }

    /// In a sequence of this name. Sequences of several pools and tenants may share a name; the
    /// filter can tell them apart. An empty name is no condition in a listing, and a bulk change refuses it.
    pub fn sequence(mut self, name: impl Into<String>) -> Self {
        self.filter.sequence = name.into();
        self.has_empty_sequence = self.filter.sequence.is_empty();
        self
    }

    /// Has no tenant; cannot be combined with the filter's `tenants`.
    pub fn without_tenant(mut self) -> Self {
        self.filter.without_tenant = true;
        self
    }

    /// Shards to treat as unavailable, such as those that a dry run lacked.
    pub fn excluded_shards(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.filter.excluded_shards = names.into_iter().map(Into::into).collect();
        self
    }

    /// The subtasks and compensations of this task. Only listings take it.
    pub fn starter(mut self, id: u64) -> Self {
        // On the wire 0 means any task, and no task has the highest id.
        self.starter = if id == 0 { u64::MAX } else { id };
        self
    }

    fn is_search(&self) -> bool {
        let filter = &self.filter;
        [&filter.text, &filter.signature, &filter.resource].iter().any(|text| !text.is_empty())
            || filter.ended_since_unix_ns.or(filter.ended_before_unix_ns).is_some()
    }
}

fn clamped(instant: SystemTime) -> i64 {
    unix_ns(instant).unwrap_or(if instant < SystemTime::UNIX_EPOCH { i64::MIN } else { i64::MAX })
}

/// What [`Client::bulk_change`] does to each task.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BulkChange {
    /// Cancels it.
    Cancel,
    /// Cancels it at once, skipping its compensations.
    ForceCancel,
    /// Requeues it, as [`Client::retry`] does.
    Retry,
    /// Requeues it from a chosen place, as [`Client::redrive`] does. Subtasks are skipped, since
    /// their starters may have handled the failure.
    Redrive(RedriveFrom),
    /// Deletes it if it has ended, unless a live task depends on it or its outbox row may remain.
    Delete,
    /// Changes its start or priority if it waits, as [`Client::reschedule`] does.
    Reschedule(Rescheduling),
}

impl From<BulkAction> for BulkChange {
    fn from(action: BulkAction) -> Self {
        match action {
            BulkAction::Cancel => Self::Cancel,
            BulkAction::Retry => Self::Retry,
        }
    }
}

impl Client {
    /// Lists the tasks that a search finds, in id order.
    #[must_use]
    pub fn search(&self, wanted: &TaskSearch, options: ListOptions) -> TaskPages {
        let TaskSearch { filter, starter, .. } = wanted.clone();
        let request = proto::ListTasksRequest {
            pools: filter.pools,
            statuses: filter.statuses,
            after: options.after,
            limit: options.page_size,
            kinds: filter.kinds,
            keys: filter.keys,
            tags: filter.tags,
            tenants: filter.tenants,
            schedule: filter.schedule,
            text: filter.text,
            ended_since_unix_ns: filter.ended_since_unix_ns,
            ended_before_unix_ns: filter.ended_before_unix_ns,
            signature: filter.signature,
            resource: filter.resource,
            newest_first: options.newest_first,
            starter,
            sequence: filter.sequence,
            without_tenant: filter.without_tenant,
            excluded_shards: filter.excluded_shards,
            ..Default::default()
        };
        TaskPages::new(Arc::clone(&self.caller), request, wanted.is_search(), self.deadline)
    }

    /// Changes the tasks that a search finds. Without a limit it makes as many requests as it takes;
    /// with one it makes a single request, and `next_after` says where to continue.
    ///
    /// An empty list is no condition: a search with only empty `keys` finds every task.
    pub async fn bulk_change(
        &self,
        change: BulkChange,
        wanted: &TaskSearch,
        options: BulkOptions,
    ) -> Result<BulkOutcome> {
        if wanted.starter != 0 {
            return Err(Error::invalid_field("starter", "only listings take it"));
        }
        if wanted.has_empty_sequence {
            return Err(Error::invalid_field(
                "sequence",
                "is empty, which would select every task",
            ));
        }
        if wanted.filter == proto::TaskFilter::default() {
            // An emptied list cannot be told from none, and its caller may mean no task.
            tracing::warn!("the filter is empty, so this bulk change selects every task");
        }
        let force = change == BulkChange::ForceCancel;
        let action = i32::from(match change {
            BulkChange::Cancel | BulkChange::ForceCancel => proto::BulkAction::Cancel,
            BulkChange::Retry => proto::BulkAction::Retry,
            BulkChange::Delete => proto::BulkAction::Delete,
            BulkChange::Reschedule(change) => {
                return self.reschedule_all(&wanted.filter, change, options).await;
            }
            BulkChange::Redrive(from) => {
                return self.redrive_all(&wanted.filter, from, options).await;
            }
        });
        // A server that would ignore the search sees no action, and refuses.
        let (action, search_action) = if wanted.is_search() { (0, action) } else { (action, 0) };
        let BulkOptions { limit, dry_run, .. } = options;
        all_pages(options, |after| {
            let filter = Some(wanted.filter.clone());
            let request = proto::BulkRequest {
                filter,
                action,
                limit,
                after,
                dry_run,
                search_action,
                force,
                selection: None,
            };
            self.ask("bulk", rpc!(tasks, bulk), request, dry_run)
        })
        .await
    }

    async fn reschedule_all(
        &self,
        filter: &proto::TaskFilter,
        change: Rescheduling,
        options: BulkOptions,
    ) -> Result<BulkOutcome> {
        let (change, BulkOptions { limit, dry_run, .. }) = (Some(change.write()?), options);
        all_pages(options, |after| {
            let filter = Some(filter.clone());
            let request = proto::RescheduleManyRequest { filter, change, dry_run, limit, after };
            self.ask("reschedule_many", rpc!(tasks, reschedule_many), request, dry_run)
        })
        .await
    }

    async fn redrive_all(
        &self,
        filter: &proto::TaskFilter,
        from: RedriveFrom,
        options: BulkOptions,
    ) -> Result<BulkOutcome> {
        let (from_entry, from_start, keep_compensations) = from.into_fields()?;
        let BulkOptions { limit, dry_run, .. } = options;
        all_pages(options, |after| {
            let (filter, from_entry) = (Some(filter.clone()), from_entry.clone());
            let request = proto::RedriveManyRequest {
                filter,
                from_entry,
                from_start,
                dry_run,
                limit,
                after,
                keep_compensations,
            };
            self.ask("redrive_many", rpc!(tasks, redrive_many), request, dry_run)
        })
        .await
    }
}

/// Sums the pages of a bulk call; with a limit there is only one.
pub(crate) async fn all_pages<Fut: Future<Output = Result<proto::BulkResponse>>>(
    options: BulkOptions,
    page_after: impl Fn(u64) -> Fut,
) -> Result<BulkOutcome> {
    let (mut total, mut after) = (BulkOutcome::default(), options.after);
    loop {
        let answer = page_after(after).await?;
        total.matched += answer.matched;
        total.changed += answer.changed;
        total.skipped_subtasks += answer.skipped_subtasks;
        total.refused += answer.refused;
        total.unchanged += answer.unchanged;
        total.repeated_steps += answer.repeated_steps;
        for (cause, count) in answer.refused_by_cause {
            *total.refused_by_cause.entry(cause).or_default() += count;
        }
        total.warnings.extend(answer.warnings);
        total.warnings.sort();
        total.warnings.dedup();
        total.next_after = answer.next_after;
        add_shards(&mut total.unavailable_shards, answer.unavailable_shards);
        if options.limit > 0 || answer.next_after <= after {
            return Ok(total);
        }
        after = answer.next_after;
    }
}

pub(crate) fn add_shards(known: &mut Vec<String>, shards: Vec<String>) {
    for shard in shards {
        if !known.contains(&shard) {
            known.push(shard);
        }
    }
}
