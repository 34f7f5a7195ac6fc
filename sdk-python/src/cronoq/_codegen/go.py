"""Writes definitions for Go: `cronoq.NewKind`, with structs."""

from __future__ import annotations

import itertools
import re
import unicodedata

from .model import (
    Definition,
    Enumeration,
    Field,
    Integer,
    ListOf,
    MapOf,
    Nullable,
    Record,
    Scalar,
    TupleOf,
    Type,
    Union,
    reachable,
)
from .text import (
    distinct_names,
    fixed_escape,
    pascal,
    quoted,
    unreserved,
    word_set,
    words,
    wrapped,
)
from .union_bytes import merge_records, use_byte_lists
from .writer import HEADER, Writer, about

SDK = "github.com/cronoq/cronoq/sdk-go"
_KEYWORDS = word_set(
    "break case chan const continue default defer else fallthrough for func go goto if import "
    "interface map package range return select struct switch type var"
)
_INITIALISMS = word_set(
    "acl api ascii cpu css db dns eof guid html http https id ip json rpc sql ssh tcp tls ttl udp "
    "ui uid uri url utf8 uuid xml"
)
_SCALARS = {
    Scalar.ANY: "any",
    Scalar.NULL: "*struct{}",
    Scalar.BOOLEAN: "bool",
    Scalar.TRUE: "bool",
    Scalar.FALSE: "bool",
    Scalar.STRING: "string",
    Scalar.NUMBER: "float64",
    Scalar.TIME: "time.Time",
    Scalar.BYTES: "[]byte",
    Scalar.BYTE_LIST: "ByteList",
}
_BYTE_LIST = """\
// ByteList holds the bytes in a union.
type ByteList []byte

// CronoqByteList marks the type as bytes, for the schema that a worker declares.
func (ByteList) CronoqByteList() {}

// MarshalJSON writes a list of numbers, since a Rust enum may refuse base64.
func (b ByteList) MarshalJSON() ([]byte, error) {
\tnumbers := make([]uint16, len(b))
\tfor index, number := range b {
\t\tnumbers[index] = uint16(number)
\t}
\treturn json.Marshal(numbers)
}"""
_COMPARED_MAX = 256
_RAW = "json.RawMessage"
_INCLUDES_NULL = ("any", _RAW, "*struct{}")
_TAG_PUNCTUATION = "!#$%&()*+-./:;<=>?@[]^_{|}~ "


def is_package_name(name: str) -> bool:
    """Whether a name may follow `package`."""
    return bool(re.fullmatch(r"[a-zA-Z]\w*", name, re.ASCII)) and name not in _KEYWORDS


def package_name(directory: str) -> str:
    """The package for a directory's name."""
    name = "".join(words(directory))
    if is_package_name(directory):
        return directory
    return name if is_package_name(name) else "kinds"


