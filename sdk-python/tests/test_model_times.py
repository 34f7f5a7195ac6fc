"""Times of pydantic models that do not travel as RFC 3339 text."""

from datetime import UTC, date, datetime, time, timedelta
from typing import Annotated, Any

import pydantic
import pytest

from cronoq import JsonCodec, MsgpackCodec, PayloadError
from cronoq._codec.schemas import schema_of
from cronoq.app._arguments import Arguments

needs_units = pytest.mark.skipif(
    "ser_json_temporal" not in pydantic.ConfigDict.__annotations__, reason="needs pydantic 2.12"
)


def _model(hint: Any, **config: Any) -> Any:
    return pydantic.create_model("Stay", __config__=pydantic.ConfigDict(**config), at=(hint, ...))


def _form(model: Any, *, is_result: bool) -> tuple[str | None, str | None]:
    schema = schema_of(model, is_result=is_result)
    assert schema is not None
    field = schema["properties"]["at"]
    return field.get("type"), field.get("format")


@pytest.mark.parametrize("is_result", [False, True])
def test_a_naive_time_is_declared_as_a_string(is_result):
    """A generated instant can be neither written nor read without a zone."""
    assert _form(_model(pydantic.NaiveDatetime), is_result=is_result) == ("string", None)
    for hint in (datetime, pydantic.AwareDatetime):
        assert _form(_model(hint), is_result=is_result) == ("string", "date-time")


@needs_units
@pytest.mark.parametrize("hint", [datetime, date, time, timedelta])
def test_a_time_written_as_a_number_is_not_declared_as_text(hint):
    """The model still reads text."""
    model = _model(hint, ser_json_temporal="seconds")
    assert _form(model, is_result=True) == (None, None)
    assert _form(model, is_result=False)[0] == "string"
    written, _ = _form(_model(hint, ser_json_timedelta="float"), is_result=True)
    assert written == (None if hint is timedelta else "string")


@needs_units
@pytest.mark.parametrize("codec", [JsonCodec, MsgpackCodec])
@pytest.mark.parametrize(
    "value", [timedelta(seconds=90), datetime(1970, 2, 1, tzinfo=UTC), date(1969, 9, 1), time(0, 1)]
)
def test_milliseconds_read_as_seconds_are_refused(codec, value):
    """Pydantic reads its own 90 seconds as 25 hours."""
    model = _model(type(value), ser_json_temporal="milliseconds")
    payload, marked = codec().encode({"a": [model(at=value)]})
    wanted = dict[str, list[model]]
    for strict, content_type in ((False, marked), (True, codec.content_type)):
        with pytest.raises(PayloadError, match="as seconds"):
            codec(strict=strict).decode(payload, content_type, wanted)
    assert codec().decode(payload, codec.content_type, wanted)  # Its sender may mean seconds.


@needs_units
@pytest.mark.parametrize(
    ("value", "unit"),
    [
        (datetime(2026, 2, 1, tzinfo=UTC), "milliseconds"),
        (timedelta(0), "milliseconds"),
        (timedelta(seconds=90), "seconds"),
    ],
)
def test_numbers_read_in_their_own_unit_are_accepted(value, unit):
    """Also by a strict reader."""
    model, codec = _model(type(value), ser_json_temporal=unit), JsonCodec(strict=True)
    assert codec.decode(*codec.encode(model(at=value)), model).at == value


@needs_units
def test_a_number_that_only_equals_a_times_seconds_is_accepted():
    """It belongs to another field, or to a field that reads the unit that it writes."""
    now, second = datetime(2026, 2, 1, tzinfo=UTC), timedelta(seconds=1)
    inner, codec = _model(timedelta, ser_json_temporal="seconds"), JsonCodec(strict=True)
    from_ms = pydantic.BeforeValidator(lambda ms: timedelta(milliseconds=ms))
    for hint, value in (
        (tuple[datetime, float], (now, now.timestamp())),
        (inner, inner(at=second)),
        (Annotated[timedelta, pydantic.PlainSerializer(lambda at: at.total_seconds())], second),
        (list[Annotated[timedelta, from_ms]], [1000, 1_000_000]),
    ):
        sent = _model(hint, ser_json_temporal="milliseconds")(at=value)
        assert codec.decode(*codec.encode(sent), type(sent)) == sent


@needs_units
def test_an_app_sends_milliseconds_that_only_python_would_misread():
    """The check before a submit passes them, since the worker may be in another language."""
    model, codec = _model(timedelta, ser_json_temporal="milliseconds"), JsonCodec()

    def book(stay): ...

    book.__annotations__ = {"stay": model}
    arguments, values = Arguments(book, "book"), {"stay": model(at=timedelta(seconds=90))}
    payload, content_type = arguments.encode(values, codec, check=True)
    assert payload == b'{"stay":{"at":90000.0}}'
    with pytest.raises(PayloadError, match="as seconds"):
        arguments.decode(payload, content_type, codec)
