"""Reads JSON Schemas, in the forms that the SDKs' schema libraries write, into types.

Only what a type can say is read; constraints such as patterns are left to the handler. Each form
names the keywords that it reads, and `_checked` gives up its type if the others may add structure.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections import Counter, deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from .keywords import (
    ITEM_KEYWORDS,
    MAP_KEYWORDS,
    NULL_DIFFERS,
    Schema,
    adds_structure,
    allows_any_property,
    can_replace,
    canonical,
    dict_of,
    has_length,
    has_own_references,
    is_null_type,
    list_of,
    map_values,
    reference_steps,
    references_in,
    text_of,
    type_keywords,
    with_own_constraints,
    without,
)
from .model import (
    Definition,
    Enumeration,
    Field,
    Integer,
    KindSchemas,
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
from .text import Scope, distinct_names, kind_names, pascal, summary

DEPTH_MAX = 48
"""Levels of arrays, maps, unions and references between two records."""
PARTS_MAX = 1000
"""Parts of one type expression; through references, a small schema could double it many times."""

_SAFE = 2**53
_INT64 = range(-(2**63), 2**63)
_WIDTH = re.compile(r"(u?)int(8|16|32|64|128)")
_SCALARS = {"null": Scalar.NULL, "boolean": Scalar.BOOLEAN, "number": Scalar.NUMBER}
_DEFAULT_SHOWN_MAX = 40


def read_kinds(kinds: Iterable[KindSchemas]) -> list[Definition]:
    """Returns the kinds with their types, by pool and name. Equal named types are shared."""
    ordered = sorted(kinds, key=lambda kind: (kind.pool, kind.name))
    prefixes = kind_names(
        [(kind.pool, kind.name) for kind in ordered], lambda label: pascal(label, "kind")
    )
    shared: dict[str, Type] = {}
    definitions = []
    for kind, prefix in zip(ordered, prefixes, strict=True):
        payload, result = (
            _Reader(schema, prefix, shared).read(
                _At(f"{kind.pool}/{kind.name}: {role}", prefix + pascal(role), is_root=True)
            )
            for role, schema in (("payload", kind.payload_schema), ("result", kind.result_schema))
        )
        definitions.append(Definition(kind, payload, result))
    return definitions


@dataclass(frozen=True)
class _At:
    """Where a schema was found.

    Attributes:
        place: The path of its value, for warnings.
        hint: The name of its type, unless it has a title.
        title: The name that a reference or an enclosing union gives it.
        description: That of the enclosing union.
        depth: See `DEPTH_MAX`.
        is_root: Whether it describes the whole payload or result.
        fallback: The name of its type if another wants the hint.
    """

    place: str
    hint: str
    title: str = ""
    description: str = ""
    depth: int = 0
    is_root: bool = False
    fallback: str = ""

    def item(self, step: str, suffix: str) -> _At:
        fallback = self.fallback and self.fallback + suffix
        return _At(self.place + step, self.hint + suffix, depth=self.depth + 1, fallback=fallback)

    def again(self, title: str, description: str = "") -> _At:
        return _At(
            self.place, self.hint, title, description, self.depth + 1, self.is_root, self.fallback
        )


class _Reader:
    """Reads one schema.

    A record's fields are read after everything around it. So a reference that is met while it is
    being read is a cycle without a record, which no generated type can express.

    Fields and a union's members are read in a sorted order, so no name depends on a position.
    """

    def __init__(self, root: Any, prefix: str, shared: dict[str, Type]) -> None:
        self._root = root
        self._prefix = prefix
        self._shared = shared
        self._references: dict[str, Type | None] = {}
        self._targets: dict[str, tuple[str, list[str]]] = {}
        self._unread: deque[tuple[Record, Schema]] = deque()
        self._unions: list[Union] = []
        self._alternatives: list[list[Record]] = []
        self._sizes: dict[Type, int] = {}

    def read(self, at: _At) -> Type:
        if self._root is None:
            return Scalar.ANY
        found = self._reference("#", at)
        while self._unread:
            self._read_fields(*self._unread.popleft())
        for records in self._alternatives:
            _require_tags(records)
        for union in self._unions:
            _find_tag(union)
        return found

    def _type(self, schema: Any, at: _At) -> Type:
        if schema is True:
            return Scalar.ANY
        if not isinstance(schema, dict):
            return Unsupported(at.place, "a schema that allows no value")
        if at.depth > DEPTH_MAX:
            return Unsupported(at.place, f"a type with over {DEPTH_MAX} levels")
        title = at.title or text_of(schema, "title")
        if not title or "$ref" in schema:
            return self._bounded(self._new_type(schema, at), at)
        key = self._fingerprint(title, schema)
        if key not in self._shared:
            self._shared[key] = self._bounded(self._new_type(schema, at), at)
        return self._shared[key]

    def _new_type(self, schema: Schema, at: _At) -> Type:
        schema = with_own_constraints(schema)
        if schema.get("unevaluatedProperties", False) is not False:
            return Unsupported(at.place, "an object with both named and arbitrary properties")
        if "$id" in schema and schema is not self._root and has_own_references(schema):
            return Unsupported(at.place, "references relative to an inner '$id'")
        if "allOf" in schema or ("$ref" in schema and "properties" in schema):
            return self._intersection(schema, at)
        if "$ref" in schema:
            found = self._reference(text_of(schema, "$ref"), at)
            return _checked(found, without(schema, "$ref"), self._properties(schema), at)
        if "const" in schema:
            return self._enumeration([schema["const"]], schema, at)
        if "enum" in schema:
            return self._enumeration(list_of(schema, "enum"), schema, at)
        keyword = "anyOf" if "anyOf" in schema else "oneOf"
        if members := list_of(schema, keyword):
            if "properties" in schema:
                return Unsupported(at.place, "an object with alternative sets of properties")
            return _checked(self._union(members, schema, at), without(schema, keyword), {}, at)
        declared = schema.get("type")
        if isinstance(declared, list):
            rest = without(schema, "title", "$id")
            return self._union([{**rest, "type": one} for one in declared], schema, at)
        if declared == "object" or (declared is None and "properties" in schema):
            return self._object(schema, at)
        if declared == "array":
            return _checked(self._array(schema, at), without(schema, *ITEM_KEYWORDS), {}, at)
        if declared == "string":
            return _string(schema)
        if declared == "integer":
            return _integer(schema)
        if schema.get("x-cronoq-undescribed"):
            return Unsupported(at.place, "a type that its worker could not describe")
        if declared is None and not schema.keys() & {"not", "if"}:
            return _checked(Scalar.ANY, schema, {}, at)
        if isinstance(declared, str) and declared in _SCALARS:
            return _SCALARS[declared]
        return Unsupported(at.place, "a schema without a known type")

    def _bounded(self, found: Type, at: _At) -> Type:
        if self._size(found) > PARTS_MAX:
            return Unsupported(at.place, f"a type with over {PARTS_MAX} parts")
        return found

    def _size(self, of: Type) -> int:
        if of not in self._sizes:
            self._sizes[of] = 1 if isinstance(of, Record) else 1 + sum(map(self._size, parts(of)))
        return self._sizes[of]

    # --- references ---

    def _resolve(self, reference: str) -> Any:
        """The schema that a JSON pointer names, or None."""
        if reference != "#" and not reference.startswith("#/"):
            return None
        found = self._root
        for step in reference_steps(reference):
            if isinstance(found, list):
                found = {str(index): item for index, item in enumerate(found)}
            found = found.get(step) if isinstance(found, dict) else None
        return found

    def _properties(self, schema: Any) -> Schema:
        """The properties of a schema, or of the one that it refers to."""
        if isinstance(schema, dict) and "$ref" in schema:
            schema = self._resolve(text_of(schema, "$ref"))
        return dict_of(schema, "properties") if isinstance(schema, dict) else {}

    def _reference(self, reference: str, at: _At) -> Type:
        if reference in self._references:
            known = self._references[reference]
            return known or Unsupported(at.place, "a type that contains itself outside an object")
        if (target := self._resolve(reference)) is None:
            return Unsupported(at.place, f"the reference {reference!r}, which leads nowhere")
        steps = reference_steps(reference)
        # zod calls a definition without a name `__schema0`.
        is_named = len(steps) == 2 and steps[0] != "properties" and not steps[1].startswith("__")
        self._references[reference] = None
        found = self._type(target, at.again(_restored(steps[1], target) if is_named else ""))
        self._references[reference] = found
        return found

    def _fingerprint(self, title: str, schema: Schema) -> str:
        """A text that is equal for schemas with the same name, parts and referenced schemas."""
        # schemars gives a type its title only where it is the root.
        texts = [title, canonical(without(schema, "title"))]
        waiting = list(references_in(type_keywords(schema)))
        seen = set()
        while waiting:
            if (reference := waiting.pop()) in seen:
                continue
            seen.add(reference)
            if reference not in self._targets:
                target = self._resolve(reference)
                self._targets[reference] = (
                    canonical(target),
                    list(references_in(type_keywords(target))),
                )
            text, inner = self._targets[reference]
            texts.append(text)
            waiting += inner
        return hashlib.sha256(json.dumps(texts).encode()).hexdigest()

    # --- types with parts ---

    def _naming(self, schema: Schema, at: _At) -> tuple[str, list[str], str]:
        """The fields that every `Named` has."""
        names = [at.hint, at.fallback or at.hint]
        if title := at.title or text_of(schema, "title"):
            names = [pascal(title), at.hint if at.is_root else self._prefix + pascal(title)]
        return at.place, names, summary(text_of(schema, "description") or at.description)

    def _enumeration(self, values: list[Any], schema: Schema, at: _At) -> Type:
        given = [value for value in values if value is not None]
        kinds = {type(value) for value in given}
        found: Type
        if values and not given:
            return Scalar.NULL
        if kinds == {str} or (kinds == {int} and all(value in _INT64 for value in given)):
            found = Enumeration(*self._naming(schema, at), list(dict.fromkeys(given)))
        elif kinds == {bool}:
            found = Scalar.TRUE if all(given) else Scalar.BOOLEAN if any(given) else Scalar.FALSE
        elif kinds == {int}:
            return Unsupported(at.place, "an enum with a value beyond a signed 64-bit integer")
        elif kinds and kinds <= {int, float}:
            if any(isinstance(value, int) and abs(value) >= _SAFE for value in given):
                return Unsupported(at.place, "an enum of floats and integers beyond 2^53")
            found = Scalar.NUMBER
        else:
            return Unsupported(at.place, "an enum that is not one of strings or of numbers")
        return Nullable(found) if len(given) < len(values) else found

    def _union(self, schemas: list[Any], schema: Schema, at: _At) -> Type:
        others = [one for one in schemas if not is_null_type(one)]
        members: list[Type] = []
        has_null = len(others) < len(schemas)
        by_index = {}
        for index, name in _member_names(others).items():
            if len(others) == 1:
                inner = at.again(
                    at.title or text_of(schema, "title"), text_of(schema, "description")
                )
            else:
                inner = at.item("", name)
            by_index[index] = self._type(others[index], inner)
        for _, member in sorted(by_index.items()):
            if isinstance(member, Nullable):
                has_null, member = True, member.item
            if member in (Scalar.TRUE, Scalar.FALSE):  # Most languages have one type for both.
                member = Scalar.BOOLEAN
            has_null |= member is Scalar.NULL
            members += member.members if isinstance(member, Union) and others[1:] else [member]
        members = [member for member in dict.fromkeys(members) if member is not Scalar.NULL]
        for member in members:
            if member is Scalar.ANY or isinstance(member, Unsupported):
                return member
        if not members:
            return Scalar.NULL
        if Scalar.NUMBER in members:  # msgspec would try only the enum for a whole number.
            members = list(dict.fromkeys(map(_beside_float, members)))
        members = self._with_one_enumeration(members, schema, at)
        if len(members) > 1 or not has_null:  # A discriminated union can have one member.
            self._alternatives.append([one for one in members if isinstance(one, Record)])
        found = members[0]
        if len(members) > 1:
            self._unions.append(found := Union(*self._naming(schema, at), members))
        return Nullable(found) if has_null else found

    def _with_one_enumeration(self, members: list[Type], schema: Schema, at: _At) -> list[Type]:
        """Joins constants: schemars and zod write an enum with descriptions as a union of them."""
        enums = [member for member in members if isinstance(member, Enumeration)]
        if len(enums) < 2 or len({one.is_text for one in enums}) > 1:
            return members
        rest = [member for member in members if not isinstance(member, Enumeration)]
        naming = self._naming({}, at.item("", "Name")) if rest else self._naming(schema, at)
        values = dict.fromkeys(value for one in enums for value in one.values)
        return [Enumeration(*naming, list(values)), *rest]

    def _intersection(self, schema: Schema, at: _At) -> Type:
        """Reads `allOf`, or a reference with further properties, as one object."""
        members = list_of(schema, "allOf")
        if len(members) == 1 and not schema.keys() & {"$ref", "properties"}:
            found = self._type(members[0], at.again(at.title))
            return _checked(found, without(schema, "allOf"), self._properties(members[0]), at)
        if "$ref" in schema:
            members = [{"$ref": schema["$ref"]}, *members]
        properties: Schema = {}
        required, unread = [], []
        own = without(schema, "$ref", "allOf")
        for member in (*members, {"type": "object", **own}):
            if isinstance(member, dict) and "$ref" in member and "properties" not in member:
                unread.append(without(member, "$ref"))
                member = self._resolve(text_of(member, "$ref"))
            if (
                not isinstance(member, dict)
                or member.get("type", "object") != "object"
                or member.keys() & {"$ref", "allOf", "anyOf", "oneOf"}
                or map_values(member)
            ):
                return Unsupported(at.place, "an intersection of types other than plain objects")
            for key, one in dict_of(member, "properties").items():
                if key in properties and not can_replace(one, properties[key]):
                    return Unsupported(at.place, f"an intersection with two types for {key!r}")
                properties[key] = one
            required += list_of(member, "required")
            unread.append(without(member, "properties", *MAP_KEYWORDS))
            if allows_any_property(member):
                own.setdefault("additionalProperties", True)
        if not properties:
            return Unsupported(at.place, "an intersection without named properties")
        merged = {**own, "properties": properties, "required": required, "allOf": unread}
        return self._object(merged, at)

    def _object(self, schema: Schema, at: _At) -> Type:
        values = map_values(schema)
        unread = without(schema, "properties", *MAP_KEYWORDS)
        if len(values) > 1 or (
            values and (dict_of(schema, "properties") or allows_any_property(schema))
        ):
            return Unsupported(at.place, "an object with both named and arbitrary properties")
        if values:
            # pydantic gives only the keys' pattern, so no other key is expected unless it is named.
            if "additionalProperties" in schema:
                unread = without(unread, "required", "propertyNames")
            elif not dict_of(schema, "propertyNames").keys() & {"enum", "const"}:
                unread = without(unread, "propertyNames")
            found = MapOf(self._type(values[0], at.item("[]", "Value")))
            return _checked(found, without(unread, "minProperties"), {}, at)
        is_closed = schema.get("additionalProperties", "properties" not in schema) is False
        if not dict_of(schema, "properties") and not is_closed:
            return MapOf(Scalar.ANY)
        record = Record(*self._naming(schema, at), is_open=allows_any_property(schema))
        self._unread.append((record, schema))
        return (
            record
            if record.is_open
            else _checked(record, unread, dict_of(schema, "properties"), at)
        )

    def _read_fields(self, record: Record, schema: Schema) -> None:
        required = {key for key in list_of(schema, "required") if isinstance(key, str)}
        properties, fields = dict_of(schema, "properties"), {}
        for key, name in distinct_names(properties, pascal).items():
            one = properties[key]
            notes = one if isinstance(one, dict) else {}
            at = _At(
                f"{record.place}.{key}", record.names[0] + name, fallback=record.names[-1] + name
            )
            # pydantic gives the tags of all of a union's members one title.
            found = self._type({"const": notes["const"]} if "const" in notes else one, at)
            description = summary(text_of(notes, "description"))
            if "const" in notes and "default" in notes:
                record.possible_tags[key] = Field(key, found, True, description, False)
            is_required = key in required
            has_default = not is_required and notes.get("default") is not None
            if has_default and len(shown := json.dumps(notes["default"])) <= _DEFAULT_SHOWN_MAX:
                description = f"{description} Default: {shown}.".lstrip()
            null_differs = not is_required and _null_differs(found, notes)
            fields[key] = Field(key, found, is_required, description, null_differs)
        record.fields += (fields[key] for key in properties)

    def _array(self, schema: Schema, at: _At) -> Type:
        items = schema.get("items", True)
        if fixed := list_of(schema, "prefixItems") or list_of(schema, "items"):
            if not has_length(schema, len(fixed)):
                return Unsupported(at.place, "a tuple of varying length")
            numbered = enumerate(fixed)
            found = [self._type(one, at.item(f"[{n}]", f"Item{n + 1}")) for n, one in numbered]
            return TupleOf(at.place, found)
        item = self._type(items, at.item("[]", "Item"))
        # Rust's Vec<u8>, which reads bytes in the form of every SDK.
        byte = Integer(8, is_signed=False, is_safe=True)
        if item == byte and _holds_any_bytes(schema):
            return Scalar.BYTES
        # Go's [4]byte is binary in MessagePack, which Rust reads only into `u8`.
        if items == {"type": "integer", "minimum": 0, "maximum": 255} and "maxItems" in schema:
            return ListOf(byte)
        return ListOf(item)


def _holds_any_bytes(schema: Schema) -> bool:
    """Whether an array of `u8` is plain. A set, or a list of newtypes, may read only numbers."""
    plain = {"type": "integer", "format": "uint8", "minimum": 0, "maximum": 255}
    is_restricted = "maxItems" in schema or schema.get("uniqueItems")
    return not is_restricted and dict_of(schema, "items").items() <= plain.items()


def _checked(found: Type, unread: Schema, known: Schema, at: _At) -> Type:
    """Returns a type, unless keywords that were not read may add to its `known` properties.

    They only narrow a type without objects and tuples, which therefore stays.
    """
    for keyword in sorted(unread):
        if adds_structure({keyword: unread[keyword]}, known) and (
            found is Scalar.ANY or any(map(_limits_parts, reachable(found)))
        ):
            return Unsupported(at.place, f"what {keyword!r} adds to a schema")
    return found


def _limits_parts(of: Type) -> bool:
    return isinstance(of, Record | TupleOf) or (isinstance(of, MapOf) and of.item is not Scalar.ANY)


def _null_differs(of: Type, notes: Schema) -> bool:
    """Whether an optional field's null must be kept: yes, unless the schema says otherwise."""
    if not isinstance(of, Nullable | Unsupported) and of not in (Scalar.ANY, Scalar.NULL):
        return False
    defaults_to_null = "default" in notes and notes["default"] is None
    return bool(notes.get(NULL_DIFFERS, not defaults_to_null))


