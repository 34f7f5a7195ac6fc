"""A pydantic `Json` field reads text, but is written as the parsed value."""

import json
from decimal import Decimal
from typing import Annotated, Any

import pytest
from pydantic import Json, PlainSerializer, create_model

from cronoq import JsonCodec, MsgpackCodec, PayloadError

pytestmark = pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()])


@pytest.mark.parametrize(
    ("hint", "given", "written"),
    [
        (Json, '"12"', "12"),
        (Json[Any] | None, '"null"', "null"),
        (dict[str, list[Json]], {"a": ['"true"']}, {"a": ["true"]}),
    ],
)
def test_a_string_is_not_parsed_twice(codec, hint, given, written):
    """The string "12" would become a number. Other readers and writers are not affected."""
    model = create_model("Meter", serial=(hint, ...))
    sent = model(serial=given)
    with pytest.raises(PayloadError, match=r"json\.dumps"):
        codec.decode(*codec.encode(sent), model)
    assert codec.decode(*codec.encode(sent), Any) == {"serial": written}
    assert codec.decode(*codec.encode({"serial": given}), model) == sent


@pytest.mark.parametrize(
    ("hint", "given"),
    [
        (Annotated[Json[Any], PlainSerializer(lambda value: json.dumps(value, indent=1))], '"12"'),
        (Json[Any] | None, None),
        (Json[Any] | str, "abc"),
        (Json[list[int]] | str, "12"),
        (Json[Decimal], "1.5"),
    ],
)
def test_a_value_that_is_read_back_is_not_refused(codec, hint, given):
    """Nor is a plain string beside it."""
    model = create_model("Meter", serial=(hint, ...), site=(str, "7"))
    sent = model(serial=given)
    assert codec.decode(*codec.encode(sent), model) == sent
