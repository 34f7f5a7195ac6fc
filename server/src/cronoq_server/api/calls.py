"""Every call of the contract, with its permission, implementation and shard routing.

The gRPC servicer, the HTTP routes, the shard router and the permission checks are derived from this
table. A call that is built on other calls is `routing.local`, because those are routed.
"""

from __future__ import annotations

from functools import partial

from cronoq_server._proto import (
    admin_pb2,
    attention_pb2,
    figures_pb2,
    kinds_pb2,
    task_pb2,
    tasks_pb2,
    workers_pb2,
)
from cronoq_server.api.access.auth import Operation
from cronoq_server.api.attention.survey import Survey
from cronoq_server.api.backend import Backend, Call, Rpc, Stream
from cronoq_server.api.messages import listings
from cronoq_server.api.messages.kinds import KINDS
from cronoq_server.api.messages.submission import Outcomes, Submission
from cronoq_server.api.services.insight import list_failures
from cronoq_server.api.services.kinds import get_with_other_pools
from cronoq_server.api.services.sequences import SequenceCalls
from cronoq_server.api.services.submits import SubmitCalls
from cronoq_server.api.services.tasks import unbatched
from cronoq_server.api.shards import feeds, figures, routing, streams, submits

# Submits. `_ADMIT` is not on the wire: it is the one request that they all become.

_ADMIT = Call[Submission, Outcomes](
    "Admit", Operation.SUBMIT, lambda b: b.admission.admit, submits.admit
)


def _submits(backend: Backend) -> SubmitCalls:
    return SubmitCalls(backend.reader, backend[_ADMIT], backend[WAIT])


SUBMIT = Call[tasks_pb2.SubmitRequest, tasks_pb2.SubmitResponse](
    "Submit", Operation.SUBMIT, lambda b: _submits(b).submit, routing.local
)
SUBMIT_BATCH = Call[tasks_pb2.SubmitBatchRequest, tasks_pb2.SubmitBatchResponse](
    "SubmitBatch", Operation.SUBMIT, lambda b: _submits(b).submit_batch, routing.local
)
SUBMIT_MANY = Call[tasks_pb2.SubmitManyRequest, tasks_pb2.SubmitManyResponse](
    "SubmitMany", Operation.SUBMIT, lambda b: _submits(b).submit_many, routing.local
)
SUBMIT_COLUMNS = Call[tasks_pb2.SubmitColumnsRequest, tasks_pb2.SubmitColumnsResponse](
    "SubmitColumns", Operation.SUBMIT, lambda b: _submits(b).submit_columns, routing.local
)
SUBMIT_TASKS = Call[tasks_pb2.SubmitTasksRequest, tasks_pb2.SubmitColumnsResponse](
    "SubmitTasks", Operation.SUBMIT, lambda b: _submits(b).submit_columns, routing.local
)
GET_SEQUENCE_DEFAULTS = Call[tasks_pb2.SequenceDefaultsRequest, tasks_pb2.SequenceDefaultsResponse](
    "GetSequenceDefaults",
    Operation.SUBMIT,
    lambda b: b.kinds.sequence_defaults,
    routing.by_pool_or_default,
)

# Tasks

