"""Generates fuzzing requests for every gRPC method, from valid to meaningless.

A message is filled at random from its descriptor, favouring edge values. Most are then corrupted as
bytes: flipped, truncated, repeated, or given wrong wire types, lengths or deep nesting. The same
seed gives the same requests.
"""

from __future__ import annotations

import random
import struct
from collections.abc import Sequence
from typing import Any, NamedTuple

from google.protobuf import message_factory
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from cronoq_server._proto import admin_pb2, tasks_pb2, workers_pb2

DEPTH = 4
WORDS = (
    *("", "default", "quiet", "nowhere", "gpu", "s1", "s2", "k1", "k2", "kind", "* * * * *"),
    *("0 0 30 2 *", "Europe/Berlin", "Mars/Olympus", "a\0b", "\ud7ff", "\u202e", "x" * 257),
    *("é" * 128, " ", "\n", "../..", "'; --", "%s%n", "{}", "1" * 64, "a:b"),
)
INTEGERS = (0, 1, 2, 3, 7, 100, 1000, 65_535, 2**31 - 1, 2**32 - 1)
LONG = (*INTEGERS, 2**53, 2**63 - 1, 1 << 48, (1 << 48) + 1, (1 << 56) + 3)
REALS = (0.0, -0.0, 1.0, 0.001, -1.0, 1e-300, 1e300, 31_622_400.0, 31_622_401.0)
ODD_REALS = (float("nan"), float("inf"), float("-inf"))

WRITTEN_TOO_LATE = "Internal error from Core"
"""What the client's own library says, with INTERNAL, of a write to a call that has ended before."""


class Method(NamedTuple):
    """A gRPC method: its path, its request type, and whether it streams."""

    path: str
    input: Descriptor
    streams: tuple[bool, bool]


