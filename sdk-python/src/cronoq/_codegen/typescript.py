"""Writes definitions for TypeScript: `defineTask`, with interfaces and zod schemas.

The schemas are what turns a result's times, bytes and 64-bit integers into their types.
"""

from __future__ import annotations

import itertools
import re

from .model import (
    Definition,
    Enumeration,
    Integer,
    ListOf,
    MapOf,
    Nullable,
    Record,
    Scalar,
    TupleOf,
    Type,
    Union,
    Unsupported,
    parts,
    reachable,
)
from .text import best_quote, braced_escape, pascal, quoted, unreserved, word_set, wrapped
from .writer import HEADER, Writer, about

_WIDTH = 80
_SCALARS = {
    Scalar.ANY: ("unknown", "z.unknown()"),
    Scalar.NULL: ("null", "z.null()"),
    Scalar.BOOLEAN: ("boolean", "z.boolean()"),
    Scalar.TRUE: ("true", "z.literal(true)"),
    Scalar.FALSE: ("false", "z.literal(false)"),
    Scalar.STRING: ("string", "z.string()"),
    Scalar.NUMBER: ("number", "z.number()"),
    Scalar.TIME: ("Date", "z.date()"),
    Scalar.BYTES: ("Uint8Array", "z.instanceof(Uint8Array)"),
}
# Every object has these, so neither zod nor the compiler sees one as missing.
_INHERITED = word_set(
    "constructor hasOwnProperty isPrototypeOf propertyIsEnumerable toLocaleString toString "
    "valueOf __defineGetter__ __defineSetter__ __lookupGetter__ __lookupSetter__"
)
_INTEGER = "// Integers beyond 2^53 are bigints.\nconst integer = z.union([z.int(), z.bigint()]);"


class TypeScriptWriter(Writer):
    """See `Writer`."""

    language = "TypeScript"
    suffix = ".ts"
    raw_name = "unknown"
    keeps_unknown_properties = True
    reserved = word_set(
        "Array BigInt Boolean Date Error Function Infinity Map NaN Number Object Promise Record "
        "Set String Symbol Uint8Array arguments await break case catch class const continue "
        "debugger default defineTask delete do else enum eval export exports extends false "
        "finally for function globalThis if implements import in instanceof integer interface "
        "let module new null package private protected public require return static super switch "
        "this throw true try typeof undefined var void while with yield z"
    )

    def _obstacle(self, of: Type) -> str | None:
        if isinstance(of, Record) and any(field.key == "__proto__" for field in of.fields):
            return "an object with the key '__proto__'"
        for field in of.fields if isinstance(of, Record) else ():
            if field.key in _INHERITED and not field.is_required:
                return f"an object with the optional key {field.key!r}"
        if isinstance(of, Union) and any(
            _hides(one, other) for one, other in itertools.permutations(of.members, 2)
        ):
            return "a union of similar objects that contain times, bytes or bigints"
        return None

    def _expression(self, of: Type) -> str:
        match of:
            case Scalar():
                return _SCALARS[of][0]
            case Integer():
                return "number" if of.is_safe else "bigint" if of.bits else "number | bigint"
            case ListOf():
                item = self._type(of.item)
                is_union = isinstance(of.item, Nullable | Integer) and " | " in item
                return f"({item})[]" if is_union else f"{item}[]"
            case MapOf():
                return f"Record<string, {self._type(of.item)}>"
            case Nullable():
                return _or(self._type(of.item), "null")
            case TupleOf():
                return f"[{', '.join(map(self._type, of.items))}]"
            case Enumeration(values=[value]):
                return _literal(value)
            case _:
                assert isinstance(of, Enumeration | Record | Union)
                return self._declared(of)

    def _schema(self, of: Type) -> str:
        """The zod schema for a type whose expression has been written."""
        match of:
            case Scalar():
                return _SCALARS[of][1]
            case Integer(is_safe=False, bits=None):
                self._imports.add("integer")
                return "integer"
            case Integer():
                return "z.int()" if of.is_safe else "z.bigint()"
            case ListOf():
                return f"z.array({self._schema(of.item)})"
            case MapOf():
                return f"z.record(z.string(), {self._schema(of.item)})"
            case Nullable():
                return f"z.nullable({self._schema(of.item)})"
            case TupleOf():
                return f"z.tuple([{', '.join(map(self._schema, of.items))}])"
            case Enumeration(values=[value]):
                return f"z.literal({_literal(value)})"
            case _ if isinstance(of, Unsupported) or of not in self._names:
                return "z.unknown()"
            case _:
                name = self._names[of]
                return f"z.lazy(() => {name})" if of in self._unfinished else name

    def _declaration(self, name: str, of: Enumeration | Record | Union) -> str:
        constant = f"export const {name}: z.ZodType<{name}, {name}> ="
        if isinstance(of, Record) and of.fields:
            statements = self._interface(name, of, constant)
        elif isinstance(of, Record):
            statements = [
                f"export type {name} = Record<string, never>;",
                f"{constant} z.looseObject({{}}) as never;",
            ]
        elif isinstance(of, Enumeration):
            values = list(map(_literal, of.values))
            maker = "z.enum" if of.is_text else "z.literal"
            statements = [_alias(name, values), _listed(f"{constant} {maker}", values)]
        else:
            members = []
            for member in of.members:
                found = self._type(member)
                members += found.split(" | ") if isinstance(member, Integer) else [found]
            members = ["unknown"] if "unknown" in members else list(dict.fromkeys(members))
            schemas = list(map(self._schema, of.members))
            statements = [_alias(name, members), _listed(f"{constant} z.union", schemas)]
        first, second = map(_stable, statements)
        return "\n".join([*_comment(of.description, ""), first, second])

    def _interface(self, name: str, record: Record, constant: str) -> list[str]:
        members, schemas = [], []
        for field in record.fields:
            is_plain = re.fullmatch(r"[a-zA-Z_$][\w$]*", field.key, re.ASCII)
            key = field.key if is_plain else _literal(field.key)
            found, schema = self._type(field.type), self._schema(field.type)
            members += _comment(field.description, "  ")
            if field.is_required:
                members.append(f"  {key}: {found};")
                schemas.append(f"  {key}: {schema},")
            else:
                members.append(f"  {key}?: {_or(found, 'undefined')};")
                schemas.append(f"  {key}: z.optional({schema}),")
        # A loose object keeps what it does not know, so a union's first match drops nothing.
        return [
            "\n".join([f"export interface {name} {{", *members, "}"]),
            "\n".join([f"{constant} z.looseObject({{", *schemas, "});"]),
        ]

    def _kind_name(self, label: str) -> str:
        name = pascal(label, "kind")
        return unreserved(name[0].lower() + name[1:], self.reserved, "Task")

    def _kind(self, name: str, definition: Definition) -> str:
        kind, payload, result = definition.kind, definition.payload, definition.result
        self._type(payload)
        self._type(result)
        lines = [
            f"export const {name} = defineTask({_literal(kind.name)}, {{",
            f"  pool: {_literal(kind.pool)},",
            f"  payload: {'z.undefined()' if payload is Scalar.NULL else self._schema(payload)},",
            f"  result: {self._schema(result)},",
            "  declareSchemas: false,",
            "});",
        ]
        return "\n".join([*_comment(about(definition), ""), _stable("\n".join(lines))])

    def _file(self, kinds: list[str]) -> str:
        imports = 'import { defineTask } from "cronoq";\nimport * as z from "zod";'
        blocks = [f"// {HEADER}", imports if kinds else "export {};"]
        blocks += [_INTEGER] if "integer" in self._imports else []
        return "\n\n".join([*blocks, *self._declarations, *kinds]) + "\n"


