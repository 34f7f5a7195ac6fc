"""The digits and offsets that a time loses on its way."""

import dataclasses
from datetime import UTC, datetime, time, timedelta, timezone
from typing import Any, Literal, NamedTuple

import msgspec
import pydantic
import pytest

from cronoq import JsonCodec, MsgpackCodec, PayloadError
from cronoq._codec import times

EAST = datetime(2020, 1, 1, tzinfo=timezone(timedelta(hours=2)))


@dataclasses.dataclass
class Event:
    """A recursive type."""

    at: datetime
    cause: "Event | None" = None


class Row(NamedTuple):
    """Travels as a list."""

    at: datetime


class Model(pydantic.BaseModel):
    """Writes its time as text in both codecs."""

    at: pydantic.AwareDatetime


class Open(pydantic.BaseModel, extra="allow"):
    """Declares no field."""


@pytest.fixture(autouse=True)
def _forget_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(times, "_warned", set())


@pytest.mark.parametrize("codec", [JsonCodec(strict=True), MsgpackCodec()], ids=["json", "pack"])
@pytest.mark.parametrize(
    ("wanted", "sent", "warnings"),
    [
        (Event, {"at": "2020-01-01T00:00:00.123456789Z"}, 1),
        (Model, {"at": "2020-01-01T00:00:00.123456001+02:00"}, 1),
        (Row, ["2020-01-01T00:00:00.1234567Z"], 1),
        (time, "00:00:00.1234567", 1),
        (timedelta, "PT0.0000001S", 1),
        (Event, {"at": "2020-01-01T00:00:00.123456000Z", "size": 12.123456789}, 0),
        (str, "2020-01-01T00:00:00.123456789Z", 0),
        (Any, "2020-01-01T00:00:00.123456789Z", 0),
    ],
)
def test_lost_digits_of_a_text_warn_once(codec, wanted, sent, warnings, caplog) -> None:
    """Even a strict codec reads them, since Go's and Rust's "now" has nanoseconds."""
    for _ in range(2):
        codec.decode(*codec.encode(sent), wanted)
    assert caplog.text.count("microsecond") == warnings


@pytest.mark.parametrize("wanted", [Event, Model, dict[str, str], Any, object, dict, Open])
@pytest.mark.parametrize(("shift", "size"), [(34, 8), (64, 12)])
def test_lost_digits_of_a_timestamp_warn_once(wanted, shift, size, caplog) -> None:
    """Binary that only looks like a timestamp does not."""
    codec = MsgpackCodec()
    whole, finer = (msgspec.msgpack.Ext(-1, (ns << shift).to_bytes(size)) for ns in (1000, 1001))
    codec.decode(*codec.encode([msgspec.msgpack.encode(finer)]), list[bytes | Event])
    codec.decode(*codec.encode([msgspec.msgpack.encode(finer)]), Any)
    for stamp, warnings in ((whole, 0), (finer, 1), (finer, 1)):
        codec.decode(*codec.encode({"at": stamp}), wanted)
        assert caplog.text.count("microsecond") == warnings


@pytest.mark.parametrize(
    "value", [EAST, [Event(EAST.replace(microsecond=1))], {EAST.replace(year=1900): 1}]
)
def test_a_lost_offset_warns_once(value, caplog) -> None:
    """The payload stays a timestamp, which released readers expect."""
    codec = MsgpackCodec()
    JsonCodec().encode(value)
    codec.encode([EAST.astimezone(UTC), EAST.replace(tzinfo=None), Model(at=EAST)])
    assert not caplog.text
    for _ in range(2):
        assert codec.encode(value)[0] == msgspec.msgpack.encode(value)
    assert caplog.text.count("UTC offset") == 1


