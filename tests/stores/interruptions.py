"""Interrupts asyncpg at a point that is otherwise hit only by chance."""

import asyncpg


def after_prepare(monkeypatch, part, action):
    """Calls `action` once, between preparing and executing a statement that contains `part`."""
    prepare, actions = asyncpg.Connection._get_statement, [action]

    async def interrupted(self, query, *args, **options):
        statement = await prepare(self, query, *args, **options)
        if part in query and actions:
            actions.pop()()
        return statement

    monkeypatch.setattr(asyncpg.Connection, "_get_statement", interrupted)
