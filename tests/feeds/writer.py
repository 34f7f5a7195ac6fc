"""A worker that writes feeds frame by frame, and readers for the tests."""

from cronoq_server._proto import task_pb2, tasks_pb2, workers_pb2

LOG, LIVE = task_pb2.FEED_LOG, task_pb2.FEED_LIVE
QUICK_RETRY = task_pb2.RetryPolicy(initial_backoff_s=0.001)


def block(task_id, feed, first, texts, *, attempt=1, level=2, continues=False):
    """Consecutive entries of one attempt."""
    entries = task_pb2.FeedEntries()
    for text in texts:
        entry = entries.entries.add(at_unix_ns=1_767_225_600 * 10**9)
        entry.content = text if isinstance(text, bytes) else text.encode()
        if feed == LOG:
            entry.level = level
        else:
            entry.content_type = "text/plain"
    return workers_pb2.FeedBlock(
        task_id=task_id,
        attempt=attempt,
        feed=feed,
        first=first,
        count=len(texts),
        entries=entries.SerializeToString(),
        continues=continues,
    )


class Writer:
    """Numbers a worker's messages and keeps its last receipt."""

    def __init__(self, worker):
        self.worker = worker
        self.number = 0
        self.receipt = workers_pb2.Receipt()

    async def send(self, *blocks, until="feeds"):
        """Sends one message and waits until that field of a receipt covers it."""
        self.number += 1
        await self.worker.say(feeds=workers_pb2.Feeds(number=self.number, blocks=blocks))
        if until:
            await self.receipted(until)

    async def receipted(self, field="feeds"):
        """Waits until that field of a receipt covers all messages."""
        while getattr(self.receipt, field) < self.number:
            self.receipt = await self.worker.hear("receipt")

    async def lease(self):
        """Takes the next lease."""
        (self.held,) = await self.worker.leases(1)

    async def complete(self):
        """Ends the task with success."""
        await self.worker.complete(self.held.attempt, self.held)
        await self.worker.receipt(self.held.attempt)

    async def retry(self):
        """Fails the attempt and takes the next."""
        reports = workers_pb2.Reports(number=self.held.attempt)
        reports.reports.add(fail={"lease": self.held.lease})
        await self.worker.say(reports=reports)
        await self.lease()


async def running(edge, pool="default", **spec):
    """A task's id, and the worker that runs it."""
    task_id = await edge.submit(pool=pool, retry=QUICK_RETRY, **spec)
    writer = Writer(await edge.worker(pool=pool))
    await writer.lease()
    return task_id, writer


def read(edge, task_id, feed, metadata=(), **fields):
    """Starts one read."""
    request = tasks_pb2.ReadFeedRequest(task={"id": task_id}, feed=feed, **fields)
    return edge.tasks.ReadFeed(request, metadata=metadata)


def texts(part):
    """The contents of a part's entries."""
    return [one.content.decode() for one in task_pb2.FeedEntries.FromString(part.entries).entries]


async def read_all(edge, task_id, feed=LOG, **fields):
    """What is there now; a number stands for so many missed entries."""
    found = []
    while (part := await read(edge, task_id, feed, wait_s=0, **fields)).count:
        found += [part.missed] * bool(part.missed) + texts(part)
        fields |= {"attempt": part.attempt, "after": part.first + part.count - 1, "last": 0}
    return found


async def poll(edge, positions, metadata=()):
    """The new text after each task, attempt and number; None where the server declines.

    A full stop follows if the task has succeeded.
    """
    ids, attempts, afters = zip(*positions, strict=True)
    request = tasks_pb2.PollLiveRequest(task_ids=ids, attempts=attempts, afters=afters)
    answer = await edge.tasks.PollLive(request, metadata=metadata)
    found = dict.fromkeys(answer.declined)
    for index, count, entries in zip(answer.indexes, answer.counts, answer.entries, strict=True):
        chunks = texts(tasks_pb2.FeedPart(entries=entries))
        assert len(chunks) == count
        found[index] = "".join(chunks)
    for index, status in zip(answer.ended, answer.statuses, strict=True):
        assert status == task_pb2.TASK_STATUS_SUCCEEDED
        found[index] = found.get(index, "") + "."
    return [found.get(index, "") for index in range(len(positions))]
