"""The types that generated code can have, independent of a language."""

from __future__ import annotations

import enum
import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, TypeAlias


@dataclass(frozen=True)
class KindSchemas:
    """What the generator needs of a kind's record. A schema is None if it is unknown."""

    pool: str
    name: str
    description: str = ""
    payload_schema: Any = None
    result_schema: Any = None


class Scalar(enum.Enum):
    """A type without parts."""

    ANY = enum.auto()
    NULL = enum.auto()
    BOOLEAN = enum.auto()
    TRUE = enum.auto()
    FALSE = enum.auto()
    STRING = enum.auto()
    NUMBER = enum.auto()
    TIME = enum.auto()
    BYTES = enum.auto()
    BYTE_LIST = enum.auto()
    """Bytes that are sent as numbers, the only form that a `Vec<u8>` in any Rust enum reads."""


@dataclass(frozen=True)
class Integer:
    """An integer.

    Attributes:
        bits: Its width, if the schema names one.
        is_signed: Whether that width includes negative values.
        is_safe: Whether a 64-bit float holds each of its values.
    """

    bits: int | None = None
    is_signed: bool = True
    is_safe: bool = False


@dataclass(eq=False)
class ListOf:
    """An array with items of one type."""

    item: Type


@dataclass(eq=False)
class MapOf:
    """An object with any keys, and values of one type."""

    item: Type


@dataclass(eq=False)
class Nullable:
    """A value or null."""

    item: Type


@dataclass(eq=False)
class TupleOf:
    """An array with a fixed number of items."""

    place: str
    items: list[Type]


@dataclass(eq=False)
class Unsupported:
    """A schema that none of these types describes."""

    place: str
    reason: str


@dataclass(eq=False)
class Named:
    """A type with a declaration of its own.

    Attributes:
        place: Where it was first found, for warnings.
        names: The names that it may take, the best first.
        description: The schema's.
        rank: Of types that want one name, the lowest gets it. It counts up as they are read.
    """

    place: str
    names: list[str]
    description: str
    rank: int = field(init=False, default_factory=itertools.count().__next__)


@dataclass(eq=False)
class Enumeration(Named):
    """One of some strings, or one of some integers."""

    values: list[Any]

    @property
    def is_text(self) -> bool:
        """Whether the values are strings."""
        return isinstance(self.values[0], str)


@dataclass(frozen=True)
class Field:
    """A property of a record.

    Attributes:
        key: Its name in JSON.
        type: Its type.
        is_required: Whether it must be present.
        description: The schema's, followed by the default.
        null_differs: Whether null is allowed and may mean something else than leaving it out.
    """

    key: str
    type: Type
    is_required: bool
    description: str
    null_differs: bool


@dataclass(eq=False)
class Record(Named):
    """An object with known properties.

    Attributes:
        fields: Those properties.
        tag: The one that identifies it in a union.
        is_open: Whether its schema says that it also holds others.
        possible_tags: Its constants with a default, by key, as required fields.
    """

    fields: list[Field] = field(default_factory=list)
    tag: str | None = None
    is_open: bool = False
    possible_tags: dict[str, Field] = field(default_factory=dict)

    def constants(self) -> dict[str, str]:
        """The required properties that can have only one value, a string."""
        return {
            one.key: one.type.values[0]
            for one in self.fields
            if one.is_required
            and isinstance(one.type, Enumeration)
            and one.type.is_text
            and len(one.type.values) == 1
        }


@dataclass(eq=False)
class Union(Named):
    """One of several types other than null; `is_tagged` if a property tells its records apart."""

    members: list[Type]
    is_tagged: bool = False

    @property
    def records(self) -> list[Record]:
        """The members that are records."""
        return [member for member in self.members if isinstance(member, Record)]


Type: TypeAlias = (
    Scalar
    | Integer
    | ListOf
    | MapOf
    | Nullable
    | TupleOf
    | Unsupported
    | Enumeration
    | Record
    | Union
)


@dataclass(frozen=True)
class Definition:
    """A kind with its types."""

    kind: KindSchemas
    payload: Type
    result: Type


def parts(of: Type) -> list[Type]:
    """The types directly inside a type."""
    match of:
        case ListOf() | MapOf() | Nullable():
            return [of.item]
        case TupleOf():
            return of.items
        case Union():
            return of.members
        case Record():
            return [one.type for one in of.fields]
        case _:
            return []


def reachable(start: Type, inside: Callable[[Type], list[Type]] = parts) -> Iterator[Type]:
    """A type and all that `inside` leads to, each once."""
    seen, waiting = {start}, [start]
    while waiting:
        yield (current := waiting.pop())
        for part in inside(current):
            if part not in seen:
                seen.add(part)
                waiting.append(part)
