"""The server's OpenTelemetry spans.

A task that was submitted within a trace gets three spans there: `cronoq.submit` from the call to
its answer, within it `cronoq.commit` while its batch was on the way to the store, and
`cronoq.queue_wait` from ready to handed to a worker, once for each attempt. The attempt itself is
the worker's to record. Tasks without a trace, and traces that are not sampled, cost one check.

Span attributes are ids and names of the configuration: no payload, key, tag or tenant.
"""

from __future__ import annotations

import logging
import os
import re
import threading
from collections.abc import Sequence
from urllib.parse import quote

import grpc
from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.grpc.exporter import InvalidCompressionValueException
from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace import SpanKind
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
from opentelemetry.util.re import parse_env_headers

from cronoq_server.config import ConfigError, Problem
from cronoq_server.engine import Admitted, Dispatch, Instant, Now, Pairs, TaskSpec
from cronoq_server.runtime.driver import Driver
from cronoq_server.safe_logger import SafeLogger

log = SafeLogger(__name__)

_HEADER_IGNORED = "a header in an OTEL_ variable is ignored: write it as name=value, URL-encoded"
_HEADER_NAME = re.compile(r"[0-9a-z_.-]+")

_EXPORT_TIMEOUT = "OTEL_BSP_EXPORT_TIMEOUT"


class Tracing:
    """Records spans of one server process."""

    def __init__(self, processor: SpanProcessor, version: str) -> None:
        """Hands spans to a processor; `close` flushes it."""
        resource = Resource.create({"service.name": "cronoq-server", "service.version": version})
        self._provider = TracerProvider(
            resource=resource.merge(OTELResourceDetector().detect()),  # the environment wins
            shutdown_on_exit=False,
        )
        self._provider.add_span_processor(processor)
        self._tracer = self._provider.get_tracer("cronoq_server", version)
        self._propagator = TraceContextTextMapPropagator()

    @classmethod
    def to_collector(cls, endpoint: str, version: str) -> Tracing:
        """Sends spans to an OTLP receiver (gRPC), in batches and from a thread of its own.

        Args:
            endpoint: `http://host:port` or `https://host:port`.
            version: The version of this server.

        Raises:
            ConfigError: The library refuses one of its environment variables.
        """
        for name, value in list(os.environ.items()):
            if name.startswith("OTEL_") and not value.strip():
                del os.environ[name]  # the specification takes it for unset; the library fails
        if os.environ.get(_EXPORT_TIMEOUT, "").strip() == "0":
            del os.environ[_EXPORT_TIMEOUT]  # the specification allows it; the library fails
        logging.getLogger("opentelemetry.util.re").addFilter(_without_headers)
        # It would warn of a malformed `tracestate` for each task, and drops that in any case.
        logging.getLogger("opentelemetry.trace.span").setLevel(logging.ERROR)
        is_insecure = endpoint.startswith("http://")
        try:
            if os.environ.get("OTEL_TRACES_EXPORTER", "").strip().lower() == "none":
                return cls(SpanProcessor(), version)
            _drop_illegal_headers()
            exporter = OTLPSpanExporter(endpoint, insecure=is_insecure, compression=_compression())
            return cls(BatchSpanProcessor(exporter), version)
        except (InvalidCompressionValueException, OSError, RuntimeError, ValueError) as error:
            problem = Problem("server.otlp_endpoint", f"an OTEL_ variable is invalid: {error}")
            raise ConfigError("the environment", [problem]) from error

    def close(self, timeout_s: float = 3.0) -> None:
        """Sends what is left; the SDK alone would wait 30 s for a collector that is down."""
        sending = threading.Thread(target=self._provider.shutdown, name="spans", daemon=True)
        sending.start()
        sending.join(timeout_s)

    def admitted(
        self, driver: Driver, specs: Sequence[TaskSpec], admitted: Admitted, began: Now
    ) -> None:
        """Records the submission of those tasks that came within a trace.

        Args:
            driver: Whose batch holds them: it was the last one to be confirmed.
            specs: The tasks.
            admitted: The outcome of them.
            began: When the call arrived.
        """
        traced = [(at, spec) for at, spec in enumerate(specs) if spec.trace_context]
        if not traced:
            return
        ended = driver.clock.now()
        _, commit_began, commit_ended = driver.meters.last
        for at, spec in traced:
            parent = self._parent(spec.trace_context)
            task_id = admitted.ids[at]
            if parent is None or not task_id or at in admitted.duplicates:
                continue
            span = self._tracer.start_span(
                "cronoq.submit",
                parent,
                SpanKind.SERVER,
                {"cronoq.task_id": str(task_id), **_about(spec)},
                start_time=began.wall,
            )
            if began.mono <= commit_began:
                shift = ended.wall - ended.mono
                self._tracer.start_span(
                    "cronoq.commit",
                    trace.set_span_in_context(span),
                    start_time=commit_began + shift,
                ).end(commit_ended + shift)
            span.end(ended.wall)

    def dispatched(self, dispatch: Dispatch, wall: Instant) -> None:
        """Records how long each of some leases' tasks had been ready."""
        for lease in dispatch.leases:
            if not lease.spec.trace_context:
                continue
            parent = self._parent(lease.spec.trace_context)
            if parent is None:
                continue
            attributes: dict[str, str | int] = {
                "cronoq.task_id": str(lease.task_id),
                "cronoq.attempt": lease.attempt,
                **_about(lease.spec),
            }
            self._tracer.start_span(
                "cronoq.queue_wait",
                parent,
                attributes=attributes,
                start_time=wall - lease.waited,
            ).end(wall)

    def _parent(self, pairs: Pairs) -> Context | None:
        """The submitter's span; None if there is none that is sampled."""
        context = self._propagator.extract(dict(pairs), Context())
        found = trace.get_current_span(context).get_span_context()
        return context if found.is_valid and found.trace_flags.sampled else None


def _without_headers(record: logging.LogRecord) -> bool:
    """The library's warning quotes a malformed header, which often holds a token."""
    record.msg = _HEADER_IGNORED
    record.args = ()
    return True


def _drop_illegal_headers() -> None:
    """With one that the library decodes but gRPC refuses, each export would fail and log it."""
    names = ("OTEL_EXPORTER_OTLP_TRACES_HEADERS", "OTEL_EXPORTER_OTLP_HEADERS")
    variable = next(filter(os.environ.get, names), None)
    if variable is None:
        return
    kept = []
    for name, value in parse_env_headers(os.environ[variable], liberal=True).items():
        if name.endswith("-bin"):  # gRPC wants bytes, and the library passes text
            log.warning("a header in an OTEL_ variable is ignored: -bin headers are not supported")
        elif _HEADER_NAME.fullmatch(name) and value.isascii() and value.isprintable():
            kept.append(f"{name}={quote(value)}")
        else:
            log.warning(_HEADER_IGNORED)
    # The library reads the variable again, and would pass over an empty one to the next.
    os.environ[variable] = ",".join(kept) or ","


def _compression() -> grpc.Compression | None:
    """The library refuses `none`, which the specification allows."""
    names = ("OTEL_EXPORTER_OTLP_TRACES_COMPRESSION", "OTEL_EXPORTER_OTLP_COMPRESSION")
    value = next(filter(None, map(os.environ.get, names)), "")
    return grpc.Compression.NoCompression if value.strip().lower() == "none" else None


def _about(spec: TaskSpec) -> dict[str, str]:
    return {"cronoq.pool": spec.pool, "cronoq.kind": spec.kind}
