"""Writes definitions for Python: `cronoq.Kind`, with msgspec structs."""

from __future__ import annotations

import keyword
import re
from collections import Counter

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
)
from .text import best_quote, fixed_escape, quoted, snake, snake_names, unreserved, wrapped
from .writer import HEADER, Writer, about

_WIDTH = 79
# Descriptions are the handler's, and the order of imports depends on the project.
_NOQA = (
    "# ruff: noqa: D101, D205, D210, D301, D400, D415, E501, I001\n"
    "# ruff: noqa: RUF001, RUF002, RUF100"
)
_SCALARS = {
    Scalar.ANY: "Any",
    Scalar.NULL: "None",
    Scalar.BOOLEAN: "bool",
    Scalar.TRUE: "bool",
    Scalar.FALSE: "bool",
    Scalar.STRING: "str",
    Scalar.NUMBER: "float",
    Scalar.TIME: "datetime",
    Scalar.BYTES: "bytes",
}
# In a class body, a field would hide the names that later annotations use.
_NOT_FIELDS = frozenset(
    (*keyword.kwlist, *_SCALARS.values(), "int", "list", "dict", "tuple", "msgspec", "self", "mro")
)


class PythonWriter(Writer):
    """See `Writer`."""

    language = "Python"
    suffix = ".py"
    raw_name = "Any"
    # Linters refuse "I" and "O" as ambiguous.
    reserved = frozenset(
        {"Any", "Kind", "Literal", "I", "O", *keyword.kwlist}
        | {"Ellipsis", "Exception", "NotImplemented", "TimeoutError", "ValueError", "Warning"}
    )

    def _raw(self) -> str:
        return self._expression(Scalar.ANY)

    def _obstacle(self, of: Type) -> str | None:
        if isinstance(of, Record):
            # msgspec writes a field's name without escapes.
            keys = [field.key for field in of.fields if re.search(r'["\\\x00-\x1f]', field.key)]
            return f"an object with the key {keys[0]!r}" if keys else None
        if not isinstance(of, Union):
            return None
        for record in of.records:
            if reason := self._obstacle(record):
                return reason  # Beside `Any`, msgspec ignores the other members.
        forms = Counter(map(_json_form, of.members))
        if of.is_tagged:
            forms["object"] -= len(of.records) - 1
        return "a union of members that look alike in JSON" if max(forms.values()) > 1 else None

    def _expression(self, of: Type) -> str:
        match of:
            case Scalar():
                self._imports.add(_SCALARS[of])
                return _SCALARS[of]
            case Integer():
                return "int"
            case ListOf():
                return f"list[{self._type(of.item)}]"
            case MapOf():
                return f"dict[str, {self._type(of.item)}]"
            case Nullable():
                return _or_none(self._type(of.item))
            case TupleOf():
                return f"tuple[{', '.join(map(self._type, of.items))}]"
            case Union() if self._unfinished:
                # An alias is evaluated at once, so it could not name a struct that contains it.
                return " | ".join(map(self._type, of.members))
            case _:
                assert isinstance(of, Enumeration | Record | Union)
                return self._declared(of)

    def _declaration(self, name: str, of: Enumeration | Record | Union) -> str:
        if isinstance(of, Record):
            return self._struct(name, of)
        if isinstance(of, Union):
            alias = f"{name} = {' | '.join(map(self._type, of.members))}"
            return "\n".join([_stable(alias), *_docstring(of.description, "")])
        self._imports.add("Literal")
        values = [_string(value) if of.is_text else str(value) for value in of.values]
        line = f"{name} = Literal[{', '.join(values)}]"
        if len(line) > _WIDTH and len(values) > 1:
            line = _exploded(f"{name} = Literal[", values, "]")
        return "\n".join([_stable(line), *_docstring(of.description, "")])

    def _struct(self, name: str, record: Record) -> str:
        self._imports.add("msgspec")
        options = ["msgspec.Struct", "kw_only=True"]
        if not all(field.is_required for field in record.fields):
            options.append("omit_defaults=True")
        if record.tag is not None:
            tag = record.constants()[record.tag]
            options += [f"tag_field={_string(record.tag)}", f"tag={_string(tag)}"]
        head = f"class {name}({', '.join(options)}):"
        if len(head) > _WIDTH:
            head = _stable(_exploded(f"class {name}(", options, "):"))
        names = snake_names([field.key for field in record.fields], _NOT_FIELDS | {"l"})
        fields = []
        for field in record.fields:
            if field.key != record.tag:
                fields.append(_stable(self._field(names[field.key], field)))
                fields += _docstring(field.description, "    ")
        docstring = _docstring(record.description, "    ")
        body = [*docstring, "", *fields] if docstring and fields else docstring or fields
        return "\n".join([head, *(body or ["    pass"])])

    def _field(self, name: str, field: Field) -> str:
        hint, default = self._type(field.type), ""
        if field.null_differs:
            default = "msgspec.UNSET"
            if hint == "None":
                hint = "msgspec.UnsetType | None"
            elif hint != "Any":
                hint = f"{hint.removesuffix(' | None')} | msgspec.UnsetType | None"
        elif not field.is_required:
            hint, default = _or_none(hint), "None"
        if name != field.key:
            given = f"default={default}, " if default else ""
            default = f"msgspec.field({given}name={_string(field.key)})"
        return f"    {name}: {hint}{f' = {default}' if default else ''}"

    def _kind_name(self, label: str) -> str:
        return unreserved(snake(label, "kind").upper(), self.reserved, "_")

    def _kind(self, name: str, definition: Definition) -> str:
        head = f"{name} = Kind[{self._type(definition.payload)}, {self._type(definition.result)}]("
        arguments = [_string(definition.kind.name), f"pool={_string(definition.kind.pool)}"]
        call = _stable(_exploded(head, [*arguments, "declare_schemas=False"], ")"))
        return "\n".join([call, *_docstring(about(definition), "")])

    def _file(self, kinds: list[str]) -> str:
        typing = ", ".join(sorted(self._imports & {"Any", "Literal"}))
        standard = ["from datetime import datetime"] if "datetime" in self._imports else []
        standard += [f"from typing import {typing}"] if typing else []
        libraries = ["import msgspec"] if "msgspec" in self._imports else []
        libraries += ["from cronoq import Kind"] if kinds else []
        groups = [["from __future__ import annotations"], standard, libraries]
        head = [
            f'# {HEADER}\n{_NOQA}\n"""Typed definitions of cronoq tasks."""',
            *("\n".join(group) for group in groups if group),
        ]
        return "\n\n\n".join(["\n\n".join(head), *self._declarations, *kinds]) + "\n"


