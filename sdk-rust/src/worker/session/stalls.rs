//! Gets reports through a proxy that cuts every stream at a size limit (WP-36).
//!
//! A stream has stalled if the server did not read what was resent on it. Resending the same bytes
//! would stall again and starve every later report, so each further stall resends less.

use std::sync::Arc;

use prost::Message as _;

use super::{Sent, Session, Stalls};
use crate::attempt::running::RunningAttempt;

/// Reports up to this size are never given up.
pub(super) const SMALL_BYTES: usize = 64 << 10;
const STALLS_TO_SPLIT: u32 = 2;
const STALLS_TO_GIVE_UP: u32 = 3;

impl Session {
    /// Reduces what a new stream resends. Returns the attempts that were stopped for that.
    pub(super) fn recover_from_stalls(&mut self, seen: u64) -> Vec<Arc<RunningAttempt>> {
        let head = self.sent.range(seen.saturating_add(1)..).next().map(|(number, _)| *number);
        let has_stalled =
            (head.is_some() && head == self.stalls.head) || self.shared.feeds().is_resend_unread();
        let count =
            if has_stalled && !self.stalls.saw_shutdown { self.stalls.count + 1 } else { 0 };
        self.stalls = Stalls { count, head, saw_shutdown: false };
        if count < STALLS_TO_SPLIT {
            return Vec::new();
        }
        self.shared.feeds().forget_sent();
        let Some(head) = head else { return Vec::new() };
        let stopped = match self.sent[&head].reports.as_slice() {
            [only] if count >= STALLS_TO_GIVE_UP && only.encoded_len() > SMALL_BYTES => {
                self.stalls.count = 0;
                self.give_up_reports(head, only.encoded_len())
            }
            _ => Vec::new(),
        };
        self.split_messages(head);
        stopped
    }

    /// Repacks the unread reports into small messages. Messages are never merged, so the highest
    /// number does not fall.
    fn split_messages(&mut self, head: u64) {
        let mut messages: Vec<Sent> = Vec::new();
        for sent in self.sent.split_off(&head).into_values() {
            let mut room = 0;
            for (report, origin) in sent.reports.into_iter().zip(sent.origins) {
                let size = report.encoded_len() + super::REPORT_ROOM;
                if size > room {
                    messages.push(Sent::default());
                    room = SMALL_BYTES;
                }
                room = room.saturating_sub(size);
                if let Some(message) = messages.last_mut() {
                    message.reports.push(report);
                    message.origins.push(origin);
                }
            }
        }
        for (number, message) in (head..).zip(messages) {
            self.report_number = number;
            self.sent.insert(number, message);
        }
    }

    /// Replaces each unread report of at least this size with a permanent failure.
    fn give_up_reports(&mut self, head: u64, size_min: usize) -> Vec<Arc<RunningAttempt>> {
        self.fail_reports(head, |report| {
            let size = report.encoded_len();
            (size >= size_min).then(|| format!(
                "report of {size} bytes not delivered: the stream was cut each time it was sent; \
                 a proxy may limit the size of a request (nginx: set client_max_body_size 0), \
                 or the link may be too slow for the keepalive timeout"
            ))
        })
    }
}
