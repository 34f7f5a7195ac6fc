"""The percentiles of a pool's recent waits."""

import pytest

from cronoq_server.engine import SECOND
from cronoq_server.engine.insight.quality import Quality


@pytest.mark.parametrize(
    ("count", "expected"),
    [(0, (0, 0, 0)), (1, (1, 1, 1)), (2, (1, 2, 2)), (16, (8, 15, 16)), (100, (50, 90, 99))],
)
def test_a_percentile_covers_its_share_of_the_waits(count, expected):
    """By nearest rank, like the stored figures: with few waits, the 99th is the longest."""
    quality = Quality()
    quality.count_waits([wait * SECOND for wait in range(count, 0, -1)])
    assert quality.wait_quantiles() == expected
