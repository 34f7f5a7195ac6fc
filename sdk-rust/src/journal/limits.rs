//! The limits that a journal works under.

/// What the session allows at the moment.
#[derive(Clone, Copy, Default)]
pub(crate) struct Limits {
    pub(crate) version: u32,
    pub(crate) is_stopping: bool,
    /// A test driver suspends only once no step runs, since that may wait for a later one.
    pub(crate) is_replay_due: bool,
    /// The highest version that a subtask or compensation may need.
    pub(crate) subtask_version: u32,
    /// Of one report.
    pub(crate) max_bytes: usize,
    pub(crate) journal_rows: u32,
    pub(crate) journal_bytes: u64,
}

impl Limits {
    /// The used fraction of the nearer limit of a journal; 0 if the server states none.
    #[expect(clippy::cast_precision_loss, reason = "a fraction need not be exact")]
    pub(crate) fn share(self, rows: u64, bytes: u64) -> f64 {
        let share =
            |used: u64, limit: u64| if limit == 0 { 0.0 } else { used as f64 / limit as f64 };
        share(rows, self.journal_rows.into()).max(share(bytes, self.journal_bytes))
    }
}
