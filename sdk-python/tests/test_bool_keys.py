"""A dict with bool keys is read from the texts that JSON has for them."""

from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any

import msgspec
import pytest

from cronoq import JsonCodec, MsgpackCodec, PayloadError


@dataclass
class Poll:
    """Has the keys below other types."""

    rounds: list[dict[bool, bytes]] | None


@pytest.mark.parametrize("codec", [JsonCodec(strict=True), MsgpackCodec()])
@pytest.mark.parametrize(
    ("value", "wanted"),
    [({True: 5, False: 6}, dict[bool, int]), (Poll([{False: b"ab"}, {}]), Poll)],
)
def test_bool_keys_make_a_round_trip(codec: Any, value: Any, wanted: Any) -> None:
    """They come back as bools, not as equal integers."""
    assert repr(codec.decode(*codec.encode(value), wanted)) == repr(value)


def test_words_are_read_as_bool_keys() -> None:
    """Models and Rust write them; the values keep all their digits."""
    value = JsonCodec().decode(b'{"true":0.10000000000000000001}', "", dict[bool, Decimal])
    assert value == {True: Decimal("0.10000000000000000001")}


@pytest.mark.parametrize(
    ("payload", "wanted"),
    [
        (b'{"2":1}', dict[bool, int]),
        (b'{"1":"1"}', dict[bool, int]),
        (b'{"1":1,"true":2}', dict[bool, int]),
        (b'{"1":1}', Annotated[dict[bool, int], msgspec.Meta(min_length=2)]),
    ],
)
def test_bool_keys_loosen_no_check(payload: bytes, wanted: Any) -> None:
    """Other keys, wrong values, a lost value and a broken constraint are refused."""
    with pytest.raises(PayloadError):
        JsonCodec().decode(payload, "", wanted)


def test_msgpack_converts_between_bool_keys_and_their_words() -> None:
    """A handler's map with bool keys is generated as one with text keys."""
    codec, bools, words = MsgpackCodec(), {True: 5, False: 6}, {"true": 5, "false": 6}
    assert codec.decode(*codec.encode(bools), dict[str, int]) == words
    assert codec.decode(*codec.encode(words), dict[bool, int]) == bools
    assert codec.decode(*codec.encode({"1": 5, "0": 6}), dict[bool, int]) == bools
    with pytest.raises(PayloadError):
        codec.decode(*codec.encode({True: 5, "true": 6}), dict[str, int])
