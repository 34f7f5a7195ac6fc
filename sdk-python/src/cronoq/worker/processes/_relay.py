"""The parent's side of one attempt in a child: passes its reports and requests to the session."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Sequence
from typing import Protocol

from msgspec.structs import replace

from cronoq.attempt import Host
from cronoq.errors import CronoqError
from cronoq.feeds._writer import UNSENT_LIVE_MAX, AttemptFeeds, BufferedFeeds
from cronoq.steps._journal import Entry, Journal
from cronoq.steps._lease import Stop
from cronoq.steps._running import RunningAttempt
from cronoq.transport._reported import Outcome

from . import _messages as messages
from ._options import ChildDeath

Send = Callable[[messages.ToChild], None]


class PoolHost(Host, Protocol):
    """What the children's attempts need of the worker, beyond what any attempt needs."""

    @property
    def has_feeds(self) -> bool:
        """Whether the server takes logs and live output."""

    def report(self, run: RunningAttempt, outcome: Outcome) -> None:
        """Ends an attempt and frees its slot."""

    def stop_runs(self, runs: list[RunningAttempt]) -> None:
        """Stops the handlers of these attempts."""

    def children_changed(self) -> None:
        """The number of usable children, or another state of the pool, has changed."""


class Relay:
    """One attempt, from its arrival in the pool until its outcome is reported.

    Attributes:
        outcome: Set once it is known; it may have to wait for the child's exit or for a hook.
        death: Set if its child has died and the hooks for that are to run.
        may_repeat_hooks: Whether they run again if their own child dies too.
    """

    def __init__(self, host: PoolHost, run: RunningAttempt, entries: Sequence[Entry] | None):
        self.run = run
        self.job = 0
        self.outcome: Outcome | None = None
        self.death: ChildDeath | None = None
        self.may_repeat_hooks = True
        self._host = host
        self._entries = entries
        self._fetches: set[asyncio.Task[None]] = set()

    def begin(self, job: int) -> messages.Job:
        """Returns the message that hands the attempt to a child."""
        run, host = self.run, self._host
        entries, self._entries, self.job = self._entries, None, job
        return messages.Job(
            job=job,
            message=run.own_message(),
            lease=run.lease,
            task_id=run.task_id,
            payload=run.payload,
            key=run.key,
            kind=run.kind,
            content_type=run.content_type,
            journal_rows=run.journal_rows,
            entries=None if entries is None else list(entries),
            protocol_version=host.protocol_version,
            journal_limits=host.journal_limits,
            max_output_bytes=host.max_output_bytes,
            has_feeds=host.has_feeds,
            death=self.death,
            arrived_at=run.arrived_at,
        )

    def finish(self) -> None:
        """Reports the outcome."""
        assert self.outcome is not None
        for fetch in self._fetches:
            fetch.cancel()
        self._host.report(self.run, self.outcome)

    def note_ended(self, message: messages.Ended) -> None:
        """Keeps the handler's outcome."""
        if message.outcome is not None:
            is_readable = self._server_reads(message.version_needed)
            self.outcome = message.outcome if is_readable else Stop.LOST.failure

    def forward(
        self,
        message: messages.Record
        | messages.Request
        | messages.Progress
        | messages.Log
        | messages.Emit,
        send: Send,
    ) -> None:
        """Does what the child's host was asked to do."""
        run = self.run
        match message:
            case messages.Record(_, request, record, version):
                if self._server_reads(version):
                    confirm = functools.partial(send, messages.Reply(request, None))
                    self._host.record(run, replace(record, on_durable=confirm))
                elif run.stop is None:
                    run.interrupt(Stop.LOST)
                    self._host.stop_runs([run])
            case messages.Request(_, request, "output", task_id):
                fetch = asyncio.create_task(self._fetch_output(request, task_id, send))
                self._fetches.add(fetch)
                fetch.add_done_callback(self._fetches.discard)
            case messages.Request(_, request):
                feeds = self._feeds()
                room = feeds.room() if isinstance(feeds, BufferedFeeds) else UNSENT_LIVE_MAX
                send(messages.Reply(request, room))
            case messages.Progress(_, progress):
                run.progress, run.progress_is_new = progress, True
                self._host.note_progress()
            case messages.Log(_, text, level):
                if (feeds := self._feeds()) is not None:
                    feeds.log(text, level)
            case messages.Emit(_, content, content_type):
                if (feeds := self._feeds()) is not None:
                    feeds.emit(content, content_type)

    def _server_reads(self, version: int) -> bool:
        """WP-32: the session may have moved to an older server since the job began."""
        if version:
            self.run.journal = self.run.journal or Journal(self.run, self._host)
            self.run.journal.version_needed = version
        return version <= self._host.protocol_version

    def _feeds(self) -> AttemptFeeds | None:
        if self.run.feeds is None:
            self.run.feeds = self._host.open_feeds(self.run)
        return self.run.feeds

    async def _fetch_output(self, request: int, task_id: int, send: Send) -> None:
        try:
            send(messages.Reply(request, await self._host.fetch_output(self.run.lease, task_id)))
        except CronoqError as error:
            send(messages.Reply(request, error))
