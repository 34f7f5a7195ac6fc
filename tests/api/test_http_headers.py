"""Headers in the less common forms that RFC 9110 allows."""

import pytest

from cronoq_server.api.http import answers, payload, task_routes
from cronoq_server.engine import ErrorReason, Refusal

BINARY = "application/octet-stream"


@pytest.mark.parametrize(("wait_s", "header"), [("0", "1"), ("1.4", "2"), ("2", "2")])
def test_retry_after_is_never_too_early(wait_s, header):
    """A client that obeys it is not refused again."""
    refusal = Refusal(ErrorReason.RATE_LIMITED, "later", (("retry_after_s", wait_s),))
    assert answers.refusal(refusal).headers["retry-after"] == header


@pytest.mark.parametrize(
    ("given", "is_kept"),
    [
        ('application/ld+json; profile="https://example.com/a"', True),
        ('video/mp4; codecs="avc1, mp4a"', True),
        ("multipart/mixed; boundary=--=_1", True),
        ("application/json;", True),
        ("text/plain;a=b,text/html", False),
        ('text/plain;a=";b=",text/html;c="', False),
        ('text/plain;a="\r\n"', False),
    ],
)
def test_output_keeps_one_media_type_with_any_parameters(given, is_kept):
    """A browser would take the last type of a list."""
    assert task_routes.raw(b"", given).headers["content-type"] == (given if is_kept else BINARY)


def test_charset_need_not_be_the_last_parameter():
    """Other charsets and transformed bytes are still no text."""
    assert payload.write(b"a", "text/csv; charset=utf-8; header=present").text == "a"
    assert payload.write(b"a", "text/csv; charset=utf-16; header=present").text is None
    assert payload.write(b"a", "text/csv; charset=utf-8;transform=vault").text is None


async def test_accept(edge, web):
    """Weights choose a feed's format, and no version fails a scrape."""
    log = f"/v1/tasks/{await edge.submit()}/log"
    for path, accept, media in (
        (log, "application/json, text/event-stream;q=0.1", "application/json"),
        (log, "text/event-stream; Q=0", "application/json"),
        (log, "application/json, text/event-stream", "text/event-stream"),
        (log, "text/plain, application/json;q=.5", "text/plain"),
        (log, "application/json, text/plain, */*", "application/json"),
        ("/metrics", 'application/openmetrics-text;version="1.0.0"', "application/openmetrics"),
        ("/metrics", "text/plain;version=v1", "text/plain"),
    ):
        answer = await web.head(path, headers={"accept": accept})
        assert answer.status_code == 200
        assert answer.headers["content-type"].startswith(media)


async def test_entity_tags_are_compared_weakly(web):
    """A proxy that changes the compression makes the tag weak."""
    tag = (await web.get("/")).headers["etag"]
    for given, status in ((f"W/{tag}", 304), (f'"a", {tag}', 304), ("*", 304), ('"a"', 200)):
        assert (await web.get("/", headers={"if-none-match": given})).status_code == status
