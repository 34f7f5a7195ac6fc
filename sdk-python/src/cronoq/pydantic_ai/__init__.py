"""Makes Pydantic AI agents durable: `Agent(..., capabilities=[CronoqDurability()])`.

Needs the extra `pydantic-ai`, which nothing else in the SDK does.
"""

from ._capability import CronoqDurability
from ._live_output import TextDelta, emit_text
from ._steps import StepOptions, idempotency_key
from ._transient import transient
from ._waits import Decision, PendingCall

__all__ = [
    "CronoqDurability",
    "Decision",
    "PendingCall",
    "StepOptions",
    "TextDelta",
    "emit_text",
    "idempotency_key",
    "transient",
]