def _require_tags(records: list[Record]) -> None:
    """Requires the constants that may select a union's member: pydantic ignores their defaults."""
    shared = set.intersection(*map(_default_constants, records)) if len(records) > 1 else set()
    kept = {key for key, _ in shared}
    uses = Counter(one.key for record in records for one in record.fields)
    if any(_selects_member(key, records) for key in uses):
        # Beside a tag, a member's own constant is a plain field, which older values may lack.
        kept |= {key for key, count in uses.items() if count < len(records)}
    for record in records:
        record.fields[:] = (
            one if one.key in kept else record.possible_tags.get(one.key, one)
            for one in record.fields
        )


def _selects_member(key: str, records: list[Record]) -> bool:
    """Whether all records are sent with this property, and no two with the same value."""
    enums = [
        one.type
        for record in records
        for one in record.fields
        if one.key == key
        and isinstance(one.type, Enumeration)
        and (one.is_required or key in record.possible_tags)
    ]
    values = [value for one in enums for value in one.values]
    return len(enums) == len(records) and len(set(values)) == len(values)


def _default_constants(record: Record) -> set[tuple[str, object]]:
    return {
        (key, one.type.values[0])
        for key, one in record.possible_tags.items()
        if isinstance(one.type, Enumeration)
    }


def _find_tag(union: Union) -> None:
    """Marks the property by which a union's records differ, if there is one."""
    records = union.records
    if len(records) < 2:
        return
    constants = [record.constants() for record in records]
    for key in constants[0]:
        values = {one[key] for one in constants if key in one}
        if len(values) == len(records) and all(one.tag in (None, key) for one in records):
            union.is_tagged = True
            for record in records:
                record.tag = key
            return


