//! Reads a task's log and live output.

use std::fmt;
use std::pin::Pin;
use std::str::FromStr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime};

use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::{FutureExt, Stream, StreamExt};
use prost::Message as _;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;

use crate::clock::{FOREVER, end_of};
use crate::enums::Numbered;
use crate::errors::{Error, ErrorReason, Result};
use crate::feeds::log::LogLevel;
use crate::feeds::poller::Follower;
use crate::payload::{self, Codec};
use crate::proto;
use crate::spec::TaskRef;
use crate::transport::calls::{Caller, Delays, SLICE_ROOM, rpc};
use crate::transport::convert::{instant_of, missing, write_ref};

/// A place in a feed. Displays and parses as `2-17`; the default is the beginning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The attempt that wrote the entry.
    pub attempt: u32,
    /// The entry's number, from 1 in each attempt.
    pub number: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.attempt, self.number)
    }
}

impl FromStr for Position {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (attempt, number) = text.split_once('-').unwrap_or_default();
        match (attempt.parse(), number.parse()) {
            (Ok(attempt), Ok(number)) => Ok(Self { attempt, number }),
            _ => Err(Error::invalid_field("after", "must be a position such as 2-17")),
        }
    }
}

/// One piece of a task's live output.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Chunk<T> {
    /// What the handler emitted.
    pub value: T,
    /// The output starts over: discard the chunks before this one.
    pub first: bool,
    /// Where another read can resume.
    pub position: Position,
    /// When it was written, by the worker's clock.
    pub at: SystemTime,
    /// How many chunks just before it were dropped.
    pub missed: u64,
}

/// One line of a task's log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogLine {
    /// The line.
    pub text: String,
    /// Its severity.
    pub level: LogLevel,
    /// Where another read can resume.
    pub position: Position,
    /// When it was written, by the worker's clock.
    pub at: SystemTime,
    /// How many lines just before it were dropped.
    pub missed: u64,
}

type Convert<T> = fn(&dyn Codec, Chunk<proto::FeedEntry>) -> Result<T>;

/// A stream of log lines or chunks. Set its options before the first read. It ends after a call that
/// failed for good.
#[must_use = "a feed does nothing until it is read"]
pub struct Feed<T> {
    caller: Arc<Caller>,
    deadline: Duration,
    convert: Convert<T>,
    request: proto::ReadFeedRequest,
    only_attempt: u32,
    follows: bool,
    follower: Option<Follower>,
    call: Option<BoxFuture<'static, Result<proto::FeedPart>>>,
    /// The last answer; `first` and `missed` are those of the next entry.
    part: proto::FeedPart,
    entries: std::vec::IntoIter<proto::FeedEntry>,
    /// The attempt and number of the last entry to read, unless it follows.
    end: Option<(u32, u64)>,
    /// The last part began a later attempt. Each further one would cost a polling interval.
    has_moved: bool,
    is_over: bool,
}

impl<T> fmt::Debug for Feed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Feed")
    }
}

impl<T: DeserializeOwned + 'static> Feed<Chunk<T>> {
    pub(crate) fn live(
        caller: Arc<Caller>,
        deadline: Duration,
        task: TaskRef,
        follower: Follower,
    ) -> Self {
        let feed = Self::new(caller, deadline, task, proto::Feed::Live, |codec, raw| {
            let Chunk { value, first, position, at, missed } = raw;
            let value = payload::decode(codec, &value.content, &value.content_type)?;
            Ok(Chunk { value, first, position, at, missed })
        });
        Self { follower: Some(follower), ..feed }
    }
}

impl Feed<LogLine> {
    pub(crate) fn log(caller: Arc<Caller>, deadline: Duration, task: TaskRef) -> Self {
        Self::new(caller, deadline, task, proto::Feed::Log, |_, raw| {
            let text = String::from_utf8_lossy(&raw.value.content).into_owned();
            let level = LogLevel::from_number(raw.value.level).unwrap_or(LogLevel::Info);
            Ok(LogLine { text, level, position: raw.position, at: raw.at, missed: raw.missed })
        })
    }

    /// Waits for further lines until the task has ended.
    pub fn follow(self) -> Self {
        Self { follows: true, ..self }
    }

    /// Reads the lines of one attempt only.
    pub fn attempt(self, attempt: u32) -> Self {
        Self { only_attempt: attempt, ..self }.after(Position { attempt, number: 0 })
    }

    /// Skips to the last so many lines.
    pub fn last(mut self, count: u32) -> Self {
        self.request.last = count;
        self
    }
}

impl<T> Feed<T> {
    fn new(
        caller: Arc<Caller>,
        deadline: Duration,
        task: TaskRef,
        feed: proto::Feed,
        convert: Convert<T>,
    ) -> Self {
        let (task, wait_s) = (Some(write_ref(task)), Some(0.0));
        Self {
            caller,
            deadline,
            convert,
            request: proto::ReadFeedRequest {
                task,
                feed: feed.into(),
                wait_s,
                ..Default::default()
            },
            only_attempt: 0,
            follows: feed == proto::Feed::Live,
            follower: None,
            call: None,
            part: proto::FeedPart::default(),
            entries: Vec::new().into_iter(),
            end: None,
            has_moved: false,
            is_over: false,
        }
    }

