"""How the body of a 2xx becomes an output."""

from __future__ import annotations

import gzip
import random
import zlib

import pytest

from cronoq import JsonCodec
from cronoq_server.api.compression import MEMBERS_MAX
from cronoq_server.api.webhooks.bodies import CutOff, output_of
from cronoq_server.api.webhooks.endpoint import Endpoint, Response
from cronoq_server.api.webhooks.responses import classify
from cronoq_server.config import WebhookConfig
from cronoq_server.engine import Failed

JSON = "application/json"
BYTES_MAX = 300_000
NOISE = random.Random(1).randbytes(40_000)
ONE, TWO = gzip.compress(b"one\n", mtime=0), gzip.compress(b"two\n", mtime=0)


def output(
    body: bytes, encoding: str = "", content_type: str = JSON, framing: str = "content-length"
) -> tuple[bytes, str]:
    """The output of a 200; `framing` is the header that delimits its body, if any."""
    value = str(len(body)) if framing == "content-length" else "chunked"
    headers = {"content-type": content_type, "content-encoding": encoding}
    return output_of(
        Response(200, headers | ({framing: value} if framing else {}), body), BYTES_MAX
    )


def test_all_members_of_a_compressed_body_are_read() -> None:
    """They may be long or empty, and zeros may follow the last one."""
    assert output(ONE + TWO, "gzip") == (b"one\ntwo\n", JSON)
    body = ONE + gzip.compress(NOISE) + gzip.compress(b"") + TWO + bytes(9)
    assert output(body, "identity, GZIP")[0] == b"one\n" + NOISE + b"two\n"
    assert output(zlib.compress(NOISE), "deflate")[0] == NOISE


@pytest.mark.parametrize(
    ("body", "expected"), [(b"[1]", JSON), (b"OK", "text/plain"), (b"\xff", "application/octet")]
)
def test_a_body_without_a_type_gets_one_that_can_be_read(body: bytes, expected: str) -> None:
    """Node's own server sends none."""
    assert output(body, content_type="")[1].startswith(expected)


@pytest.mark.parametrize(
    ("content_type", "body"),
    [
        ("application/hal+json", '"Grüße"'.encode()),
        ("text/json", '"Grüße"'.encode()),
        (JSON, '"Grüße"'.encode("utf-8-sig")),
        (f"{JSON}; charset=ISO-8859-1", '"Grüße"'.encode("latin-1")),
        ("text/plain;charset=ISO-8859-1", "Grüße".encode("latin-1")),
        ("text/plain;charset=ISO-8859-1", "Grüße".encode()),
        ("text/plain; charset=Cp1252", "Grüße".encode("cp1252")),
        (f"{JSON}; charset=utf-16", '"Grüße"'.encode("utf-16")),
        ('text/html; charset="utf-16"', "Grüße".encode("utf-16")),
    ],
)
def test_an_sdk_reads_what_frameworks_answer(content_type: str, body: bytes) -> None:
    """Otherwise a delivered subtask would fail its starter."""
    assert JsonCodec().decode(*output(body, "", content_type, framing=""), str) == "Grüße"


@pytest.mark.parametrize(
    ("labelled", "declared", "codec", "mark", "text"),
    [
        ("utf-16le", "UTF-16", "utf-16-le", "\ufeff", "Grüße"),
        ("UTF-16BE", "UTF-16", "utf-16-be", "\ufeff", "Grüße"),
        ("utf-16", "UTF-16", "utf-16-be", "", "Grüße"),
        ("utf-16", "UTF-16", "utf-16-le", "", "Grüße"),
        ("utf-16", "UTF-16", "ascii", "", "even"),
        ("utf-16", "UTF-16", "ascii", "", "odd"),
        ("ISO-8859-1", "windows-1251", "cp1251", "", "Привет"),
        ("ISO-8859-1", "windows-1252", "cp1252", "", "5 €"),
        ("ISO-8859-1", "UTF-16", "utf-16-le", "\ufeff", "Grüße"),
        ("ISO-8859-1", "UTF-8", "latin-1", "", "Grüße"),
        ("windows-1252", "ISO-8859-1", "cp1252", "", "5 €"),
    ],
)
def test_a_body_knows_its_charset_better_than_its_header(labelled, declared, codec, mark, text):
    """By its byte order mark, its declaration or its first character."""
    document = "<?xml version='1.0' encoding='{}'?><a>" + text + "</a>"
    body = (mark + document.format(declared)).encode(codec)
    converted, _ = output(body, content_type=f"text/xml; charset={labelled}")
    assert converted.decode() == document.format("UTF-8")


