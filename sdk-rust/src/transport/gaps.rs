//! The sequences of a list's tasks, named or declared, and the gaps that failures leave in them
//! (SR-07 and SR-08 of `docs/internals/worker-protocol.md`).

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::errors::{Error, ErrorKind, ErrorReason, Result};
use crate::proto::{SequenceDefaults, SequenceDefaultsRequest};
use crate::spec::NewTask;
use crate::transport::calls::{Caller, rpc};

/// A silent shard must not hold up a list's other pools. Going on without its answer costs only
/// speed.
const LOOKUP_WAIT: Duration = Duration::from_secs(1);

/// How much longer a list, whatever its number of pools, waits for lookups that are optional.
struct LookupBudget(Mutex<Duration>);

impl Default for LookupBudget {
    fn default() -> Self {
        Self(Mutex::new(LOOKUP_WAIT))
    }
}

/// A task that has failed, by its index.
type Gap = (usize, Error);

/// What a task says about its order.
#[derive(Clone)]
struct Listed {
    index: usize,
    tenant: String,
    /// `None` if it gets no defaults.
    kind: Option<String>,
    sequence: String,
    holds: bool,
}

/// What one list knows about the sequences of one pool.
#[derive(Default)]
struct PoolSequences {
    name: String,
    budget: Arc<LookupBudget>,
    was_asked: bool,
    /// By kind; `None` until the server has answered.
    declared: Option<HashMap<String, SequenceDefaults>>,
    /// The first of each tenant and sequence.
    gaps: HashMap<[String; 2], Gap>,
    first_gap: Option<Gap>,
    /// Failed tasks whose sequence is not known yet.
    unplaced: Vec<(Listed, Error)>,
}

impl PoolSequences {
    fn defaults(&self, task: &Listed) -> Option<&SequenceDefaults> {
        self.declared.as_ref()?.get(task.kind.as_ref()?)
    }

    fn sequence(&self, task: &Listed) -> Option<[String; 2]> {
        let name =
            if task.sequence.is_empty() { &self.defaults(task)?.sequence } else { &task.sequence };
        (!name.is_empty()).then(|| [task.tenant.clone(), name.clone()])
    }

    fn is_unknown(&self, task: &Listed) -> bool {
        self.declared.is_none() && task.sequence.is_empty()
    }

    fn is_in_doubt(&self, task: &Listed) -> bool {
        self.declared.is_none()
            && self.first_gap.as_ref().is_some_and(|gap| gap.0 < task.index)
            && (task.kind.is_some() || (task.holds && !self.unplaced.is_empty()))
    }

    fn record(&mut self, task: &Listed, error: &Error) {
        if self.first_gap.as_ref().is_none_or(|gap| task.index < gap.0) {
            self.first_gap = Some((task.index, error.clone()));
        }
        if self.is_unknown(task) {
            self.unplaced.push((task.clone(), error.clone()));
        } else if let Some(key) = self.sequence(task)
            && self.gaps.get(&key).is_none_or(|gap| task.index < gap.0)
        {
            self.gaps.insert(key, (task.index, error.clone()));
        }
    }
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A task's place among those of its list and pool.
#[derive(Clone)]
pub(crate) struct SequencePlace {
    pool: Arc<Mutex<PoolSequences>>,
    task: Listed,
}

impl SequencePlace {
    /// Asks once what the pool's kinds declare; fails if that is still unknown.
    pub(crate) async fn look_up(&self, caller: &Caller, left: Duration) -> Result<()> {
        let request = SequenceDefaultsRequest { pool: lock(&self.pool).name.clone() };
        let answer =
            Box::pin(caller.try_once(rpc!(tasks, get_sequence_defaults), request, left)).await;
        let mut pool = lock(&self.pool);
        pool.was_asked = true;
        let kinds = match answer {
            Ok(answer) => answer.kinds,
            Err(error)
                if error.is_unavailable()
                    || error.is_deadline()
                    || matches!(error.kind(), ErrorKind::Exhausted) =>
            {
                return Err(error);
            }
            // The server has no kinds, or it refuses the submits too.
            Err(_) => Vec::new(),
        };
        pool.declared = Some(kinds.into_iter().map(|one| (one.kind.clone(), one)).collect());
        for (task, error) in std::mem::take(&mut pool.unplaced) {
            pool.record(&task, &error);
        }
        Ok(())
    }

