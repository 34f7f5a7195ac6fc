//! The calls that submit many tasks, in columns where the server reads them.

use std::mem::take;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use crate::clock::end_of;
use crate::errors::Result;
use crate::proto;
use crate::proto::submit_outcome::Outcome;
use crate::transport::calls::{Caller, rpc};

/// How many of the latest specs a task is compared with; keeps packing linear.
const SPECS_COMPARED: usize = 32;

impl Caller {
    /// One try of `SubmitMany`, in columns where that pays.
    pub(crate) async fn submit_many(
        &self,
        tasks: Vec<&proto::TaskSpec>,
        left: Duration,
    ) -> Result<proto::SubmitManyResponse> {
        let ends_at = end_of(left);
        if let Some(request) = self.packed(&tasks, false) {
            match self.try_once(rpc!(tasks, submit_columns), request, left).await {
                Err(error) if error.is_unsupported() => {
                    self.lacks_columns.store(true, Ordering::Relaxed);
                }
                answer => return answer.map(unpack_outcomes),
            }
        }
        let request = proto::SubmitManyRequest { tasks: tasks.into_iter().cloned().collect() };
        let left = ends_at.saturating_duration_since(Instant::now());
        self.try_once(rpc!(tasks, submit_many), request, left).await
    }

    /// `SubmitBatch`, in columns where that pays.
    pub(crate) async fn submit_batch(
        &self,
        tasks: Vec<proto::TaskSpec>,
        ends_at: Instant,
    ) -> Result<proto::SubmitBatchResponse> {
        // With a key on each, a repetition finds the tasks of the first try.
        let are_keyed = tasks.iter().all(|task| !task.key.is_empty());
        let name = "submit_batch";
        if let Some(request) = self.packed(&tasks.iter().collect::<Vec<_>>(), true) {
            match self.call(name, rpc!(tasks, submit_columns), request, are_keyed, ends_at).await {
                Err(error) if error.is_unsupported() => {
                    self.lacks_columns.store(true, Ordering::Relaxed);
                }
                answer => return Ok(proto::SubmitBatchResponse { tasks: unpack_ids(&answer?) }),
            }
        }
        let request = proto::SubmitBatchRequest { tasks };
        self.call(name, rpc!(tasks, submit_batch), request, are_keyed, ends_at).await
    }

    /// `None` if the tasks share nothing or the server reads no columns.
    fn packed(
        &self,
        tasks: &[&proto::TaskSpec],
        atomic: bool,
    ) -> Option<proto::SubmitColumnsRequest> {
        if tasks.len() < 2 || self.lacks_columns.load(Ordering::Relaxed) {
            return None;
        }
        let mut request = proto::SubmitColumnsRequest { atomic, ..Default::default() };
        for &task in tasks {
            let mut spec = task.clone();
            request.payloads.push(take(&mut spec.payload));
            request.keys.push(take(&mut spec.key));
            let count = request.specs.len();
            let known = (0..count).rev().take(SPECS_COMPARED).find(|at| request.specs[*at] == spec);
            if known.is_none() {
                request.specs.push(spec);
            }
            request.spec_indexes.push(known.unwrap_or(count).try_into().ok()?);
        }
        if request.specs.len() == 1 {
            request.spec_indexes.clear();
        }
        if request.keys.iter().all(String::is_empty) {
            request.keys.clear();
        }
        (request.specs.len() < tasks.len()).then_some(request)
    }
}

fn unpack_ids(answer: &proto::SubmitColumnsResponse) -> Vec<proto::SubmitResponse> {
    let row = |(index, &id)| {
        let duplicate = answer.duplicates.binary_search(&index).is_ok();
        proto::SubmitResponse { id, duplicate, result: None }
    };
    (0..).zip(&answer.ids).map(row).collect()
}

fn unpack_outcomes(answer: proto::SubmitColumnsResponse) -> proto::SubmitManyResponse {
    let admitted = |row| proto::SubmitOutcome { outcome: Some(Outcome::Response(row)) };
    let mut outcomes: Vec<_> = unpack_ids(&answer).into_iter().map(admitted).collect();
    for refused in answer.errors {
        if let Some(row) = outcomes.get_mut(refused.index as usize) {
            row.outcome = refused.status.map(Outcome::Error);
        }
    }
    proto::SubmitManyResponse { outcomes }
}
