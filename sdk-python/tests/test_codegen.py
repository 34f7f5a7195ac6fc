"""The generator of typed definitions.

tests/conformance/test_generated_kinds.py compiles, lints and runs its output in all four languages.
"""

from __future__ import annotations

import re
import sys
import types
from dataclasses import make_dataclass
from typing import Annotated, Any, Literal

import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cronoq import App, KindSpec
from cronoq._codec.schemas import schema_of, schemas_of
from cronoq._codegen import WRITERS, KindSchemas, generate

STRING = {"type": "string"}


def record(title: str = "", /, **properties: Any) -> dict[str, Any]:
    """An object that requires all its properties."""
    return {"title": title, "type": "object", "properties": properties, "required": [*properties]}


@pytest.fixture
def load(monkeypatch):
    """Generates Python for a payload and a result, and imports it."""

    def imported(schema: Any, result: Any = None) -> Any:
        module = types.ModuleType("generated")
        monkeypatch.setitem(sys.modules, "generated", module)
        kind = KindSchemas("p", "job", "", schema, result)
        exec(generate([kind], "python").source, vars(module))
        return module

    return imported


def test_null_and_absent_stay_apart_where_the_default_is_not_null(load):
    """Sending null for an omitted limit would lift it."""

    class Query(pydantic.BaseModel):
        limit: int | None = 10
        text: str = "all"

    query = load(Query.model_json_schema()).Query
    for made, limit in ((query(), 10), (query(limit=None), None), (query(limit=3), 3)):
        assert Query.model_validate_json(msgspec.json.encode(made)) == Query(limit=limit)
    kinds = [KindSchemas("p", "job", "", Query.model_json_schema())]
    assert 'Limit **int64 `json:"limit,omitzero" cronoq:"keepnull"`' in generate(kinds, "go").source
    assert "limit: Option<Option<i64>>" in generate(kinds, "rust").source


@pytest.mark.parametrize("language", WRITERS)
def test_a_hint_without_a_schema_is_named_in_a_warning(language):
    """Its callers lose their types, which only `Any` asks for."""
    either = make_dataclass("Card", [("number", str)]) | make_dataclass("Cash", [("cents", int)])
    payments = types.GenericAlias(list, either)
    fields, _ = schemas_of({"paid": payments, "due": payments | None, "note": Any})
    kinds = [KindSchemas("p", "job", "", record(**fields), schema_of(payments, is_result=True))]
    warnings = generate(kinds, language).warnings
    assert len(warnings) == 3
    assert all(name in " ".join(warnings) for name in ("paid", "due", "result"))


def test_null_is_sent_where_the_schema_does_not_show_the_default(load):
    """Neither a factory's value nor a parameter's default string is declared."""

    class Model(pydantic.BaseModel):
        to: str | None = pydantic.Field(default_factory=lambda: "all")
        note: str | None = None

    class Struct(msgspec.Struct):
        to: Literal["all", None] = msgspec.field(default_factory=lambda: "all")
        note: str | None = None

    @App().task
    def mail(to: str | None = "all", note: str | None = None) -> None: ...

    for payload in (
        load(schema_of(Model)).Model,
        load(schema_of(Struct)).Struct,
        load(mail.declaration().payload_schema).MailArguments,
    ):
        assert msgspec.to_builtins(payload()) == {}
        assert msgspec.to_builtins(payload(to=None, note=None)) == {"to": None}


@pytest.mark.parametrize(
    ("field", "is_sent"),
    [
        ({"anyOf": [STRING, {"type": "null"}]}, True),  # zod's nullish()
        ({"anyOf": [record(a=STRING), record(b=STRING), {"type": "null"}]}, True),
        ({"enum": ["a", 1, None]}, True),
        ({"default": 5}, True),
        ({"default": None}, False),
        ({"type": ["string", "null"], "default": None, "x-cronoq-null-differs": True}, True),
        ({"type": ["string", "null"], "x-cronoq-null-differs": False}, False),
        (STRING, False),
    ],
)
def test_null_is_left_out_only_where_that_means_the_same(load, field, is_sent):
    """In an update, null clears a field and leaving it out keeps it."""
    payload = load({"properties": {"to": field}}).JobPayload
    assert msgspec.to_builtins(payload()) == {}
    read = msgspec.convert({"to": None}, payload)
    assert msgspec.to_builtins(read) == ({"to": None} if is_sent else {})


