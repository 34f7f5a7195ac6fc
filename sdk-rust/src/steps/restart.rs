//! Restarts, with which a task outlives the limits of its journal.

use serde::Serialize;

use crate::attempt::Attempt;
use crate::handler_error::HandlerError;
use crate::journal::error::JournalError;
use crate::payload::{self, Encoded};
use crate::steps::delivery::Held;

/// The last chance for a handler that checks its journal's fill only at its top.
const NEARLY_FULL: f64 = 0.98;

impl Attempt {
    /// Ends the attempt and continues the task with this payload, an empty journal and a fresh
    /// budget: `return attempt.restart(next).await`. The task keeps its id, key and unread signals;
    /// its compensations are dropped. Running steps finish first; one that is not polled for ten
    /// minutes, as in a half-read stream, fails the attempt.
    ///
    /// Like a wait, it drops the handler's future, so it never returns a value.
    pub fn restart<T>(
        &self,
        payload: impl Serialize + 'static,
    ) -> impl Future<Output = Result<T, HandlerError>> + Send {
        let encoded = self.encode_restart(payload);
        async move { Err(Held::new(self, self.begin_restart(encoded)).deliver_restart().await.into()) }
    }

    /// [`restart`](Self::restart) for handlers that block their thread. Return its error.
    pub fn restart_blocking<T>(
        &self,
        payload: impl Serialize + 'static,
    ) -> Result<T, HandlerError> {
        let encoded = self.encode_restart(payload);
        Err(Held::new(self, self.begin_restart(encoded)).deliver_blocking().into())
    }

    /// How full the journal is, from 0 to 1, by rows or by bytes; 0 on servers before 0.4.
    ///
    /// It is 0 during a replay, since a restart there would drop the outcomes that are yet to be
    /// replayed. Before the first step or wait, it shows once another attempt like the largest so
    /// far would take it to 0.98. Any other decision that depends on it belongs in a step.
    #[must_use]
    pub fn journal_fill(&self) -> f64 {
        let is_replaying = self.run.is_replaying();
        let (limits, lease, journal) = (self.host.limits(), &self.run.message, self.run.journal());
        let (fill, calls) = {
            let ledger = journal.ledger();
            let rows = u64::from(lease.journal) + u64::from(ledger.records);
            (limits.share(rows, lease.journal_bytes + ledger.record_bytes), ledger.calls)
        };
        let growth = || journal.with_entries(|entries| entries.largest_growth(limits));
        if is_replaying && (calls > 0 || fill + growth() < NEARLY_FULL) {
            0.0
        } else {
            fill.min(1.0)
        }
    }

    fn encode_restart(&self, value: impl Serialize + 'static) -> crate::errors::Result<Encoded> {
        let mut value = Some(value);
        let typed = self.run.payload_of.get().and_then(|payload_of| payload_of(&mut value));
        match value {
            Some(value) => payload::encode(self.host.codec(), &value),
            None => payload::encode(self.host.codec(), &typed.unwrap_or_default()),
        }
    }

    fn begin_restart(&self, payload: crate::errors::Result<Encoded>) -> JournalError {
        let (journal, limit) = (self.run.journal(), self.host.limits().max_bytes);
        let problem = match payload {
            Ok(encoded) if encoded.payload.len() <= limit => {
                let error = journal.restart(self, encoded);
                journal.warn_of_skipped_signals(self.run.message.task_id);
                return error;
            }
            Ok(encoded) => format!("too large ({} > {limit})", encoded.payload.len()),
            Err(error) => return journal.fail_encoding("restart: payload not encodable", &error),
        };
        journal.fail(format!("restart: payload {problem}"))
    }
}

#[cfg(test)]
#[cfg(feature = "testing")]
mod tests {
    use crate::testing::{FakeAttempt, run_handler};
    use crate::{Attempt, HandlerError, Payload, Task};

    #[derive(serde::Deserialize, serde::Serialize)]
    struct Scan(Vec<u8>);

    impl Task for Scan {
        const KIND: &str = "scan";
        type Output = ();

        fn payload_of(task: Self) -> Payload {
            Payload::bytes(task.0)
        }
    }

    #[tokio::test]
    async fn a_restart_sends_its_task_type_as_a_submit_does() {
        let handler = |attempt: Attempt, (): ()| async move {
            let attempt = attempt.typed::<Scan>();
            assert_eq!(attempt.encode_restart(Scan(vec![1, 2])).unwrap().payload[..], [1, 2]);
            assert_eq!(attempt.encode_restart([1, 2]).unwrap().payload[..], *b"[1,2]");
            Ok::<_, HandlerError>(())
        };
        assert_eq!(run_handler(handler, FakeAttempt::default()).await.unwrap().failure, None);
    }
}
