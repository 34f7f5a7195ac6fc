"""Generated types carry the values of handlers in other languages."""

import dataclasses
import enum
import sys
import types
from datetime import datetime
from typing import Annotated, Any, Literal

import msgspec
import pydantic
import pytest

from cronoq import Attempt, JsonCodec, MsgpackCodec, PayloadError
from cronoq._codec.schemas import schema_of
from cronoq._codegen import WRITERS, KindSchemas, generate
from cronoq._codegen.model import Record, parts
from cronoq._codegen.schemas import read_kinds
from cronoq.testing import run_task


class Cover(msgspec.Struct, tag=True):
    """As generated for a field with three states."""

    limit: int | msgspec.UnsetType | None = msgspec.UNSET


class Photo(msgspec.Struct, tag=True):
    """A union's member with bytes."""

    data: bytes


@pytest.mark.parametrize("output", [{}, {"limit": None}, {"limit": 5}])
async def test_a_subtask_returns_a_field_with_three_states(output: dict[str, Any]):
    """`UnsetType` is no obstacle to decoding."""

    async def handler(attempt: Attempt) -> bool:
        return await attempt.subtask("cover", None, Cover) == Cover(**output)

    assert (await run_task(handler, subtasks={"cover": output})).value()


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()])
@pytest.mark.parametrize("data", [[0, 255], {"type": "Buffer", "data": [0, 255]}, "AP8="])
def test_bytes_are_read_inside_a_union(codec, data):
    """In the forms of Rust, TypeScript and Go."""
    encoded = codec.encode([{"type": "Photo", "data": data}, [data], {"type": "Cover"}, "AP8="])
    read = codec.decode(*encoded, list[Cover | Photo | list[bytes] | str])
    assert read == [Photo(b"\0\xff"), [b"\0\xff"], Cover(), "AP8="]


@pytest.mark.parametrize("language", WRITERS)
@pytest.mark.parametrize("further", [True, {}, False])
def test_an_open_object_is_raw_json(language, further):
    """As for pydantic's `extra="allow"` and zod's `looseObject`. TypeScript keeps them."""
    schema = {"properties": {"source": {"type": "string"}}, "additionalProperties": further}
    is_typed = further is False or language == "typescript"
    for whole in (schema, {"anyOf": [schema, {"type": "null"}]}, {"allOf": [schema, {}]}):
        made = generate([KindSchemas("p", "job", "", whole, whole)], language)
        assert ("source" in made.source, len(made.warnings)) == (is_typed, 0 if is_typed else 2)


@pytest.mark.parametrize("language", ["go", "rust"])
def test_a_union_of_objects_with_bytes_has_a_type(language):
    """Raw JSON would send base64 on as text."""
    schema = msgspec.json.schema(list[Cover | Photo])
    made = generate([KindSchemas("p", "job", "", schema)], language)
    assert not made.warnings
    assert "ByteList" in made.source
    assert ("CronoqByteList()" in made.source) == (language == "go")


@pytest.mark.parametrize("language", ["go", "rust"])
def test_bytes_that_stay_in_raw_json_get_a_warning(language):
    """No type can tell base64 from the text beside it."""
    schema = {"anyOf": [{"type": "string"}, msgspec.json.schema(bytes)]}
    (warning,) = generate([KindSchemas("p", "job", "", schema)], language).warnings
    assert "base64" in warning


@pytest.mark.parametrize(
    "field",
    [("data", str), ("data", str | None), ("other", bytes | int), ("other", list[bytes | int])],
)
def test_go_does_not_merge_objects_if_bytes_would_be_a_raw_field(field):
    """A `json.RawMessage` takes binary for JSON text, unless it is inside an object or a list."""
    schema = msgspec.json.schema(Photo | msgspec.defstruct("Note", [field], tag=True))
    made = generate([KindSchemas("p", "job", "", schema)], "go")
    assert "NewKind[json.RawMessage," in made.source
    assert "base64" in made.warnings[0]


def test_rust_tells_whole_bytes_from_a_list_of_numbers():
    """A reader of bytes would take the text of a JSON list for them."""
    file = {"type": "string", "contentEncoding": "base64"}
    digest = {"type": "array", "items": {"type": "integer", "format": "uint8"}, "maxItems": 32}
    source = generate([KindSchemas("p", "hash", "", file, digest)], "rust").source
    assert "cronoq::Payload::bytes(task.0)" in source
    assert "type Output = Vec<u16>;" in source


