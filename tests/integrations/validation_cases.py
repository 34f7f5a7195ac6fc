"""Agents whose values change when they are validated again; `test_libraries.py` runs this."""

# ruff: noqa: D101, D102, D103

import asyncio
import dataclasses
import itertools
import json
from collections.abc import Iterable
from datetime import date
from typing import Annotated, Any
from uuid import UUID, uuid4

import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    Field,
    PrivateAttr,
    RootModel,
    SecretStr,
    TypeAdapter,
    create_model,
    field_serializer,
    model_validator,
)
from pydantic_ai import Agent, Tool
from pydantic_ai.capabilities import Hooks
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from cronoq import Attempt, TaskStatus
from cronoq.pydantic_ai import CronoqDurability, _validated
from cronoq.testing import run_task


def agent_calling(tool, args, *capabilities, on_pending=None, **options):
    def respond(messages, _):
        return ModelResponse([ToolCallPart(tool, args) if len(messages) == 1 else TextPart("done")])

    durability = CronoqDurability(event_stream_handler=None, strict=True, on_pending=on_pending)
    capabilities = [*capabilities, durability]
    return Agent(FunctionModel(respond), name="a", capabilities=capabilities, **options)


def outputs_of(agent, **options):
    """The run's output in each attempt that reaches it."""
    outputs = []

    async def handler(task: Attempt) -> None:
        outputs.append((await agent.run("q")).output)
        await task.sleep("replay", 1)

    result = asyncio.run(run_task(handler, **options))
    assert result.status is TaskStatus.SUCCEEDED, result.message
    assert len(outputs) > 1
    return outputs


class Renamed(BaseModel):
    city: str = Field(serialization_alias="City")


class Reasoned(BaseModel):
    city: str
    why: str = Field(exclude=True)


class Scored(BaseModel):
    city: str
    _score: int = PrivateAttr(0)


class Dated(BaseModel):
    city: str
    when: date = date(2020, 1, 2)
    extra: dict[str, Any] = {"at": date(2020, 1, 3)}

    @field_serializer("when")
    def local(self, when):
        return f"{when:%d.%m.%Y}"


@pytest.mark.parametrize("kind", [Renamed, Reasoned, Scored, Dated])
def test_a_validator_may_change_a_model_that_does_not_survive_its_own_json(kind):
    agent = agent_calling("final_result", {"city": "x", "why": "w"}, output_type=kind)
    expected = kind(city="X", why="w")

    @agent.output_validator
    def shout(output):
        output.city = output.city.upper()
        if kind is Scored:
            output._score = expected._score = 3
        return output

    assert all(output == expected for output in outputs_of(agent))


@pytest.mark.parametrize("note", [(str, Field(exclude=True)), (SecretStr, ...)])
def test_an_output_that_is_parsed_again_keeps_its_drawn_defaults(note):
    ticket = create_model("Ticket", note=note, id=(UUID, Field(default_factory=uuid4)))
    args = {"response": [{"note": "n"}] * 2}
    first, *others = outputs_of(agent_calling("final_result", args, output_type=list[ticket]))
    assert all(output == first for output in others)


class Refund(BaseModel, frozen=True):
    order: int
    id: UUID = Field(default_factory=uuid4)


@dataclasses.dataclass
class Parcel:
    order: int
    id: UUID = dataclasses.field(default_factory=uuid4)


def approve(function, args, answer, *capabilities):
    """Returns the arguments that were announced."""
    announced = []
    tools = [Tool(function, name="t", requires_approval=True)]
    agent = agent_calling("t", args, *capabilities, tools=tools, on_pending=announced.append)
    outputs_of(agent, signals={"a/1/t/approval": answer})
    return announced[0].args


def test_an_approved_call_gets_the_drawn_defaults_that_were_announced():
    got = []

    def tool(
        refund: Refund,
        parcels: list[Parcel],
        key: Annotated[UUID, Field(default_factory=uuid4, alias="Key")],
        **_: int,
    ):
        got.append([str(one) for one in (refund.id, parcels[0].id, key)])

    args = approve(tool, {"refund": {"order": 7}, "parcels": [{"order": "8"}], "x": 1}, True)
    assert got == [[args["refund"]["id"], args["parcels"][0]["id"], args["key"]]]


def test_a_hook_after_validation_still_decides_anew():
    got = []

    def tool(refund: Refund, token: str = ""):
        got.append((str(refund.id), token))

    def sign(ctx, *, args, **_):
        return args | {"token": f"{args['token']}{ctx.tool_call_approved}"}

    args = approve(tool, {"refund": {"order": 7}}, True, Hooks(after_tool_validate=sign))
    assert got == [(args["refund"]["id"], "True")]


class Payment(BaseModel):
    amount: int
    currency: str = Field("USD", serialization_alias="Currency")
    account: str = Field("default", exclude=True)


SENT = {"amount": 100, "currency": "JPY", "account": "other"}


@pytest.mark.parametrize(
    ("edited", "expected"),
    [
        ({"payment": {"amount": 100, "Currency": "JPY"}}, SENT),
        (
            {"payment": {"amount": 100, "Currency": "EUR", "account": "other"}},
            SENT | {"currency": "EUR"},
        ),
        ({"amount": 5, "currency": "JPY", "account": "a"}, SENT | {"amount": 5, "account": "a"}),
    ],
)
def test_an_approver_edits_the_arguments_as_they_were_announced(edited, expected):
    got = []

    def tool(payment: Payment):
        got.append(payment)

    approve(tool, SENT, {"approved": True, "args": edited})
    assert got == [Payment(**expected)]


class Line(BaseModel, frozen=True):
    amount: int = Field(100, validation_alias="amt")


