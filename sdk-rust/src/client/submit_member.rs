//! One task on its way to the server, and whether it may have arrived.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::errors::{Error, Result};
use crate::transport::calls::{Caller, may_repeat, out_of_time};
use crate::transport::gaps::SequencePlace;

/// With less time left the answer may come too late, and a known refusal would become unknown.
const PARK_MIN: Duration = Duration::from_millis(100);

/// A task's id, and whether its key was known.
pub(crate) type Admitted = (u64, bool);

/// A task's progress, which determines its caller's error at the deadline.
#[derive(Default)]
pub(crate) enum Stage {
    #[default]
    Unsent,
    /// A request with the task is unanswered, or was lost.
    MayExist,
    /// The pool was full, and the task has not been sent again.
    Refused(Error),
    /// The caller has its error, so the task must no longer be sent.
    Expired,
}

#[derive(Clone, Default)]
pub(crate) struct SharedStage(Arc<Mutex<Stage>>);

impl SharedStage {
    /// Bars the task from being sent, and returns how far it had come.
    pub(crate) fn expire(&self) -> Stage {
        std::mem::replace(&mut *self.lock(), Stage::Expired)
    }

    fn lock(&self) -> MutexGuard<'_, Stage> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One caller's place in a request.
#[allow(clippy::struct_excessive_bools, reason = "they are separate facts about the task")]
pub(crate) struct Member {
    pub(crate) reply: oneshot::Sender<Result<Admitted>>,
    pub(crate) stage: SharedStage,
    pub(crate) ends_at: Instant,
    pub(crate) is_keyed: bool,
    pub(crate) kind_defaults: bool,
    /// Has a sequence, or may get one from its kind.
    pub(crate) is_ordered: bool,
    /// Has a sequence, and is to be sent by itself before the rest of its request.
    pub(crate) goes_alone: bool,
    /// An earlier try may have admitted the task.
    pub(crate) was_lost: bool,
    pub(crate) place: Option<SequencePlace>,
}

impl Member {
    pub(crate) fn is_gone(&self) -> bool {
        self.reply.is_closed()
    }

    pub(crate) fn may_exist(&self) -> bool {
        matches!(*self.stage.lock(), Stage::MayExist)
    }

    pub(crate) fn met_full_pool(&self) -> bool {
        matches!(*self.stage.lock(), Stage::Refused(_))
    }

    /// Adds to an error that an earlier try was lost, if one was.
    pub(crate) fn explain(&self, error: Error) -> Error {
        if self.was_lost { error.after_lost_try() } else { error }
    }

    pub(crate) fn settle(self, outcome: Result<Admitted>) {
        if let (Some(place), Err(error)) = (&self.place, &outcome) {
            place.note_failure(error);
        }
        let outcome = outcome.map_err(|error| self.explain(error));
        // The caller may have given up.
        let _ = self.reply.send(outcome);
    }

    pub(crate) fn needs_lookup(&self) -> bool {
        self.place.as_ref().is_some_and(SequencePlace::needs_lookup)
            && !self.is_gone()
            && Instant::now() < self.ends_at
    }

    /// Whether a lookup's error is final: the task's submit would not wait out this outage either.
    pub(crate) fn fails_with(&self, error: &Error) -> bool {
        self.needs_lookup() && error.is_unavailable() && !may_repeat(error, self.is_keyed)
    }

    /// Looks up what decides whether the task may pass a failed one.
    pub(crate) async fn locate_gap(&self, caller: &Caller) -> Result<()> {
        match &self.place {
            Some(place) if self.needs_lookup() => {
                place.look_up(caller, self.ends_at - Instant::now()).await
            }
            _ => Ok(()),
        }
    }

    /// Returns the member if its task may be sent now; otherwise it is refused or has expired.
    pub(crate) fn about_to_send(self, now: Instant) -> Option<Self> {
        if now < self.ends_at
            && let Some(refusal) = self.place.as_ref().and_then(SequencePlace::refusal)
        {
            self.settle(Err(refusal));
            return None;
        }
        let mut stage = self.stage.lock();
        let needs = if matches!(*stage, Stage::Refused(_)) { PARK_MIN } else { Duration::ZERO };
        if self.is_gone() || matches!(*stage, Stage::Expired) || self.ends_at <= now + needs {
            drop(stage);
            self.settle(Err(out_of_time("submit", None)));
            return None;
        }
        *stage = Stage::MayExist;
        drop(stage);
        Some(self)
    }

    /// The task is sent again. Without a key that happens only if it was never admitted; with one,
    /// an earlier try may have been.
    pub(crate) fn will_resend(&self) {
        if !self.is_keyed {
            self.reached(Stage::Unsent);
        }
    }

    pub(crate) fn reached(&self, next: Stage) {
        let mut stage = self.stage.lock();
        if !matches!(*stage, Stage::Expired) {
            *stage = next;
        }
    }
}