def _string(schema: Schema) -> Type:
    if schema.get("format") == "date-time":
        return Scalar.TIME
    is_bytes = schema.get("contentEncoding") == "base64" or schema.get("format") == "byte"
    # zod's z.base64() is a string that has a pattern.
    return Scalar.BYTES if is_bytes and "pattern" not in schema else Scalar.STRING


def _beside_float(member: Type) -> Type:
    """A union's float stands for an enum of integers, unless it would round them."""
    if not isinstance(member, Enumeration) or member.is_text:
        return member
    return Scalar.NUMBER if all(abs(value) < _SAFE for value in member.values) else Integer()


def _integer(schema: Schema) -> Type:
    if width := _WIDTH.fullmatch(text_of(schema, "format")):
        return Integer(int(width[2]), is_signed=not width[1], is_safe=int(width[2]) <= 32)
    low = schema.get("minimum", schema.get("exclusiveMinimum"))
    high = schema.get("maximum", schema.get("exclusiveMaximum"))
    if not isinstance(low, int | float) or not isinstance(high, int | float):
        is_usize = text_of(schema, "format") == "uint"
        return Integer(64, is_signed=False) if is_usize else Integer()
    if low >= 0 and high > 2**63:
        return Integer(64, is_signed=False)
    return Integer(is_safe=low > -_SAFE and high < _SAFE)


