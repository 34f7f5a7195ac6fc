"""Writes definitions for Rust: implementations of `cronoq::Task`, with serde's derives."""

from __future__ import annotations

import itertools
import re

from .model import (
    Definition,
    Enumeration,
    Field,
    Integer,
    ListOf,
    MapOf,
    Named,
    Nullable,
    Record,
    Scalar,
    TupleOf,
    Type,
    Union,
    parts,
    reachable,
)
from .text import (
    Scope,
    braced_escape,
    distinct_names,
    pascal,
    quoted,
    snake_names,
    unreserved,
    word_set,
    wrapped,
)
from .union_bytes import use_byte_lists
from .writer import HEADER, Writer, about

# rustfmt breaks attributes, chains and tuples before a line is full.
_WIDTH = 72
_TUPLE_MAX = 12
_KEYWORDS = word_set(
    "abstract as async await become box break const continue crate do dyn else enum extern false "
    "final fn for gen if impl in let loop macro match mod move mut override priv pub ref return "
    "self static struct super trait true try type typeof unsafe unsized use virtual where while "
    "yield"
)
_SCALARS = {
    Scalar.ANY: "serde_json::Value",
    Scalar.NULL: "()",
    Scalar.BOOLEAN: "bool",
    Scalar.TRUE: "bool",
    Scalar.FALSE: "bool",
    Scalar.STRING: "String",
    Scalar.NUMBER: "f64",
    Scalar.TIME: "chrono::DateTime<chrono::Utc>",
    Scalar.BYTES: "Vec<u8>",
    Scalar.BYTE_LIST: "ByteList",
}
_DERIVE = "#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]"
_DERIVE_COPY = "#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]"
# Names and shapes are those of the handler's language, and a caller uses only some of them.
_ALLOWED = """\
#![allow(dead_code, missing_docs, unreachable_pub)]
#![allow(clippy::enum_variant_names, clippy::large_enum_variant)]
#![allow(clippy::pedantic, clippy::type_complexity)]
#![allow(clippy::upper_case_acronyms)]"""
_AS_BYTES = (
    "",
    "    fn payload_of(task: Self) -> cronoq::Payload {",
    "        cronoq::Payload::bytes(task.0)",
    "    }",
)
_PRESENT = """\
/// Reads null as `Some(None)`; serde would take it for a missing field.
fn present<'de, D, T>(from: D) -> Result<Option<T>, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Deserialize<'de>,
{
    T::deserialize(from).map(Some)
}"""
# serde reads a union's members from a buffer, in which a `Vec<u8>` refuses base64 and binary.
_BYTE_LIST = """\
/// The bytes in a union. Reads the forms of all SDKs, and writes numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct ByteList(pub Vec<u8>);

#[rustfmt::skip]
impl<'de> Deserialize<'de> for ByteList {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        use serde::de::{Error, SeqAccess, Unexpected, Visitor, value};

        struct Forms;

        impl<'de> Visitor<'de> for Forms {
            type Value = Vec<u8>;

            fn expecting(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                to.write_str("bytes or base64")
            }

            fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
                Ok(bytes.to_vec())
            }

            fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<Vec<u8>, A::Error> {
                Vec::deserialize(value::SeqAccessDeserializer::new(items))
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Vec<u8>, E> {
                let invalid = || Err(E::invalid_value(Unexpected::Other("text"), &self));
                let letters = text.trim_end_matches('=');
                if letters.len() % 4 == 1 || text.len() != letters.len().next_multiple_of(4) {
                    return invalid();
                }
                let mut bytes = Vec::new();
                for group in letters.as_bytes().chunks(4) {
                    let mut bits = 0;
                    for (index, letter) in group.iter().enumerate() {
                        let digit = match letter {
                            b'A'..=b'Z' => letter - b'A',
                            b'a'..=b'z' => letter - b'a' + 26,
                            b'0'..=b'9' => letter - b'0' + 52,
                            b'+' | b'-' => 62,
                            b'/' | b'_' => 63,
                            _ => return invalid(),
                        };
                        bits |= u32::from(digit) << (18 - 6 * index);
                    }
                    bytes.extend(&bits.to_be_bytes()[1..group.len()]);
                }
                Ok(bytes)
            }
        }

        from.deserialize_any(Forms).map(Self)
    }
}"""