    /// Whether only the declarations can tell if an earlier failure stops the task.
    pub(crate) fn needs_lookup(&self) -> bool {
        lock(&self.pool).is_in_doubt(&self.task)
    }

    /// Looks it up if need be, but only once for its pool, and briefly.
    pub(crate) async fn may_have_sequence(&self, caller: &Caller, ends_at: Instant) -> bool {
        if self.task.sequence.is_empty() && !lock(&self.pool).was_asked {
            let (budget, began) = (Arc::clone(&lock(&self.pool).budget), Instant::now());
            let wait = (ends_at.saturating_duration_since(began) / 4).min(*lock(&budget.0));
            if !wait.is_zero() {
                let _ = self.look_up(caller, wait).await;
                *lock(&budget.0) = wait.saturating_sub(began.elapsed());
            }
        }
        let pool = lock(&self.pool);
        pool.is_unknown(&self.task) || pool.sequence(&self.task).is_some()
    }

    /// False if its sequence stays unknown; the next call then repeats the lookup.
    pub(crate) async fn find_sequence(&self, caller: &Caller, ends_at: Instant) -> bool {
        self.may_have_sequence(caller, ends_at).await;
        let mut pool = lock(&self.pool);
        let is_unknown = pool.is_unknown(&self.task);
        if is_unknown {
            pool.was_asked = false;
            *lock(&pool.budget.0) = LOOKUP_WAIT;
        }
        !is_unknown
    }

    /// Its tenant and sequence, if it is known to have one.
    pub(crate) fn sequence(&self) -> Option<[String; 2]> {
        lock(&self.pool).sequence(&self.task)
    }

    /// The task will not be sent again.
    pub(crate) fn note_failure(&self, error: &Error) {
        lock(&self.pool).record(&self.task, error);
    }

    /// The error of a task that must not be sent. In doubt, it must not.
    pub(crate) fn refusal(&self) -> Option<Error> {
        let (pool, task) = (lock(&self.pool), &self.task);
        let first = pool.first_gap.as_ref()?;
        let (index, error) = if pool.is_in_doubt(task) {
            first
        } else {
            let holds = task.holds || pool.defaults(task).is_some_and(|one| one.hold_on_failure);
            pool.gaps.get(&pool.sequence(task)?).filter(|gap| holds && gap.0 < task.index)?
        };
        if error.is_unavailable() || error.is_deadline() {
            return Some(error.clone()); // This task may have been in the same unanswered request.
        }
        let text = format!("task {index} of this list and sequence was refused");
        Some(Error::of(ErrorReason::PredecessorRefused, text))
    }
}

/// Gives out the places of one list.
#[derive(Default)]
pub(crate) struct SequencePlaces {
    pools: HashMap<String, Arc<Mutex<PoolSequences>>>,
    budget: Arc<LookupBudget>,
    count: usize,
}

impl SequencePlaces {
    /// Takes the list's next task; `None` if it is known to have no sequence.
    pub(crate) fn add(&mut self, task: &NewTask) -> Option<SequencePlace> {
        let (spec, sequence, index) = (&task.spec, &task.options.sequence, self.count);
        self.count += 1;
        // The empty name also finds an only pool that has another.
        let name = if spec.pool == "default" { String::new() } else { spec.pool.clone() };
        let pool = self.pools.entry(name).or_insert_with_key(|name| {
            let (name, budget) = (name.clone(), Arc::clone(&self.budget));
            Arc::new(Mutex::new(PoolSequences { name, budget, ..PoolSequences::default() }))
        });
        let holds = task.options.hold_on_failure;
        let gets_defaults = spec.asks_for_kind_defaults()
            && (sequence.is_empty() || !holds)
            && lock(pool).declared.as_ref().is_none_or(|kinds| kinds.contains_key(&spec.kind));
        if sequence.is_empty() && !gets_defaults {
            return None;
        }
        let kind = gets_defaults.then(|| spec.kind.clone());
        let task =
            Listed { index, tenant: spec.tenant.clone(), kind, sequence: sequence.clone(), holds };
        Some(SequencePlace { pool: Arc::clone(pool), task })
    }
}
