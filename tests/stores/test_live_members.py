"""How recovery divides the live ids, and reads them from groups."""

from __future__ import annotations

from cronoq_server.stores.blocks import BLOCK, Blocks
from cronoq_server.stores.groups import GROUP_COLUMNS, Group, NewRows, read_live_members
from cronoq_server.testing.builders import inserted


def test_chunks_hold_whole_blocks_and_ignore_later_changes() -> None:
    """Recovery removes the ids of unreadable tasks while it reads the others."""
    ids = [*range(1000, 2 * BLOCK + 10), 5 * BLOCK, 9 * BLOCK + 1]
    blocks = Blocks()
    blocks.apply(blocks.altered(ids, ()))
    chunks = blocks.chunks(BLOCK)
    first = next(chunks)
    blocks.apply(blocks.altered((), ids))
    assert [first, *chunks] == [ids[:24], ids[24 : 24 + BLOCK], ids[24 + BLOCK :]]


def test_a_damaged_record_costs_only_its_member() -> None:
    """The others keep their own ids, keys and payloads."""
    rows = [inserted(n, key=f"key-{n}", payload=b"%d" % n, kind=f"kind-{n}") for n in range(1, 8)]
    (row,) = NewRows(rows).groups
    columns = dict(zip(GROUP_COLUMNS, row, strict=True))
    specs = columns["specs"].replace(b"key-2", b"key-\xff").replace(b"kind-5", b"kind-\xff")
    group = Group(*[columns[name] for name in Group._fields])._replace(specs=specs)
    for wanted, whole in ((range(1, 8), (1, 3, 4, 6, 7)), ((0, 2, 3, 5, 7, 8), (3, 7))):
        found = read_live_members([group], wanted, {})
        assert [(t.task_id, t.spec) for t in found] == [(n, rows[n - 1].spec) for n in whole]