GET = Call[tasks_pb2.GetRequest, task_pb2.TaskInfo](
    "Get", Operation.GET, lambda b: b.tasks.get, routing.get_task
)
DESCRIBE = Call[tasks_pb2.GetRequest, task_pb2.TaskDetail](
    "Describe", Operation.DESCRIBE, lambda b: b.tasks.describe, routing.read_task
)
WAIT = Call[tasks_pb2.WaitRequest, task_pb2.TaskResult](
    "Wait", Operation.WAIT, lambda b: b.tasks.wait, routing.wait
)
SIGNAL = Call[tasks_pb2.SignalRequest, tasks_pb2.SignalResponse](
    "Signal", Operation.SIGNAL, lambda b: b.tasks.signal, routing.change_task
)
CANCEL = Call[tasks_pb2.CancelRequest, tasks_pb2.CancelResponse](
    "Cancel", Operation.CANCEL, lambda b: b.tasks.cancel, routing.change_task
)
RETRY = Call[tasks_pb2.RetryRequest, tasks_pb2.RetryResponse](
    "Retry", Operation.RETRY, lambda b: b.tasks.retry, routing.change_task
)
REDRIVE = Call[tasks_pb2.RedriveRequest, tasks_pb2.RedriveResponse](
    "Redrive", Operation.RETRY, lambda b: b.tasks.redrive, routing.redrive
)
DELETE = Call[tasks_pb2.DeleteRequest, tasks_pb2.DeleteResponse](
    "Delete", Operation.DELETE, lambda b: b.tasks.delete, routing.change_task
)
LIST_TASKS = Call[tasks_pb2.ListTasksRequest, tasks_pb2.ListTasksResponse](
    "ListTasks", Operation.LIST_TASKS, lambda b: b.tasks.list_tasks, routing.list_tasks
)
LIST_FAILURES = Call[tasks_pb2.ListTasksRequest, tasks_pb2.ListFailuresResponse](
    "ListFailures",
    Operation.LIST_TASKS,
    lambda b: partial(list_failures, b[LIST_TASKS]),
    routing.local,
)
BULK = Call[tasks_pb2.BulkRequest, tasks_pb2.BulkResponse](
    "Bulk", Operation.BULK, lambda b: b.tasks.bulk, routing.bulk
)
REDRIVE_MANY = Call[tasks_pb2.RedriveManyRequest, tasks_pb2.BulkResponse](
    "RedriveMany", Operation.BULK, lambda b: b.tasks.redrive_many, routing.by_cursor
)
RESCHEDULE = Call[tasks_pb2.RescheduleRequest, tasks_pb2.RescheduleResponse](
    "Reschedule", Operation.RESCHEDULE, lambda b: b.tasks.reschedule, routing.change_task
)
RESCHEDULE_MANY = Call[tasks_pb2.RescheduleManyRequest, tasks_pb2.BulkResponse](
    "RescheduleMany", Operation.BULK, lambda b: b.tasks.reschedule_many, routing.by_cursor
)
WAIT_MANY = Stream[tasks_pb2.WaitManyRequest, tasks_pb2.TaskResults](
    "WaitMany", Operation.WAIT, lambda b: b.tasks.wait_many, streams.wait_many
)
WATCH_BATCHES = Stream[tasks_pb2.WatchRequest, tasks_pb2.StatusEvents](
    "WatchBatches", Operation.WATCH, lambda b: b.tasks.watch_batches, streams.watch_batches
)
WATCH = Stream[tasks_pb2.WatchRequest, task_pb2.StatusEvent](
    "Watch", Operation.WATCH, lambda b: partial(unbatched, b[WATCH_BATCHES]), routing.local
)
READ_FEED = Call[tasks_pb2.ReadFeedRequest, tasks_pb2.FeedPart](
    "ReadFeed", Operation.READ_FEED, lambda b: b.feeds.read_feed, routing.read_feed
)
POLL_LIVE = Call[tasks_pb2.PollLiveRequest, tasks_pb2.PollLiveResponse](
    "PollLive", Operation.READ_FEED, lambda b: b.feeds.poll_live, feeds.poll_live
)

# Workers

GET_OUTPUT = Call[workers_pb2.GetOutputRequest, workers_pb2.Output](
    "GetOutput", Operation.GET_OUTPUT, lambda b: b.tasks.get_output, routing.parent_output
)
GET_JOURNAL = Stream[workers_pb2.GetJournalRequest, task_pb2.Journal](
    "GetJournal", Operation.GET_OUTPUT, lambda b: b.tasks.get_journal, streams.get_journal
)

# Schedules

