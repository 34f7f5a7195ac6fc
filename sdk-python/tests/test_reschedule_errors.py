"""Invalid arguments of a reschedule."""

from datetime import UTC, datetime

import pytest

from cronoq.errors import InvalidFieldError
from cronoq.transport._rescheduling import write_change


def test_a_start_out_of_range_names_only_the_argument() -> None:
    """A reschedule has no kind to name."""
    with pytest.raises(InvalidFieldError, match=r"^not_before: "):
        write_change(None, datetime(9000, 1, 1, tzinfo=UTC), None)


def test_priority_zero_is_refused() -> None:
    """It is unset on the wire, so the task would run now."""
    with pytest.raises(InvalidFieldError, match="priority"):
        write_change(None, None, 0)  # type: ignore[arg-type]
