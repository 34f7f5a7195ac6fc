"""ORM rows in payloads and in an agent's `deps`; `test_libraries.py` runs this."""

# ruff: noqa: D101, D103

import asyncio
import uuid
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Any
from unittest import mock

import pytest
import sqlalchemy
from pydantic import BaseModel, ConfigDict, computed_field
from pydantic_ai import Agent, RunContext
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from sqlalchemy import orm
from sqlmodel import Field, Session, SQLModel, create_engine

from cronoq import App, Attempt, JsonCodec, MsgpackCodec, PayloadError
from cronoq.pydantic_ai import CronoqDurability, _foreign, transient
from cronoq.testing import run_task
from cronoq.testing._simulated_task import SimulatedTask

transient(orm.InstanceState)


class Invoice(SQLModel, table=True):
    id: uuid.UUID = Field(default_factory=uuid.uuid4, primary_key=True)
    price: Decimal
    due: date
    status: str = "new"


class Address(BaseModel):
    city: str


class Letter(SQLModel, table=True):
    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
    id: int = Field(primary_key=True)
    to: Address = Field(sa_type=sqlalchemy.JSON)
    scan: bytes


class Parcel(BaseModel):
    invoices: list[Invoice]


class Base(orm.DeclarativeBase):
    pass


class Ticket(Base):
    __tablename__ = "ticket"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    status: orm.Mapped[str]


@pytest.fixture
def engine(tmp_path):
    made = create_engine(f"sqlite:///{tmp_path / 'shop.db'}")
    SQLModel.metadata.create_all(made)
    Base.metadata.create_all(made)
    yield made
    made.dispose()


def invoice():
    return Invoice(price=Decimal("9.50"), due=date(2027, 2, 1), status="open")


@pytest.mark.parametrize("codec", [JsonCodec(strict=True), MsgpackCodec(strict=True)])
def test_a_committed_row_arrives_whole_and_typed(codec, engine):
    with Session(engine) as session:
        session.add(sent := invoice())
        session.commit()
        _, got = codec.decode(*codec.encode(Parcel(invoices=[sent, sent])), Parcel).invoices
        assert got.model_dump() == sent.model_dump()
        assert (got.price * 2, got.status) == (19, "open")
        session.delete(sent)
        session.commit()
    with Session(engine) as session:
        session.add(got)
        session.commit()
        assert got.due == date(2027, 2, 1)


@pytest.mark.parametrize("payload", [b'{"price": "1", "due": "soon"}', b'{"price": "1"}'])
def test_only_a_strict_codec_refuses_a_row_that_does_not_fit(payload):
    assert JsonCodec().decode(payload, "", Invoice).price == Decimal(1)
    with pytest.raises(PayloadError, match=r"Invoice\.due"):
        JsonCodec(strict=True).decode(payload, "", Invoice)


def test_a_row_arrives_as_a_query_would_give_it():
    sent = Letter(id=1, to={"city": "Köln", "floor": 2}, scan=b"\xff\0")
    assert JsonCodec().decode(b'{"id": "5"}', "", Letter).id == 5
    got = JsonCodec().decode(*JsonCodec().encode(sent), Letter)
    assert (got.to, got.scan) == (sent.to, sent.scan)


def test_encoding_flushes_nothing_and_loads_no_deferred_column(engine):
    with Session(engine) as session:
        session.add(sent := invoice())
        session.commit()
        session.add(pending := invoice())
        JsonCodec(strict=True).encode(sent)
        assert pending in session.new
    with Session(engine) as session:
        row = session.get(Invoice, sent.id, options=[orm.load_only(Invoice.due)])
        assert b"price" not in JsonCodec().encode(row)[0]


def test_an_excluded_row_is_read_but_not_sent(engine):
    class Note(BaseModel):
        about: Invoice | None = Field(default=None, exclude=True)

    with Session(engine) as session:
        session.add(expired := invoice())
        session.commit()
    assert JsonCodec(strict=True).encode(Note(about=expired))[0] == b"{}"
    got = JsonCodec().decode(b'{"about": {"price": "1", "due": "2027-02-01"}}', "", Note)
    assert got.about.price == Decimal(1)


def test_an_expired_row_in_a_computed_field_is_loaded(engine):
    class Note(BaseModel):
        @computed_field
        def about(self) -> Invoice:
            return row

    with Session(engine) as session:
        session.add(row := invoice())
        session.commit()
        assert b"price" in JsonCodec().encode(Note())[0]


