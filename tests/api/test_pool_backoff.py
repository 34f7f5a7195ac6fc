"""The longest backoff of a configured pool."""

import pytest

from cronoq_server.api.messages.capacity import pool_settings
from cronoq_server.config import PoolConfig, RetryConfig
from cronoq_server.engine.model import SECOND


@pytest.mark.parametrize(
    ("retry", "expected_s"),
    [
        (RetryConfig(), 60),
        (RetryConfig(initial_backoff_s=300), 300),
        (RetryConfig(initial_backoff_s=300, max_backoff_s=60), 60),
    ],
)
def test_only_a_configured_cap_cuts_the_initial_backoff(retry, expected_s):
    """The default cap is raised to it."""
    settings = pool_settings(PoolConfig(name="mail", retry=retry))
    assert settings.retry.max_backoff == expected_s * SECOND