ADD_RECURRING = Call[admin_pb2.RecurringRequest, task_pb2.Empty](
    "AddRecurring", Operation.PUT_SCHEDULE, lambda b: b.operators.add_schedule, routing.put_schedule
)
PUT_RECURRING = Call[admin_pb2.RecurringRequest, admin_pb2.PutRecurringResponse](
    "PutRecurring", Operation.PUT_SCHEDULE, lambda b: b.operators.put_schedule, routing.put_schedule
)
SAVE_RECURRING = Call[admin_pb2.RecurringRequest, admin_pb2.PutRecurringResponse](
    "SaveRecurring",
    Operation.PUT_SCHEDULE,
    lambda b: b.operators.save_schedule,
    routing.put_schedule,
)
GET_RECURRING = Call[admin_pb2.GetRecurringRequest, admin_pb2.RecurringDetail](
    "GetRecurring",
    Operation.GET_SCHEDULE,
    lambda b: b.operators.get_schedule,
    routing.read_schedule,
)
PREVIEW_RECURRING = Call[admin_pb2.PreviewRecurringRequest, admin_pb2.PreviewRecurringResponse](
    "PreviewRecurring",
    Operation.PREVIEW_SCHEDULE,
    lambda b: b.operators.preview_schedule,
    routing.preview_schedule,
)
REMOVE_RECURRING = Call[admin_pb2.RemoveRecurringRequest, admin_pb2.RemoveRecurringResponse](
    "RemoveRecurring",
    Operation.REMOVE_SCHEDULE,
    lambda b: b.operators.remove_schedule,
    routing.change_schedule,
)
PAUSE_RECURRING = Call[admin_pb2.PauseRecurringRequest, task_pb2.Empty](
    "PauseRecurring",
    Operation.PAUSE_SCHEDULE,
    lambda b: b.operators.pause_schedule,
    routing.change_schedule,
)
TRIGGER_RECURRING = Call[admin_pb2.TriggerRecurringRequest, admin_pb2.TriggerRecurringResponse](
    "TriggerRecurring",
    Operation.TRIGGER_SCHEDULE,
    lambda b: b.operators.trigger_schedule,
    routing.change_schedule,
)
BACKFILL_RECURRING = Call[admin_pb2.BackfillRecurringRequest, admin_pb2.BackfillRecurringResponse](
    "BackfillRecurring",
    Operation.BACKFILL_SCHEDULE,
    lambda b: b.operators.backfill_schedule,
    routing.change_schedule,
)
LIST_RECURRING = Call[task_pb2.Empty, admin_pb2.ListRecurringResponse](
    "ListRecurring",
    Operation.LIST_SCHEDULES,
    lambda b: b.operators.list_schedules,
    routing.paged(listings.SCHEDULES),
)
LIST_RECURRING_PAGE = Call[admin_pb2.PageRequest, admin_pb2.ListRecurringResponse](
    "ListRecurringPage",
    Operation.LIST_SCHEDULES,
    lambda b: b.operators.list_schedules,
    routing.paged(listings.SCHEDULES),
)

# Pools, resources, workers and outboxes

