"""Fuzzes an outbox with malformed rows. They may be refused, but must not stop the relay."""

from __future__ import annotations

import asyncio
import itertools
import json
import random
from collections.abc import Iterator
from typing import Any

import asyncpg
import grpc

from cronoq_server.api.http.requests import NewTask
from tests.campaigns._fuzz_handlers import cancel_all
from tests.campaigns._fuzz_requests import LONG, ODD_REALS, REALS, WORDS
from tests.campaigns._http_cases import Findings
from tests.campaigns._parser_cases import damaged

POOL = "rows"
BATCH = 100
TIMEOUT_S = 60.0
SUBMIT = "SELECT cronoq_outbox.submit($1)"
INSERT = """
INSERT INTO cronoq_outbox.tasks
VALUES (txid_current(), nextval('cronoq_outbox.ids'), clock_timestamp(), $1, $2, '', $3)
"""
"""Skips the checks of `submit`, as the owner of the table can."""
FIND = "SELECT reason FROM cronoq_outbox.find($1)"

SEQUENCE = 777
FORMS: tuple[dict[str, Any], ...] = (
    {"payload": {"order": [1, 2.5, None]}, "tags": {"a": "b"}, "priority": "high"},
    {"payload_text": "x" * 3000, "delay_s": 7200, "retry": {"max_attempts": 2}},
    {"payload_base64": "AAEC", "sequence": f"s{SEQUENCE}", "hold_on_failure": True},
    {"sequence": SEQUENCE, "supersede": "waiting", "delay_s": 1, "max_delay_s": 2, "tenant": None},
    {"start_in_s": 5, "tolerance_s": 1, "on_miss": "run_late", "resources": {"gpu": 1}},
    {"expires_in_s": 0.001, "deadline_in_s": 1, "timeout_s": 1, "labels": {"a": "b"}},
)
FIELDS = (*NewTask.__struct_fields__, "id", "max_attempts", "initial_backoff_s", "a", "")
SCALARS = (None, True, *WORDS, "\ud800", "all", *LONG, -1, 10**30, *REALS, *ODD_REALS)


def _value(rng: random.Random, depth: int = 2) -> Any:
    match rng.randrange(6) if depth else 0:
        case 4:
            return [_value(rng, depth - 1) for _ in range(rng.choice((0, 1, 2, 40)))]
        case 5:
            return {rng.choice(FIELDS): _value(rng, depth - 1) for _ in range(rng.randrange(3))}
        case _:
            return rng.choice(SCALARS)


def rows(seed: int, *, corrupts: bool) -> Iterator[str]:
    """Valid tasks; if `corrupts`, most have wrong fields, deep nesting or damaged text."""
    rng = random.Random(seed)
    valid = [json.dumps({"pool": POOL} | form) for form in FORMS]
    broken = damaged([text.encode() for text in valid], seed)
    for number in itertools.count():
        # Sequences are short, since a deferred row holds back the rest of its own for a minute.
        text = rng.choice(valid).replace(str(SEQUENCE), str(number // 20))
        roll = rng.random() if corrupts else 1
        if roll < 0.6:
            wrong = {rng.choice(FIELDS): _value(rng) for _ in range(rng.choice((1, 1, 3)))}
            text = f"{text[:-1]}, {json.dumps(wrong)[1:]}"  # may repeat a name
        elif roll < 0.63:
            depth = rng.choice((100, 2000, 100_000))
            text = f'{text[:-1]}, "{rng.choice(FIELDS)}": {"[" * depth}{"]" * depth}}}'
        elif roll < 0.85:
            text = next(broken).decode(errors="replace")
        yield text


async def attack_outbox(
    database: str, channel: grpc.aio.Channel, cases: int, seed: int, *, corrupts: bool
) -> Findings:
    """Writes batches of rows; a valid row behind each must be admitted."""
    findings, texts = Findings(), rows(seed, corrupts=corrupts)
    db = await asyncpg.connect(database)
    try:
        for first in range(0, cases, BATCH):
            keys = []
            for number in range(first, min(first + BATCH, cases)):
                text, key = next(texts), f"row-{seed}-{number}"
                try:
                    if number % 4:
                        key = await db.fetchval(SUBMIT, text)
                    else:
                        await db.execute(INSERT, POOL, key, text)
                    keys.append(key)
                except asyncpg.DataError, asyncpg.ProgramLimitExceededError:
                    findings.ends["error in the transaction"] += 1
            if fault := await _fault_of_valid_row(db):
                findings.faults.append(f"a valid row behind row {first} of seed {seed} {fault}")
                break
            for key in keys:
                found = await db.fetchrow(FIND, key)
                end = "admitted" if found is None else "refused" if found["reason"] else "deferred"
                findings.ends[end] += 1
            await cancel_all(channel, POOL, "default")
    finally:
        await db.close()
    return findings


async def _fault_of_valid_row(db: asyncpg.Connection) -> str:
    key = await db.fetchval(SUBMIT, json.dumps({"pool": POOL}))
    try:
        async with asyncio.timeout(TIMEOUT_S):
            while found := await db.fetchrow(FIND, key):
                if found["reason"]:
                    return f"was refused: {found['reason']}"
                await asyncio.sleep(0.05)
    except TimeoutError:
        return "still waits"
    return ""
