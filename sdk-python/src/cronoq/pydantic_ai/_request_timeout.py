"""Makes a model's `request_timeout` an error of the request, which a fallback can handle.

Pydantic AI enforces it by a cancellation from outside the step, which would fail the attempt.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any

import anyio
from pydantic_ai.exceptions import ModelRequestTimeout

from ._names import current_attempt


class RequestTimeout:
    """The timeout of the request with these parameters; it does nothing if there is none.

    Attributes:
        around_step: Keeps AnyIO from repeating the cancellation while the step ends.
    """

    def __init__(self, params: Any) -> None:
        self._params = params
        self._timeout_s = ((params and params.model_settings) or {}).get("request_timeout")
        self._deadline = anyio.current_effective_deadline()
        self._scope = anyio.CancelScope()
        self.around_step: contextlib.AbstractContextManager[Any] = (
            contextlib.nullcontext() if self._timeout_s is None else self._scope
        )

    @contextlib.contextmanager
    def in_step(self) -> Iterator[None]:
        """Surrounds the request itself."""
        try:
            yield
        except asyncio.CancelledError:
            is_due = self._timeout_s is not None and anyio.current_time() >= self._deadline
            if not is_due or current_attempt().is_cancelled:
                raise
            self._scope.shield = True
            model = self._params.model_id or self._params.run_context.model.model_name
            raise ModelRequestTimeout(model, self._timeout_s) from None
