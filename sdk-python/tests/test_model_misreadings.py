"""Types with pydantic models that do not read back what they write."""

from collections.abc import Iterable
from typing import Annotated, Any, Literal, TypeVar

import pydantic
import pytest
from typing_extensions import TypedDict

from cronoq import App, JsonCodec, MsgpackCodec, PayloadError
from cronoq._codec.records import rival_records
from cronoq._codec.schemas import schema_of
from cronoq.testing import run_handler


class Photo(pydantic.BaseModel):
    """Has no bytes of its own."""

    title: str = ""


class Book(pydantic.BaseModel, serialize_by_alias=True):
    """Writes a key that it does not read."""

    page_count: int = pydantic.Field(24, serialization_alias="pageCount")


@pytest.mark.parametrize("hint", [tuple[Photo, bytes], list[Photo | bytes]])
def test_bytes_beside_a_model_are_not_misread_silently(hint: Any) -> None:
    """Pydantic reads the whole type, and so takes the letters of base64 for the bytes."""
    codec = JsonCodec(strict=True)
    sent = codec.encode((Photo(), b"\xff\xd8"))
    with pytest.raises(PayloadError, match="Base64Bytes"):
        codec.decode(*sent, hint)
    assert codec.decode(*sent, tuple[Photo, pydantic.Base64Bytes])[1] == b"\xff\xd8"


@pytest.mark.parametrize("codec", [JsonCodec, MsgpackCodec])
def test_an_unread_alias_is_not_dropped_silently(codec: Any) -> None:
    """The default replaces the value, unless the payload also has a key that the model reads."""
    sent = codec().encode([Book(page_count=80)])
    assert codec().decode(*sent, list[Book]) == [Book()]
    with pytest.raises(PayloadError, match="pageCount"):
        codec(strict=True).decode(*sent, list[Book])
    for plain in ({}, {"page_count": 80, "pageCount": 80}):
        assert codec(strict=True).decode(*codec().encode(plain), Book) == Book(**plain)


def test_a_result_is_declared_under_its_written_keys() -> None:
    """Generated callers would otherwise drop the field."""
    for is_result, key in ((True, "pageCount"), (False, "page_count")):
        schema = schema_of(Book, is_result=is_result)
        assert schema is not None
        assert list(schema["properties"]) == [key]


class Scan(TypedDict):
    """Becomes a shared definition where it is used twice."""

    data: bytes


class Sheet(pydantic.BaseModel):
    """Has its bytes only in a shared definition."""

    front: Scan
    back: Scan


class TextSheet(Sheet, val_json_bytes="utf8"):
    """Wants the letters."""


def test_shared_bytes_follow_the_model_that_uses_them() -> None:
    """Their definition lies outside the model's schema."""
    codec, sheet = JsonCodec(strict=True), {"front": {"data": b"x"}, "back": {"data": b"y"}}
    with pytest.raises(PayloadError, match=r"Sheet\.data"):
        codec.decode(*codec.encode(sheet), Sheet)
    assert codec.decode(*codec.encode([sheet]), list[TextSheet])[0].front == {"data": b"eA=="}


class Margins(TypedDict, total=False):
    """Takes `serialize_by_alias` from its model."""

    top_mm: Annotated[int, pydantic.Field(serialization_alias="topMm")]


@pydantic.dataclasses.dataclass(config=pydantic.ConfigDict(serialize_by_alias=True))
class Spine:
    """Writes a key that it does not read."""

    width_mm: int = pydantic.Field(5, serialization_alias="widthMm")


class Layout(pydantic.BaseModel, serialize_by_alias=True):
    """Reads its own alias through a path."""

    margins: Margins | None = None
    spine: Spine | None = None
    dpi: int = pydantic.Field(
        72, serialization_alias="DPI", validation_alias=pydantic.AliasPath("DPI")
    )


@pytest.mark.parametrize(
    ("fields", "key"),
    [({"margins": {"top_mm": 9}}, "topMm"), ({"spine": {"width_mm": 9}}, "widthMm")],
)
def test_aliases_count_in_the_records_of_a_model(fields: Any, key: str) -> None:
    """They are reported and declared like the model's own."""
    codec = JsonCodec(strict=True)
    with pytest.raises(PayloadError, match=key):
        codec.decode(*codec.encode(Layout(**fields)), Layout)
    assert codec.decode(*codec.encode(fields), Layout) == Layout(**fields)
    assert key in str(schema_of(Layout, is_result=True))


def test_an_alias_that_a_path_reads_is_accepted() -> None:
    """Another item may leave the field to its default."""
    codec = JsonCodec(strict=True)
    read = codec.decode(*codec.encode([{"DPI": 300}, {}]), list[Layout])
    assert [layout.dpi for layout in read] == [300, 72]


class Confirm(pydantic.BaseModel):
    """Its fields also fit `Decline`."""

    visit: int
    version: Literal[1] = 1


class Decline(pydantic.BaseModel):
    """The first member of the union."""

    visit: int
    version: Literal[1] = 1
    reason: str = ""


class Attend(Confirm):
    """A subclass of a member."""

    guests: Iterable[str]


class Replies(pydantic.BaseModel):
    """Has the union at some depth."""

    each: list[Decline] | list[Confirm]


@pytest.mark.parametrize("strict", [False, True])
async def test_a_model_that_would_arrive_as_another_member_is_reported(strict, caplog):
    """As an argument and as a result."""
    app = App(strict_payloads=strict)

    @app.task
    def answer(replies: Replies) -> Decline | Confirm:
        return Confirm(visit=len(replies.each))

    spec = answer.spec(Replies(each=[Decline(visit=1)]))
    assert not caplog.text
    outcome = await run_handler(answer, spec)
    assert "Confirm would be read as Decline" in (outcome.failure if strict else caplog.text)
    if strict:
        with pytest.raises(PayloadError, match="replies: Confirm would be read as Decline"):
            answer.spec(Replies(each=[pydantic.create_model("Derived", __base__=Confirm)(visit=2)]))


async def test_the_check_of_a_result_uses_up_no_iterator():
    """The worker encodes the result afterwards."""

    @App().task
    def answer() -> Decline | Attend:
        return Attend(visit=1, guests=["Ann"])

    assert (await run_handler(answer, answer.spec())).value(dict)["guests"] == ["Ann"]


def test_only_members_that_can_be_confused_cost_a_check():
    """An alias can make them so."""
    renamed = pydantic.create_model("Renamed", id=(int, pydantic.Field(validation_alias="visit")))
    assert not rival_records(
        Confirm | list[Confirm] | pydantic.create_model("Other", id=(int, ...))
    )
    assert rival_records(renamed | Confirm) == {renamed, Confirm}


Reply = TypeVar("Reply", bound=Confirm)


async def test_a_task_takes_a_bound_type_and_leaves_a_marker_to_its_decorator():
    """A later argument still arrives."""

    @App(send_defaults=True).task
    @pydantic.validate_call
    def answer(reply: Reply, seats: int = pydantic.Field(default=5), row: int = 0) -> list[int]:
        return [reply.visit, seats, row]

    outcome = await run_handler(answer, answer.spec(Confirm(visit=1), row=2))
    assert outcome.value() == [1, 5, 2]


async def test_an_argument_may_be_named_self():
    """As in the links of a JSON API."""

    @App().task
    def follow(**links: str) -> str:
        return links["self"]

    assert (await run_handler(follow, follow.spec(self="/1"))).value() == "/1"