def test_an_enum_of_wide_integers_is_checked_or_warned_of(load):
    """It must not become a plain integer in silence."""
    payload = load(record(rank={"enum": [1, 2**53 + 1]})).JobPayload
    assert msgspec.convert({"rank": 2**53 + 1}, payload).rank == 2**53 + 1
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"rank": 2**53}, payload)
    (warning,) = generate([KindSchemas("p", "job", "", {"enum": [2**63]})], "go").warnings
    assert "beyond a signed 64-bit integer" in warning


@pytest.mark.parametrize(
    "field", [{"anyOf": [{"enum": [1, 2**53 + 1]}, {"type": "number"}]}, {"enum": [0.5, 2**53 + 1]}]
)
def test_a_float_does_not_round_the_wide_integers_of_an_enum(load, field):
    """A float alone stands only for the integers that it can hold."""
    payload = load(record(rank=field)).JobPayload
    assert msgspec.convert({"rank": 2**53 + 1}, payload).rank == 2**53 + 1


def test_a_tag_with_a_default_still_tells_members_apart(load):
    """Such a tag is not required by pydantic's schema."""

    class Cat(pydantic.BaseModel):
        type: Literal["cat"] = "cat"

    class Dog(pydantic.BaseModel):
        type: Literal["dog"] = "dog"

    class Home(pydantic.BaseModel):
        pet: Annotated[Cat | Dog, pydantic.Field(discriminator="type")]

    module = load(Home.model_json_schema())
    assert msgspec.json.decode('{"pet":{"type":"dog"}}', type=module.Home).pet == module.Dog()


def test_awkward_keys_keep_their_names_on_the_wire(load):
    """Keywords, and keys that would become the same identifier."""
    value = {key: key for key in ("class", "userId", "user_id", "str", "", "名前", "a'b")}
    payload = load(record(**dict.fromkeys(value, STRING))).JobPayload
    assert msgspec.to_builtins(msgspec.convert(value, payload)) == value


@pytest.mark.parametrize("language", WRITERS)
def test_types_are_shared_only_if_they_are_equal(language):
    """Two orders differ only in what they refer to. The order of the kinds does not matter."""

    def order(city: Any) -> dict[str, Any]:
        parts = {"Order": record(to={"$ref": "#/$defs/Address"}), "Address": record(city=city)}
        return {"$ref": "#/$defs/Order", "$defs": parts}

    cities = {"a": STRING, "b": STRING, "c": {"type": "boolean"}}
    kinds = [KindSchemas("p", name, "", None, order(city)) for name, city in cities.items()]
    source = generate(kinds, language).source
    assert ("CAddress" in source, "BAddress" in source, "BResult" in source) == (True, False, False)
    assert generate(reversed(kinds), language).source == source


def test_a_type_is_shared_between_a_root_and_a_definition_without_a_title():
    """One task's result can then be passed on in the payload of the next."""
    vector = record(model=STRING)
    payload = {**record(of={"$ref": "#/$defs/Vector"}), "$defs": {"Vector": vector}}
    kind = KindSchemas("p", "scale", "", payload, {**vector, "title": "Vector"})
    source = generate([kind], "go").source
    assert (source.count(" struct {"), "type Vector struct" in source) == (2, True)


@pytest.mark.parametrize("language", ["go", "rust"])
def test_the_name_of_an_enum_value_does_not_depend_on_its_position(language):
    """Otherwise a caller's constant for A+ would mean A- after the handler reorders them."""

    def names(values: list[str]) -> set[str]:
        source = generate([KindSchemas("p", "job", "", {"enum": values})], language).source
        return set(source.replace(")]\n", ")]").splitlines())

    values = ["A+", "A-", "name", "-name", "<", ">", "男", "女", "m", "M"]
    assert names(values) == names(values[::-1])