def test_binary_is_read_as_a_list_of_integers():
    """Go declares `[2]byte` as such a list, and writes binary in MessagePack."""
    codec = MsgpackCodec()
    wanted = tuple[list[int], list[int] | int, list[int] | bytes]
    assert codec.decode(*codec.encode([b"\1\xff"] * 3), wanted) == ([1, 255], [1, 255], b"\1\xff")
    with pytest.raises(PayloadError):
        codec.decode(*codec.encode([b"\1"]), list[list[float]])


@pytest.mark.parametrize("wanted", [dict[str, int], dict[int, int]])
def test_keys_are_not_converted_into_one(wanted):
    """One of the values would be lost."""
    codec = MsgpackCodec()
    with pytest.raises(PayloadError):
        codec.decode(*codec.encode({1: 1, "1": 2}), wanted)


@pytest.mark.parametrize("extra", ["ignore", "allow", "forbid"])
@pytest.mark.parametrize("by_alias", [False, True])
def test_a_result_declares_the_computed_fields_that_are_sent(extra, by_alias):
    """A computed model with aliases is written in another form than it reads, so it is untyped."""

    class Tax(pydantic.BaseModel):
        rate: int = pydantic.Field(7, alias="Rate")

    class Bill(pydantic.BaseModel, extra=extra, serialize_by_alias=by_alias):
        net: int = pydantic.Field(1, alias="Net")

        @pydantic.computed_field(alias="Total")
        def total(self) -> int:
            return 2

        @pydantic.computed_field
        def tax(self) -> Tax:
            return Tax(Rate=7)

    payload, result = schema_of(Bill), schema_of(Bill, is_result=True)
    assert payload is not None
    assert result is not None
    sent = msgspec.json.decode(JsonCodec().encode(Bill(Net=1))[0])
    assert list(payload["properties"]) == ["Net"]
    assert list(result["properties"]) == list(sent)
    source = generate([KindSchemas("p", "job", "", payload, result)], "python").source
    assert ("total: int | None" in source) == ("tax: Any" in source) == (extra == "ignore")


@pytest.mark.parametrize("base", [enum.Flag, enum.IntFlag])
@pytest.mark.parametrize("is_result", [False, True])
def test_flags_are_integers(base, is_result):
    """An enum of the members would refuse their combinations, and zero."""
    flags = base("Extras", "WIFI SPA")
    model = pydantic.create_model("Room", extras=(flags, ...))
    for hint in (flags, flags | None, model):
        schema = schema_of(hint, is_result=is_result)
        assert schema is not None
        assert schema["$defs"]["Extras"] == {"title": "Extras", "type": "integer"}


def test_a_result_requires_only_what_is_sent():
    """An excluded field is missing, and a computed `Json` is not text."""

    class Guest(pydantic.BaseModel):
        name: str
        passport: str = pydantic.Field(exclude=True)

        @pydantic.computed_field
        def rooms(self) -> pydantic.Json[list[int]]:
            return [1]

    payload, result = schema_of(Guest), schema_of(Guest, is_result=True)
    assert payload is not None
    assert result is not None
    assert (payload["required"], result["required"]) == (["name", "passport"], ["name"])
    assert "type" not in result["properties"]["rooms"]


def test_a_deferred_model_reads_bytes_like_any_other():
    """Binary is not decoded as base64, and base64 is not taken for letters."""

    class Encoded(pydantic.BaseModel, defer_build=True):
        data: pydantic.Base64Bytes

    class Plain(pydantic.BaseModel, defer_build=True):
        data: bytes

    msgpack, json, sent = MsgpackCodec(), JsonCodec(strict=True), {"data": b"abcd"}
    assert msgpack.decode(*msgpack.encode(sent), Encoded).data == b"abcd"
    with pytest.raises(PayloadError):
        json.decode(*json.encode(sent), Plain)


def test_a_result_has_no_init_var_and_no_json_text():
    """Both exist only in the input."""

    @dataclasses.dataclass
    class Reading:
        scale: dataclasses.InitVar[int]
        values: pydantic.Json[list[int]]

    result = schema_of(pydantic.RootModel[list[Reading]], is_result=True)
    assert result is not None
    assert result["$defs"]["Reading"]["required"] == ["values"]
    assert "type" not in result["$defs"]["Reading"]["properties"]["values"]


