"""Client and worker for a cronoq server.

client = Client("127.0.0.1:7070")      submit, wait, list, watch, cancel
worker = Worker(endpoint=…, slots=4)   runs handlers for tasks
App(); @app.task …                     functions whose calls are tasks, over both
cronoq.blocking.Client                 the same client for programs without an event loop
cronoq.errors                          every error, as a tree
cronoq.testing                         run a handler without a server
"""

from ._eager_imports import *  # noqa: F403 - only this form is never lazy itself

# isort: split
from ._codec.payload import (
    Codec,
    JsonCodec,
    MsgpackCodec,
    Transform,
    TransformingCodec,
    ZlibTransform,
)
from ._version import __version__
from .app import App, AppHandle, BlockingApp, Cron, Kind, TaskFunction
from .attempt import (
    Attempt,
    Cancel,
    Interceptor,
    Permanent,
    Reject,
    Retryable,
    Snooze,
    current_attempt,
)
from .client import Client, TaskHandle, TaskOptions
from .client._outbox import outbox_text
from .client._pages import TaskPages
from .errors import (
    CronoqError,
    ErrorReason,
    GaveUpError,
    PayloadError,
    TaskFailedError,
    TaskUnknownError,
    WaitTimeoutError,
)
from .failures import FailureInfo
from .feeds._reader import Chunk, LogLine
from .insight import Attention, AttentionItem, FailureGroup, ServerInfo, TenantLoad
from .kinds import Declared, KindInfo, KindSpec, PoolSpec, ResourceSpec
from .operations import ResourceInfo
from .options import (
    Backoff,
    ClientOptions,
    Keepalive,
    OnSubmit,
    Seconds,
    Submission,
    TlsOptions,
    WorkerOptions,
)
from .outcomes import ReceiveTimeoutError, StepFailedError, SubtaskFailedError, Suspended
from .spec import (
    NO_PAYLOAD,
    BulkAction,
    CatchUp,
    Dep,
    EdgeCond,
    Fold,
    Gap,
    MissPolicy,
    Overlap,
    Priority,
    RetryPolicy,
    ScheduleSpec,
    Supersede,
    TaskCall,
    TaskFilter,
    TaskSpec,
    TaskStatus,
    new_key,
)
from .steps import Step, Wait, Winner
from .transport._endpoint import EndpointError
from .views import (
    AttemptRecord,
    BulkOutcome,
    CancelOutcome,
    EntryKind,
    EntryState,
    JournalEntry,
    ParentRecord,
    ParentResult,
    Progress,
    QueuePosition,
    RedriveOutcome,
    RescheduleOutcome,
    StatusEvent,
    TaskDetail,
    TaskInfo,
    TaskResult,
)
from .worker import Interrupted, Worker
from .worker._log_handler import LogHandler

__all__ = [
    "NO_PAYLOAD",
    "App",
    "AppHandle",
    "Attempt",
    "AttemptRecord",
    "Backoff",
    "BlockingApp",
    "BulkAction",
    "BulkOutcome",
    "Cancel",
    "CancelOutcome",
    "CatchUp",
    "Chunk",
    "Client",
    "ClientOptions",
    "Codec",
    "Cron",
    "CronoqError",
    "Declared",
    "Dep",
    "EdgeCond",
    "EndpointError",
    "EntryKind",
    "EntryState",
    "ErrorReason",
    "Attention",
    "AttentionItem",
    "FailureGroup",
    "FailureInfo",
    "Fold",
    "Gap",
    "GaveUpError",
    "Interceptor",
    "Interrupted",
    "JournalEntry",
    "JsonCodec",
    "Keepalive",
    "Kind",
    "KindInfo",
    "KindSpec",
    "LogHandler",
    "LogLine",
    "MissPolicy",
    "MsgpackCodec",
    "OnSubmit",
    "Overlap",
    "ParentRecord",
    "ParentResult",
    "PayloadError",
    "Permanent",
    "PoolSpec",
    "Priority",
    "Progress",
    "QueuePosition",
    "ReceiveTimeoutError",
    "RedriveOutcome",
    "Reject",
    "RescheduleOutcome",
    "ResourceInfo",
    "ResourceSpec",
    "RetryPolicy",
    "Retryable",
    "Snooze",
    "ScheduleSpec",
    "Seconds",
    "ServerInfo",
    "StatusEvent",
    "Step",
    "StepFailedError",
    "Submission",
    "SubtaskFailedError",
    "Supersede",
    "Suspended",
    "TaskCall",
    "TaskDetail",
    "TaskFailedError",
    "TaskFilter",
    "TaskFunction",
    "TaskHandle",
    "TaskInfo",
    "TaskOptions",
    "TaskPages",
    "TaskResult",
    "TaskSpec",
    "TaskStatus",
    "TaskUnknownError",
    "TenantLoad",
    "TlsOptions",
    "Transform",
    "TransformingCodec",
    "Wait",
    "WaitTimeoutError",
    "Winner",
    "Worker",
    "WorkerOptions",
    "ZlibTransform",
    "__version__",
    "current_attempt",
    "new_key",
    "outbox_text",
]