class GoWriter(Writer):
    """See `Writer`."""

    language = "Go"
    suffix = ".go"
    raw_name = _RAW
    reserved = frozenset({"ByteList"})

    def write(self, definitions: list[Definition]) -> str:
        """See `Writer`."""
        use_byte_lists(definitions)
        return super().write(merge_records(definitions))

    def _raw(self) -> str:
        self._imports.add("encoding/json")
        return _RAW

    def _type_name(self, name: str) -> str:
        return _exported(name, "type")

    def _obstacle(self, of: Type) -> str | None:
        if isinstance(of, Union):
            return "a union"
        if isinstance(of, TupleOf) and not all(_is_same(one, of.items[0]) for one in of.items):
            return "a tuple of different types"
        if isinstance(of, Record):
            for field in of.fields:
                if not _fits_a_tag(field.key):
                    return f"an object with the key {field.key!r}"
        return None

    def _expression(self, of: Type) -> str:
        match of:
            case Scalar():
                if of is Scalar.TIME:
                    self._imports.add("time")
                if of is Scalar.BYTE_LIST and _BYTE_LIST not in self._declarations:
                    self._imports.add("encoding/json")
                    self._declarations.append(_BYTE_LIST)
                return _SCALARS[of]
            case Integer(bits=128):
                self._imports.add("math/big")
                return "*big.Int"
            case Integer():
                return f"{'' if of.is_signed else 'u'}int{of.bits or 64}"
            case ListOf():
                return f"[]{self._item_type(of.item)}"
            case MapOf():
                return f"map[string]{self._type(of.item)}"
            case Nullable():
                item = self._type(of.item)
                return item if item in _INCLUDES_NULL or item.startswith("*") else f"*{item}"
            case TupleOf():
                return f"[{len(of.items)}]{self._item_type(of.items[0])}"
            case _:
                assert isinstance(of, Enumeration | Record)
                return self._declared(of)

    def _item_type(self, of: Type) -> str:
        """Widens uint8, whose slices and arrays would be written as bytes."""
        found = self._type(of)
        return "uint16" if found == "uint8" else found

    def _declaration(self, name: str, of: Enumeration | Record | Union) -> str:
        if isinstance(of, Enumeration):
            return self._enumeration(name, of)
        assert isinstance(of, Record)
        keys, rows = [field.key for field in of.fields], []
        names = distinct_names(keys, lambda label: _exported(label, "field"))
        for field in of.fields:
            rows += [[line] for line in _comment(field.description)]
            found = self._field_type(field, of)
            # omitzero calls IsZero, so it would also leave out a pointer to the zero time.
            omit = ",omitempty" if found == "*time.Time" else ",omitzero"
            option = omit if not field.is_required else "," * (field.key == "-")
            nulls = ' cronoq:"keepnull"' if found.startswith("**") else ""
            rows.append([names[field.key], found, f'`json:"{field.key}{option}"{nulls}`'])
        body = ["struct {", *_aligned(rows), "}"] if rows else ["struct{}"]
        return "\n".join([*_documented(name, of.description), f"type {name} {body[0]}", *body[1:]])

    def _field_type(self, field: Field, owner: Record) -> str:
        found = self._type(field.type)
        if found == "any" and field.null_differs:
            return "**any"
        if found in _INCLUDES_NULL and not (field.type is Scalar.NULL and field.null_differs):
            return found
        if field.null_differs:
            return f"*{found}"  # nil leaves it out, and a pointer to nil sends null.
        if found.startswith(("*", "[]", "map[")) or field.type is Scalar.BYTE_LIST:
            return found
        if field.is_required and owner not in reachable(field.type, _held_by_value):
            return found
        return f"*{found}"

    def _enumeration(self, name: str, of: Enumeration) -> str:
        texts = {
            value: value if of.is_text else str(value).replace("-", "minus ") for value in of.values
        }
        names = distinct_names(
            texts.values(),
            lambda label: _exported(f"{name} {label if words(label) else 'value'}", "type"),
            self._scope,
        )
        constants = {value: self._scope.take(names[text]) for value, text in texts.items()}
        rows = [
            [constants[value], name, f"= {_string(value) if of.is_text else value}"]
            for value in of.values
        ]
        return "\n".join(
            [
                *_documented(name, of.description),
                f"type {name} {'string' if of.is_text else 'int64'}",
                f"\n// The values of {name}.\nconst (",
                *_aligned(rows),
                ")\n\n// Enum lists the values, for the schema that a worker declares.",
                f"func ({name}) Enum() []any {{\n\treturn []any{{",
                *(f"\t\t{row[0]}," for row in rows),
                "\t}\n}",
                "\n// CronoqClosedEnum makes the codecs refuse any other value.",
                f"func ({name}) CronoqClosedEnum() {{\n}}",  # gofmt would break a long line.
            ]
        )

    def _kind_name(self, label: str) -> str:
        return unreserved(_exported(label, "kind"), self.reserved, "Task")

    def _kind(self, name: str, definition: Definition) -> str:
        kind = definition.kind
        payload, result = (
            "struct{}" if one is Scalar.NULL else self._type(one)
            for one in (definition.payload, definition.result)
        )
        options = f"cronoq.TaskOptions{{Pool: {_string(kind.pool)}}}"
        call = f"cronoq.NewKind[{payload}, {result}]({_string(kind.name)}, {options})"
        line = f"var {name} = {call}.NoDeclareSchemas()"
        return "\n".join([*_comment(f"{name} is a kind of task. {about(definition)}"), line])

    def _file(self, kinds: list[str]) -> str:
        standard = "".join(f'\t"{path}"\n' for path in sorted(self._imports))
        imports = f'import (\n{standard}{chr(10) * bool(standard)}\tcronoq "{SDK}"\n)'
        blocks = [f"// {HEADER}", f"package {self._package}", *([imports] if kinds else [])]
        return "\n\n".join([*blocks, *kinds, *self._declarations]) + "\n"


def _exported(text: str, fallback: str) -> str:
    name = pascal(text, fallback)
    return "".join(word.upper() if word in _INITIALISMS else word.title() for word in words(name))


def _fits_a_tag(key: str) -> bool:
    """Whether encoding/json takes a key from a struct tag; it ignores others without an error."""
    return bool(key) and all(one in _TAG_PUNCTUATION or _is_letter_or_digit(one) for one in key)


def _is_letter_or_digit(character: str) -> bool:
    # Go's Unicode tables can be older than Python's, and 3.2 is the only older one that Python has.
    is_known = unicodedata.ucd_3_2_0.category(character) != "Cn"
    return is_known and (character.isalpha() or character.isdecimal())


def _held_by_value(of: Type) -> list[Type]:
    if isinstance(of, Record):
        return [field.type for field in of.fields if field.is_required]
    return of.items if isinstance(of, TupleOf) else []


def _string(text: str) -> str:
    return quoted(text, fixed_escape)


def _documented(name: str, description: str) -> list[str]:
    return _comment(f"{name}: {description}") if description else []


def _comment(text: str) -> list[str]:
    # gofmt rewrites doubled quotes, and moves a line that begins like a build constraint.
    text = re.sub(r"``+|''+", '"', text).replace("+build", "+ build")
    return [f"// {line}" for line in wrapped(text)]


def _aligned(rows: list[list[str]]) -> list[str]:
    """Lines in columns, as gofmt writes them: a comment, a row of one cell, ends a block."""
    lines = []
    for count, group in itertools.groupby(rows, len):
        block = list(group)
        widths = [max(len(row[column]) for row in block) for column in range(count)]
        lines += [
            "\t" + " ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in block
        ]
    return lines


def _is_same(one: Type, other: Type) -> bool:
    """Whether two types of a schema are one type in Go, although they were read separately."""
    pairs = [(one, other)]
    for _ in range(_COMPARED_MAX):  # A list may contain itself.
        if not pairs:
            break
        one, other = pairs.pop()
        if one == other:
            continue
        if isinstance(one, Enumeration) and isinstance(other, Enumeration):
            if repr(one.values) != repr(other.values):  # 1 is not True
                return False
        elif isinstance(one, ListOf | MapOf | Nullable) and isinstance(other, type(one)):
            pairs.append((one.item, other.item))
        elif isinstance(one, TupleOf) and isinstance(other, TupleOf):
            if len(one.items) != len(other.items):
                return False
            pairs += zip(one.items, other.items, strict=True)
        else:
            return False
    return not pairs