METHODS = tuple(
    Method(
        f"/{service.full_name}/{method.name}",
        method.input_type,
        (method.client_streaming, method.server_streaming),
    )
    for file in (tasks_pb2, workers_pb2, admin_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
)


class Requests:
    """An endless sequence of requests."""

    def __init__(self, rng: random.Random, *, corrupts: bool = True) -> None:
        """With `corrupts`, most requests are corrupted; otherwise all are valid."""
        self._rng = rng
        self._corrupts = corrupts

    def next(self, methods: Sequence[Method] = METHODS) -> tuple[Method, Sequence[bytes]]:
        """The next method, and the messages that it is called with."""
        rng = self._rng
        method = rng.choice(methods)
        count = rng.randrange(1, 6) if method.streams[0] else 1
        contents = []
        for at in range(count):
            message = self._message(method.input, DEPTH)
            if method.streams[0] and at == 0 and rng.random() < 0.8:
                message = self._register()
            content = message.SerializeToString()
            is_spoilt = self._corrupts and rng.random() < 0.6
            contents.append(self._corrupted(content) if is_spoilt else content)
        return method, contents

    def mutate(self, message: Message) -> None:
        """Changes one field of a message, or of a message within it."""
        rng = self._rng
        inner = [
            one
            for entry, value in message.ListFields()
            if entry.message_type is not None and not entry.message_type.GetOptions().map_entry
            for one in (value if entry.is_repeated else [value])
        ]
        if inner and rng.random() < 0.7:
            self.mutate(rng.choice(inner))
        elif fields := list(message.DESCRIPTOR.fields):
            entry = rng.choice(fields)
            if rng.random() < 0.5:
                message.ClearField(entry.name)
            self._fill(message, entry, 2)

    def _register(self) -> Message:
        register = workers_pb2.Register(protocol_version=self._rng.randrange(9), slots=2)
        return workers_pb2.WorkerMessage(register=register)

    def _message(self, descriptor: Descriptor, depth: int) -> Message:
        message: Any = message_factory.GetMessageClass(descriptor)()
        for entry in descriptor.fields:
            if self._rng.random() < 0.4:
                self._fill(message, entry, depth)
        return message  # type: ignore[no-any-return]

    def _fill(self, message: Any, entry: FieldDescriptor, depth: int) -> None:
        rng = self._rng
        count = rng.choice((0, 1, 2, 2, 40)) if entry.is_repeated else 1
        if entry.message_type is not None and entry.message_type.GetOptions().map_entry:
            key, value = entry.message_type.fields
            for _ in range(count):
                if value.message_type is None:
                    index = self._word() if key.type == key.TYPE_STRING else self._value(key)
                    getattr(message, entry.name)[index] = self._value(value)
        elif entry.message_type is not None:
            for _ in range(min(count, 3) if depth else 0):
                inner = self._message(entry.message_type, depth - 1)
                if entry.is_repeated:
                    getattr(message, entry.name).append(inner)
                else:
                    getattr(message, entry.name).CopyFrom(inner)
        elif entry.is_repeated:
            getattr(message, entry.name).extend(self._value(entry) for _ in range(count))
        else:
            setattr(message, entry.name, self._value(entry))

    def _word(self) -> str:
        return self._rng.choice(WORDS)

    def _value(self, entry: FieldDescriptor) -> Any:
        rng = self._rng
        kinds = FieldDescriptor
        if entry.cpp_type == kinds.CPPTYPE_STRING:
            if entry.type == kinds.TYPE_BYTES:
                return rng.randbytes(rng.choice((0, 1, 16, 1000)))
            return self._word()
        if entry.cpp_type == kinds.CPPTYPE_BOOL:
            return rng.random() < 0.5
        if entry.cpp_type == kinds.CPPTYPE_ENUM:
            return rng.choice((0, 1, 2, 3, 13, 2**31 - 1, -1))
        if entry.cpp_type in (kinds.CPPTYPE_DOUBLE, kinds.CPPTYPE_FLOAT):
            return rng.choice(REALS if rng.random() < 0.8 else ODD_REALS)
        if entry.cpp_type in (kinds.CPPTYPE_UINT64, kinds.CPPTYPE_INT64):
            number = rng.choice(LONG)
            return -number if entry.cpp_type == kinds.CPPTYPE_INT64 and number % 3 else number
        return min(rng.choice(INTEGERS), 2**31 - 1)

    def _corrupted(self, content: bytes) -> bytes:
        for _ in range(self._rng.randrange(1, 4)):
            content = self._rng.choice(CORRUPTIONS)(self._rng, content)
        return content


def _flip(rng: random.Random, content: bytes) -> bytes:
    if not content:
        return b"\x08"
    spoilt = bytearray(content)
    for _ in range(rng.randrange(1, 9)):
        spoilt[rng.randrange(len(spoilt))] = rng.randrange(256)
    return bytes(spoilt)


def _cut(rng: random.Random, content: bytes) -> bytes:
    return content[: rng.randrange(len(content) + 1)]


def _repeat(rng: random.Random, content: bytes) -> bytes:
    return content * rng.randrange(2, 20) if len(content) < 10_000 else content


def _other_wire_type(rng: random.Random, content: bytes) -> bytes:
    number = rng.randrange(1, 30)
    kind = rng.randrange(8)
    return content + _varint(number << 3 | kind) + rng.randbytes(rng.randrange(12))


def _length_that_is_not_there(rng: random.Random, content: bytes) -> bytes:
    length = rng.choice((2**7, 2**20, 2**31 - 1, 2**31, 2**32, 2**63, 2**64 - 1))
    return content + _varint(rng.randrange(1, 30) << 3 | 2) + _varint(length)


def _nested(rng: random.Random, content: bytes) -> bytes:
    depth = rng.choice((10, 101, 10_000, 100_000))
    if rng.random() < 0.5:
        return content + bytes((rng.randrange(1, 16) << 3 | 3,)) * depth
    inner = b""
    for _ in range(min(depth, 2000)):
        inner = bytes((0x0A,)) + _varint(len(inner)) + inner
    return inner


def _endless_varint(rng: random.Random, content: bytes) -> bytes:
    return content + bytes((rng.randrange(1, 16) << 3,)) + b"\xff" * rng.choice((9, 10, 11, 99))


def _many_numbers(rng: random.Random, content: bytes) -> bytes:
    packed = struct.pack("<Q", rng.getrandbits(64)) * rng.choice((1, 1000, 20_000))
    return content + _varint(rng.randrange(1, 30) << 3 | 2) + _varint(len(packed)) + packed


def _large(rng: random.Random, content: bytes) -> bytes:
    filler = b"x" * rng.choice((70_000, 1_000_000, 1_100_000, 4_000_000))
    return content + _varint(rng.randrange(1, 30) << 3 | 2) + _varint(len(filler)) + filler


def _noise(rng: random.Random, _content: bytes) -> bytes:
    return rng.randbytes(rng.choice((0, 1, 5, 50, 5000)))


CORRUPTIONS = (
    *(_flip, _flip, _flip, _cut, _cut, _repeat, _other_wire_type, _other_wire_type),
    *(_length_that_is_not_there, _nested, _endless_varint, _many_numbers, _large, _noise),
)


def _varint(number: int) -> bytes:
    digits = bytearray()
    while number > 0x7F:
        digits.append(number & 0x7F | 0x80)
        number >>= 7
    digits.append(number)
    return bytes(digits)