@pytest.mark.parametrize("language", ["python", "go", "rust"])
@pytest.mark.parametrize(
    "schema",
    [
        lambda keys: record(**dict.fromkeys(keys, STRING)),
        lambda keys: record(**{key: record("Part", of={"const": key}) for key in keys}),
        lambda keys: {"oneOf": [record(api={"const": "v1"}, op={"const": key}) for key in keys]},
        lambda keys: {"oneOf": [record("Part", op={"const": key}) for key in keys]},
        lambda keys: {"anyOf": [record(**{key: STRING}, other=STRING) for key in keys]},
    ],
    ids=["fields", "types", "tags", "titled members", "untagged members"],
)
def test_similar_names_do_not_depend_on_their_positions(language, schema):
    """Otherwise a caller would count +1 as -1 after the handler reorders them."""

    def declarations(keys: list[str]) -> set[frozenset[str]]:
        source = generate([KindSchemas("p", "job", "", schema(keys))], language).source
        blocks = source.replace(")]\n", ")]").split("\n\n")
        return {frozenset(re.split(r"\n| \| |^JobPayload = |  # ", one.strip())) for one in blocks}

    keys = ["+1", "-1", "id", "_id", "userId", "user_id", "user_id_2", "m", "M"]
    assert declarations(keys) == declarations(keys[::-1])


def test_parameter_types_of_one_name_are_not_numbered_by_position():
    """The numbers become part of the generated names."""
    hints = {key: msgspec.defstruct("Address", [(key, str)]) for key in ("home", "work")}
    assert schemas_of(hints) == schemas_of(dict(reversed(hints.items())))


def test_a_name_in_two_pools_belongs_to_neither():
    """Otherwise a new kind in staging could take over the calls to production."""
    source = generate([KindSchemas(pool, "mail") for pool in ("prod", "dev")], "python").source
    assert [line.split()[0] for line in source.splitlines() if "= Kind[" in line] == [
        "DEV_MAIL",
        "PROD_MAIL",
    ]


@pytest.mark.parametrize("language", WRITERS)
@pytest.mark.parametrize(
    ("link", "count"),
    [
        (lambda inner: record(next=inner), 400),
        (lambda inner: {"type": "array", "items": inner}, 400),
        (lambda inner: {"type": "array", "prefixItems": [inner, inner]}, 20),
    ],
    ids=["objects", "lists", "doubling"],
)
def test_deep_and_exploding_schemas_end_in_raw_json(language, link, count):
    """Neither the stack nor the output grows without a bound."""
    parts = {f"T{n}": link({"$ref": f"#/$defs/T{n + 1}"}) for n in range(count)}
    schema = {"$ref": "#/$defs/T0", "$defs": {**parts, f"T{count}": STRING}}
    generated = generate([KindSchemas("p", "job", "", schema)], language)
    assert generated.warnings
    assert len(generated.source) < 100_000


KEYWORDS = [
    "type", "$ref", "$defs", "anyOf", "allOf", "enum", "const", "properties", "required", "items",
    "prefixItems", "title", "default", "additionalProperties", "patternProperties", "format",
    "minimum", "maximum", "description",
]  # fmt: skip
WORDS = ["object", "array", "string", "integer", "null", "#", "#/properties/type", "int8", ""]
ANYTHING = st.recursive(
    st.none() | st.booleans() | st.integers(-2, 2) | st.sampled_from(WORDS),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(KEYWORDS), inner),
    max_leaves=12,
)


@settings(max_examples=150, deadline=None, derandomize=True, database=None)
@given(st.dictionaries(st.sampled_from(KEYWORDS), ANYTHING, max_size=4))
def test_any_json_can_stand_for_a_schema(schema):
    """The server stores schemas without checking them."""
    kinds = [KindSchemas("p", "job", "", schema, record(field=schema))]
    sources = {language: generate(kinds, language).source for language in WRITERS}
    compile(sources["python"], "generated", "exec")


@pytest.mark.parametrize("language", ["go", "rust"])
@pytest.mark.parametrize(
    ("old", "new"), [("m", "M"), ("Mb", "MB"), ("-name", "name"), ("userId", "user_id")]
)
def test_a_new_enum_value_does_not_take_over_a_name(language, old, new):
    """Otherwise a caller's minutes would become months, and it would still compile."""

    def meanings(keys: list[str]) -> dict[str, str]:
        source = generate([KindSchemas("p", "job", "", {"enum": [*keys, "x"]})], language).source
        if language == "go":
            return dict(re.findall(r'^\t(\w+) .*= "(.+)"', source, re.M))
        found = re.findall(r'(?:rename = "(.+)"\)]\n)?    (\w+),', source)
        return {name: key or name for key, name in found}

    before, after = meanings([old]), meanings([old, new])
    assert old in before.values()
    assert {old, new} <= set(after.values())
    assert all(after.get(name, key) == key for name, key in before.items())