LIST_POOLS = Call[task_pb2.Empty, admin_pb2.ListPoolsResponse](
    "ListPools", Operation.LIST_POOLS, lambda b: b.operators.list_pools, routing.summed
)
PAUSE_POOL = Call[admin_pb2.PausePoolRequest, task_pb2.Empty](
    "PausePool",
    Operation.PAUSE_POOL,
    lambda b: partial(b.operators.set_pool_paused, paused=True),
    routing.by_pool,
)
RESUME_POOL = Call[admin_pb2.ResumePoolRequest, task_pb2.Empty](
    "ResumePool",
    Operation.PAUSE_POOL,
    lambda b: partial(b.operators.set_pool_paused, paused=False),
    routing.by_pool,
)
LIST_RESOURCES = Call[task_pb2.Empty, admin_pb2.ListResourcesResponse](
    "ListResources",
    Operation.LIST_RESOURCES,
    lambda b: b.operators.list_resources,
    routing.fitted(listings.cap_values),
)
SET_RESOURCE = Call[admin_pb2.SetResourceRequest, admin_pb2.Resource](
    "SetResource", Operation.SET_RESOURCE, lambda b: b.operators.set_resource, routing.by_resource
)
LIST_WORKERS = Call[task_pb2.Empty, admin_pb2.ListWorkersResponse](
    "ListWorkers",
    Operation.LIST_WORKERS,
    lambda b: b.operators.list_workers,
    routing.paged(listings.WORKERS),
)
LIST_WORKERS_PAGE = Call[admin_pb2.PageRequest, admin_pb2.ListWorkersResponse](
    "ListWorkersPage",
    Operation.LIST_WORKERS,
    lambda b: b.operators.list_workers,
    routing.paged(listings.WORKERS),
)
LIST_OUTBOXES = Call[task_pb2.Empty, admin_pb2.ListOutboxesResponse](
    "ListOutboxes", Operation.OUTBOXES, lambda b: b.outboxes.list_outboxes, routing.local
)
RETRY_OUTBOX = Call[admin_pb2.RefusedRowsRequest, admin_pb2.RefusedRowsResponse](
    "RetryOutbox",
    Operation.OUTBOXES,
    lambda b: partial(b.outboxes.change_refused, action="retry"),
    routing.local,
)
DROP_OUTBOX = Call[admin_pb2.RefusedRowsRequest, admin_pb2.RefusedRowsResponse](
    "DropOutbox",
    Operation.OUTBOXES,
    lambda b: partial(b.outboxes.change_refused, action="drop"),
    routing.local,
)

# Kinds

DECLARE_KINDS = Call[kinds_pb2.DeclareKindsRequest, kinds_pb2.DeclareKindsResponse](
    "DeclareKinds", Operation.DECLARE_KINDS, lambda b: b.kinds.declare, routing.by_pool_or_default
)
LIST_KINDS = Call[kinds_pb2.ListKindsRequest, kinds_pb2.ListKindsResponse](
    "ListKinds", Operation.READ_KINDS, lambda b: b.kinds.list_kinds, routing.paged(KINDS)
)
GET_KIND_OF_POOL = Call[kinds_pb2.KindRef, kinds_pb2.KindInfo](
    "GetKind", Operation.READ_KINDS, lambda b: b.kinds.get, routing.by_pool_or_default
)
GET_KIND = Call[kinds_pb2.KindRef, kinds_pb2.KindInfo](
    "GetKind",
    Operation.READ_KINDS,
    lambda b: partial(get_with_other_pools, b[GET_KIND_OF_POOL], b[LIST_KINDS]),
    routing.local,
)
PAUSE_KIND = Call[kinds_pb2.PauseKindRequest, task_pb2.Empty](
    "PauseKind", Operation.PAUSE_KIND, lambda b: b.kinds.pause, routing.by_pool_or_default
)
REMOVE_KIND = Call[kinds_pb2.KindRef, kinds_pb2.RemoveKindResponse](
    "RemoveKind", Operation.REMOVE_KIND, lambda b: b.kinds.remove, routing.by_pool_or_default
)
DECLARE_CAPACITY = Call[kinds_pb2.DeclareCapacityRequest, kinds_pb2.DeclareCapacityResponse](
    "DeclareCapacity", Operation.DECLARE_CAPACITY, lambda b: b.kinds.declare_capacity, routing.local
)

# Erasure

SCRUB = Call[admin_pb2.ScrubRequest, admin_pb2.ScrubResponse](
    "Scrub", Operation.SCRUB, lambda b: b.scrubbing.scrub, routing.scrub
)

# Sequences


def _sequences(backend: Backend) -> SequenceCalls:
    return SequenceCalls(backend.admission.engine, backend.reader)


