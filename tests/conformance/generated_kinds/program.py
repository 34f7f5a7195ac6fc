"""Handles the kinds of pool "python", or with "call" calls the other pools' through definitions."""

# ruff: noqa: T201

import asyncio
import os
import sys
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import Enum
from typing import Annotated, Literal

import go_kinds as go
import msgspec
import rust_kinds as rust
import typescript_kinds as typescript
from pydantic import BaseModel, Field

from cronoq import App, Client, Worker

app = App()


class Status(Enum):
    """Whether the order is paid."""

    OPEN = "open"
    PAID = "paid"


class Address(BaseModel):
    """Where the order goes."""

    city: str


@dataclass
class Line:
    """One article."""

    sku: str
    note: str | None = None


@dataclass
class Receipt:
    """What the handler has read."""

    next_id: int
    due: datetime
    status: Status
    city: str
    lines: list[Line]
    seal: bytes


@app.task(pool="python")
def ship(
    id: int,  # noqa: A002 - the field's name
    at: datetime,
    status: Status,
    address: Address,
    lines: list[Line],
    seal: bytes,
    coupon: str | None = None,
) -> Receipt:
    """Ships an order."""
    return Receipt(id + 1, at + timedelta(hours=1), status, coupon or address.city, lines, seal)


class Circle(BaseModel):
    """A member of a union."""

    type: Literal["circle"]
    radius: float


class Square(BaseModel):
    """Another."""

    type: Literal["square"]
    side: float


class Drawing(BaseModel):
    """Has a union, a tuple, a map, and itself."""

    shape: Annotated[Circle | Square, Field(discriminator="type")]
    anchor: tuple[int, str]
    counts: dict[str, int]
    parts: list["Drawing"]


@app.task(pool="python")
def draw(drawing: Drawing) -> Drawing:
    """Returns its argument."""
    return drawing


ID = 9_007_199_254_740_993
AT = datetime(2026, 3, 1, 12, 30, 45, 123_000, UTC)


def report(receipt: go.Receipt | typescript.Receipt | rust.Receipt) -> None:
    """Prints a receipt as the other programs do."""
    lines = ",".join(f"{line.sku}:{line.note or '-'}" for line in receipt.lines)
    due = round(receipt.due.timestamp() * 1000)
    print(receipt.next_id, due, receipt.status, receipt.city, lines, receipt.seal.hex())


async def call(sample: str) -> None:
    """Calls both kinds of each other pool."""
    async with Client(os.environ["CRONOQ_ENDPOINT"]) as client:
        to_go = go.Order(
            id=ID, at=AT, status="paid", address=go.Address(city="Köln"), seal=b"\x00\xff",
            lines=[go.Line(sku="a", note="gift"), go.Line(sku="b")],
        )  # fmt: skip
        to_typescript = msgspec.json.decode(msgspec.json.encode(to_go), type=typescript.Order)
        to_rust = msgspec.json.decode(msgspec.json.encode(to_go), type=rust.Order)
        report(await (await go.SHIP.submit(client, to_go)).result())
        report(await (await typescript.SHIP.submit(client, to_typescript)).result())
        report(await (await rust.SHIP.submit(client, to_rust)).result())
        for handle in (
            await go.DRAW.submit(client, msgspec.json.decode(sample, type=go.Draw)),
            await typescript.DRAW.submit(client, msgspec.json.decode(sample, type=typescript.Draw)),
            await rust.DRAW.submit(client, msgspec.json.decode(sample, type=rust.Draw)),
        ):
            print(msgspec.json.encode(await handle.result()).decode())


async def wrong(client: Client) -> str:
    """Never runs: mypy must refuse each marked line, or it reports the mark as unused."""
    go.Line(sku=7)  # type: ignore[arg-type]
    go.Address()  # type: ignore[call-arg]
    handle = await go.SHIP.submit(client, go.Line(sku="a"))  # type: ignore[arg-type]
    return (await handle.result()).next_id  # type: ignore[return-value]


if __name__ == "__main__":
    if sys.argv[1] == "call":
        asyncio.run(call(sys.argv[2]))
    elif sys.argv[1] == "take-over":
        worker = Worker(endpoint=os.environ["CRONOQ_ENDPOINT"], pool="rust")
        rust.DRAW.handle(
            worker, lambda draw: msgspec.convert(msgspec.to_builtins(draw.drawing), rust.DrawResult)
        )
        worker.run_forever()
    else:
        app.worker("python").run_forever()