@pytest.mark.parametrize("codec", [JsonCodec, MsgpackCodec])
def test_a_pydantic_dataclass_is_not_misread_in_silence(codec, caplog):
    """Its alias applies only in a type with a model."""
    field = ("rate", int, pydantic.Field(5, alias="Hz"))
    sensor = pydantic.dataclasses.dataclass(
        dataclasses.make_dataclass(f"{codec.__name__}Sensor", [field])
    )
    encoded = codec().encode({"Hz": 9})
    assert codec(strict=True).decode(*encoded, pydantic.RootModel[sensor]).root.rate == 9
    with pytest.raises(PayloadError, match="BaseModel"):
        codec(strict=True).decode(*encoded, sensor)
    codec().decode(*encoded, sensor)
    assert "BaseModel" in caplog.text


def test_rust_reads_an_array_of_bytes_from_go():
    """In MessagePack it is binary, which `Vec<i64>` refuses."""
    items = {"type": "integer", "minimum": 0, "maximum": 255}
    frame = {"type": "array", "items": items, "minItems": 4, "maxItems": 4}
    result = {"type": "object", "properties": {"frame": frame}, "required": ["frame"]}
    assert "frame: Vec<u8>" in generate([KindSchemas("p", "job", "", None, result)], "rust").source


class Tube(pydantic.BaseModel):
    """Its generated type also accepts the values of its subclasses."""

    id: str


class Frozen(Tube):
    """Adds a time."""

    since: datetime | None


class Racked(Frozen):
    """Adds a field that needs no conversion."""

    rack: str


@pytest.mark.parametrize(
    ("language", "hint", "is_raw"),
    [
        ("rust", list[Tube] | list[Frozen], True),
        ("rust", dict[str, Tube] | dict[str, Frozen], True),
        ("rust", list[float] | tuple[int, int], True),
        ("rust", list[Tube] | dict[str, Frozen] | str, False),
        ("typescript", Tube | Frozen, True),
        ("typescript", list[Frozen | None] | list[Tube | str], True),
        ("typescript", dict[str, str] | Frozen, True),
        ("typescript", dict[str, str] | Tube, False),
        ("typescript", Frozen | Racked, False),
        ("typescript", Tube | list[Frozen], False),
        ("typescript", Cover | Photo, False),
    ],
)
def test_a_union_is_raw_json_if_one_member_would_misread_another(language, hint, is_raw):
    """Rust would drop fields or round integers, and TypeScript would leave a `Date` a string."""
    made = generate([KindSchemas("p", "job", "", schema_of(hint))], language)
    assert len(made.warnings) == is_raw


def test_an_empty_typescript_object_drops_no_fields():
    """As a union's first member, it accepts the values of all other objects."""
    schema = {"anyOf": [{"type": "object", "properties": {}}, Tube.model_json_schema()]}
    source = generate([KindSchemas("p", "job", "", schema)], "typescript").source
    assert "z.looseObject({})" in source


@pytest.mark.parametrize("key", ["constructor", "valueOf"])
def test_typescript_has_no_optional_field_that_every_object_inherits(key: str):
    """Where it is missing, zod would find the inherited function and refuse the object."""
    for required in ([], [key]):
        schema = {"type": "object", "properties": {key: {"type": "string"}}, "required": required}
        source = generate([KindSchemas("p", "job", "", schema)], "typescript").source
        assert ("payload: z.unknown()" in source) == (not required)


class Sold(pydantic.BaseModel):
    """Has two constants with defaults."""

    event: Literal["sold"] = "sold"
    version: Literal[1] = 1


class Refunded(pydantic.BaseModel):
    """Differs from `Sold` in one of them."""

    event: Literal["refunded"] = "refunded"
    version: Literal[1] = 1


class Voided(pydantic.BaseModel):
    """Has only the tag, with two values."""

    event: Literal["voided", "expired"]


class Noted(pydantic.BaseModel):
    """Has no tag, so any constant may tell another model from it."""

    text: str = ""


