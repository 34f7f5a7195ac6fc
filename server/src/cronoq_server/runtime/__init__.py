"""The imperative shell around one engine: its loop, its queues, its clock.

All waiting, timeouts, retries and connection state live here; scheduling decisions do not.
"""

from cronoq_server.runtime.clock import Alarm, Clock, SteadyWall, SystemClock, after, within
from cronoq_server.runtime.collector import tune_gc, unfreeze_gc
from cronoq_server.runtime.driver import Driver, DriverSettings, Ending
from cronoq_server.runtime.inbox import Inbox, ResultStream
from cronoq_server.runtime.pruner import Pruner, PruneSettings
from cronoq_server.runtime.randomness import SystemRandom
from cronoq_server.runtime.refusals import NOT_LEADER, STOPPING, Refused
from cronoq_server.runtime.scaler import Scalers, Webhook
from cronoq_server.runtime.sessions import Outbound, Sessions, ShutdownNotice, StreamSession
from cronoq_server.runtime.watch_reads import WatchBatch
from cronoq_server.runtime.watch_stream import WatchFilter, WatchStream
from cronoq_server.runtime.watchers import Watchers

Session = StreamSession
"""Its former name."""

__all__ = [
    "NOT_LEADER",
    "STOPPING",
    "Alarm",
    "Clock",
    "Driver",
    "DriverSettings",
    "Ending",
    "Inbox",
    "Outbound",
    "PruneSettings",
    "Pruner",
    "Refused",
    "ResultStream",
    "Scalers",
    "Session",
    "Sessions",
    "ShutdownNotice",
    "SteadyWall",
    "StreamSession",
    "SystemClock",
    "SystemRandom",
    "WatchBatch",
    "WatchFilter",
    "WatchStream",
    "Watchers",
    "Webhook",
    "after",
    "tune_gc",
    "unfreeze_gc",
    "within",
]
