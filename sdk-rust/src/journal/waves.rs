//! Which held steps a stopping worker lets run together, when nothing polls the running ones.
//!
//! The steps in the bodies of loops over streams must run, or the streams are not polled again. The
//! next steps of those streams should not, or they never end. Only wakers tell the two apart: a body
//! keeps its own, while a stream makes one for each item.

use std::collections::HashMap;
use std::task::Waker;

#[derive(Default)]
pub(crate) struct Waves {
    count: u32,
    /// Until a step ends. A step that is polled only afterwards was in a stream that nothing polled.
    is_open: bool,
    /// Of the steps that have run, by address. Keeping them keeps their addresses from being reused.
    wakers: HashMap<usize, Waker>,
}

impl Waves {
    /// Begins a wave with one step. That may be any, since a body can have new wakers too.
    pub(crate) fn open(&mut self, waker: &Waker) {
        (self.count, self.is_open) = (self.count.saturating_add(1), true);
        self.wakers.insert(waker.data().addr(), waker.clone());
    }

    /// Whether another held step runs too. In the first wave all do, since no body is known yet.
    pub(crate) fn admit(&mut self, waker: &Waker) -> bool {
        let address = waker.data().addr();
        let is_admitted = self.is_open && (self.count == 1 || self.wakers.contains_key(&address));
        if is_admitted {
            self.wakers.insert(address, waker.clone());
        }
        is_admitted
    }

    pub(crate) fn close(&mut self) {
        self.is_open = false;
    }
}
