"""Tells what an object in `deps` holds, if its class is neither the program's own nor a record.

A client stands for something outside the agent, so what a call does with it is an effect that a
replay must not repeat. Any other object is data, and its state is what `copy` would take of it, or
else whatever it shows.
"""

from __future__ import annotations

import asyncio
import contextlib
import copyreg
import functools
import gc
import io
import pickle
import secrets
import sys
import threading
import time
import types
import zlib
from collections.abc import Iterator
from typing import Any, NamedTuple

from cronoq._safe_logger import SafeLogger

from ._transient import is_transient, transient_names

SIZE_MAX = 10_000
"""Most values in an object that is looked into; each `BYTES_PER_VALUE` of a buffer count as one."""
BYTES_PER_VALUE = 1024
LOCKS = (type(threading.Lock()), type(threading.RLock()), asyncio.Lock, threading.Condition)
RUN_PACKAGES = ("cronoq", "pydantic_ai")
"""What belongs to the run or the attempt is replayed with it."""
AGENT_PACKAGES: set[str] = set()
"""Those that define agents. They are the program's own, even if they are installed."""
_SLOW_S = 0.1
_INSTALLED = ("site-packages", "dist-packages")

_CLIENT_METHODS = (
    *("close", "aclose", "disconnect", "dispose", "shutdown"),
    *("__exit__", "__aexit__", "put_nowait"),
)
# What an ORM keeps beside a row's fields belongs to a connection.
_ORM_MODULES = ("django.db.", "sqlalchemy.")
_FRAMES: dict[type, str] = {types.GeneratorType: "gi_frame", types.AsyncGeneratorType: "ag_frame"}
CODE = (type, types.FunctionType, types.BuiltinFunctionType, types.MethodType, types.ModuleType)

_logger = SafeLogger("cronoq")


class IncomparableError(Exception):
    """No change to an object would be noticed. The message is the name of its class."""


class Contents(NamedTuple):
    """An object as it describes itself to `copy`.

    Attributes:
        arguments: What it is made from, and the items that are then added.
        state: What its `__setstate__` would get.
        attributes: Their names, if they are all of its state.
        refuses_copy: Whether it cannot be copied, which makes it a client if it holds one.
    """

    arguments: list[Any]
    state: Any = None
    attributes: list[str] | None = None
    refuses_copy: bool = False


def contents_of(value: Any) -> Contents | None:
    """None for a client, and for an object that shows nothing of its state."""
    kind = type(value)
    if kind in _FRAMES:
        frame = getattr(value, _FRAMES[kind])
        # The iterator of a `for` loop is on the frame's stack, and not among its variables.
        loops = [one for one in gc.get_referents(value) if isinstance(one, Iterator)]
        return Contents([frame and [frame.f_lasti, dict(frame.f_locals), loops]])
    if _is_client(kind) or is_transient(value):
        return None
    if fields := getattr(kind, "__struct_fields__", None):
        return Contents([], attributes=list(fields))
    try:
        # The first read creates it, which changes the state of a `partial` or an exception.
        getattr(value, "__dict__", None)
        reduced = value.__reduce_ex__(5)
    except Exception:  # noqa: BLE001 - each class refuses with an error of its own choice
        return _shown(value)
    if isinstance(reduced, str):
        return Contents([reduced])
    make, arguments, *optional = reduced
    state, items, pairs = (*optional, None, None, None)[:3]
    is_made_empty = make is copyreg.__newobj__ and len(arguments) == 1  # type: ignore[attr-defined]
    names = _attributes(value, state)
    if names is not None and (names or is_made_empty) and items is None and pairs is None:
        return Contents([], attributes=names)
    return Contents([*arguments, *(items or ()), *(pairs or ())], state)


def _shown(value: Any) -> Contents | None:
    """The state of an object that cannot be copied."""
    kind = type(value)
    if _is_of_python(value):
        names = [*slots_of(kind), *getattr(value, "__dict__", ())]
        return Contents([], attributes=without_caches(kind, names), refuses_copy=True)
    with contextlib.suppress(TypeError, ValueError):
        return Contents([memoryview(value).tobytes()])
    if callable(getattr(kind, "hexdigest", None)):
        with contextlib.suppress(TypeError, ValueError):
            return Contents([value.copy().hexdigest()])
    return None


def is_hidden(value: Any) -> bool:
    """Whether an object without `Contents` may be data that only native code can read."""
    package = type(value).__module__.partition(".")[0]
    is_known = package in sys.stdlib_module_names and package not in ("zlib", "_bz2", "_lzma")
    return not (is_known or _is_client(type(value)) or _is_of_python(value))


