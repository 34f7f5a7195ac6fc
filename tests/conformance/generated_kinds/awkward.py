"""Kinds whose names, descriptions and schemas are hard on a generator; the output must compile."""

from typing import Any

TEXT = (
    '"Ends" a comment */ or a docstring """, has a \\N backslash, ``quotes\'\' and \u202e, '
    "+build x, @deprecated, <b>, [link] and\n```\na fence\n```\n- an item\n    indented, with "
    + "a-very-long-word-" * 8
    + ' and - 1. > a quote"'
)
STRING = {"type": "string"}
TIME = {"type": "string", "format": "date-time"}
BYTES = {"type": "string", "contentEncoding": "base64"}
NULL = {"type": "null"}
KEYS = [
    "type", "class", "self", "Self", "fn", "func", "new", "str", "bytes", "datetime", "msgspec",
    "list", "l", "userId", "user_id", "UserID", "1st", "-", "a.b", "größe", "constructor", "名前",
    "$ref", "_",
]  # fmt: skip


def record(title: str | None = None, /, **properties: Any) -> dict[str, Any]:
    """An object that requires every second property."""
    named = {"title": title} if title else {}
    return {**named, "type": "object", "properties": properties, "required": [*properties][::2]}


def ref(name: str) -> dict[str, str]:
    """A reference to a definition."""
    return {"$ref": f"#/$defs/{name}"}


def tagged(tag: str, **properties: Any) -> dict[str, Any]:
    """A member of a tagged union."""
    return record(op={"const": tag}, **properties)


NAMES = {
    **record("Option", **dict.fromkeys(KEYS, STRING), when=TIME, raw=BYTES),
    "description": TEXT,
}
VALUES = record(
    "Date",
    text={"enum": ["", "a", "A", "self", "1", 'say "hi"', "\\", "\n", "é"], "description": TEXT},
    level={"enum": [-1, 0, 1, None]},
    many={"enum": [f"value-number-{n}" for n in range(12)]},
    mixed={"enum": ["a", 1]},
    limit={"type": ["integer", "null"], "default": 10, "description": 'In "units"'},
    nothing=NULL,
    anything=True,
    never=False,
    wide={"type": "integer", "format": "uint128"},
    octets={"type": "array", "items": {"type": "integer", "format": "uint8"}, "maxItems": 4},
    either={"type": ["string", "number", "integer", "null"]},
    single={"type": "array", "prefixItems": [STRING]},
    matrix={"type": "array", "items": {"type": "array", "items": {"type": ["integer", "null"]}}},
    alike={"anyOf": [record(a=STRING), record(a=STRING, b=STRING)]},
    merged={"allOf": [record(a=STRING), record(b=TIME)]},
    empty={"type": "object", "additionalProperties": False},
    open={"type": "object"},
    loose={**record(a=STRING), "additionalProperties": True},
    comma=record(**{'a,"b"': STRING, "": STRING}),
    proto=record(__proto__=STRING),
    elsewhere={"$ref": "other.json"},
    **{"a_name_that_is_long_" * 6: record(inner={"enum": ["x" * 90]})},
)
RECURSIVE = {
    **record(expression=ref("Expression"), next={"$ref": "#"}, json=ref("Json"), one=ref("Any")),
    "$defs": {
        "Expression": {"oneOf": [tagged("not", of=ref("Expression")), tagged("self", n=STRING)]},
        "Json": {"anyOf": [STRING, {"type": "array", "items": ref("Json")}]},
        "Any": record(other=ref("Kind")),
        "Kind": record(other=ref("Any")),
    },
}
PARCEL = {
    **record(to={"type": "array", "items": ref("Place")}),
    "$defs": {
        "Place": {
            "oneOf": [
                tagged("locker", next=ref("Place"), pin=BYTES, more=record(key=BYTES)),
                tagged("door", next=ref("Place"), floor=NULL, more=record(name=STRING)),
            ]
        }
    },
}


def kind(name: str, payload: Any = None, result: Any = None, pool: str = "shop") -> dict[str, Any]:
    """An entry of an export."""
    schemas = {"payload_schema": payload, "result_schema": result}
    return {"pool": pool, "name": name, "description": TEXT if result else "", **schemas}


KINDS = [
    kind("names", NAMES, VALUES),
    kind("recursive", RECURSIVE, RECURSIVE),
    kind("limited", {"properties": {"limit": {"type": ["integer", "null"]}, "raw": {}}}),
    kind("ranked", record(rank={"enum": [-(2**63), -1, 0, 2**53 + 1]})),
    kind("sorted", record(by={"anyOf": [{"enum": ["error", "ok"]}, {"type": "object"}]})),
    kind("parcel", PARCEL, {"anyOf": [BYTES, {"type": "integer"}]}),
    kind("delete", NULL, NULL),
    kind("delete", record("Option", other=STRING), pool='staging "2"'),
    kind("send-mail", STRING, {"type": "array", "items": TIME}),
    kind("send_mail", {"type": "array", "items": STRING}, {"anyOf": [BYTES, NULL]}),
    *(kind(name) for name in ("self", "class", "z", "2fa", "string", "*/", '"\\\n', "long." * 20)),
]
