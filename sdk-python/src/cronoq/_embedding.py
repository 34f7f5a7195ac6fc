"""The internals that the server's embedded scheduler uses to run handlers as a worker does.

Another package imports these names: keep them working.
"""

from ._convert import fill_ref, fill_spec, read_redrive
from ._handlers import Handler, type_hints
from ._journal import Journal, JournalLimits
from ._lease import Stop
from ._outcome import Cancelled, Completed, Failed, Nacked, Outcome, StepRecord, Suspension
from ._proto import task_pb2, workers_pb2
from ._reports import fill_report
from ._running import RunningAttempt
from ._threads import HandlerThreads
from .options import seconds

__all__ = [
    "Cancelled",
    "Completed",
    "Failed",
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
    "fill_ref",
    "fill_report",
    "fill_spec",
    "read_redrive",
    "seconds",
    "task_pb2",
    "type_hints",
    "workers_pb2",
]