def is_of_library(value: Any) -> bool:
    """Whether the class of an object is of the standard library or of an installed package."""
    module = type(value).__module__
    if module.partition(".")[0] in AGENT_PACKAGES:
        return False
    file = getattr(sys.modules.get(module), "__file__", None) or ""
    is_standard = module.partition(".")[0] in sys.stdlib_module_names
    return is_standard or any(folder in file for folder in _INSTALLED)


def _is_of_python(value: Any) -> bool:
    """A native class that only its module can instantiate has no `__new__` either."""
    has_attributes = hasattr(value, "__dict__") or hasattr(value, "__slots__")
    return has_attributes and has_only_attributes(type(value))


def has_only_attributes(kind: type) -> bool:
    """Whether a class keeps nothing in C fields, unlike an array or a `StringIO`."""
    return not hasattr(kind, "__struct_fields__") and all(
        base is object
        or "__new__" not in vars(base)
        or isinstance(vars(base)["__new__"], staticmethod)
        for base in kind.__mro__
    )


def _is_client(kind: type) -> bool:
    if issubclass(kind, io.StringIO | io.BytesIO):
        return False
    is_of_orm = kind.__module__.startswith(_ORM_MODULES)
    return is_of_orm or any(callable(getattr(kind, name, None)) for name in _CLIENT_METHODS)


def _attributes(value: Any, state: Any) -> list[str] | None:
    """The attributes in a state that has nothing else, without those that are mere caches."""
    kind = type(value)
    own = {*slots_of(kind), *getattr(value, "__dict__", ())}
    names: list[str] = []
    # The default state of an object with slots is a pair of dicts.
    for part in state if isinstance(state, tuple) and len(state) == 2 else (state,):
        if not (part is None or (isinstance(part, dict) and part.keys() <= own)):
            return None
        names += part or ()
    return without_caches(kind, names)


def slots_of(kind: type) -> tuple[str, ...]:
    """The slots of a class and its bases, by their mangled names."""
    return tuple(
        name
        for base in kind.__mro__
        if vars(base).get("__slots__")
        for name, one in list(vars(base).items())
        if isinstance(one, types.MemberDescriptorType)
    )


def without_caches(kind: type, names: list[str]) -> list[str]:
    """The attributes that are no cached properties."""
    cached = functools.cached_property
    return [name for name in names if not isinstance(getattr(kind, name, None), cached)]


class _Checksum:
    """The file that a pickle is written to, piece by piece."""

    def __init__(self) -> None:
        self.value = 0

    def write(self, chunk: Any) -> None:
        view = chunk.raw() if isinstance(chunk, pickle.PickleBuffer) else chunk
        self.value = zlib.crc32(view, self.value)


class _LenientPickler(pickle.Pickler):
    """Writes what cannot be pickled, such as a lock or a lambda, by its contents or its name."""

    has_client = False

    def reducer_override(self, value: Any) -> Any:
        if value is tuple or value is list or isinstance(value, pickle.PickleBuffer):
            return NotImplemented
        if isinstance(value, CODE):
            return tuple, ([str(getattr(value, "__qualname__", ""))],)
        is_of_run = type(value).__module__.partition(".")[0] in RUN_PACKAGES
        if is_of_run or (contents := contents_of(value)) is None:
            self.has_client |= not (is_of_run or is_transient(value) or isinstance(value, LOCKS))
            return tuple, ([type(value).__name__],)
        names = [
            one for one in contents.attributes or () if one not in transient_names(type(value))
        ]
        found = {name: getattr(value, name, None) for name in names}
        private = [one for name, one in found.items() if name.startswith("_")]
        hides = any(_is_client(type(one)) and not isinstance(one, LOCKS) for one in private)
        hides = hides and is_of_library(value)
        self.has_client |= hides
        attributes = [one for name, one in found.items() if not (hides and name.startswith("_"))]
        # As a state, they are written after the object is in the memo, which ends cycles.
        return list, (), [contents.state, contents.arguments, attributes]


def checksum(value: Any) -> tuple[int, bool]:
    """What tells whether a large object changes, and whether it holds an undeclared client.

    Raises:
        IncomparableError: It is nested too deeply, or reading it raises an error.
    """
    file, started = _Checksum(), time.thread_time()
    pickler = _LenientPickler(file, 5)
    try:
        pickler.dump(value)
    except RecursionError as error:
        raise IncomparableError(type(value).__name__) from error
    except RuntimeError:  # A thread has resized a dict or a set in it, so it differs from any.
        return secrets.randbits(64), pickler.has_client
    except Exception as error:
        raise IncomparableError(type(value).__name__) from error
    if time.thread_time() - started > _SLOW_S:
        warn_once(
            f"a {type(value).__name__} in deps is so large that comparing it slows every call of "
            "the agent; if no tool changes it, keep it outside deps"
        )
    return file.value, pickler.has_client


@functools.lru_cache(maxsize=1024)
def warn_once(text: str) -> None:
    """Logs a warning once in a process."""
    _logger.warning("%s", text)
