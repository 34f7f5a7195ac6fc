"""The `script` behaviour of the Python participant: journal and feed calls."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from typing import Any

from values import JsonObject, snake, to_spec, to_value, told

from cronoq import Attempt, ReceiveTimeoutError, StepFailedError, SubtaskFailedError, Wait
from cronoq.errors import UnsupportedError

NAMED_ERRORS = (StepFailedError, ReceiveTimeoutError, SubtaskFailedError, UnsupportedError)


class Script:
    """Makes the calls of one script."""

    def __init__(
        self,
        attempt: Attempt,
        act: Callable[[JsonObject], Awaitable[Any]],
        emit: Callable[..., None],
    ) -> None:
        self._attempt = attempt
        self._act = act
        self._emit = emit

    async def run(self, script: JsonObject) -> Any:
        """Returns the results of the calls."""
        if "cleanup" not in script:
            return [await self._caught(call) for call in script["calls"]]
        for calls in (script["calls"], script["cleanup"]):
            with contextlib.suppress(BaseException):
                await self.run({"calls": calls})
        return "swallowed"

    async def _caught(self, call: JsonObject) -> Any:
        try:
            return await self._call(call)
        except Exception as error:
            if not call.get("catch"):
                raise
            name = snake(type(error).__name__) if isinstance(error, NAMED_ERRORS) else "other"
            status = {"status": told(error.status)} if isinstance(error, SubtaskFailedError) else {}
            return {"error": name, "message": str(error), **status}

    async def _call(self, call: JsonObject) -> Any:
        match call["op"]:
            case "step":
                value = await self._attempt.step(call["name"], self._step, call)
                return repr(value) if call.get("describe") else value
            case "all":
                return await self._attempt.all(*map(self._wait, call["calls"]))
            case "together":
                return await asyncio.gather(*map(self._caught, call["calls"]))
            case "do":
                return await self._act(call["does"])
            case "log" | "emit":
                for _ in range(call.get("count", 1)):
                    await self._write(call)
                return None
            case _:
                return await self._wait(call)

    async def _step(self, call: JsonObject) -> Any:
        task_id, number = str(self._attempt.task_id), self._attempt.number
        self._emit("step_ran", task_id=task_id, attempt=number, name=call["name"])
        return await self._act(call.get("does", {"act": "complete"}))

    def _wait(self, call: JsonObject) -> Wait[Any]:
        name = call.get("name")
        if call["op"] == "sleep":
            return self._attempt.sleep(call["name"], call["seconds"])
        if call["op"] == "receive":
            return self._attempt.receive(call["signal"], timeout=call.get("timeout"), name=name)
        return self._attempt.subtask(to_spec(call["task"]), name=name)

    async def _write(self, call: JsonObject) -> None:
        if call["op"] == "emit":
            await self._attempt.emit(to_value(call, "value", None))
            return
        text, level = call["text"] * call.get("repeat", 1), call.get("level", "info")
        if call.get("captured"):
            getattr(logging.getLogger("script"), level)(text)
        else:
            self._attempt.log(text, level)
