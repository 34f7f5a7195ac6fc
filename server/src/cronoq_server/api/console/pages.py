"""Serves the console: its static files, and endpoints about this server."""

from __future__ import annotations

import functools
import hashlib
import re
import zlib
from collections.abc import Callable, Sequence
from importlib import resources
from typing import Final

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from cronoq_server.api.access.auth import Authenticator, Operation, Principal, require
from cronoq_server.api.http import answers
from cronoq_server.api.http.middleware import HEADERS, WHO
from cronoq_server.api.services.history import History, PoolSample, Sample
from cronoq_server.engine import ErrorReason, Refusal, read_zone
from cronoq_server.runtime.refusals import Refused

HOME: Final = "/"
FILES: Final = "/console/"
DATA: Final = "/console-data/"

POLICY: Final = (
    "default-src 'none'; script-src 'self' 'sha256-VMTOt39OkxwU1S41NjMhOXwihfeetfJ8f1/SxKNoR1U='; "
    "style-src 'self'; connect-src 'self'; "
    "img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
MEDIA: Final = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
    ".txt": "text/plain; charset=utf-8",
}
KEPT_FOR: Final = b"no-cache"
"""Browsers keep the files and ask whether they are still good."""

INSTANT_MAX: Final = (1 << 63) - 1
OFFSETS_MAX: Final = 16


class Shown(msgspec.Struct, frozen=True):
    """A shard as the console shows it.

    Attributes:
        name: Its name; empty without shards.
        number: Its number.
        pools: Its pools.
        endpoint: Where it is reached.
        own: Whether this server belongs to it.
        answers: Whether its leader answers.
    """

    name: str
    number: int
    pools: list[str]
    endpoint: str
    own: bool
    answers: bool


class About(msgspec.Struct, frozen=True):
    """What this server is.

    Attributes:
        version: Its version.
        store: Its kind of store.
        grpc_addr: Where it serves gRPC.
        shards: The shards that a caller may know of; by pools (None = all).
        has_outboxes: Whether any outbox is configured.
    """

    version: str
    store: str
    grpc_addr: str
    shards: Callable[[frozenset[str] | None], list[Shown]]
    has_outboxes: Callable[[], bool]


class _Who(msgspec.Struct, frozen=True):
    name: str
    role: str
    pools: list[str] | None
    asked: bool
    tenant: str | None
    hide_contents: bool


class _Server(msgspec.Struct, frozen=True):
    version: str
    store: str
    grpc_addr: str
    epoch: int
    commit_p50_s: float
    commit_p99_s: float
    who: _Who
    shards: list[Shown]
    has_outboxes: bool
    leading_since_unix_ns: str


class _Series(msgspec.Struct, frozen=True):
    at_unix_ns: list[str]
    epochs: list[int]
    pools: dict[str, dict[str, list[float]]]


class _Offsets(msgspec.Struct, frozen=True):
    offsets_s: list[int]


class _File:
    """One file, as it is sent."""

    def __init__(self, name: str, content: bytes) -> None:
        suffix = name[name.rindex(".") :]
        self.tag = f'"{hashlib.sha256(content).hexdigest()[:20]}"'
        self.media = MEDIA[suffix].encode()
        self.plain = content

    @functools.cached_property
    def packed(self) -> bytes:
        """Its gzip form, made on first use: for all files that would delay every start."""
        return zlib.compress(self.plain, 9, wbits=zlib.MAX_WBITS | 16)

    def answer(self, headers: dict[str, str]) -> Response:
        """The file, or that the visitor's copy is still good."""
        common = [
            (b"content-type", self.media),
            (b"etag", self.tag.encode()),
            (b"cache-control", KEPT_FOR),
            (b"content-security-policy", POLICY.encode()),
            (b"x-content-type-options", b"nosniff"),
            (b"referrer-policy", b"no-referrer"),
            (b"vary", b"accept-encoding"),
        ]
        cached = headers.get("if-none-match", "")
        if cached == "*" or self.tag in cached:  # a list, whose tags a proxy may have made weak
            return answers.Reply(b"", 304, common)
        body = self.plain
        if answers.allows_gzip(headers):
            body = self.packed
            common.append((b"content-encoding", b"gzip"))
        common.append((b"content-length", str(len(body)).encode()))
        return answers.Reply(body, 200, common)


def is_public(path: str) -> bool:
    """Whether a path is a file of the console, which everybody may have."""
    return path == HOME or path.startswith(FILES)


