"""The async client; `cronoq.blocking` has the same calls for programs without an event loop."""

from ._client import Client, TaskHandle, TaskOptions

__all__ = ["Client", "TaskHandle", "TaskOptions"]
