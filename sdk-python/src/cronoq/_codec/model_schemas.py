"""Fits pydantic's JSON Schemas to the values that travel. Import it only for a model."""

from __future__ import annotations

import contextlib
import dataclasses
import enum
from typing import Any

from pydantic import BaseModel, PydanticInvalidForJsonSchema
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue

from .aliases import keyed_record
from .core_schemas import IS_SET, Node, definitions_of, is_declarable, nodes_in
from .pydantic import ignores_names

# With these, a computed value is written in another form than its type validates.
_OWN_FORMS = frozenset({"validation_alias", "serialization_alias", "serialization"})
_UNWRITTEN = ("serialization_exclude", "serialization_exclude_if", "init_only")


def _by_written_keys(node: Any) -> Any:
    """Renames the fields of a record that is not written under its validation aliases."""
    is_aliased = node.get("config", {}).get("serialize_by_alias")
    # A plain dataclass or TypedDict inherits aliases that `dump_model` cannot see.
    is_plain = not hasattr(node.get("cls"), "__pydantic_fields__")

    def renamed(name: str, field: Node) -> Node:
        if is_aliased and (alias := field.get("serialization_alias")):
            return {**field, "name": alias, "validation_alias": alias}
        return {**field, "name": name} | ({"validation_alias": name} if is_plain else {})

    def copied(part: Node) -> Node:
        if part["type"] in ("model-fields", "typed-dict"):
            fields = (renamed(*pair) for pair in part["fields"].items())
            return {**part, "fields": {field["name"]: field for field in fields}}
        if part["type"] == "dataclass-args":
            return {**part, "fields": [renamed(field["name"], field) for field in part["fields"]]}
        return {**part, "schema": copied(part["schema"])} if "schema" in part else part

    return copied(node) if (is_aliased or is_plain) and not node.get("root_model") else node


def _is_renamed(node: Node) -> bool:
    """Whether it is a model whose keys `dump_model` changes."""
    fields = getattr(node.get("cls"), "__pydantic_fields__", {})
    return not node.get("config", {}).get("serialize_by_alias") and any(
        info.validation_alias not in (None, name) for name, info in fields.items()
    )


def _as_serialized(described: JsonSchemaValue, node: Node) -> JsonSchemaValue:
    """A model's serializer may write anything. One that wraps it, or a subclass, may add keys."""
    serializer = node.get("serialization", {}).get("type")
    if serializer == "function-plain":
        return {}
    may_add = serializer or node.get("config", {}).get("polymorphic_serialization")
    if may_add and "properties" in described:
        described["additionalProperties"] = True
    return described


class PayloadSchema(GenerateJsonSchema):
    """Describes what a model reads."""

    def generate(self, schema: Any, mode: Any = "validation") -> JsonSchemaValue:
        """See the base class."""
        self._referenced = definitions_of(schema)
        self._read_by_alias = {
            keyed_record(inner)
            for node in nodes_in(schema, self._referenced)
            if node["type"] == "model" and ignores_names(node["cls"])
            for inner in nodes_in(node, self._referenced)
            if inner["type"] in ("dataclass", "typed-dict") and inner.get("cls")
        }
        return super().generate(schema, mode)

    def generate_inner(self, schema: Any) -> JsonSchemaValue:
        """Inlines a plain record with aliases: it inherits them, so its other uses may differ."""
        is_plain = "cls" in schema and not hasattr(schema["cls"], "__pydantic_fields__")
        if is_plain and self._referenced.get(schema.get("ref")) is not schema:
            fields = schema.get("schema", schema).get("fields", ())
            fields = fields.values() if isinstance(fields, dict) else fields
            if any("validation_alias" in field for field in fields):
                schema = {key: part for key, part in schema.items() if key != "ref"}
        return super().generate_inner(schema)

    def _by_names(self, node: Any) -> Any:
        """A plain record is written by its names, and usually also read by them."""
        is_plain = not hasattr(node.get("cls"), "__pydantic_fields__")
        is_aliased = node.get("config", {}).get("serialize_by_alias")
        needs_aliases = node.get("cls") and keyed_record(node) in self._read_by_alias
        is_named = is_plain and not is_aliased and not needs_aliases
        return _by_written_keys(node) if is_named else node

    def dataclass_schema(self, schema: Any) -> JsonSchemaValue:
        """See `_by_names`."""
        return super().dataclass_schema(self._by_names(schema))

    def typed_dict_schema(self, schema: Any) -> JsonSchemaValue:
        """See `_by_names`."""
        return super().typed_dict_schema(self._by_names(schema))

    def default_schema(self, schema: Any) -> JsonSchemaValue:
        """See `is_declarable`."""
        described = super().default_schema(schema)
        if not is_declarable(schema.get("default")):
            described.pop("default", None)
        return described

    def set_schema(self, schema: Any) -> JsonSchemaValue:
        """See `IS_SET`."""
        return super().set_schema(schema) | {IS_SET: True}

    def frozenset_schema(self, schema: Any) -> JsonSchemaValue:
        """See `IS_SET`."""
        return super().frozenset_schema(schema) | {IS_SET: True}

    def enum_schema(self, schema: Any) -> JsonSchemaValue:
        """Flags combine into values that are not members."""
        described = super().enum_schema(schema)
        if issubclass(schema["cls"], enum.Flag):
            del described["enum"]
        return described

    def datetime_schema(self, schema: Any) -> JsonSchemaValue:
        """The format `date-time` requires a zone, which a `NaiveDatetime` refuses."""
        is_naive = schema.get("tz_constraint") == "naive"
        return {"type": "string"} if is_naive else super().datetime_schema(schema)


