"""Finds the queues of an app."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from kombu.transport.virtual.exchange import STANDARD_EXCHANGE_TYPES, DirectExchange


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


def queue_of_route(app: Any, route: Mapping[str, Any]) -> str:
    """Returns the only queue that the route's exchange and key select, or else its own queue."""
    queue = route.get("queue") or app.amqp.default_queue
    exchange, key = route.get("exchange"), route.get("routing_key")
    is_direct = (route.get("exchange_type") or getattr(queue.exchange, "type", "")) == "direct"
    if not key or (is_direct and not exchange):
        return str(queue.name)
    bound = set(_bound_queues(app, _names([exchange or queue.exchange]), key))
    # Of several, any may lack a worker, which would keep the message from the others.
    return str(bound.pop() if len(bound) == 1 else queue.name)


def _bound_queues(app: Any, exchanges: set[str], key: str) -> Iterator[str]:
    for queue in list(app.amqp.queues.values()):
        for each in (queue, *queue.bindings):
            if each.exchange and each.exchange.name in exchanges:
                rules = STANDARD_EXCHANGE_TYPES.get(each.exchange.type, DirectExchange)(None)
                row = rules.prepare_bind(queue.name, each.exchange.name, each.routing_key, None)
                yield from rules.lookup([row], each.exchange.name, key, None)


def _names(queues: Iterable[Any]) -> set[str]:
    return {getattr(each, "name", each) for each in queues if each}