END_OF_JANUARY = datetime(2020, 1, 31, 23, 59, 59, 999999, tzinfo=UTC)


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "pack"])
def test_the_end_of_a_month_as_text_stays_in_it(codec) -> None:
    """Go and Rust write it as the next month minus a nanosecond. Strings keep their digits."""
    text = "2020-01-31T23:59:59.999999999Z"
    for wanted in (Event, Model):
        assert codec.decode(*codec.encode({"at": text}), wanted).at == END_OF_JANUARY
    read = codec.decode(*codec.encode([text, text, {text: 1}]), tuple[str, datetime, dict])
    assert read == (text, END_OF_JANUARY, {text: 1})


@pytest.mark.parametrize("ns", [999_999_499, 999_999_500, 999_999_999])
@pytest.mark.parametrize(("shift", "size"), [(34, 8), (64, 12)])
def test_the_end_of_a_month_as_a_timestamp_stays_in_it(ns, shift, size) -> None:
    """Binary that only looks like one is unchanged."""
    codec, seconds = MsgpackCodec(), int(END_OF_JANUARY.replace(microsecond=0).timestamp())
    stamp = msgspec.msgpack.Ext(-1, (ns << shift | seconds).to_bytes(size))
    sent = {"blob": msgspec.msgpack.encode(stamp), "at": stamp}
    for wanted in (Event, Model):
        assert codec.decode(*codec.encode(sent), wanted).at == END_OF_JANUARY
    for wanted in (Any, object, dict):
        assert codec.decode(*codec.encode(sent), wanted) == sent | {"at": END_OF_JANUARY}


def test_a_string_without_a_zone_keeps_its_seventh_digit() -> None:
    """As .NET writes the end of a day. A large integer beside it changes nothing."""
    codec, text = JsonCodec(), "2020-01-31T23:59:59.9999999"
    for number in (1, 2**70):
        read = codec.decode(*codec.encode([text, text + "Z", number]), tuple[str, datetime, int])
        assert read == (text, END_OF_JANUARY, number)


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "pack"])
@pytest.mark.parametrize(
    ("year", "offset_s"),
    [
        (1971, -2670),
        (1890, 10),
        *((2020, s) for s in (3208, 3610, 3590, 10, -10, 0.5, 86390, -86390)),
    ],
)
def test_an_offset_with_seconds_keeps_its_instant(codec, year, offset_s) -> None:
    """RFC 3339 has only hours and minutes."""
    at = datetime(year, 1, 1, tzinfo=timezone(timedelta(seconds=offset_s)))
    for sent in (Event(at), Model(at=at)):
        assert codec.decode(*codec.encode(sent), Event).at == at
    assert codec.decode(*codec.encode({at: [at]}), dict[datetime, list[datetime]]) == {at: [at]}
    keyed = pydantic.RootModel[dict[datetime, int]]({at: 1, EAST: 2})
    assert codec.decode(*codec.encode(keyed), type(keyed)) == keyed


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "pack"])
@pytest.mark.parametrize("end", ["99Z", "", "9"])
def test_any_number_of_ends_of_a_day_beside_strings(codec, end) -> None:
    """The last string has a fraction that could be taken for the number of a time."""
    clock = "23:59:59.9999999" + end
    text, other = "2020-01-31T" + clock, "23:59:59.9999994Z"
    at = END_OF_JANUARY.replace(tzinfo=UTC if "Z" in end else None)
    sent = codec.encode([[text, text, clock, other]] * 100)
    read = codec.decode(*sent, list[tuple[str, datetime, time, str]])
    assert read == [(text, at, at.timetz(), other)] * 100


def test_an_end_of_a_day_that_cannot_be_cut_is_refused() -> None:
    """The type rejects every other fraction in its string, which alone is no reason."""
    codec, text = JsonCodec(), "23:59:59.999999999"
    wanted = tuple[Literal["23:59:59.999999999"], time]
    assert codec.decode(*codec.encode([text, "01:00:00"]), wanted) == (text, time(1))
    with pytest.raises(PayloadError, match="next second"):
        codec.decode(*codec.encode([text, text]), wanted)


