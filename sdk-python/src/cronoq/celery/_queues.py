"""Finds the queues of an app."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any


def named_queues(app: Any) -> set[str]:
    """Returns the queues that can be known without a call site or a router function."""
    own = (getattr(task, "queue", None) for task in app.tasks.values())
    return {*app.amqp.queues, *configured_queues(app), *_names(own)}


def configured_queues(app: Any) -> set[str]:
    """Returns those that a process knows whatever it has imported or published."""
    routes = app.conf.task_routes
    queues = list(app.conf.task_queues or [app.conf.task_default_queue])
    for table in routes if isinstance(routes, list | tuple) else [routes]:
        rows = table.items() if isinstance(table, Mapping) else table
        for _, route in rows if isinstance(table, Mapping | list) else ():
            queues.append(route.get("queue") if isinstance(route, Mapping) else route)
    return _names(queues)


def _names(queues: Iterable[Any]) -> set[str]:
    return {getattr(each, "name", each) for each in queues if each}
