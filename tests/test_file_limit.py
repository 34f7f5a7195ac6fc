"""The server raises its soft limit on open files."""

import resource

from cronoq_server.cli import _raise_file_limit


def test_a_low_soft_limit_is_raised():
    """A burst of webhook requests would otherwise look like an outage of their endpoint."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1000, hard))
    try:
        _raise_file_limit()
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (min(hard, 65_536), hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