class RustWriter(Writer):
    """See `Writer`."""

    language = "Rust"
    suffix = ".rs"
    raw_name = _SCALARS[Scalar.ANY]
    reserved = word_set(
        "BTreeMap Box ByteList Deserialize Err None Ok Option Result Self Serialize Some String Vec"
    )

    def write(self, definitions: list[Definition]) -> str:
        """See `Writer`."""
        use_byte_lists(definitions)
        return super().write(definitions)

    def _obstacle(self, of: Type) -> str | None:
        if isinstance(of, TupleOf) and len(of.items) > _TUPLE_MAX:
            return f"a tuple of over {_TUPLE_MAX} items"
        if not isinstance(of, Union):
            return None
        # serde takes the first member that fits, and drops the fields that it does not know.
        pairs = itertools.permutations(of.records, 2)
        if not of.is_tagged and not all(_excludes(one, other) for one, other in pairs):
            return "a union of objects that cannot be told apart"
        if of.records and any(isinstance(member, MapOf) for member in of.members):
            return "a union of objects that cannot be told apart"
        # Likewise, a list of floats would take one of integers, and round them.
        for form in (ListOf | TupleOf, MapOf):
            if sum(isinstance(member, form) for member in of.members) > 1:
                return "a union of several arrays or several maps"
        if Scalar.TIME in of.members and Scalar.STRING in of.members:
            return "a union of an instant and other text"
        if Scalar.BYTE_LIST in of.members and not all(
            isinstance(one, Integer) or one in (Scalar.BYTE_LIST, Scalar.BOOLEAN, Scalar.NUMBER)
            for one in of.members
        ):
            return "a union of bytes and text, an array or an object"
        return None

    def _expression(self, of: Type) -> str:
        match of:
            case Scalar():
                if of is Scalar.BYTE_LIST and _BYTE_LIST not in self._declarations:
                    self._declarations.append(_BYTE_LIST)
                return _SCALARS[of]
            case Integer():
                return f"{'i' if of.is_signed else 'u'}{of.bits or 64}"
            case ListOf():
                return f"Vec<{self._type(of.item)}>"
            case MapOf():
                self._imports.add("BTreeMap")
                return f"BTreeMap<String, {self._type(of.item)}>"
            case Nullable():
                return f"Option<{self._type(of.item)}>"
            case TupleOf():
                return f"({', '.join(map(self._type, of.items))}{',' * (len(of.items) == 1)})"
            case _:
                assert isinstance(of, Enumeration | Record | Union)
                return self._declared(of)

    def _declaration(self, name: str, of: Enumeration | Record | Union) -> str:
        if isinstance(of, Record):
            return _item(of.description, self._struct(name, of))
        if isinstance(of, Enumeration):
            return _text_enum(name, of) if of.is_text else _integer_enum(name, of)
        head, body, names = [_DERIVE, "#[serde(untagged)]"], [], _variants(of)
        # A float would take integers too, and a record would take a list of its fields.
        for member in sorted(
            of.members, key=lambda one: (isinstance(one, Record), one is Scalar.NUMBER)
        ):
            if member is Scalar.NUMBER and Integer() in of.members:
                # It would also take and round those that are too large for `i64`.
                body.append(f"    {Scope(set(names.values())).take('Unsigned')}(u64),")
            body.append(f"    {names[member]}({self._type(member)}),")
        return _item(of.description, [*head, f"pub enum {name} {{", *body, "}"])

    def _struct(self, name: str, record: Record) -> list[str]:
        names, body = snake_names([field.key for field in record.fields], _KEYWORDS), []
        for field in record.fields:
            own = names[field.key]
            body += [*_comment(field.description, "    "), *_renamed(own, field.key)]
            if not field.is_required:
                body.append('    #[serde(default, skip_serializing_if = "Option::is_none")]')
            if field.null_differs:
                self._imports.add("present")
                body.append('    #[serde(deserialize_with = "present")]')
            body.append(f"    pub {own}: {self._field_type(field, record)},")
        if not body:
            return [_DERIVE, f"pub struct {name} {{}}"]
        return [_DERIVE, f"pub struct {name} {{", *body, "}"]

    def _field_type(self, field: Field, owner: Record) -> str:
        held = field.type.item if isinstance(field.type, Nullable) else field.type
        found = self._type(held)
        if found != self.raw_name and owner in reachable(held, _held_by_value):
            found = f"Box<{found}>"
        if held is not field.type or not field.is_required:
            found = f"Option<{found}>"
        # Raw JSON has a null of its own.
        return f"Option<{found}>" if field.null_differs and held is not field.type else found

    def _kind_name(self, label: str) -> str:
        return unreserved(pascal(label, "kind"), self.reserved, "Task")

    def _kind(self, name: str, definition: Definition) -> str:
        # A type can be the payload of only one kind, so each kind has its own.
        kind, payload = definition.kind, definition.payload
        if isinstance(payload, Record) and not self._loss(payload):
            struct = self._struct(name, payload)
        elif payload is Scalar.NULL:
            struct = [_DERIVE, f"pub struct {name};"]
        else:
            wrapper = f"pub struct {name}(pub {self._type(payload)});"
            struct = [_DERIVE, "#[serde(transparent)]", wrapper]
        output = self._type(definition.result)
        if isinstance(definition.result, ListOf) and output == _SCALARS[Scalar.BYTES]:
            output = "Vec<u16>"  # A whole `Vec<u8>` would get the list's encoding.
        task = [
            f"impl cronoq::Task for {name} {{",
            f"    const KIND: &str = {_string(kind.name)};",
            f"    type Output = {output};",
            "",
            "    fn defaults() -> cronoq::TaskSpec {",
            f"        cronoq::TaskSpec::default().pool({_string(kind.pool)})",
            "    }",
            *(_AS_BYTES if payload is Scalar.BYTES else ()),
            "}",
        ]
        return f"{_item(about(definition), struct)}\n\n{_item('', task)}"

    def _file(self, kinds: list[str]) -> str:
        blocks = [f"// {HEADER}", _ALLOWED]
        blocks += ["use std::collections::BTreeMap;"] if "BTreeMap" in self._imports else []
        blocks += ["use serde::{Deserialize, Serialize};"] if kinds else []
        blocks += [_PRESENT] if "present" in self._imports else []
        return "\n\n".join([*blocks, *kinds, *self._declarations]) + "\n"