@pytest.mark.parametrize(
    ("hint", "required"),
    [
        (Sold, []),
        (Sold | Voided, ["event"]),
        (Sold | Noted, ["event", "version"]),
        (Sold | None, []),
        (Sold | Refunded, ["event"]),
        (Annotated[Sold, pydantic.Field(discriminator="event")], ["event", "version"]),
    ],
)
def test_a_constant_with_a_default_is_required_only_as_a_possible_tag(hint, required):
    """Go sends zero for a required field that is left out, and the handler refuses that."""
    schema = pydantic.TypeAdapter(hint).json_schema()
    found = read_kinds([KindSchemas("p", "job", "", schema, None)])[0].payload
    while not isinstance(found, Record):
        found = next(iter(parts(found)))
    assert [field.key for field in found.fields if field.is_required] == required


TEXT = {"type": "string"}
EITHER = [{"properties": {key: TEXT}, "required": [key]} for key in "ab"]


@pytest.mark.parametrize(
    ("schema", "is_raw"),
    [
        ({"allOf": [{"properties": {"meta": one}} for one in EITHER]}, True),
        ({"allOf": [{"properties": {"meta": EITHER[0]}}] * 2}, False),
        ({"allOf": [EITHER[0], {"properties": {"a": TEXT | {"const": "sold"}}}]}, False),
        ({"allOf": [{"enum": ["a", 1]}, {"enum": ["a", 2]}]}, True),
        ({"oneOf": EITHER, "unevaluatedProperties": True}, True),
        ({"oneOf": EITHER, "unevaluatedProperties": TEXT}, True),
        ({"oneOf": EITHER, "unevaluatedProperties": False}, False),
        ({"allOf": EITHER, "unevaluatedProperties": TEXT}, True),
        ({"type": "array", "prefixItems": [TEXT], "maxItems": 1}, True),
        ({"type": "array", "prefixItems": [TEXT], "items": False}, True),
        ({"type": "array", "prefixItems": [TEXT]}, False),
        ({"type": "array", "prefixItems": [TEXT], "minItems": 1}, False),
        ({"type": "array", "prefixItems": [TEXT], "minItems": 1, "items": True}, True),
        ({"type": "array", "items": [TEXT], "additionalItems": TEXT}, True),
        ({"type": "array", "items": TEXT, "contains": {"const": "a"}}, False),
        ({"anyOf": EITHER, "oneOf": [{"required": ["c"]}]}, True),
        (EITHER[0] | {"if": EITHER[0], "then": EITHER[1]}, True),
        (EITHER[0] | {"if": EITHER[0], "then": {"properties": {"a": {"minLength": 1}}}}, False),
        ({"allOf": EITHER, "dependentRequired": {"a": ["b"]}}, False),
        ({"allOf": [EITHER[0], {"x-cronoq-undescribed": True}]}, True),
        ({"allOf": [{"properties": {"n": {"type": one}}} for one in ("integer", "number")]}, True),
        ({"type": "object", "patternProperties": {"^a": TEXT}, "propertyNames": TEXT}, False),
        ({"type": "object", "patternProperties": {"^a": TEXT}, "additionalProperties": {}}, True),
        ({"properties": {"a": {"$id": "inner", "properties": {"b": {"$ref": "#"}}}}}, True),
        ({"$id": "root", "type": ["object", "null"], "properties": {"a": {"$ref": "#"}}}, False),
    ],
)
def test_a_type_that_would_drop_or_refuse_valid_values_is_raw_json(schema, is_raw):
    """As for zod's `and`, serde's flattened enum beside a map, and a tuple of optional items."""
    assert len(generate([KindSchemas("p", "job", "", schema)], "rust").warnings) == is_raw


@pytest.mark.parametrize(
    ("schema", "hint"),
    [
        (TEXT | {"allOf": [{"pattern": "^a"}, {"pattern": "z$"}]}, "str"),
        (TEXT | {"contentEncoding": "base64", "allOf": [{"pattern": "^A"}]}, "str"),
        (TEXT | {"format": "date-time", "allOf": [{"pattern": "000Z$"}]}, "str"),
        ({"type": "integer", "multipleOf": 2, "allOf": [{"multipleOf": 3}]}, "int"),
    ],
)
def test_several_constraints_keep_the_type(schema, hint):
    """A keyword can appear only once, so zod lists the constraints in `allOf`."""
    assert f"Kind[{hint}, " in generate([KindSchemas("p", "job", "", schema)], "python").source