SIMILAR = [
    "userId", "user_id", "user_low_line_id", "user-id", "pH", "ph", "1", "field_1", "kind_1",
    "delete", "delete_task", "self", "self_task", "\x01", "\x02",
]  # fmt: skip


def assert_no_name_changes_hands(meanings, texts: list[str]) -> None:
    """Adds the texts one by one, in both orders; `meanings` maps generated names to them."""
    for ordered in (texts, texts[::-1]):
        seen: dict[str, str] = {}
        for count in range(1, len(ordered) + 1):
            found = meanings(ordered[:count])
            assert len(found) == count
            assert found == {name: seen.setdefault(name, text) for name, text in found.items()}


@pytest.mark.parametrize(
    ("language", "pattern"),
    [
        ("python", r'    (?P<name>\w+): str(?:.*name="(?P<key>.+)")?'),
        ("go", r'\t(?P<name>\w+) +string `json:"(?P<key>.+)"'),
        ("rust", r'(?:rename = "(?P<key>.+)"\)]\n)?    pub (?P<name>\w+):'),
    ],
)
def test_a_new_field_does_not_take_over_a_name(language, pattern):
    """Otherwise a caller that sets `userId` would send `user_id`, and still compile."""

    def meanings(keys: list[str]) -> dict[str, str]:
        kind = KindSchemas("p", "job", "", record(**dict.fromkeys(keys, STRING)))
        found = re.finditer(pattern, generate([kind], language).source)
        return {one["name"]: one["key"] or one["name"] for one in found}

    assert_no_name_changes_hands(meanings, [key for key in SIMILAR if key.isprintable()])


@pytest.mark.parametrize("language", WRITERS)
def test_a_new_kind_does_not_take_over_a_name(language):
    """Otherwise a caller would submit another kind, and still compile."""

    def meanings(names: list[str]) -> dict[str, str]:
        source = generate([KindSchemas("p", name) for name in names], language).source
        start = r"(?:= Kind|= cronoq.NewKind|= defineTask|\{\n    const KIND)"
        return dict(re.findall(rf'(\w+) {start}[^"]*"(.+?)"', source))

    assert_no_name_changes_hands(meanings, SIMILAR)


@pytest.mark.parametrize("language", WRITERS)
def test_a_new_type_does_not_take_over_a_name(language):
    """Otherwise a reader of the old kind's result would get zeros, and still compile."""

    def kind(name: str, field: str) -> KindSchemas:
        fields = {"tax": {"type": "object", "properties": {field: {"type": "integer"}}}}
        result = {"title": "Receipt", "type": "object", "properties": fields}
        return KindSchemas("p", name, "", None, result)

    assert re.search(r"\bReceipt\b", generate([kind("sell", "cents")], language).source)
    source = generate([kind("sell", "cents"), kind("refund", "refunded")], language).source
    assert not re.search(r"\bReceipt\b", source)
    assert "SellResultTax" in source
    assert "RefundResultTax" in source


def test_a_merged_union_names_its_inner_types_after_its_kind():
    """Go merges the members of a union with bytes. Numbers would move between kinds."""
    data = {"type": "string", "contentEncoding": "base64"}

    def record(**fields):
        return {"type": "object", "properties": fields, "required": list(fields)}

    def kind(name: str) -> KindSchemas:
        members = [record(a=data, tax=record(**{name: data})), record(b=data, tax=record(z=data))]
        return KindSchemas("p", name, "", None, {"title": "Receipt", "anyOf": members})

    source = generate([kind("sell"), kind("refund")], "go").source
    assert not re.search(r"Tax\d", source)
    assert "SellResultTax" in source


