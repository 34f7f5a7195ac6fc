"""The memory that prepared statements keep."""

import sqlite3
from contextlib import closing

from cronoq_server.stores.sqlite import pruning, sql
from cronoq_server.stores.sqlite.new_keys import Connection


def test_idle_statements_keep_few_bytes(monkeypatch):
    """Each keeps its last parameters, and each size of batch has a statement of its own."""
    last = {}

    class Recording(Connection):
        def execute(self, statement, values=()):
            last[statement] = sum(len(value) for value in values if isinstance(value, bytes))
            return super().execute(statement, values)

    monkeypatch.setattr(sql, "BOUND_BYTES_MAX", 1000)
    with closing(sqlite3.connect(":memory:", factory=Recording)) as db:
        db.execute("CREATE TABLE sink (id, shared, content)")
        for count in range(1, 21):
            into = "INSERT INTO sink SELECT column1, ?, column2"
            sql.insert_values(db, into, [1, bytes(600 // count)] * count, 2, (b"s",))
            assert sum(last.values()) <= 1000 + 601
        assert db.execute("SELECT count(*) FROM sink").fetchone() == (210,)

        db.execute("CREATE TABLE cronoq_tasks (id, payloads, specs, offsets, names)")
        db.execute("INSERT INTO cronoq_tasks (id) VALUES (0)")
        for count in range(1, 21):
            rows = [(n, bytes(600 // count), None, None, None) for n in range(count)]
            pruning._update_groups(db, rows)
            assert sum(last.values()) <= 1000 + 600
