"""The `Route` type: a handler with its schemas and documentation.

The same table serves requests and generates the OpenAPI document, so they cannot diverge.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Final, TypeAlias, TypeVar
from urllib.parse import parse_qsl, unquote

import msgspec
from msgspec import inspect
from starlette.requests import Request
from starlette.responses import Response

from cronoq_server.api.access.auth import Authenticator, Operation, Principal, require
from cronoq_server.api.backend import Backend, Rpc
from cronoq_server.api.budget import Reservation
from cronoq_server.api.call_context import missing_metadata
from cronoq_server.api.http import answers, parse
from cronoq_server.api.http.connection import TRY_WRITE
from cronoq_server.api.http.middleware import (
    AUTHENTICATOR,
    BODY,
    HEADERS,
    RESPONSE_ROOM,
    WHO,
    Unreadable,
)
from cronoq_server.api.http.requests import NoQuery
from cronoq_server.api.messages import validators
from cronoq_server.engine import ErrorReason
from cronoq_server.runtime.refusals import Refused

T = TypeVar("T")

QUERY_FIELDS_MAX: Final = 10_000
_UNSET: Final = (b"null", b"false", b"0", b'""')
_NOT_UTF8: Final = "must be percent-encoded UTF-8"

ID: Final = "72057594037927937"
"""An id, for examples."""

NOW: Final = "1767225600000000000"
"""An instant, for examples."""


class HttpCall:
    """One request, as a route sees it.

    Attributes:
        backend: Answers the calls.
        who: The caller.
        authenticator: Ends a stream when the credential is revoked.
        headers: By name, in lower case.
        path: The variables of the path.
    """

    __slots__ = ("_query", "_scope", "authenticator", "backend", "headers", "path", "who")

    def __init__(self, scope: Mapping[str, Any], backend: Backend, query: type) -> None:
        """Decodes the query; refuses a parameter that is unknown, repeated or invalid."""
        self._scope = scope
        self._query: object = self._decode_query(query)
        self.backend = backend
        self.who: Principal = scope[WHO]
        self.authenticator: Authenticator = scope[AUTHENTICATOR]
        self.headers: Mapping[str, str] = scope[HEADERS]
        self.path: Mapping[str, str] = scope["path_params"]

    @property
    def url(self) -> str:
        """The path as it was asked for."""
        path: str = self._scope["path"]
        return path

    @property
    def try_write(self) -> Callable[[bytes], bool]:
        """See `Connection.try_write`."""
        write: Callable[[bytes], bool] = self._scope[TRY_WRITE]
        return write

    @property
    def response_room(self) -> Reservation:
        """The response's part of the budget for large messages."""
        room: Reservation = self._scope[RESPONSE_ROOM]
        return room

    def pairs(self) -> list[tuple[str, str]]:
        """The query, in order.

        Raises:
            Refused: It has too many parts, or is not UTF-8.
        """
        raw: bytes = self._scope["query_string"]
        if not raw:
            return []
        try:
            return parse_qsl(
                raw.decode("latin-1"),
                keep_blank_values=True,
                errors="strict",
                max_num_fields=QUERY_FIELDS_MAX,
            )
        except UnicodeDecodeError as error:
            raise validators.invalid("query", _NOT_UTF8) from error
        except ValueError as error:
            text = f"has more than {QUERY_FIELDS_MAX} parts"
            raise validators.invalid("query", text, QUERY_FIELDS_MAX) from error

    def query(self, shape: type[T]) -> T:
        """The query, whose shape the route declares."""
        assert isinstance(self._query, shape)
        return self._query

    def _decode_query(self, shape: type) -> object:
        lists = _lists(shape)
        values: dict[str, Any] = {}
        for name, value in self.pairs():
            if name in lists:
                values.setdefault(name, []).append(value)
            elif name in values:
                raise validators.invalid(name, "must be given once")
            else:
                values[name] = value
        try:
            return msgspec.convert(values, shape, strict=False)
        except msgspec.ValidationError as error:
            raise parse.malformed(error, "query") from error

    def body(self, shape: type[T]) -> T:
        """Decodes the body.

        Raises:
            Unreadable: The content type is not JSON.
            Refused: It is not valid JSON or does not match the schema.
        """
        media = self.headers.get("content-type", "").partition(";")[0].strip().lower()
        if media != "application/json":
            # Forms of foreign pages can send other types to this machine without being asked.
            shown = validators.shown(media) if media else "absent"
            text = f"content-type: must be application/json (curl: --json), is {shown}"
            raise Unreadable(415, ErrorReason.INVALID_FIELD, text, ("field", "content-type"))
        return parse.body(self._scope[BODY], shape)

    def optional_body(self, shape: type[T]) -> T:
        """Decodes the body, or returns the defaults if there is none."""
        return self.body(shape) if self._scope[BODY] else shape()