def test_a_union_of_rows_is_refused():
    app = App(strict_payloads=True)

    @app.task
    def file(row: Invoice | Letter) -> None:
        pass

    with pytest.raises(PayloadError, match="Invoice"):
        file.spec(Letter(id=1, to={"city": "Köln"}, scan=b""))


def test_a_row_that_cannot_be_loaded_is_refused(engine):
    with Session(engine) as session:
        session.add(sent := Letter(id=1, to={"city": "Köln"}, scan=b""))
        session.commit()
    with pytest.raises(PayloadError, match="refresh it first"):
        JsonCodec(strict=True).encode(sent)


def model_that_calls(*names):
    def respond(messages, _):
        told = [part for one in messages for part in one.parts if part.part_kind == "tool-return"]
        turn = len(told)
        if turn < len(names):
            return ModelResponse([ToolCallPart(names[turn], {})])
        return ModelResponse([TextPart(told[-1].model_response_str() or "done")])

    return FunctionModel(respond)


@dataclass
class Deps:
    __cronoq_transient__ = ("session",)
    session: orm.Session
    held: Any

    @property
    def row(self):
        """The only one."""
        return self.held[0] if isinstance(self.held, list) else self.held


async def commit(ctx: RunContext[Deps]) -> None:
    ctx.deps.session.commit()


async def read(ctx: RunContext[Deps]) -> str:
    return ctx.deps.row.status


async def assign(ctx: RunContext[Deps]) -> None:
    ctx.deps.row.status = "assigned"


async def flush(ctx: RunContext[Deps]) -> None:
    ctx.deps.row.status = "flushed"
    ctx.deps.session.flush()
    ctx.deps.session.refresh(ctx.deps.row)


async def reread(ctx: RunContext[Deps]) -> str:
    await close(ctx)
    return ctx.deps.row.status


async def close(ctx: RunContext[Deps]) -> None:
    ctx.deps.row.status = "closed"
    ctx.deps.session.commit()


@pytest.mark.parametrize("new", [invoice, lambda: Ticket(status="open")])
@pytest.mark.parametrize(
    ("calls", "seen", "stored"),
    [
        ("commit", "open", "open"),
        ("close", "open", "open"),
        ("commit read close", "open", "open"),
        ("commit assign", "assigned", "assigned"),
        ("commit flush", "flushed", "flushed"),
        ("assign commit read", "assigned", "open"),
        ("reread", "closed", "open"),
    ],
)
def test_a_replay_neither_blanks_a_row_nor_writes_what_was_only_read(
    new, calls, seen, stored, engine
):
    """Someone else reopens the row before the last replay."""
    with orm.Session(engine) as session:
        session.add(first := new())
        session.commit()
        key = first.id
    agent = Agent(
        model_that_calls(*calls.split()),
        name="a",
        tools=[commit, read, assign, flush, reread, close],
        capabilities=[CronoqDurability(event_stream_handler=None, strict=True)],
    )

    async def handler(task: Attempt) -> list[Any]:
        with orm.Session(engine) as session:
            row = session.get(type(first), key)
            await agent.run("go", deps=Deps(session, row))
            await task.step("reopen", reopen, session)
            found = row.status
            session.commit()
            return [found, row.status, row.id == key]

    async def reopen(session) -> None:
        session.rollback()
        session.execute(sqlalchemy.update(type(first)).values(status="open"))
        session.commit()

    run = asyncio.run(run_task(handler))
    assert not run.message
    assert run.value() == [seen, stored, True]


def in_savepoint(session, _row):
    with session.begin_nested():
        session.execute(RENAME)


def undone(session, _row):
    with session.begin_nested() as outer:
        in_savepoint(session, None)
        outer.rollback()


def with_autocommit(session, _row):
    session.rollback()
    session.connection(execution_options={"isolation_level": "AUTOCOMMIT"}).execute(RENAME)


def expression(session, row):
    row.status = Ticket.status + "!"
    session.flush()


RENAME = sqlalchemy.update(Ticket).values(status="renamed")
BULK = [{"id": 1, "status": "renamed"}]


