"""Valid values of random JSON Schemas survive the generated Python types.

As docs/kinds.md says, a type has only the properties and items that its schema mentions.
"""

from __future__ import annotations

import json
import random
import sys
import types
from typing import Any

import jsonschema_rs
import pytest

from cronoq import JsonCodec
from cronoq._codegen import KindSchemas, generate
from tests.seeds import seeds

Schema = dict[str, Any]

SCALARS: dict[str, list[Any]] = {
    "null": [None],
    "boolean": [True, False],
    "string": ["", "x", "y"],
    "integer": [0, 1, -7],
    "number": [0.5, 2],
}
ANYTHING: list[Any] = [None, True, "x", 3, 0.5, [], [1, "x"], {}]


class Schemas:
    """Draws a schema of one draft, and values that are likely to match it."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.is_draft_7 = rng.random() < 0.3
        self.definitions: Schema = {}
        self.root = self.schema(2) | {"definitions": self.definitions}
        self._validators: dict[int, Any] = {}

    def accepts(self, schema: Schema, value: Any) -> bool:
        """Asks the independent validator about the root or a part of it."""
        if id(schema) not in self._validators:
            old, new = jsonschema_rs.Draft7Validator, jsonschema_rs.Draft202012Validator
            whole = schema | {"definitions": self.definitions}
            self._validators[id(schema)] = (old if self.is_draft_7 else new)(whole)
        return bool(self._validators[id(schema)].is_valid(value))

    def schema(self, depth: int, kind: str = "") -> Schema:
        """A form that has a type, with up to two further keywords."""
        rng = self.rng
        if depth < 0:
            return self._plain(depth, kind or "scalar")
        given, kind = kind, kind or rng.choice(["object", "object", "array", "scalar"])
        made: Schema
        match rng.randrange(10):
            case 0:
                made = {"$ref": self._reference(depth, kind)}
                if self.is_draft_7:  # It ignores a reference's siblings.
                    made = {"allOf": [made]}
            case 1:
                made = {"allOf": self._several(depth, kind)}
            case 2 | 3:
                made = {rng.choice(["anyOf", "oneOf"]): self._several(depth, given)}
            case 4 if kind == "object":
                made = {"oneOf": [self._tagged(depth, tag) for tag in "xy"]}
            case _:
                made = self._plain(depth, kind)
        for _ in range(rng.choice([0, 0, 1, 1, 2])):
            made = self._sibling(depth, kind) | made
        return made

    def _several(self, depth: int, kind: str = "") -> list[Schema]:
        return [self.schema(depth - 1, kind) for _ in range(self.rng.randint(1, 2))]

    def _names(self) -> list[str]:
        return self.rng.sample("abcd", self.rng.randint(1, 2))

    def _reference(self, depth: int, kind: str) -> str:
        target = self.schema(depth - 1, kind)
        self.definitions[name := f"Part{len(self.definitions)}"] = target
        return f"#/definitions/{name}"

    def _record(self, depth: int) -> Schema:
        properties = {name: self.schema(depth - 1) for name in self._names()}
        required = [name for name in properties if self.rng.random() < 0.5]
        return {"type": "object", "properties": properties, "required": required}

    def _tagged(self, depth: int, tag: str) -> Schema:
        made = self._record(depth - 1)
        made["properties"]["tag"] = {"const": tag}
        made["required"].append("tag")
        return made

    def _plain(self, depth: int, kind: str) -> Schema:
        rng = self.rng
        if kind == "scalar":
            first, second = rng.sample(list(SCALARS), 2)
            forms: list[Schema] = [{"type": first}, {"type": [first, second]}]
            forms += [{"const": SCALARS[first][0]}, {"enum": SCALARS[first] + SCALARS[second]}]
            return rng.choice(forms)
        made: Schema = {"type": rng.choice([kind, kind, kind, [kind, "null"]])}
        if kind == "array":
            if rng.random() < 0.5:
                return made | {"items": self.schema(depth - 1)}
            items = self._several(depth)
            made["items" if self.is_draft_7 else "prefixItems"] = items
            made["minItems"] = len(items) - (rng.random() < 0.2)
            return made | rng.choice([{}, {"maxItems": len(items)}, {"maxItems": 3}])
        if rng.random() < 0.8:
            return self._record(depth) | made
        item = self.schema(depth - 1)
        maps: list[Schema] = [{"additionalProperties": item}, {"patternProperties": {"p": item}}]
        return made | rng.choice(maps)

    def _sibling(self, depth: int, kind: str) -> Schema:
        rng, is_old = self.rng, self.is_draft_7
        keywords = ["allOf", "anyOf", "oneOf", "not", "if", "then", "else"]
        keywords += [] if is_old else ["$ref", "$dynamicRef"]
        if kind == "object":
            keywords += ["properties", "required", "propertyNames", "dependentRequired"]
            keywords += ["additionalProperties", "patternProperties", "dependentSchemas"]
            keywords += [] if is_old else ["unevaluatedProperties"]
        elif kind == "array":
            keywords += ["items", "contains", "additionalItems" if is_old else "unevaluatedItems"]
        match keyword := rng.choice(keywords):
            case "allOf" | "anyOf" | "oneOf":
                return {keyword: self._several(depth, kind)}
            case "not":
                return {keyword: self.schema(depth - 1, kind)}
            case "if" | "then" | "else":
                return {"if": self.schema(-1, kind), keyword: self.schema(depth - 1, kind)}
            case "$ref" | "$dynamicRef":
                return {keyword: self._reference(depth, kind)}
            case "properties":
                return self._record(depth)
            case "required":
                return {keyword: self._names()}
            case "propertyNames":
                return {keyword: {"enum": list("abcd")}}
            case "dependentRequired" | "dependentSchemas":
                then = self._names() if keyword == "dependentRequired" else self._record(depth - 1)
                return {"dependencies" if is_old else keyword: {rng.choice("abcd"): then}}
            case "patternProperties":
                return {keyword: {"p": self.schema(depth - 1)}}
            case _:
                return {keyword: rng.choice([True, False, self.schema(depth - 1)])}

    def _applied(self, schema: Any) -> list[Schema]:
        """A schema, and a choice of the subschemas that describe the same value."""
        if not isinstance(schema, dict):
            return []
        inner = list(schema.get("allOf", []))
        inner += [self.rng.choice(schema[key]) for key in ("anyOf", "oneOf") if key in schema]
        inner += [schema.get(key) for key in self.rng.choice([("if", "then"), ("else",)])]
        inner += schema.get("dependencies" if self.is_draft_7 else "dependentSchemas", {}).values()
        references = [schema[key] for key in ("$ref", "$dynamicRef") if key in schema]
        inner += [self.definitions[one.rpartition("/")[2]] for one in references]
        return [schema, *(part for one in inner for part in self._applied(one))]

    def value(self, schemas: list[Any]) -> Any:
        """A value with only the properties that a matching subschema names or expressly allows."""
        for _ in range(3):
            applied = [part for one in schemas for part in self._applied(one)]
            value = self._candidate(applied)
            if all(self.accepts(one, value) for one in applied):
                return value
        return None

    def _candidate(self, applied: list[Schema]) -> Any:
        rng = self.rng

        def each(*keywords: str) -> list[Any]:
            return [one[key] for one in applied for key in keywords if key in one]

        if constants := each("const") + [value for one in each("enum") for value in one]:
            return rng.choice(constants)
        kind = rng.choice(each("type") or [""])
        kind = rng.choice(kind) if isinstance(kind, list) else kind
        if kind == "array":
            lists = [one for one in each("prefixItems", "items") if isinstance(one, list)]
            rest = [one for one in each("items") if not isinstance(one, list)]
            rest = rest or each("additionalItems", "unevaluatedItems")
            is_fixed = lists and not rest and not each("maxItems", "contains")
            return [
                self.value(([one[n] for one in lists if n < len(one)] or rest) + each("contains"))
                for n in range(rng.randint(0, max(map(len, lists)) if is_fixed else 3))
            ]
        if kind != "object":
            return rng.choice(SCALARS.get(kind, ANYTHING))
        named = each("properties", "patternProperties")
        further = [one for one in each("additionalProperties", "unevaluatedProperties") if one]
        groups = [*named, *(one["enum"] for one in each("propertyNames")), ["z"] if further else []]
        for one in each("dependencies", "dependentRequired", "dependentSchemas"):
            groups += [one, *(then for then in one.values() if isinstance(then, list))]
        names = [name for one in groups for name in one if rng.random() < 0.7]
        names += [name for one in each("required") for name in one]
        return {
            name: self.value([one[name] for one in named if name in one] or further)
            for name in dict.fromkeys(names)
        }


@pytest.mark.parametrize("seed", seeds(200, short=2))
def test_valid_values_survive_the_generated_type(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Raw JSON keeps every value, so enough of them must also meet a real type."""
    rng, codec, typed = random.Random(seed), JsonCodec(), 0
    for _ in range(150):
        schemas = Schemas(rng)
        source = generate([KindSchemas("p", "job", "", schemas.root)], "python").source
        if "Kind[Any, " in source:
            continue
        module = types.ModuleType("generated")
        monkeypatch.setitem(sys.modules, "generated", module)
        exec(source, vars(module))
        hint = module.JOB.__orig_class__.__args__[0]
        for _ in range(8):
            value = schemas.value([schemas.root])
            if schemas.accepts(schemas.root, value):
                typed += 1
                data, _ = codec.encode(codec.decode(*codec.encode(value), hint))
                assert json.loads(data) == value, json.dumps(schemas.root)
    assert typed > 150