Handler: TypeAlias = Callable[[HttpCall], Awaitable[Response]]


@dataclass(frozen=True, slots=True)
class Answers:
    """One documented response of a route.

    Attributes:
        shape: Type of its JSON; None = there is no body, or one that is described by `media`.
        text: When it is given.
        media: Its media type, if it has a body.
        example: An answer, as JSON would have it.
    """

    shape: type | None = None
    example: Any = None
    text: str = "Done."
    media: str = "application/json"


def answered(shape: type, example: Any, text: str = "It is there.") -> dict[int, Answers]:
    """The single success response that most routes have."""
    return {200: Answers(shape, example, text)}


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """One method of one path.

    Attributes:
        method: The HTTP method.
        path: With variables in braces.
        serve: The handler.
        name: The OpenAPI operation id, which generated clients use as a method name.
        summary: What it does, in one sentence.
        group: Which chapter of the documentation it belongs to.
        answers: Success responses, by status; 204 if not given.
        refusals: Statuses of refusals beyond those that every route knows.
        query: Schema of the query.
        body: Schema of the body; None = there is none.
        example: A body, as JSON would have it.
        headers: Request headers that it knows, with what they mean.
        mirrors: The calls that it offers; the first decides which role may call.
        takes_slashes: Whether the path's last variable may contain slashes.
        body_is_optional: Whether the body may be left out.
    """

    method: str
    path: str
    serve: Handler
    name: str
    summary: str
    group: str
    answers: Mapping[int, Answers] = field(default_factory=lambda: {204: Answers()})
    refusals: tuple[int, ...] = ()
    query: type = NoQuery
    body: type | None = None
    example: Any = None
    headers: Mapping[str, str] = field(default_factory=dict)
    mirrors: tuple[Rpc, ...]
    takes_slashes: bool = False
    body_is_optional: bool = False

    @property
    def submits(self) -> bool:
        """Whether it submits tasks."""
        return self.mirrors[0].operation is Operation.SUBMIT

    async def respond(self, backend: Backend, request: Request) -> Response:
        """Serves one request; refusals become answers here."""
        scope = request.scope
        try:
            require(scope[WHO], self.mirrors[0].operation)
            if self.takes_slashes:  # other routes take only ids and ASCII names
                self._check_path(scope["raw_path"])
            ignores_body = self.body is None and self._check_stray_body(scope)
            response = await self.serve(HttpCall(scope, backend, self.query))
            if isinstance(response, answers.Reply):
                if ignores_body:
                    response.add(b"cronoq-warning", b"this route ignores the body")
                # A change has been made by now, so its caller must learn the outcome.
                scope[RESPONSE_ROOM].resize(len(response.body), may_refuse=self.method == "GET")
        except Refused as refused:
            refusal = parse.renamed(refused.refusal)
            response = answers.refusal(refusal, submitting=self.submits)
        except Unreadable as unreadable:
            response = answers.refusal(unreadable.refusal, code=unreadable.code)
        for name, value in missing_metadata():
            response.raw_headers.append((name.encode(), value.encode()))
        if isinstance(response, answers.Reply):
            accepts = answers.allows_gzip(scope[HEADERS])
            return await answers.finish(response, accepts)
        return response

    def _check_stray_body(self, scope: Mapping[str, Any]) -> bool:
        """Whether the body has fields. It is refused if it sets an option that the query lacks."""
        if not (body := scope[BODY]):
            return False
        options = {one.encode_name for one in msgspec.structs.fields(self.query)}
        given = dict(parse_qsl(scope["query_string"].decode("latin-1")))
        names = sorted((options | {"dry_run"}) - given.keys())
        try:
            fields = msgspec.json.decode(body, type=dict[str, msgspec.Raw] | None) or {}
        except msgspec.MsgspecError, UnicodeError, RecursionError:
            has_fields, found = bool(body.strip()), [one for one in names if _may_set(body, one)]
        else:
            has_fields = bool(fields)
            found = [one for one in names if one in fields and bytes(fields[one]) not in _UNSET]
        if found and self.method != "GET":
            hint = "give it in the query" if found[0] in options else "it has no dry run"
            raise validators.invalid(found[0], f"this route takes no body; {hint}")
        return has_fields

    def _check_path(self, raw: bytes) -> None:
        """Refuses a path whose variables the router, which sees it decoded, has misread."""
        try:
            segments = [unquote(segment, errors="strict") for segment in raw.split(b"/")]
        except UnicodeDecodeError as error:
            raise validators.invalid("path", _NOT_UTF8) from error
        if segments[-1].endswith("\n"):  # older Starlette's patterns skip it with `$`
            raise validators.invalid("path", "must not end in a line break")
        last_variable = self.path.count("/", 0, self.path.rindex("{"))
        if any("/" in segment for segment in segments[:last_variable]):
            raise validators.invalid("path", "only its last variable may contain a slash")