    /// Skips everything up to and including a position.
    pub fn after(mut self, position: Position) -> Self {
        let proto::ReadFeedRequest { attempt, after, .. } = &mut self.request;
        (*attempt, *after) = (*attempt, *after).max((position.attempt, position.number));
        self
    }

    /// The next entry. The future may be dropped without losing one.
    pub async fn next(&mut self) -> Option<Result<T>> {
        StreamExt::next(self).await
    }

    fn accept(&mut self, part: proto::FeedPart) -> Result<()> {
        for &attempt in &part.incomplete_attempts {
            if [0, attempt].contains(&self.only_attempt) {
                let task = part.task_id;
                tracing::warn!(task, attempt, "the end of an attempt's feed may be missing");
            }
        }
        if self.only_attempt > 0 && part.attempt > self.only_attempt {
            self.is_over = true;
            return Ok(());
        }
        let list = proto::FeedEntries::decode(part.entries.clone());
        let entries = list.map_err(|_| missing("readable entries"))?.entries;
        self.is_over = part.ended != 0 || (entries.is_empty() && !self.follows);
        self.request.last = 0;
        self.has_moved = (1..part.attempt).contains(&self.request.attempt);
        if part.task_id != 0 {
            self.request.task = Some(write_ref(part.task_id.into())); // Keys can be reused.
        }
        (self.part, self.entries) = (part, entries.into_iter());
        Ok(())
    }

    /// Finds the newest entry. A reader that is slower than the handler never gets an empty part.
    fn poll_end(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        if self.follows || self.is_over || self.end.is_some() {
            return Poll::Ready(Ok(()));
        }
        let begin = || {
            let mut tail = self.request.clone();
            (tail.attempt, tail.after, tail.last) = (self.only_attempt, 0, 1);
            fetch(Arc::clone(&self.caller), self.deadline, tail, false, None).boxed()
        };
        let part = ready!(self.call.get_or_insert_with(begin).poll_unpin(context));
        self.call = None;
        let part = part?;
        self.end = Some(match part.count.checked_sub(1) {
            Some(more) => (part.attempt, part.first.saturating_add(more.into())),
            None => (u32::MAX, u64::MAX),
        });
        Poll::Ready(Ok(()))
    }

    fn advance(&mut self, value: proto::FeedEntry) -> Result<T> {
        let Self { part, request, .. } = self;
        let raw = Chunk {
            first: !part.continues && (part.attempt != request.attempt || request.after == 0),
            position: Position { attempt: part.attempt, number: part.first },
            at: instant_of(value.at_unix_ns),
            missed: std::mem::take(&mut part.missed),
            value,
        };
        (request.attempt, request.after) = (part.attempt, part.first);
        part.first = part.first.saturating_add(1);
        (self.convert)(self.caller.options.codec.as_ref(), raw)
    }
}

impl<T> Stream for Feed<T> {
    type Item = Result<T>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        while this.entries.len() == 0 && !this.is_over {
            let begin = || {
                let (caller, after) = (&this.caller, this.request.after);
                let follower = this.follower.as_ref().filter(|_| !this.has_moved);
                let polled = follower.and_then(|it| it.next(caller, &this.part, after));
                fetch(Arc::clone(caller), this.deadline, this.request.clone(), this.follows, polled)
                    .boxed()
            };
            let part = ready!(this.call.get_or_insert_with(begin).poll_unpin(context));
            this.call = None;
            if let Err(error) = part.and_then(|part| this.accept(part)) {
                this.is_over = true;
                return Poll::Ready(Some(Err(error)));
            }
        }
        let error = ready!(this.poll_end(context)).err();
        let position = (this.request.attempt, this.request.after);
        if error.is_some() || this.end.is_some_and(|end| position >= end) {
            (this.is_over, this.entries) = (true, Vec::new().into_iter());
            return Poll::Ready(error.map(Err));
        }
        Poll::Ready(this.entries.next().map(|entry| this.advance(entry)))
    }
}

const DOUBLING_BELOW: Duration = Duration::from_secs(300);

/// Has no deadline when following.
async fn fetch(
    caller: Arc<Caller>,
    mut deadline: Duration,
    mut request: proto::ReadFeedRequest,
    follows: bool,
    polled: Option<oneshot::Receiver<proto::FeedPart>>,
) -> Result<proto::FeedPart> {
    if let Some(Ok(part)) = OptionFuture::from(polled).await {
        return Ok(part);
    }
    if follows {
        let slice = caller.options.max_wait.min(FOREVER);
        (request.wait_s, deadline) = (Some(slice.as_secs_f64()), slice + SLICE_ROOM);
    }
    let mut delays = Delays::new(&caller.options);
    loop {
        match caller
            .call("read_feed", rpc!(tasks, read_feed), request.clone(), true, end_of(deadline))
            .await
        {
            Err(error) if follows && is_transient(&error) => {
                // Parts that share a slow link would time out together again.
                if error.is_deadline() && deadline < DOUBLING_BELOW {
                    deadline *= 2;
                }
                tokio::time::sleep(delays.next(Some(&error))).await;
            }
            answer => return answer,
        }
    }
}

fn is_transient(error: &Error) -> bool {
    let is_busy = error.reason() == Some(ErrorReason::TooManyRequests);
    is_busy || error.is_unavailable() || error.is_deadline()
}