def routes(history: History, about: About, authenticator: Authenticator) -> Sequence[BaseRoute]:
    """The console's routes.

    Args:
        history: What its charts are drawn from.
        about: What this server is.
        authenticator: Says whether authentication is on.
    """
    files = _load()

    async def home(request: Request) -> Response:
        return files["index.html"].answer(request.scope.get(HEADERS, {}))

    async def file(request: Request) -> Response:
        found = files.get(request.path_params["name"])
        if found is None:
            refusal = Refusal(ErrorReason.UNSUPPORTED, "the console has no such file")
            return await answers.finish(answers.refusal(refusal, code=404), accepts_gzip=False)
        return found.answer(request.scope.get(HEADERS, {}))

    async def server(request: Request) -> Response:
        who: Principal = request.scope[WHO]
        last = history.last
        return await _json(
            request,
            _Server(
                version=about.version,
                store=about.store,
                grpc_addr=about.grpc_addr,
                has_outboxes=about.has_outboxes(),
                epoch=last.epoch if last is not None else 0,
                commit_p50_s=last.commit_p50_s if last is not None else 0.0,
                commit_p99_s=last.commit_p99_s if last is not None else 0.0,
                who=_Who(
                    who.name,
                    str(who.role),
                    None if who.pools is None else sorted(who.pools),
                    authenticator.is_on,
                    who.tenant,
                    who.hide_contents,
                ),
                shards=about.shards(who.pools),
                leading_since_unix_ns=str(history.leading_since),
            ),
        )

    async def series(request: Request) -> Response:
        who: Principal = request.scope[WHO]
        try:
            require(who, Operation.SNAPSHOT)
            after = _after(request.query_params.get("after", "0"))
        except Refused as refused:
            return await answers.finish(answers.refusal(refused.refusal), accepts_gzip=False)
        return await _json(request, _columns(history.since(after), who.pools))

    return [
        Route(HOME, home),
        Route(FILES + "{name:path}", file),
        Route(DATA + "server", server),
        Route(DATA + "history", series),
        Route(DATA + "offsets", _offsets),
    ]


async def _offsets(request: Request) -> Response:
    """A zone's offsets from UTC at some instants, by the zone data that schedules use."""
    zone = read_zone(request.query_params.get("tz", ""))
    if isinstance(zone, Refusal):
        return await answers.finish(answers.refusal(zone), accepts_gzip=False)
    instants = request.query_params.getlist("unix_s")
    if len(instants) > OFFSETS_MAX or not all(re.fullmatch(r"-?\d{1,10}", at) for at in instants):
        message = f"unix_s: must be at most {OFFSETS_MAX} instants in the years 1654 to 2285"
        refusal = Refusal(ErrorReason.INVALID_FIELD, message, (("field", "unix_s"),))
        return await answers.finish(answers.refusal(refusal), accepts_gzip=False)
    return await _json(request, _Offsets([zone.offset_at(int(at)) for at in instants]))


def _after(text: str) -> int:
    # Of more than thousands of digits int() makes nothing.
    if not text.isdecimal() or len(text) > 19 or int(text) > INSTANT_MAX:
        message = f"after: must be a whole number from 0 to {INSTANT_MAX}"
        raise Refused(Refusal(ErrorReason.INVALID_FIELD, message, (("field", "after"),)))
    return int(text)


async def _json(request: Request, value: msgspec.Struct) -> Response:
    accepts = answers.allows_gzip(request.scope[HEADERS])
    return await answers.finish(answers.json(value), accepts_gzip=accepts)


def _columns(samples: Sequence[Sample], pools: frozenset[str] | None) -> _Series:
    """Samples as one list for each figure of each pool that the caller may see."""
    names = samples[-1].pools if samples else {}
    empty = PoolSample(
        pending=0,
        busy=0,
        capacity=0,
        dispatched=0,
        succeeded=0,
        failed=0,
        oldest_ready_s=0.0,
        wait_p50_s=0.0,
        wait_p99_s=0.0,
    )
    columns: dict[str, dict[str, list[float]]] = {}
    for name in names:
        if pools is not None and name not in pools:
            continue
        rows = [sample.pools.get(name, empty) for sample in samples]
        columns[name] = {
            field: [getattr(row, field) for row in rows]
            for field in PoolSample.__struct_fields__
            if field != "ended"
        }
    return _Series(
        [str(sample.at) for sample in samples], [sample.epoch for sample in samples], columns
    )


def _load() -> dict[str, _File]:
    """All files of the console by their paths."""
    root = resources.files(__package__).joinpath("static")
    found: dict[str, _File] = {}
    folders = [("", root)]
    while folders:
        prefix, folder = folders.pop()
        for entry in folder.iterdir():
            name = prefix + entry.name
            if entry.is_dir():
                folders.append((f"{name}/", entry))
            elif name[name.rindex(".") :] in MEDIA:
                found[name] = _File(name, entry.read_bytes())
    return found