@pytest.mark.parametrize(
    ("text", "codec"),
    [
        *((text, "utf-16-le") for text in ("Привет мир", "一二", "😀 hi", "最新の一覧")),
        *((text, "utf-16-be") for text in ("1", "1\n", "Ваш заказ принят", "é à ü")),
        ('{"text":"Ваш заказ будет доставлен завтра"}', "utf-16-be"),
        ("OK: 注文を受け付けました", "utf-16-be"),
        ("\x1b[32mdone\x1b[0m\n", "ascii"),
    ],
)
def test_utf16_without_a_mark_is_little_endian_in_doubt(text: str, codec: str) -> None:
    """As .NET writes it."""
    converted, _ = output(text.encode(codec), content_type="text/plain; charset=utf-16")
    assert converted.decode() == text


def test_xml_that_declares_a_charset_that_is_not_converted_is_kept() -> None:
    """Its header would garble it."""
    body = "<?xml version='1.0' encoding='Shift_JIS'?><a>東京</a>".encode("shift_jis")
    assert output(body, content_type="text/xml; charset=ISO-8859-1")[0] == body


@pytest.mark.parametrize("charset", ["ISO-8859-1", "utf-16"])
@pytest.mark.parametrize("declaration", ["", "<?xml version='1.0' encoding='{}'?>"])
def test_converted_xml_names_its_new_charset(charset: str, declaration: str) -> None:
    """A parser that gets the bytes goes by the declaration."""
    body = f"{declaration.format(charset)}<a>Grüße</a>".encode(charset)
    converted, _ = output(body, content_type=f"text/xml; charset={charset}")
    assert converted.decode() == f"{declaration.format('UTF-8')}<a>Grüße</a>"


@pytest.mark.parametrize(
    ("content_type", "body"),
    [
        ("image/png; charset=ISO-8859-1", b"\xff"),
        ("text/plain; charset=utf-16", b"o\0d"),
        ("text/plain; charset=iso-8859-99", b"\xff"),
        ("text/plain; charset=latin1", b"\xff" * BYTES_MAX),
    ],
    ids=["binary", "invalid", "unknown", "too large"],
)
def test_what_cannot_be_converted_is_kept(content_type: str, body: bytes) -> None:
    """It can still be read as bytes."""
    assert output(body, content_type=content_type) == (body, content_type)


