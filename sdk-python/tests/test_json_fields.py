"""A pydantic `Json` field reads text, but is written as the parsed value."""

import json
import warnings
from decimal import Decimal
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator, BeforeValidator, Field, Json, PlainSerializer, create_model

from cronoq import JsonCodec, MsgpackCodec, PayloadError

pytestmark = pytest.mark.parametrize("codec", [JsonCodec(strict=True), MsgpackCodec(strict=True)])


@pytest.mark.parametrize(
    ("hint", "given", "written"),
    [
        (Json, '"12"', "12"),
        (Annotated[Json[Any], Field(serialization_alias="no")], '"12"', "12"),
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
        (Annotated[Json[Any], PlainSerializer(json.dumps, when_used="json")], '"12"'),
        (Annotated[Json[Any], BeforeValidator(json.dumps)], "12"),
        (Annotated[Json[Any], AfterValidator(json.dumps)], "[1,2]"),
        (Json[str] | str, "12"),
        (Json[Any] | None, None),
        (Json[Any] | str, "abc"),
        (Json[list[int]] | str, "12"),
        (Json[Decimal], "1.5"),
        (Json[Decimal], '"1.10"'),
    ],
)
def test_a_value_that_is_read_back_is_not_refused(codec, hint, given):
    """Nor is a plain string beside it."""
    model = create_model("Meter", serial=(hint, ...), site=(str, "7"))
    sent = model(serial=given)
    assert codec.decode(*codec.encode(sent), model) == sent


def test_text_that_was_never_parsed_is_left_to_the_reader(codec):
    """A string cannot be the parsed value of a field that holds a list."""
    model = create_model("Meter", serial=(Json[list[int]], ...))
    sent = model.model_construct(serial="[1]")
    with warnings.catch_warnings(action="ignore"):
        assert codec.decode(*codec.encode(sent), model) == model(serial="[1]")


def test_assigned_text_is_still_read_unless_strict(codec, caplog):
    """A program for 0.5.1 may put the text back before it sends the model."""
    lenient = type(codec)()
    model = create_model(f"MeterOf{type(codec).__name__}", serial=(Json[Any], ...))
    sent = model(serial="[1]")
    sent.serial = "[1]"
    assert lenient.decode(*lenient.encode(sent), model).serial == [1]
    assert "json.dumps" in caplog.text
