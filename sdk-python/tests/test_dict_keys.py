"""A dict loses no value to keys that are written alike."""

import enum
from datetime import date
from decimal import Decimal
from typing import Any

import msgspec
import pydantic
import pytest

from cronoq import JsonCodec, MsgpackCodec, PayloadError


@pytest.mark.parametrize(
    ("key", "text"),
    [(1, "1"), (date(2026, 3, 1), "2026-03-01"), (enum.Enum("Size", {"S": "small"}).S, "small")],
)
@pytest.mark.parametrize(
    ("codec", "wrap"),
    [(JsonCodec(), list), (JsonCodec(), pydantic.RootModel), (MsgpackCodec(), pydantic.RootModel)],
)
def test_keys_may_merge_only_with_equal_values(codec, wrap, key, text):
    """A model writes its keys as text in both codecs."""
    with pytest.raises(PayloadError, match="two keys"):
        codec.encode(wrap([{key: "a", text: "b"}]))
    encoded = codec.encode(wrap([{key: "a", text: "a", "other": "b"}]))
    assert codec.decode(*encoded, Any) == [{text: "a", "other": "b"}]


@pytest.mark.parametrize(
    "value", [{1, "a"}, {Decimal("NaN"), Decimal(1)}, 1 << 70, msgspec.Raw(b"[ 1e999 ]")]
)
def test_the_check_changes_no_other_value(value):
    """Not even one that cannot be sorted, packed or read back."""
    sent = [{"b": value, "a": 0}, {1: 2}]
    assert JsonCodec().encode(sent)[0] == msgspec.json.encode(sent)
