"""Tasks with a trace context get spans, and others do not."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import grpc
import pytest
from opentelemetry.sdk.trace import SpanProcessor
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from cronoq_server import cli
from cronoq_server._proto import task_pb2, tasks_pb2
from cronoq_server.api.tracing import Tracing
from cronoq_server.config import ConfigError
from cronoq_server.runtime.manual_clock import ManualClock
from tests.api.conftest import serving

TRACE = 0x0AF7651916CD43DD8448EB211C80319C
SPAN = 0xB7AD6B7169203331
SAMPLED = {"traceparent": f"00-{TRACE:032x}-{SPAN:016x}-01"}
NOT_SAMPLED = {"traceparent": f"00-{TRACE:032x}-{SPAN:016x}-00"}


@pytest.fixture
def recorder() -> InMemorySpanExporter:
    """Keeps what would be sent."""
    return InMemorySpanExporter()


def tracing(recorder: InMemorySpanExporter) -> Tracing:
    """Records a server's spans there."""
    return Tracing(SimpleSpanProcessor(recorder), "1.2.3")


async def test_a_traced_task_has_its_spans_in_its_submitters_trace(
    recorder: InMemorySpanExporter,
) -> None:
    """Submit with its commit inside, and one wait for each attempt, all below the caller's span."""
    async with serving(tracing=tracing(recorder)) as edge:
        task_id = await edge.submit(kind="k", key="secret-key", trace_context=SAMPLED)
        worker = await edge.worker()
        (lease,) = await worker.leases(1)
        await worker.complete(1, lease)
        await worker.receipt(1)
        await worker.close()
    spans = {span.name: span for span in recorder.get_finished_spans()}
    assert set(spans) == {"cronoq.submit", "cronoq.commit", "cronoq.queue_wait"}
    for span in spans.values():
        assert span.context is not None
        assert span.context.trace_id == TRACE
        assert span.start_time is not None
        assert span.end_time is not None
        assert span.start_time <= span.end_time
        assert "secret-key" not in span.to_json()
    submit, commit, wait = (spans[f"cronoq.{n}"] for n in ("submit", "commit", "queue_wait"))
    assert submit.parent is not None
    assert wait.parent is not None
    assert commit.parent is not None
    assert submit.parent.span_id == wait.parent.span_id == SPAN
    assert commit.parent.span_id == submit.context.span_id
    instants = [submit.start_time, commit.start_time, commit.end_time, submit.end_time]
    assert instants == sorted(instants, key=lambda instant: instant or 0)
    assert submit.attributes == {
        "cronoq.task_id": str(task_id), "cronoq.pool": "default", "cronoq.kind": "k",
    }  # fmt: skip
    assert wait.attributes is not None
    assert wait.attributes["cronoq.attempt"] == 1


@pytest.mark.parametrize(
    "context", [{}, NOT_SAMPLED, {"traceparent": "no such thing"}, {"tracestate": "a=b"}]
)
async def test_what_nobody_traces_leaves_no_span(
    recorder: InMemorySpanExporter, context: dict[str, str]
) -> None:
    """No context, one that is not sampled, and one that is none."""
    async with serving(tracing=tracing(recorder)) as edge:
        await edge.submit(trace_context=context)
        worker = await edge.worker()
        await worker.leases(1)
        await worker.close()
    assert not recorder.get_finished_spans()


async def test_each_traced_task_of_many_is_followed_once(recorder: InMemorySpanExporter) -> None:
    """A duplicate was submitted by another call, and a refused one never was."""
    async with serving(tracing=tracing(recorder)) as edge:
        specs = [
            task_pb2.TaskSpec(key="a", trace_context=SAMPLED),
            task_pb2.TaskSpec(key="b"),
            task_pb2.TaskSpec(pool="nowhere", trace_context=SAMPLED),
        ]
        for _ in range(2):
            await edge.tasks.SubmitMany(tasks_pb2.SubmitManyRequest(tasks=specs))
    names = [span.name for span in recorder.get_finished_spans()]
    assert sorted(names) == ["cronoq.commit", "cronoq.submit"]


async def test_waiting_is_measured_from_ready(recorder: InMemorySpanExporter) -> None:
    """By the server's own time, for the time that no worker was there."""
    clock = ManualClock(1_700_000_000_000_000_000, 5)
    async with serving(clock=clock, tracing=tracing(recorder)) as edge:
        await edge.submit(trace_context=SAMPLED)
        await clock.advance(7_000_000_000)
        worker = await edge.worker()
        await worker.leases(1)
        await worker.close()
    (wait,) = [s for s in recorder.get_finished_spans() if s.name == "cronoq.queue_wait"]
    assert wait.start_time == 1_700_000_000_000_000_000
    assert wait.end_time == 1_700_000_007_000_000_000


