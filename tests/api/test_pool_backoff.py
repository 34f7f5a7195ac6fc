"""The longest backoff of a configured pool."""

import pytest

from cronoq_server._proto import task_pb2
from cronoq_server.api.messages.capacity import pool_settings
from cronoq_server.api.messages.task_fields import read_retry_policy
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


def test_a_backoff_below_a_nanosecond_does_not_become_the_default():
    """To the engine, zero means unset."""
    given = RetryConfig(initial_backoff_s=1e-10, max_backoff_s=1e-10)
    retry = pool_settings(PoolConfig(name="mail", retry=given)).retry
    assert (retry.initial_backoff, retry.max_backoff) == (1, 1)
    own = read_retry_policy(task_pb2.RetryPolicy(initial_backoff_s=1e-10, max_backoff_s=1e-10), "")
    assert (own.initial_backoff, own.max_backoff) == (1, 1)