def _excludes(one: Record, other: Record) -> bool:
    """Whether `one` refuses each value of `other`; serde reads a missing nullable field as None."""
    keys = {field.key for field in other.fields}
    return any(
        field.is_required and not isinstance(field.type, Nullable) and field.key not in keys
        for field in one.fields
    )


def _held_by_value(of: Type) -> list[Type]:
    return [] if isinstance(of, ListOf | MapOf) else parts(of)


def _value_names(values: list[str]) -> dict[str, str]:
    return distinct_names(values, lambda label: pascal(label, "value"), {"Self"})


def _text_enum(name: str, of: Enumeration) -> str:
    """An enum that reads only strings; serde's derive would also take `0` and `{"open": null}`."""
    variants = _value_names(of.values)
    enum = [_DERIVE_COPY, '#[serde(try_from = "String")]', f"pub enum {name} {{"]
    for value in of.values:
        enum += [*_renamed(variants[value], value), f"    {variants[value]},"]
    arms = {_string(value): variants[value] for value in of.values}
    read = _try_from(name, "String", "value.as_str()", arms)
    return "\n\n".join([_item(of.description, [*enum, "}"]), read])


def _integer_enum(name: str, of: Enumeration) -> str:
    """An enum that is read and written as its discriminant; serde's derives would use names."""
    variants = {str(one): f"{'Minus' if one < 0 else 'Value'}{abs(one)}" for one in of.values}
    enum = [
        _DERIVE_COPY,
        '#[serde(into = "i64", try_from = "i64")]',
        "#[repr(i64)]",
        f"pub enum {name} {{",
        *(f"    {variant} = {value}," for value, variant in variants.items()),
        "}",
    ]
    write = [
        f"impl std::convert::From<{name}> for i64 {{",
        f"    fn from(value: {name}) -> Self {{",
        "        value as Self",
        "    }",
        "}",
    ]
    read = _try_from(name, "i64", "value", variants)
    return "\n\n".join([_item(of.description, enum), _item("", write), read])


def _try_from(name: str, source: str, matched: str, variants: dict[str, str]) -> str:
    """The conversion to an enum, whose `variants` are keyed by their literals."""
    lines = [
        f"impl std::convert::TryFrom<{source}> for {name} {{",
        "    type Error = String;",
        "",
        f"    fn try_from(value: {source}) -> Result<Self, String> {{",
        f"        match {matched} {{",
        *(f"            {value} => Ok(Self::{variant})," for value, variant in variants.items()),
        '            _ => Err(format!("unknown enum value {value:?}")),',
        "        }",
        "    }",
        "}",
    ]
    return _item("", lines)


def _variants(union: Union) -> dict[Type, str]:
    tags: dict[Type, str] = {
        one: one.constants()[one.tag] for one in union.records if one.tag is not None
    }
    names, scope = _value_names(list(tags.values())), Scope({"Self"})
    return {
        one: scope.take(names[tags[one]] if one in tags else _variant(one))
        for one in sorted(union.members, key=lambda one: one.rank if isinstance(one, Named) else -1)
    }


def _variant(member: Type) -> str:
    match member:
        case Record() | Enumeration():
            return member.names[0]
        case Scalar():
            return member.name.title().replace("_", "")
        case _:
            return type(member).__name__.removesuffix("Of")


def _string(text: str) -> str:
    return quoted(text, braced_escape)


def _renamed(name: str, key: str) -> list[str]:
    return [] if name == key else [f"    #[serde(rename = {_string(key)})]"]


def _item(description: str, lines: list[str]) -> str:
    code = [line for line in lines if not line.lstrip().startswith("///")]
    is_stable = all(len(line.encode()) <= _WIDTH for line in code)
    return "\n".join(
        [*_comment(description, ""), *([] if is_stable else ["#[rustfmt::skip]"]), *lines]
    )


def _comment(text: str, indent: str) -> list[str]:
    # Comments are Markdown: a code fence would be run as a test, and lists and links are linted.
    text = re.sub(r"([\\\[\]<]|`(?=``)|(?<=``)`|~(?=~~))", r"\\\1", text)
    lines = (re.sub(r"^(\d*)([-+*>#.)=])", r"\1\\\2", line) for line in wrapped(text))
    return [f"{indent}/// {line}" for line in lines]
