"""Writes a model's text to the task's live output."""

from __future__ import annotations

from collections.abc import AsyncIterable
from dataclasses import dataclass
from typing import Any

from pydantic_ai import RunContext
from pydantic_ai.messages import (
    AgentStreamEvent,
    PartDeltaEvent,
    PartStartEvent,
    TextPart,
    TextPartDelta,
)

from cronoq.attempt import CURRENT

# Fits into a chunk even if every character is escaped as a surrogate pair.
TEXT_CHARS_MAX = 4096


@dataclass(frozen=True)
class TextDelta:
    """A chunk of live output.

    Attributes:
        step: The step that made the request. If it reappears in a later attempt, the request was
            interrupted and its text starts again.
        text: The next piece of the response.
    """

    step: str
    text: str


async def emit_text(_ctx: RunContext[Any], events: AsyncIterable[AgentStreamEvent]) -> None:
    """The default `event_stream_handler`: emits each piece of text as a `TextDelta`."""
    attempt = CURRENT.get()
    async for event in events:
        if attempt is None or (step := attempt._step) is None:
            continue
        match event:
            case (
                PartStartEvent(part=TextPart(content=text))
                | PartDeltaEvent(delta=TextPartDelta(content_delta=text))
            ):
                for start in range(0, len(text), TEXT_CHARS_MAX):
                    await attempt.emit(TextDelta(step.name, text[start : start + TEXT_CHARS_MAX]))
            case _:
                pass
