"""Tells whose task an example of an error was, so that erasure finds it after it has expired.

An example keeps its task's marks; see `engine/marks.py`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from cronoq_server.engine.marks import BOUNDARY, TENANT, UNKNOWN, mark


class Customer:
    """The tasks with all of some tags and one of some tenants; either may be left out.

    Attributes:
        whole_tenants: The tenants of which everything is meant.
    """

    def __init__(self, tenants: Collection[str], tags: Mapping[str, str]) -> None:
        self.whole_tenants: Final = frozenset(() if tags else tenants)
        self._tenants = [mark(TENANT, tenant) for tenant in tenants]
        self._tags = [mark(*pair) for pair in tags.items()]

    def __bool__(self) -> bool:
        return bool(self._tenants or self._tags)

    def owns(self, marks: bytes) -> bool:
        """Whether an example with these marks is the customer's."""
        return bool(self) and any(
            self._has_tenant(task) and all(one in task for one in self._tags)
            for task in marks.split(BOUNDARY)
        )

    def may_own(self, marks: bytes) -> bool:
        """Whether it may be, by the tags of a starter whose marks are missing."""
        return bool(self._tags) and UNKNOWN in marks and self._has_tenant(marks)

    def _has_tenant(self, marks: bytes) -> bool:
        return not self._tenants or any(one in marks for one in self._tenants)


NOBODY: Final = Customer((), {})
