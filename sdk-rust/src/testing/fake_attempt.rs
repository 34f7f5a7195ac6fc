//! The attempt that a handler under test receives.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::Serialize;
use tokio_util::sync::CancellationToken;

use crate::enums::TaskStatus;
use crate::errors::{Error, ErrorKind, Result};
use crate::handler_error::HandlerError;
use crate::payload::{Codec, Content, JsonCodec, Payload};
use crate::proto;
use crate::transport::convert::unix_ns;
use crate::views::Progress;
use crate::worker::handlers::Interceptor;

/// The attempt that a handler under test receives; the default is the first attempt of task 1, of
/// kind `test` in pool `default`, without payload.
#[derive(Clone)]
pub struct FakeAttempt {
    /// What a client would submit.
    pub payload: Payload,
    /// Id of the task.
    pub task_id: u64,
    /// Number of the attempt.
    pub number: u32,
    /// Kind of the task.
    pub kind: String,
    /// Key of the task.
    pub key: String,
    /// Pool of the task.
    pub pool: String,
    /// Tags of the task.
    pub tags: BTreeMap<String, String>,
    /// Deadline of the task.
    pub deadline: Option<SystemTime>,
    /// The timeout that the handler sees; it is not enforced.
    pub timeout: Option<Duration>,
    /// W3C trace context of the submitter.
    pub trace_context: BTreeMap<String, String>,
    /// The last progress that the previous attempt reported.
    pub last_progress: Option<Progress>,
    /// Outputs of parents by task id.
    pub outputs: BTreeMap<u64, Payload>,
    /// Called with each progress that the handler reports.
    pub on_progress: Option<Arc<dyn Fn(Progress) + Send + Sync>>,
    /// Tells the handler to stop, as if its task was cancelled.
    pub cancelled: CancellationToken,
    /// Codec of the worker.
    pub codec: Arc<dyn Codec>,
    /// Interceptors of the worker.
    pub interceptors: Vec<Arc<dyn Interceptor>>,
}

impl Default for FakeAttempt {
    fn default() -> Self {
        Self {
            payload: Payload::nothing(),
            task_id: 1,
            number: 1,
            kind: "test".to_owned(),
            key: String::new(),
            pool: "default".to_owned(),
            tags: BTreeMap::new(),
            deadline: None,
            timeout: None,
            trace_context: BTreeMap::new(),
            last_progress: None,
            outputs: BTreeMap::new(),
            on_progress: None,
            cancelled: CancellationToken::new(),
            codec: Arc::new(JsonCodec),
            interceptors: Vec::new(),
        }
    }
}

impl fmt::Debug for FakeAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FakeAttempt")
            .field("task_id", &self.task_id)
            .field("number", &self.number)
            .field("kind", &self.kind)
            .finish_non_exhaustive()
    }
}

impl FakeAttempt {
    /// An attempt with a payload, and defaults for all else.
    pub fn with_payload<T: Serialize + Send + Sync + 'static>(payload: T) -> Self {
        Self { payload: Payload::new(payload), ..Self::default() }
    }

    /// Adds a parent that ended with this status and has no output.
    #[must_use]
    pub fn with_parent_status(mut self, parent: u64, status: TaskStatus) -> Self {
        self.outputs.insert(parent, Content::Absent(status, None).into());
        self
    }

    /// Adds a parent that failed with the code and details of this error.
    #[must_use]
    pub fn with_parent_failure(mut self, parent: u64, error: &HandlerError) -> Self {
        let failure = error.0.coding().given().map(Box::new);
        self.outputs.insert(parent, Content::Absent(TaskStatus::Failed, failure).into());
        self
    }

    pub(super) fn lease(&self) -> Result<proto::Lease> {
        let encoded = self.payload.encode(self.codec.as_ref())?;
        let (payload, content_type) =
            encoded.map_or_default(|made| (made.payload, made.content_type));
        let progress = self.last_progress.clone();
        Ok(proto::Lease {
            lease: self.number.into(),
            task_id: self.task_id,
            attempt: self.number,
            payload: payload.into(),
            content_type,
            kind: self.kind.clone(),
            key: self.key.clone(),
            tags: self.tags.clone().into_iter().collect(),
            timeout_s: self.timeout.map(|timeout| timeout.as_secs_f64()),
            deadline_unix_ns: self.deadline.map(unix_ns).transpose()?,
            pool: self.pool.clone(),
            trace_context: self.trace_context.clone().into_iter().collect(),
            last_progress: progress.map(|progress| proto::Progress {
                data: progress.data.into(),
                fraction: progress.fraction,
            }),
            parents: self.outputs.keys().copied().collect(),
            ..proto::Lease::default()
        })
    }
}

pub(super) fn failed(text: impl Into<String>) -> Error {
    Error::new(ErrorKind::Internal, text)
}