class ResultSchema(PayloadSchema):
    """Describes what `dump_model` writes.

    Computed fields are optional, since a subclass or a serializer may leave them out.
    """

    def generate(self, schema: Any, mode: Any = "validation") -> JsonSchemaValue:
        """Notes the nodes outside all models, which msgspec writes."""
        referenced = definitions_of(schema)
        nodes = {id(node): node for node in nodes_in(schema, referenced)}
        inner: dict[int, Node] = {}
        for key, node in nodes.items():
            if key not in inner and node.get("type") == "model":
                inner.update((id(part), part) for part in nodes_in(node, referenced))
        self._outer = {key: node for key, node in nodes.items() if key not in inner}
        self._inner_refs = {node["ref"] for node in inner.values() if "ref" in node}
        return super().generate(schema, mode)

    def _unshared(self, node: Node) -> Node:
        """Inlines the outer use of a type with bytes that a model uses too.

        One that is used repeatedly or is recursive has a single definition, and gets no type.
        """
        if id(node) in self._outer and node.get("schema_ref") in self._inner_refs:
            parts = [*nodes_in(node, self._referenced)]
            models = (one for one in parts if one.get("type") == "model")
            inner = {id(one) for model in models for one in nodes_in(model, self._referenced)}
            if any(one.get("type") == "bytes" and id(one) not in inner for one in parts):
                return {"type": "any"}
        is_shared = id(node) in self._outer and node.get("ref") in self._inner_refs
        if is_shared and any(
            one.get("type") == "bytes" for one in nodes_in(node, self._referenced)
        ):
            node = {key: part for key, part in node.items() if key != "ref"}
            self._outer[id(node)] = node
        return node

    def bytes_schema(self, schema: Any) -> JsonSchemaValue:
        """Only pydantic writes bytes as text."""
        if id(schema) in self._outer:
            return {"type": "string", "contentEncoding": "base64"}
        return super().bytes_schema(schema)

    def generate_inner(self, schema: Any) -> JsonSchemaValue:
        """Gives no type to `SerializeAsAny`, or to models that a serializer hides from renaming."""
        described = super().generate_inner(self._unshared(schema))
        serializer = schema.get("serialization", {})
        function = serializer.get("function")
        module = str(getattr(getattr(function, "func", function), "__module__", ""))
        # Pydantic 2.11 implements `SerializeAsAny` with a function.
        is_any = serializer.get("type") == "any" or "SerializeAsAny." in getattr(
            function, "__qualname__", ""
        )
        if not serializer or "ref" in schema or (module.startswith("pydantic.") and not is_any):
            return described
        inner = [*nodes_in(schema, self._referenced)]
        has_subclasses = is_any and any("cls" in node for node in inner)
        return {} if has_subclasses or any(map(_is_renamed, inner)) else described

    def tagged_union_schema(self, schema: Any) -> JsonSchemaValue:
        """A member without a type would match every value, which `oneOf` does not allow."""
        described = super().tagged_union_schema(schema)
        is_untyped = any(
            "cls" in node and node.get("serialization", {}).get("type") == "function-plain"
            for choice in schema["choices"].values()
            for node in [self._referenced.get(choice.get("schema_ref"), choice)]
        )
        return {} if is_untyped or {} in described["oneOf"] else described

    def default_schema(self, schema: Any) -> JsonSchemaValue:
        """A default of None is written, even if the type or `SkipJsonSchema` leaves null out."""
        described = super().default_schema(schema)
        members = described.get("anyOf", [described])
        is_typed = all(
            isinstance(member, dict) and member.get("type", member.get("$ref", "null")) != "null"
            for member in members
        )
        if is_typed and described.get("default", True) is None:
            del described["default"]
            return {"anyOf": [*members, {"type": "null"}], "default": None}
        return described

    def field_is_required(self, field: Any, total: bool) -> bool:
        """An excluded field or an `InitVar` is not written, even if validation requires it."""
        return not any(map(field.get, _UNWRITTEN)) and super().field_is_required(field, total)

    def json_schema(self, schema: Any) -> JsonSchemaValue:
        """A `Json` field reads text, but is written as the parsed value."""
        del schema
        return {}

    def datetime_schema(self, schema: Any) -> JsonSchemaValue:
        """See `_writes_numbers`."""
        return {} if self._writes_numbers() else super().datetime_schema(schema)

    def date_schema(self, schema: Any) -> JsonSchemaValue:
        """See `_writes_numbers`."""
        return {} if self._writes_numbers() else super().date_schema(schema)

    def time_schema(self, schema: Any) -> JsonSchemaValue:
        """See `_writes_numbers`."""
        return {} if self._writes_numbers() else super().time_schema(schema)

    def timedelta_schema(self, schema: Any) -> JsonSchemaValue:
        """See `_writes_numbers`."""
        return (
            {} if self._writes_numbers("ser_json_timedelta") else super().timedelta_schema(schema)
        )

    def model_schema(self, schema: Any) -> JsonSchemaValue:
        """A bare `BaseModel` stands for any subclass."""
        if schema["cls"] is BaseModel:
            return {}
        described = super().model_schema(_by_written_keys(schema))
        return _as_serialized(self._with_computed(described, schema), schema)

    def dataclass_schema(self, schema: Any) -> JsonSchemaValue:
        """Pydantic omits a field that only `__post_init__` sets, but msgspec writes it."""
        described = super().dataclass_schema(_by_written_keys(schema))
        if "properties" in described and not hasattr(schema["cls"], "__pydantic_fields__"):
            for field in dataclasses.fields(schema["cls"]):
                if not field.init and field.default is dataclasses.MISSING:
                    described["properties"].setdefault(field.name, {})
        return _as_serialized(self._with_computed(described, schema), schema)

    def typed_dict_schema(self, schema: Any) -> JsonSchemaValue:
        """See the base class."""
        return super().typed_dict_schema(_by_written_keys(schema))

    def _writes_numbers(self, *options: str) -> bool:
        """Whether the model writes times as numbers. A serializer may not, so they get no type."""
        config = self._config.config_dict
        return any(
            config.get(key, "iso8601") != "iso8601" for key in ("ser_json_temporal", *options)
        )

    def _with_computed(self, described: JsonSchemaValue, node: Node) -> JsonSchemaValue:
        config = node.get("config", {})
        is_written = config.get("extra_fields_behavior") not in ("forbid", "allow")
        if not is_written or "properties" not in described:
            return described
        while "schema" in node:  # Validators wrap the fields.
            node = node["schema"]
        for field in node.get("computed_fields", ()):
            alias = config.get("serialize_by_alias") and field.get("alias")
            value = self._of_computed(field["return_schema"]) | {"x-cronoq-null-differs": False}
            described["properties"][alias or field["property_name"]] = value
        return described

    def _of_computed(self, schema: Any) -> JsonSchemaValue:
        if all(map(_OWN_FORMS.isdisjoint, nodes_in(schema, self._referenced))):
            with contextlib.suppress(PydanticInvalidForJsonSchema):
                return self.generate_inner(schema)
        return {}
