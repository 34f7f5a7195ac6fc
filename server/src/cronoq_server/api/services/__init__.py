"""The implementations of the calls, as this server's own shard answers them."""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from typing import TypeAlias, TypeVar

T = TypeVar("T")

Messages: TypeAlias = AbstractAsyncContextManager[AsyncIterator[T]]
"""Entering opens the stream or refuses it, so that headers can go out before the first message."""
