//! Handlers that have outlasted a worker's stop keep their slots in its next start (WP-11).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

tokio::task_local! {
    /// Lives as long as a handler runs. A blocking one holds a copy, since it outlives its task.
    pub(crate) static IN_SLOT: Arc<()>;
}

/// One worker's leftover handlers, shared by its starts.
#[derive(Clone, Default)]
pub(crate) struct Leftovers(Arc<Mutex<Vec<Weak<()>>>>);

impl Leftovers {
    fn lock(&self) -> MutexGuard<'_, Vec<Weak<()>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts these handlers, each once, while their `IN_SLOT` lives.
    pub(crate) fn add(&self, handlers: Vec<Weak<()>>) {
        let mut known = self.lock();
        known.extend(handlers);
        known.sort_by_key(Weak::as_ptr);
        known.dedup_by_key(|handler| handler.as_ptr());
    }

    /// How many still run.
    pub(crate) fn count(&self) -> u32 {
        let mut known = self.lock();
        known.retain(|handler| handler.strong_count() > 0);
        u32::try_from(known.len()).unwrap_or(u32::MAX)
    }
}