def with_temporary_table(session, _):
    """Uses a table of its own for a calculation."""
    for statement in (
        "create temp table Scratch (id int)",
        'insert into "scratch"(id) select id from ticket',
        "drop table scratch",
    ):
        session.execute(sqlalchemy.text(statement))


WRITES = {
    "expression": expression,
    "update": lambda session, _: session.execute(RENAME),
    "text": lambda session, _: session.execute(sqlalchemy.text("/* all */ delete from ticket")),
    "returning": lambda session, _: session.execute(RENAME.returning(Ticket.id)).all(),
    "bulk": lambda session, _: session.bulk_update_mappings(Ticket, BULK),
    "add": lambda session, _: session.add(Ticket(status="new")),
    "flushed add": lambda session, _: (session.add(Ticket(status="new")), session.flush()),
    "delete": lambda session, row: session.delete(row),
    "other row": lambda session, _: setattr(session.get(Ticket, 2), "status", "closed"),
    "savepoint": in_savepoint,
}
HARMLESS = {
    "committed": lambda session, _: (session.execute(RENAME), session.commit()),
    "rolled back": lambda session, _: (session.execute(RENAME), session.rollback()),
    "undone": undone,
    "temporary table": with_temporary_table,
    "no row": lambda session, _: session.execute(RENAME.where(Ticket.id == 99)),
    "autocommit": with_autocommit,
    "read": lambda session, _: session.get(Ticket, 2),  # It flushes the handler's own row.
}


def run_writer(engine, write, *, strict=False, calls=("change",), commits="at the end"):
    """The model fails once after the tool `change`, or the task sleeps after the run."""
    with orm.Session(engine) as session:
        session.add_all([Ticket(id=1, status="open"), Ticket(id=2, status="open")])
        session.commit()
    outages, scripted = [OSError("outage")], model_that_calls(*calls).function

    def respond(messages, info):
        if len(messages) > 2 * len(calls) and outages and commits != "before a wait":
            raise outages.pop()
        return scripted(messages, info)

    def change(ctx: RunContext[Deps]) -> None:
        write(ctx.deps.session, ctx.deps.row)

    durability = CronoqDurability(event_stream_handler=None, strict=strict)
    tools = [change, commit]
    agent = Agent(FunctionModel(respond), name="a", tools=tools, capabilities=[durability])

    async def handler(task: Attempt) -> None:
        with orm.Session(engine) as session:
            row = session.get(Ticket, 1)
            session.add(Ticket(status="the handler's"))
            try:
                await agent.run("go", deps=Deps(session, row))
            finally:
                if commits == "always":
                    session.commit()
            session.commit()
        await task.sleep("replay", 1)

    _foreign.warn_once.cache_clear()
    with mock.patch.object(SimulatedTask, "is_stopping", mock.PropertyMock(return_value=False)):
        return asyncio.run(run_task(handler, max_attempts=3))


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("write", WRITES)
def test_a_write_that_a_replay_has_lost_fails_the_task(write, strict, engine):
    run = run_writer(engine, WRITES[write], strict=strict)
    assert "uncommitted" in run.message
    assert ("a/1/change" in run.steps) != strict


@pytest.mark.parametrize("write", HARMLESS)
def test_a_tool_that_leaves_no_write_is_not_doubted(write, engine):
    assert not run_writer(engine, HARMLESS[write], strict=True).message


@pytest.mark.parametrize("write", ["update", "add"])
@pytest.mark.parametrize(
    "later", [{"calls": ("change", "commit")}, {"commits": "always"}, {"commits": "before a wait"}]
)
def test_a_write_that_is_committed_later_only_warns(later, write, engine, caplog):
    assert not run_writer(engine, WRITES[write], **later).message
    assert "uncommitted" in caplog.text


@pytest.mark.parametrize("typed", [None, False, True])
def test_the_model_gets_a_result_by_its_aliases(typed):
    class Price(BaseModel):
        cents: int = Field(serialization_alias="amountInCents")
        rate: float = float("nan")

    async def quote() -> list[Price]:
        return [Price(cents=5)]

    durability = CronoqDurability(event_stream_handler=None, typed_results=typed)
    agent = Agent(model_that_calls("quote"), name="a", tools=[quote], capabilities=[durability])

    async def handler(_: Attempt) -> str:
        return (await agent.run("go")).output

    assert asyncio.run(run_task(handler)).value() == '[{"amountInCents":5,"rate":null}]'