LIST_HELD_SEQUENCES = Call[admin_pb2.PageRequest, admin_pb2.ListHeldSequencesResponse](
    "ListHeldSequences",
    Operation.LIST_TASKS,
    lambda b: _sequences(b).list_held,
    routing.paged(listings.HELD_SEQUENCES),
)
RELEASE_SEQUENCE = Call[admin_pb2.ReleaseSequenceRequest, admin_pb2.ReleaseSequenceResponse](
    "ReleaseSequence",
    Operation.RELEASE_SEQUENCE,
    lambda b: _sequences(b).release,
    routing.by_pool_or_default,
)

# Statistics

SNAPSHOT = Call[task_pb2.Empty, admin_pb2.SnapshotResponse](
    "Snapshot",
    Operation.SNAPSHOT,
    lambda b: b.operators.snapshot,
    routing.fitted(listings.cap_values),
)
GET_LOAD = Call[admin_pb2.GetLoadRequest, admin_pb2.GetLoadResponse](
    "GetLoad", Operation.SNAPSHOT, lambda b: b.insight.get_load, routing.fitted(listings.cap_load)
)
GET_HISTORY = Call[admin_pb2.GetHistoryRequest, admin_pb2.GetHistoryResponse](
    "GetHistory",
    Operation.SNAPSHOT,
    lambda b: b.insight.get_history,
    routing.fitted(listings.thin_history),
)
LIST_SERVERS = Call[task_pb2.Empty, admin_pb2.ListServersResponse](
    "ListServers", Operation.SNAPSHOT, lambda b: b.insight.list_servers, routing.summed
)

# Attention


def survey(backend: Backend) -> Survey:
    """The calls that find what needs a person."""

    def shard_of(pool: str) -> str:
        shard = backend.shards.topology.of_pool(pool) if backend.shards else None
        return shard.name if shard else ""

    return Survey(
        engine=backend.admission.engine,
        took_over_at=backend.insight.took_over_at,
        list_pools=backend[LIST_POOLS],
        get_load=backend[GET_LOAD],
        list_tasks=backend[LIST_TASKS],
        list_held=backend[LIST_HELD_SEQUENCES],
        list_workers=backend[LIST_WORKERS_PAGE],
        list_schedules=backend[LIST_RECURRING_PAGE],
        list_servers=backend[LIST_SERVERS],
        outboxes_of=lambda pool: backend.outboxes.of_pool(pool, backend.reader.default_pool),
        shard_of=shard_of,
    )


GET_ATTENTION = Call[attention_pb2.GetAttentionRequest, attention_pb2.GetAttentionResponse](
    "GetAttention", Operation.SNAPSHOT, lambda b: survey(b).get_attention, routing.local
)

# Stored figures

LIST_ERRORS = Call[figures_pb2.ListErrorsRequest, figures_pb2.ListErrorsResponse](
    "ListErrors", Operation.LIST_TASKS, lambda b: b.figures.list_errors, figures.list_errors
)
GET_FIGURES = Call[figures_pb2.GetFiguresRequest, figures_pb2.GetFiguresResponse](
    "GetFigures", Operation.SNAPSHOT, lambda b: b.figures.get_figures, figures.get_figures
)
LIST_BACKLOGS = Call[task_pb2.Empty, figures_pb2.ListBacklogsResponse](
    "ListBacklogs", Operation.SNAPSHOT, lambda b: b.figures.list_backlogs, routing.summed
)

# Served by `api/grpc/` alone: the bidirectional streams and the test clock

WORK = Rpc("Work", Operation.WORK)
SUBMIT_STREAM = Rpc("SubmitStream", Operation.SUBMIT)
ADVANCE = Rpc("Advance", Operation.MOVE_CLOCK)
SETTLE = Rpc("Settle", Operation.MOVE_CLOCK)
SETTLE_ATTEMPTS = Rpc("SettleAttempts", Operation.MOVE_CLOCK)

BY_NAME = {
    one.name: one
    for name, one in globals().items()
    if isinstance(one, Rpc) and name[0] != "_" and one is not GET_KIND_OF_POOL
}