def _hides(one: Type, other: Type) -> bool:
    """Whether `one` may accept a value of `other` whose fields the SDK has not yet converted.

    The SDK converts only what a schema refuses, so a field of type `Date` would hold a string.
    """
    if isinstance(one, Nullable | Union):
        return any(_hides(part, other) for part in parts(one))
    if isinstance(other, Nullable | Union):
        return any(_hides(one, part) for part in parts(other))
    if isinstance(one, Record) and isinstance(other, Record):
        known = {field.key: _without_null(field.type) for field in one.fields}
        return not _excludes(one, other) and any(
            known.get(field.key) != _without_null(field.type) and _needs_conversion(field.type)
            for field in other.fields
        )
    if isinstance(one, MapOf) and isinstance(other, Record):
        return any(
            _without_null(field.type) != _without_null(one.item) and _needs_conversion(field.type)
            for field in other.fields
        )
    if isinstance(one, Record) and isinstance(other, MapOf):
        return _needs_conversion(other) and not any(field.is_required for field in one.fields)
    if any(isinstance(one, form) and isinstance(other, form) for form in (ListOf | TupleOf, MapOf)):
        return any(_hides(*pair) for pair in itertools.product(parts(one), parts(other)))
    return False


def _excludes(one: Record, other: Record) -> bool:
    """Whether `one` requires a field that `other` lacks, or has with other constants."""
    given = {field.key: field.type for field in other.fields}
    for field in one.fields:
        if not field.is_required or field.type is Scalar.ANY or isinstance(field.type, Unsupported):
            continue
        match field.type, given.get(field.key):
            case _, None:
                return True
            case Enumeration(values=ours), Enumeration(values=theirs) if not {*ours} & {*theirs}:
                return True
    return False


def _without_null(of: Type) -> Type:
    return of.item if isinstance(of, Nullable) else of


def _needs_conversion(of: Type) -> bool:
    return any(
        one in (Scalar.TIME, Scalar.BYTES)
        or (isinstance(one, Integer) and one.bits and not one.is_safe)
        for one in reachable(of)
    )


def _or(expression: str, other: str) -> str:
    return expression if expression == "unknown" else f"{expression} | {other}"


def _literal(value: str | int) -> str:
    if isinstance(value, str):
        return quoted(value, braced_escape, best_quote(value))
    return str(value) if abs(value) < 2**53 else f"{value}n"  # which the SDK reads as a bigint


def _alias(name: str, members: list[str]) -> str:
    line = f"export type {name} = {' | '.join(members)};"
    if len(line) <= _WIDTH:
        return line
    lines = (f"\n  | {member}" for member in members)
    return f"// prettier-ignore\nexport type {name} ={''.join(lines)};"


def _listed(call: str, items: list[str]) -> str:
    line = f"{call}([{', '.join(items)}]);"
    if len(line) <= _WIDTH:
        return line
    return "\n".join(["// prettier-ignore", f"{call}([", *(f"  {item}," for item in items), "]);"])


def _stable(statement: str) -> str:
    """Marks what prettier might break, and keys beyond ASCII, whose quotes it might remove."""
    code = [line for line in statement.split("\n") if not line.lstrip().startswith(("/*", "*"))]
    is_stable = all(len(line) <= _WIDTH and line.isascii() for line in code)
    if is_stable or statement.startswith("//"):
        return statement
    return f"// prettier-ignore\n{statement}"


def _comment(text: str, indent: str) -> list[str]:
    # "@" would begin a tag such as @deprecated or @ts-ignore.
    lines = wrapped(text.replace("*/", "*\\/").replace("@", "\\@"), 70)
    if len(lines) <= 1:
        return [f"{indent}/** {line} */" for line in lines]
    return [f"{indent}/**", *(f"{indent} * {line}" for line in lines), f"{indent} */"]