@pytest.mark.parametrize(
    ("variable", "value", "name"),
    [
        ("OTEL_SERVICE_NAME", "", "cronoq-server"),
        ("OTEL_SERVICE_NAME", "queue", "queue"),
        ("OTEL_RESOURCE_ATTRIBUTES", "service.name=queue", "queue"),
    ],
)
async def test_the_environment_names_the_service(
    recorder: InMemorySpanExporter,
    monkeypatch: pytest.MonkeyPatch,
    variable: str,
    value: str,
    name: str,
) -> None:
    """The server's own name is only the default."""
    monkeypatch.setenv(variable, value)
    async with serving(tracing=tracing(recorder)) as edge:
        await edge.submit(trace_context=SAMPLED)
    assert recorder.get_finished_spans()[0].resource.attributes["service.name"] == name


@pytest.mark.parametrize("value", ["none", "None", "", "gzip"])
@pytest.mark.parametrize("name", ["OTLP", "OTLP_TRACES"])
def test_the_specified_compressions_are_accepted(monkeypatch, name, value) -> None:
    """The library knows only `gzip`."""
    monkeypatch.setenv(f"OTEL_EXPORTER_{name}_COMPRESSION", value)
    monkeypatch.setenv(f"OTEL_EXPORTER_{name}_TIMEOUT", "")
    Tracing.to_collector("http://127.0.0.1:1", "1").close()


def test_a_malformed_header_is_not_quoted(monkeypatch, caplog) -> None:
    """It may hold a token."""
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "Authorization: Bearer hush")
    Tracing.to_collector("http://127.0.0.1:1", "1").close()
    assert "name=value" in caplog.text
    assert "hush" not in caplog.text


@pytest.mark.parametrize("name", ["OTLP", "OTLP_TRACES"])
@pytest.mark.parametrize(
    "illegal", ["Authorization%3A%20Basic%20hush==", "a=hush%0Ab", "a=hush%C3%A9", "x-a-bin=hush"]
)
@pytest.mark.parametrize("legal", ["", "X-Key=a%2Cb%25=,x-plain=Bearer a%20b,"])
def test_a_header_that_grpc_refuses_is_dropped(
    monkeypatch, caplog, capfd, name, illegal, legal
) -> None:
    """The spans arrive with the other headers, and no log has the token."""
    received = []

    def export(_request, context):
        received.append({k: v for k, v in context.invocation_metadata() if k.startswith("x-")})
        return b""

    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "x-overridden=1")
    monkeypatch.setenv(f"OTEL_EXPORTER_{name}_HEADERS", legal + illegal)
    service = grpc.method_handlers_generic_handler(
        "opentelemetry.proto.collector.trace.v1.TraceService",
        {"Export": grpc.unary_unary_rpc_method_handler(export)},
    )
    with ThreadPoolExecutor(1) as threads:
        collector = grpc.server(threads, [service])
        port = collector.add_insecure_port("127.0.0.1:0")
        collector.start()
        try:
            tracing = Tracing.to_collector(f"http://127.0.0.1:{port}", "1")
            tracing._tracer.start_span("any").end()
            tracing.close(60)
        finally:
            collector.stop(None).wait()
    assert received == [{"x-key": "a,b%=", "x-plain": "Bearer a%20b"} if legal else {}]
    assert "is ignored" in caplog.text
    assert "hush" not in caplog.text + capfd.readouterr().err


def test_the_environment_can_turn_the_exporter_off(monkeypatch) -> None:
    """As with other services that share the variable."""
    monkeypatch.setenv("OTEL_TRACES_EXPORTER", "none")
    monkeypatch.setattr("cronoq_server.api.tracing.OTLPSpanExporter", exporter := Mock())
    Tracing.to_collector("http://127.0.0.1:1", "1").close()
    exporter.assert_not_called()


@pytest.mark.parametrize(
    ("name", "value", "cause"),
    [
        ("EXPORTER_OTLP_COMPRESSION", "zip", "zip"),
        ("BSP_MAX_QUEUE_SIZE", "2", "max_queue_size"),
        ("ATTRIBUTE_VALUE_LENGTH_LIMIT", "4k", "4k"),
    ],
)
def test_an_invalid_variable_is_a_configuration_error(monkeypatch, name, value, cause) -> None:
    """The message names the cause."""
    monkeypatch.setenv(f"OTEL_{name}", value)
    with pytest.raises(ConfigError, match=cause):
        Tracing.to_collector("http://127.0.0.1:1", "1")


@pytest.mark.parametrize(
    ("name", "value", "code"),
    [
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip", cli.OK),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "zip", cli.WRONG_CONFIG),
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", "missing.pem", cli.WRONG_CONFIG),
        ("OTEL_BSP_EXPORT_TIMEOUT", "0", cli.OK),
    ],
)
def test_a_check_reads_the_variables(monkeypatch, tmp_path, name, value, code) -> None:
    """A deploy that has passed the check must not stop at the start."""
    (path := tmp_path / "cronoq.toml").write_text('server.otlp_endpoint = "https://127.0.0.1:1"')
    monkeypatch.setenv(name, value)
    assert cli.main(["--config", str(path), "--check"]) == code


def test_a_collector_that_is_down_does_not_hold_up_the_exit() -> None:
    """Closing returns while the export is still blocked."""
    released, ended = threading.Event(), threading.Event()

    class Blocked(SpanProcessor):
        def shutdown(self) -> None:
            released.wait(30)
            ended.set()

    Tracing(Blocked(), "1").close(timeout_s=0)
    assert not ended.is_set()
    released.set()