def _may_set(body: bytes, option: str) -> bool:
    """Searches a form, or JSON that is misquoted or has another encoding."""
    name, text = option.encode(), body.replace(b"\0", b"")
    assignments = (
        rb'; name="?%b"?\r\n(?:[^\r]++\r\n){0,4}+\r\n' % name,  # a part, with its headers
        rb"""(?:(?:^\W{0,4}|[&{,])[\s\\"']*+|\n)%b[\s\\"']*+[=:]""" % name,
    )
    unset = rb"""[\s\\"']*+(?:(?i:false|null|none|0)\b|&|--|$)"""
    return any(re.search(b"%b(?!%b)" % (one, unset), text) for one in assignments)


class Routes(list[Route]):
    """The routes of one chapter of the documentation."""

    def __init__(self, group: str) -> None:
        self._group = group

    def add(
        self, endpoint: str, summary: str, *mirrors: Rpc, **fields: Any
    ) -> Callable[[Handler], Handler]:
        """Registers the decorated handler at "METHOD /path"; `fields` are those of `Route`.

        The route is named after the handler, unless `fields` has a name.
        """
        method, path = endpoint.split()
        fields |= {"method": method, "path": path, "summary": summary, "group": self._group}

        def register(serve: Handler) -> Handler:
            named: dict[str, Any] = {"name": serve.__name__.lstrip("_")} | fields
            self.append(Route(serve=serve, mirrors=mirrors, **named))
            return serve

        return register


@cache
def _lists(shape: type) -> frozenset[str]:
    """The parts of a query that may be repeated."""
    info = inspect.type_info(shape)
    assert isinstance(info, inspect.StructType)
    lists = (part for part in info.fields if isinstance(_plain(part.type), inspect.ListType))
    return frozenset(part.encode_name for part in lists)


def _plain(kind: inspect.Type) -> inspect.Type:
    return kind.type if isinstance(kind, inspect.Metadata) else kind
