//! Paging through lists of schedules, workers and held sequences.

use crate::client::search::add_shards;
use crate::proto;
use crate::views::{Gathered, Page};

/// Selects one page of schedules or held sequences. The default is the first page of all.
///
/// ```
/// let wanted = cronoq::PageOptions::default().text("report").limit(50);
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
#[must_use]
pub struct PageOptions(pub(super) proto::PageRequest);

impl PageOptions {
    /// Continues behind an earlier page, at its [`next_after`](Page::next_after).
    pub fn after(mut self, position: impl Into<String>) -> Self {
        self.0.after = position.into();
        self
    }

    /// At most this many items, up to the server's `max_list`, which is the default.
    pub fn limit(mut self, count: u32) -> Self {
        self.0.limit = count;
        self
    }

    /// Only those of this pool.
    pub fn pool(mut self, pool: impl Into<String>) -> Self {
        self.0.pool = pool.into();
        self
    }

    /// Only those whose name contains this, in any case.
    pub fn text(mut self, text: impl Into<String>) -> Self {
        self.0.text = text.into();
        self
    }
}

pub(super) fn page<M, T>(
    messages: Vec<M>,
    read: impl Fn(M) -> T,
    next_after: String,
    unavailable_shards: Vec<String>,
) -> Page<T> {
    let next_after = (!next_after.is_empty()).then_some(next_after);
    Page { items: messages.into_iter().map(read).collect(), next_after, unavailable_shards }
}

pub(super) fn gathered<M, T>(
    messages: Vec<M>,
    read: impl Fn(M) -> T,
    unavailable_shards: Vec<String>,
) -> Gathered<T> {
    Gathered { items: messages.into_iter().map(read).collect(), omitted: 0, unavailable_shards }
}

pub(super) fn page_after(after: String) -> Option<proto::PageRequest> {
    (!after.is_empty()).then(|| proto::PageRequest { after, ..Default::default() })
}

impl<T> Gathered<T> {
    pub(super) fn append(&mut self, page: Self) {
        self.items.extend(page.items);
        add_shards(&mut self.unavailable_shards, page.unavailable_shards);
    }
}