def _member_names(schemas: list[Any]) -> dict[int, str]:
    """What a union's members are called after, by index: a tag, the only property, or a number."""
    members = [dict_of(one, "properties") if isinstance(one, dict) else {} for one in schemas]
    uses = Counter(text for properties in members for text in _constant_texts(properties))
    texts = []
    for properties in members:
        choices = _constant_texts(properties) or (list(properties) if len(properties) == 1 else [])
        texts.append(min(choices, key=uses.__getitem__, default=""))
    order = sorted(
        range(len(schemas)), key=lambda n: (texts[n], sorted(members[n]), canonical(schemas[n]))
    )
    names, scope = distinct_names(filter(None, texts), pascal), Scope()
    return {
        index: scope.take(names[texts[index]] if texts[index] else str(number))
        for number, index in enumerate(order, 1)
    }


def _constant_texts(properties: Schema) -> list[str]:
    schemas = (properties[key] for key in sorted(properties))
    return [one["const"] for one in schemas if isinstance(one, dict) and text_of(one, "const")]


def _restored(name: str, schema: Any) -> str:
    """A definition's name with the letters of its title that msgspec or pydantic made `_`."""
    if not isinstance(schema, dict) or (title := text_of(schema, "title")).isascii():
        return name
    return title.join(name.rsplit(re.sub(r"[^a-zA-Z0-9.-]", "_", title), 1))
