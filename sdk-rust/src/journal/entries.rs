//! The entries that an attempt began with, and whether its handler is still replaying them.

use std::collections::{HashMap, HashSet};

use crate::journal::changes::Changes;
use crate::journal::key::{Key, Namespace};
use crate::journal::limits::Limits;
use crate::proto::journal_wait::What;
use crate::proto::{self, EntryKind, EntryState, JournalEntry};

/// A wait has a row for its opening and one for its end.
const WAIT_ROWS: u64 = 2;

struct Loaded {
    position: usize,
    entry: JournalEntry,
}

#[derive(Default)]
pub(crate) struct Entries {
    /// A `first` is represented by its winner.
    by_key: HashMap<Key, Loaded>,
    /// The attempt of each wait that lost a `first`.
    lost_in: Vec<u32>,
    /// The entry that ends the replay; `None` once that has ended (WP-64).
    newest: Option<Key>,
    pub(crate) changes: Changes,
}

/// A step that has only failed tries has an entry, but no result.
pub(crate) fn is_open_step(entry: &JournalEntry) -> bool {
    entry.kind() == EntryKind::Step && entry.state() == EntryState::Open
}

/// The name under which the handler asks for an entry.
pub(crate) fn call_name(entry: &JournalEntry) -> &str {
    if entry.first.is_empty() { &entry.name } else { &entry.first }
}

fn has_taken_signal(entry: &JournalEntry) -> bool {
    entry.kind() == EntryKind::Receive && entry.state() == EntryState::Done
}

impl Entries {
    pub(crate) fn add(&mut self, entry: JournalEntry) {
        let namespace = match EntryKind::try_from(entry.kind) {
            Ok(EntryKind::Step | EntryKind::Compensation) => Namespace::Step,
            Ok(EntryKind::Signal | EntryKind::Restart) | Err(_) => return,
            Ok(_) if entry.state() == EntryState::Lost => return self.lost_in.push(entry.attempt),
            Ok(_) => Namespace::Wait,
        };
        let key = (namespace, call_name(&entry).to_owned());
        if !is_open_step(&entry) {
            self.newest = Some(key.clone());
        }
        self.changes.load(&key, &entry.before);
        self.by_key.insert(key, Loaded { position: self.by_key.len(), entry });
    }

    /// Hands an entry to the handler. Its content is kept no longer.
    pub(crate) fn take(&mut self, key: &Key) -> Option<JournalEntry> {
        let entry = self.by_key.get_mut(key).map(|Loaded { entry: kept, .. }| {
            let content = std::mem::take(&mut kept.content);
            JournalEntry { content, ..kept.clone() }
        });
        if entry.as_ref().is_none_or(is_open_step) || self.newest.as_ref() == Some(key) {
            self.end_replay();
        }
        entry
    }

    /// Whether an earlier attempt has recorded or tried a step or wait of this name.
    pub(crate) fn has_reached(&self, name: &str) -> bool {
        let namespaces = [Namespace::Step, Namespace::Wait];
        self.changes.was_tried(name)
            || namespaces.into_iter().any(|it| self.by_key.contains_key(&(it, name.to_owned())))
    }

    pub(crate) fn step_generation(&self, name: &str) -> Option<u32> {
        let entry = self.by_key.get(&(Namespace::Step, name.to_owned())).map(|it| &it.entry);
        entry.filter(|entry| entry.kind() == EntryKind::Step).map(|entry| entry.generation)
    }

    /// The largest share of the limits that the entries of one attempt take. Contents count only
    /// until they are handed to the handler.
    pub(crate) fn largest_growth(&self, limits: Limits) -> f64 {
        let mut by_attempt = HashMap::<u32, (u64, u64)>::new();
        for ((namespace, _), Loaded { entry, .. }) in &self.by_key {
            let (rows, bytes) = by_attempt.entry(entry.attempt).or_default();
            *rows += if *namespace == Namespace::Wait { WAIT_ROWS } else { 1 };
            *rows += u64::from(has_taken_signal(entry));
            *bytes += (entry.content.len() + entry.message.len()) as u64;
        }
        for attempt in &self.lost_in {
            by_attempt.entry(*attempt).or_default().0 += WAIT_ROWS;
        }
        by_attempt.into_values().map(|(rows, bytes)| limits.share(rows, bytes)).fold(0.0, f64::max)
    }

    /// The receives that have taken a signal and that follow the last replayed entry.
    pub(crate) fn unreplayed_receives(&self, used: &HashSet<Key>) -> Vec<String> {
        let last = used.iter().filter_map(|key| self.by_key.get(key)).map(|it| it.position).max();
        self.receives_with_signal(|_, loaded| Some(loaded.position) > last)
    }

    /// The receives without a call that have taken a signal for which a new wait opens.
    pub(crate) fn replaced_receives(
        &self,
        used: &HashSet<Key>,
        open: &proto::Suspend,
    ) -> Vec<String> {
        let is_new = |wait: &&proto::JournalWait| {
            let name = if open.first.is_empty() { &wait.name } else { &open.first };
            !self.by_key.contains_key(&(Namespace::Wait, name.clone()))
        };
        let signals = open.waits.iter().filter(is_new).filter_map(|wait| match &wait.what {
            Some(What::Signal(signal)) => Some(signal),
            _ => None,
        });
        let signals: HashSet<_> = signals.collect();
        if signals.is_empty() {
            return Vec::new();
        }
        self.receives_with_signal(|key, it| {
            signals.contains(&it.entry.signal) && !used.contains(key)
        })
    }

    /// Their names, oldest first.
    fn receives_with_signal(&self, is_wanted: impl Fn(&Key, &Loaded) -> bool) -> Vec<String> {
        let all = self.by_key.iter();
        let mut found: Vec<_> =
            all.filter(|(key, it)| has_taken_signal(&it.entry) && is_wanted(key, it)).collect();
        found.sort_by_key(|(_, loaded)| loaded.position);
        found.into_iter().map(|((_, name), _)| name.clone()).collect()
    }

    pub(crate) fn is_replaying(&self) -> bool {
        self.newest.is_some()
    }

    pub(crate) fn end_replay(&mut self) {
        self.newest = None;
    }
}