@pytest.mark.parametrize("language", WRITERS)
def test_a_type_keeps_the_letters_that_its_reference_lacks(language):
    """Both libraries refer to `Übersetzung` as `_bersetzung`."""
    for made in (
        msgspec.defstruct("Übersetzung", [("text", str)]),
        pydantic.create_model("Übersetzung", text=(str, ...)),
    ):
        kinds = [KindSchemas("p", "job", "", schema_of(types.GenericAlias(list, made)))]
        assert re.search(r"\bUbersetzung\b", generate(kinds, language).source)


def test_go_sends_an_optional_time_that_is_zero():
    """With omitzero, a pointer to `datetime.min` in UTC would be left out like nil."""
    schema = {"properties": {"since": {**STRING, "format": "date-time"}}}
    source = generate([KindSchemas("p", "job", "", schema)], "go").source
    assert '*time.Time `json:"since,omitempty"`' in source


@pytest.mark.parametrize(
    ("item", "written"),
    [
        ({"type": ["integer", "null"]}, "[2]*int64"),
        ({"type": "array", "items": STRING}, "[2][]string"),
        (
            {"type": "array", "prefixItems": [STRING, STRING], "minItems": 2, "maxItems": 2},
            "[2][2]string",
        ),
    ],
)
def test_go_has_an_array_for_a_tuple_of_equal_types(item, written):
    """Each item has a schema of its own."""
    pair = {"type": "array", "prefixItems": [item, dict(item)], "minItems": 2, "maxItems": 2}
    generated = generate([KindSchemas("p", "job", "", record(pair=pair))], "go")
    assert (written in generated.source, list(generated.warnings)) == (True, [])


def test_go_sends_a_tuple_of_small_integers_as_a_list():
    """A [3]uint8 is binary in MessagePack, which Python does not read as a tuple."""
    schema = {"type": "array", "prefixItems": [{"type": "integer", "format": "uint8"}] * 3}
    assert "[3]uint16" in generate([KindSchemas("p", "job", "", schema)], "go").source


@pytest.mark.parametrize(
    ("language", "key", "is_raw"),
    [("go", "\U0002ebf0", True), ("go", "名前é1", False), ("typescript", "__defineGetter__", True)],
)
def test_a_key_that_the_language_would_misread_makes_raw_json(language, key, is_raw):
    """Go ignores a tag with a letter that it does not know, and zod reads inherited methods."""
    kind = KindSchemas("p", "job", "", {"properties": {key: STRING}})
    assert bool(generate([kind], language).warnings) == is_raw


def test_a_python_union_with_a_raw_member_is_raw_as_a_whole(load):
    """Beside `Any`, msgspec reads every member as a dict, so no `isinstance` would match."""
    members = [record(op={"const": "a"}, **{'5"': STRING}), record(op={"const": "b"})]
    assert load(record(of={"oneOf": members})).JobPayload.__annotations__ == {"of": "Any"}


def test_a_python_definition_declares_only_its_name(load):
    """A schema derived from the generated types would replace the author's, without the pattern."""
    job = load(record(sku=STRING | {"pattern": "^A"})).JOB
    assert job.declaration() == job.options(key="k").declaration() == KindSpec("job")


@pytest.mark.parametrize("others", [[], [{"type": "null"}]])
def test_python_names_a_union_that_is_a_result(load, others):
    """`attempt.output` and a handler's annotation need it. A member may contain the union."""
    leaf = record("Leaf", type={"const": "leaf"})
    node = record("Node", type={"const": "node"}, child={"$ref": "#"})
    made = load(None, {"anyOf": [leaf, node, *others]})
    value = {"type": "node", "child": {"type": "leaf"}}
    assert msgspec.convert(value, made.JobResult) == made.Node(child=made.Leaf())


def test_a_usize_is_unsigned():
    """Its maximum often stands for no limit."""
    schema = {"type": "array", "items": {"type": "integer", "format": "uint", "minimum": 0}}
    assert "[]uint64" in generate([KindSchemas("p", "job", "", schema)], "go").source


def test_typescript_keeps_boolean_tags():
    """`result.ok ? result.price : result.why` compiles only with them."""
    members = [record(ok={"const": True}, price=STRING), record(ok={"const": False}, why=STRING)]
    source = generate([KindSchemas("p", "job", "", {"oneOf": members})], "typescript").source
    assert re.findall(r"ok: (\w+);", source) == ["true", "false"]