@dataclasses.dataclass(slots=True)
class Ring:
    """Refers to itself once it is read."""

    at: datetime
    notes: dict[str, str]
    owner: Any = None

    def __post_init__(self) -> None:
        self.owner = [self]


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "pack"])
def test_an_end_of_a_day_in_a_cyclic_value_stays_in_it(codec) -> None:
    """Its strings and keys keep their digits."""
    text = "2020-01-31T23:59:59.999999999Z"
    for notes in ({}, {text: text}):
        read = codec.decode(*codec.encode([{"at": text, "notes": notes}] * 2), list[Ring])
        assert [(ring.at, ring.notes) for ring in read] == [(END_OF_JANUARY, notes)] * 2


class Serialized(pydantic.BaseModel):
    """Has times that pass through its own code."""

    rows: dict[datetime, list[Model]]
    clock: datetime

    @pydantic.field_serializer("rows", mode="wrap")
    def _rows(self, value, write):
        return write(value)

    @pydantic.field_serializer("clock")
    def _clock(self, value):
        return value.isoformat()

    @pydantic.computed_field
    @property
    def at(self) -> datetime:
        """Is written, but not stored."""
        return self.clock


def test_serialized_and_computed_fields_keep_their_instant() -> None:
    """Text that a serializer has formatted itself is left alone."""
    at = datetime(2020, 1, 1, tzinfo=timezone(timedelta(seconds=3610)))
    codec, text = JsonCodec(), "2020-01-01T00:00:50+01:01"
    read = codec.decode(*codec.encode(Serialized(rows={at: [Model(at=at)]}, clock=at)), Any)
    assert read == {"rows": {text: [{"at": text}]}, "clock": at.isoformat(), "at": text}


def test_the_search_for_offsets_runs_no_other_code_of_a_model() -> None:
    """Properties may be slow or raise, and a deprecated field warns when it is read."""
    calls = []

    class Lazy:
        at = property(lambda _: calls.append("property"))

    class Order(pydantic.BaseModel):
        row: Any = pydantic.Field(deprecated=True)

        @pydantic.field_serializer("row")
        def _row(self, _):
            calls.append("serializer")
            return {"at": EAST}

        @pydantic.computed_field
        @property
        def due(self) -> datetime:
            calls.append("computed")
            return END_OF_JANUARY

    JsonCodec().encode(Order(row=Lazy()))
    assert calls == ["serializer", "computed"]


def test_stored_times_behind_a_serializer_keep_their_instant() -> None:
    """In a slot, a named tuple and an extra field."""

    class Holder(pydantic.BaseModel):
        rows: Any

        @pydantic.field_serializer("rows")
        def _rows(self, rows):
            return [{"at": row.at} for row in rows]

    codec, at = JsonCodec(), EAST.replace(tzinfo=timezone(timedelta(seconds=10)))
    sent = codec.encode(Holder(rows=[Ring(at, {}), Row(at), Open(at=at)]))
    assert codec.decode(*sent, dict[str, list[Event]]) == {"rows": [Event(at)] * 3}


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()], ids=["json", "pack"])
@pytest.mark.parametrize("offset_s", [3208, 3610, -2670, 10, -10])
@pytest.mark.parametrize("clock", [time.min, time.max], ids=str)
def test_a_time_without_a_date_stays_equal(codec, offset_s, clock) -> None:
    """Its clock moves with the offset, but not across midnight."""
    at = clock.replace(tzinfo=timezone(timedelta(seconds=offset_s)))
    for sent in ({at: [at]}, pydantic.RootModel[dict[time, list[time]]]({at: [at]})):
        assert codec.decode(*codec.encode(sent), dict[time, list[time]]) == {at: [at]}


def test_values_beside_a_moved_time_keep_their_messagepack() -> None:
    """Including those that JSON does not have."""
    others = [b"a", bytearray(1), memoryview(b"b"), msgspec.msgpack.Ext(1, b""), {(1, 2): EAST}]
    others += [EAST.timetz(), time(1), float("inf")]
    at = time(1, tzinfo=timezone(timedelta(seconds=10)))
    expected = msgspec.msgpack.encode(["01:00:50+00:01", others])
    assert MsgpackCodec().encode([at, others])[0] == expected
