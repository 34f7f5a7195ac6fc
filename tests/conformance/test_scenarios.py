"""Scenarios compare meaning, use the real server's status codes, and stay on their own ports."""

from __future__ import annotations

import re
import socket

import pytest
from cronoq_conformance.languages import CONFORMANCE
from cronoq_conformance.matcher import mismatch
from cronoq_conformance.run import VERBS
from cronoq_conformance.scenario import read_scenarios
from cronoq_conformance.scripted_server import Peer

from cronoq_server.api.errors import STATUSES


def nodes(value):
    """Yields a value and everything in it."""
    yield value
    if isinstance(value, dict | list | tuple):
        for each in value.values() if isinstance(value, dict) else value:
            yield from nodes(each)


@pytest.fixture(scope="module")
def everything():
    """Every mapping, list and scalar of every scenario."""
    scenarios = read_scenarios(CONFORMANCE / "scenarios", frozenset(VERBS))
    return list(nodes([(each.steps, each.variables, each.cluster) for each in scenarios]))


def test_scenarios_with_a_short_limit_are_timed():
    """A correct SDK fails them if the machine stalls for a second. Others get no second run."""
    scenarios = read_scenarios(CONFORMANCE / "scenarios", frozenset(VERBS))
    is_timed = {each.name: each.is_timed for each in scenarios}
    for name in ("full-requests", "full-queue", "declared-order", "unsent-at-the-deadline"):
        assert is_timed[name], name
    assert not is_timed["pools-apart"]


@pytest.mark.parametrize(
    ("expected", "observed", "matches"),
    [
        ('{"a":1,"b":[2]}', b'{ "b": [2.0], "a": 1 }\n', True),
        ('"\u017c"', rb'"\u017c"', True),
        ("not json", b"not json", True),
        ('{"a":1}', b'{"a":1,"b":2}', False),
        ("[1,2]", b"[2,1]", False),
        ("1", b"true", False),
        ("1", b'"1"', False),
        ("1", b"[1]", False),
        ("null", b"", False),
        ("18446744073709551615", b"1.8446744073709552e19", False),
        ('"x"', '"x"'.encode("utf-16"), False),
    ],
)
def test_json_is_compared_by_value(expected, observed, matches):
    """Spelling does not matter; type, order of elements and precision do."""
    assert (not mismatch(expected, observed)) is matches


def test_reasons_have_the_codes_of_the_real_server(everything):
    """No scenario pairs a reason with a status that the server would not send."""
    real = {(reason.name.lower(), status.grpc.name) for reason, status in STATUSES.items()}
    errors = [node for node in everything if isinstance(node, dict) and "code" in node]
    used = {(node["reason"], node["code"]) for node in errors if "reason" in node}
    assert {reason for reason, _ in used - real} == {"made_up_later", "{reason}"}


def test_urls_name_ports_of_the_suite(everything):
    """A literal or default port could belong to anything on the machine."""
    urls = {node for node in everything if isinstance(node, str) and re.match(r"\w+://", node)}
    assert {url for url in urls if "{" not in url} == {"http://127.0.0.1:0"}  # Nobody's port.


async def test_a_peer_that_is_down_keeps_its_port():
    """Participants go on dialling it, so no other process may get it."""
    peer = Peer()
    await peer.start()
    try:
        await peer.go_down()
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind(("127.0.0.1", peer.port))
    finally:
        await peer.stop()