def test_a_number_includes_the_integer_constants_beside_it():
    """`Literal[0] | float` would refuse 2."""
    schema = {"anyOf": [{"const": 0}, {"type": "number"}]}
    assert "Kind[float, " in generate([KindSchemas("p", "job", "", schema)], "python").source


@pytest.mark.parametrize(
    ("language", "text"),
    [("python", "a: msgspec.UnsetType | None"), ("go", "**struct{}"), ("rust", '= "present"')],
)
def test_an_optional_field_that_is_only_null_can_be_sent(language, text):
    """As for zod's `null().optional()`."""
    schema = {"properties": {"a": {"type": "null"}}}
    assert text in generate([KindSchemas("p", "job", "", schema)], language).source


U8 = {"type": "integer", "format": "uint8", "minimum": 0, "maximum": 255}


@pytest.mark.parametrize(
    ("keywords", "hint"),
    [
        ({"items": U8}, "bytes"),
        ({"items": {"$ref": "#/$defs/Age"}}, "list[int]"),
        ({"items": U8, "uniqueItems": True}, "list[int]"),
        ({"items": {**U8, "minimum": 1}}, "list[int]"),
        ({"items": {**U8, "maximum": 17}}, "list[int]"),
    ],
)
def test_only_a_list_of_plain_u8_is_bytes(keywords, hint):
    """Rust refuses bytes for a list of newtypes, and for a set in an internally tagged enum."""
    schema = {"properties": {"ages": {"type": "array", **keywords}}, "$defs": {"Age": U8}}
    assert f"ages: {hint}" in generate([KindSchemas("p", "book", "", schema)], "python").source


@pytest.mark.parametrize(
    ("integer", "other", "variants"),
    [
        ({}, "number", "Integer(i64), Unsigned(u64), Number(f64),"),
        ({}, "string", "Integer(i64), String(String),"),
        ({"format": "int64"}, "number", "Integer(i64), Number(f64),"),
        ({"minimum": 0, "maximum": 9}, "number", "Integer(i64), Number(f64),"),
    ],
)
def test_a_rust_union_rounds_no_integer_of_64_bits(integer, other, variants):
    """The float of `int | float` or `json.Number` would take what is too large for `i64`."""
    schema = {"anyOf": [{"type": "integer", **integer}, {"type": other}]}
    source = generate([KindSchemas("p", "job", "", schema)], "rust").source
    assert f"{{ {variants} }}" in " ".join(source.split())


def test_a_rust_union_has_no_variant_that_is_never_read():
    """The string of a day would take each instant too."""
    schema = {"anyOf": [{"type": "string", "format": each} for each in ("date", "date-time")]}
    generated = generate([KindSchemas("p", "job", "", schema)], "rust")
    assert "pub enum" not in generated.source
    assert "an instant and other text" in str(generated.warnings)


def test_generated_types_read_all_that_a_model_writes(monkeypatch):
    """With inherited aliases, serializers, subclasses and a hidden null."""

    class Aliased(pydantic.BaseModel, alias_generator=str.upper):
        fee: int = 1

    @dataclasses.dataclass
    class Plain:
        fee: int = 0

    class Room(pydantic.BaseModel):
        number: int = 1

    class Suite(Room):
        butler: str = "J"

    class Text(Room):
        @pydantic.model_serializer
        def write(self):
            return "text"

    class Wrapped(Room):
        @pydantic.model_serializer(mode="wrap")
        def write(self, handler):
            return handler(self) | {"added": 1}

    class Result(Aliased):
        plain: Plain = Plain(9)
        passed: Annotated[Aliased, pydantic.WrapSerializer(lambda value, write: write(value))]
        room: pydantic.SerializeAsAny[Room] = Suite()
        text: Text = Text()
        wrapped: Wrapped = Wrapped()
        note: str | pydantic.json_schema.SkipJsonSchema[None] = None

    schema, module = schema_of(Result, is_result=True), types.ModuleType("generated")
    monkeypatch.setitem(sys.modules, "generated", module)
    exec(generate([KindSchemas("p", "job", "", None, schema)], "python").source, vars(module))
    sent = JsonCodec().encode(Result(PASSED=Aliased(FEE=9)))
    read = msgspec.to_builtins(JsonCodec().decode(*sent, module.Result))
    assert {"NOTE": None} | read == msgspec.json.decode(sent[0])
    assert {"type": "null"} in schema["properties"]["NOTE"]["anyOf"]