def _json_form(of: Type) -> str:
    """What msgspec tells a union's members apart by."""
    if isinstance(of, Enumeration):
        return "string" if of.is_text else "integer"
    if of in (Scalar.STRING, Scalar.TIME, Scalar.BYTES):
        return "string"
    if isinstance(of, Scalar):
        return of.name
    if isinstance(of, Integer):
        return "integer"
    return "array" if isinstance(of, ListOf | TupleOf) else "object"


def _or_none(hint: str) -> str:
    return hint if hint in ("Any", "None") or hint.endswith(" | None") else f"{hint} | None"


def _string(text: str) -> str:
    return quoted(text, fixed_escape, best_quote(text))


def _exploded(start: str, items: list[str], end: str) -> str:
    """One item per line; the last comma keeps formatters from joining them."""
    return "\n".join([start, *(f"    {item}," for item in items), end])


def _stable(statement: str) -> str:
    is_short = all(len(line.encode()) <= _WIDTH for line in statement.split("\n"))
    return statement if is_short else f"{statement}  # fmt: skip"


def _docstring(text: str, indent: str) -> list[str]:
    lines = wrapped(text.replace("\\", "\\\\").replace('"', '\\"'), 68)
    if len(lines) <= 1:
        # Formatters put a space between an escaped quote and the closing ones.
        return [f'{indent}"""{line}{" " * line.endswith(chr(34))}"""' for line in lines]
    return [indent + line for line in (f'"""{lines[0]}', *lines[1:], '"""')]