@dataclasses.dataclass
class Box:
    line: Line


@pytest.mark.parametrize(
    ("kind", "holding"),
    [
        (RootModel[list[Line]], lambda line: [line]),
        (RootModel[dict[str, Line]], lambda line: {"a": line}),
        (RootModel[Line], lambda line: line),
        (list[RootModel[Line]], lambda line: [line]),
        (frozenset[Line], lambda line: [line]),
        (dict[int, Line], lambda line: {"1": line}),
        (list[Box], lambda line: [{"line": line}]),
    ],
)
def test_an_edit_reaches_a_renamed_field_in_any_container(kind, holding):
    got = []

    def tool(lines: kind):
        got.append(lines)

    edit = {"approved": True, "args": {"lines": holding({"amount": 5})}}
    approve(tool, {"lines": holding({"amt": 50})}, edit)
    assert got == [TypeAdapter(kind).validate_python(holding({"amt": 5}))]


class Fee(BaseModel):
    kind: str
    amount: int = 100


def test_an_edit_may_move_and_add_items():
    got = []

    def tool(lines: list[Fee | Line], added: list[Line]):
        got.extend(lines + added)

    sent = {"lines": [{"amt": 1}, {"kind": "a"}], "added": []}
    lines = [{"kind": "a", "amount": 5}, {"amount": 6}]
    edited = {"lines": lines, "added": [{"amt": 7}, {"amount": 100}]}
    approve(tool, sent, {"approved": True, "args": edited})
    assert [one.amount for one in got] == [5, 6, 7, 100]


@pytest.mark.parametrize(
    ("kind", "sent", "edited"),
    [
        (list[Line], [], [{"amount": 5}]),
        (dict[str, Box], {}, {"a": {"line": {"amount": 5}}}),
        (Line | None, None, {"amount": 5}),
    ],
)
def test_an_added_object_that_loses_a_value_is_doubted(kind, sent, edited):
    def tool(lines: kind):
        pytest.fail(f"it has run with {lines}")

    with pytest.raises(AssertionError, match=r"Line\.amount gets its default"):
        approve(tool, {"lines": sent}, {"approved": True, "args": {"lines": edited}})


def test_an_edit_that_loses_an_excluded_field_is_doubted():
    def tool(payments: list[Payment]):
        pytest.fail(f"it has run with {payments}")

    edited = {"payments": [{"amount": 9, "Currency": "JPY"}]}
    with pytest.raises(AssertionError, match="excluded field 'account'"):
        approve(tool, {"payments": [SENT]}, {"approved": True, "args": edited})


def test_an_edit_that_has_a_secrets_mask_is_doubted():
    def tool(user: str, password: SecretStr):
        pytest.fail(f"it has run with {user} and {password}")

    edited = {"user": "b", "password": str(SecretStr("p"))}
    with pytest.raises(AssertionError, match="secret's mask"):
        approve(tool, {"user": "a", "password": "p"}, {"approved": True, "args": edited})


def test_a_value_from_a_hook_before_validation_is_no_default():
    got = []

    def tool(order: int, dry_run: bool = False):
        got.append((order, dry_run))

    def guard(ctx, *, args, **_):
        return args | {"dry_run": not ctx.tool_call_approved}

    approve(tool, {"order": 7}, True, Hooks(before_tool_validate=guard))
    assert got == [(7, False)]


class PrivateUpload(Refund):
    _path: str = PrivateAttr(default_factory=str)


class CheckedUpload(Refund):
    @model_validator(mode="after")
    def check(self):
        return self


@pytest.mark.parametrize("kind", [PrivateUpload, CheckedUpload])
def test_a_default_that_other_values_may_depend_on_is_doubted(kind):
    def tool(upload: kind):
        pytest.fail(f"it has run with {upload}")

    with pytest.raises(AssertionError, match=r"Upload\.id gets another default"):
        approve(tool, {"order": 7}, True)


def test_a_masked_default_and_a_validators_result_come_from_the_new_validation():
    got, draws = [], itertools.count()

    class Login(BaseModel):
        limit: Annotated[int, AfterValidator(lambda _: next(draws))]
        token: str = Field(default_factory=lambda: f"secret-{next(draws)}")

        @field_serializer("token")
        def masked(self, _):
            return "***"

    def tool(login: Login):
        got.append(login)

    announced = approve(tool, {"limit": 5}, True)["login"]
    assert got[0].limit > announced["limit"]
    assert got[0].token == f"secret-{got[0].limit + 1}"


def test_arguments_are_neither_consumed_nor_compared():
    got = []

    class Vector(list):
        def __eq__(self, _):
            raise ValueError("ambiguous")

    class Batch(BaseModel):
        items: Iterable[int]

    class Job(BaseModel):
        batch: Batch = Field(alias="Batch")

    def tool(job: Job, vector: Annotated[list[int], AfterValidator(Vector)]):
        got.append([*job.batch.items, *vector])

    args = {"job": {"Batch": {"items": [1, 2]}}, "vector": [3]}
    outputs_of(agent_calling("tool", args, tools=[tool]))
    assert got == [[1, 2, 3]]


def test_a_record_has_no_input_or_excluded_field_and_outlasts_a_deploy():
    before = create_model("Login", __base__=Refund, key=(str, Field("secret", exclude=True)))
    after = create_model("Login", __base__=Refund, region=(str, "eu"))
    first = before(order=7)
    record = _validated.dump(_validated.drawn(first))
    assert list(record) == ["id"]
    restored = _validated.restore(after(order=7), json.loads(json.dumps(record)))
    assert restored == after(order=7, id=first.id)
