"""The internals that the server's embedded scheduler uses to run handlers as a worker does.

Another package imports these names: keep them working.
"""

from ._cancelled_reads import GuardedGenerator
from ._proto import task_pb2, workers_pb2
from ._zones import zone_name
from .app._task_function import task_option_names
from .options import check_prefetch, seconds
from .steps._journal import Journal, JournalLimits
from .steps._lease import Stop
from .steps._running import RunningAttempt
from .steps._threads import HandlerThreads
from .transport._convert import as_dict, fill_ref, fill_spec, one_or_many, read_redrive, unix_ns
from .transport._reported import (
    Cancelled,
    Completed,
    Failed,
    Nacked,
    Outcome,
    StepRecord,
    Suspension,
    after_abort,
)
from .transport._rescheduling import read_reschedule, write_change
from .worker._handlers import Handler, signature_of, type_hints
from .worker._reports import fill_report
from .worker._waiting import WAIT_MAX_S

__all__ = [
    "WAIT_MAX_S",
    "Cancelled",
    "Completed",
    "Failed",
    "GuardedGenerator",
    "Handler",
    "HandlerThreads",
    "Journal",
    "JournalLimits",
    "StepRecord",
    "Suspension",
    "Nacked",
    "Outcome",
    "RunningAttempt",
    "Stop",
    "after_abort",
    "as_dict",
    "check_prefetch",
    "fill_ref",
    "fill_report",
    "fill_spec",
    "one_or_many",
    "read_redrive",
    "read_reschedule",
    "seconds",
    "signature_of",
    "task_option_names",
    "task_pb2",
    "type_hints",
    "unix_ns",
    "workers_pb2",
    "write_change",
    "zone_name",
]