def test_the_limits_hold_for_all_members_together() -> None:
    """Those of the output's size and of the number of members."""
    full = gzip.compress(b"x" * (BYTES_MAX // 2)) * 2
    assert len(output(full + gzip.compress(b""), "gzip")[0]) == BYTES_MAX
    with pytest.raises(ValueError, match="too large"):
        output(full + ONE, "gzip")
    with pytest.raises(ValueError, match="members"):
        output(gzip.compress(b"") * (MEMBERS_MAX + 1), "gzip")


@pytest.mark.parametrize("rest", [TWO[:-3], b"garbage"], ids=["cut off", "garbage"])
def test_a_damaged_member_is_not_dropped_silently(rest: bytes) -> None:
    """The task fails, and its message says why."""
    with pytest.raises(ValueError, match="'gzip' can't be decoded"):
        output(ONE + rest, "gzip")


@pytest.mark.parametrize(
    ("body", "encoding", "content_type"),
    [
        (gzip.compress(b"", mtime=0), "gzip", JSON),
        (gzip.compress(b"", mtime=0), "gzip", ""),
        ("".encode("utf-8-sig"), "", JSON),
        (b"\r\n", "", JSON),
    ],
)
def test_a_body_without_content_is_no_output(body: bytes, encoding: str, content_type: str) -> None:
    """A reader would refuse it as JSON."""
    assert output(body, encoding, content_type) == (b"", "")


def test_an_unknown_encoding_is_never_stored_as_the_output() -> None:
    """A charset is no encoding, and an empty body needs no decoding."""
    assert output(b"", "br") == (b"", "")
    assert output(b"{}", "UTF-8") == (b"{}", JSON)
    for encoding in ("br", "gzip, br", "gzip, gzip", "snappy"):
        with pytest.raises(ValueError, match=f"'{encoding}' can't be decoded"):
            output(NOISE, encoding, framing="")


def test_a_body_without_a_length_must_be_complete() -> None:
    """That can be told of JSON and of compressed data."""
    for content_type in (JSON, "Application/Problem+JSON; charset=utf-8"):
        with pytest.raises(CutOff):
            output(b'{"half": ', "", content_type, framing="")
    with pytest.raises(CutOff):
        output(ONE + TWO[:-3], "gzip", framing="")
    for whole in (b"", b'{"a": 1}\n', b'\xef\xbb\xbf["\xe9", NaN]', b"9" * 5000):
        assert output(whole, framing="")[0] == whole.removeprefix(b"\xef\xbb\xbf")
    assert output(b"{", "", "text/plain", framing="")[0] == b"{"
    for framing in ("content-length", "transfer-encoding"):
        assert output(b"{", framing=framing)[0] == b"{"


def test_deflate_may_lack_its_header() -> None:
    """Some servers omit zlib's wrapper. Without a checksum, nothing may follow the stream."""
    for content in (b"", b'{"a": 1}', NOISE * 2, bytes(100_000)):
        for level in (0, 1, 9):
            assert output(zlib.compress(content, level, -zlib.MAX_WBITS), "deflate")[0] == content
    assert output(ONE, "deflate")[0] == b"one\n"
    raw = zlib.compress(b'{"a": 1}', wbits=-zlib.MAX_WBITS)
    for damaged in (raw[:-2], raw + raw, b'{"a": 1}', zlib.compress(b"one")[:-1] + b"?"):
        with pytest.raises(ValueError, match="'deflate' can't be decoded"):
            output(damaged, "deflate")
    with pytest.raises(CutOff):
        output(raw[:-2], "deflate", framing="")
    with pytest.raises(ValueError, match="too large"):
        output(zlib.compress(bytes(BYTES_MAX + 1), wbits=-zlib.MAX_WBITS), "deflate")


@pytest.mark.parametrize("encoding", ["identity", "UTF-8", "gzip"])
def test_an_error_is_quoted_unless_it_is_compressed(encoding: str) -> None:
    """Not every `Content-Encoding` changes the body."""
    response = Response(400, {"content-encoding": encoding}, b"tiger")
    report = classify(1, response, BYTES_MAX, 0, str).report
    assert isinstance(report, Failed)
    assert ("tiger" in report.message) is (encoding != "gzip")


@pytest.mark.parametrize(
    ("charset", "body"),
    [
        ('"ISO-8859-1"', b"caf\xe9 hush\xe9"),
        ("ISO-8859-1", "café hushé".encode()),
        ("utf-16le", "café hushé".encode("utf-16le")),
        ("cp850", b"caf\x82 hush\xe9"),
        ("unknown", b"caf\xc3\xa9 hush\xe9"),
        ("idna", b"caf\xc3\xa9 hush\xe9"),
    ],
)
def test_an_error_is_quoted_in_its_charset(charset: str, body: bytes) -> None:
    """A wrong charset does no harm, and the password is redacted in any."""
    endpoint = Endpoint.of(WebhookConfig(url="http://a:hush%E9@127.0.0.1", body="payload"))
    response = Response(400, {"content-type": f"text/plain; charset={charset}"}, body)
    report = classify(1, response, BYTES_MAX, 0, endpoint.redact).report
    assert isinstance(report, Failed)
    assert report.message.endswith("\ncafé [redacted]")
