-- The highest position of a pruned tombstone.
ALTER TABLE cronoq_leader ADD COLUMN pruned_tombstone INTEGER NOT NULL DEFAULT 0;

-- Ends that a redrive or a deletion removed; see stores/tombstones.py.
CREATE TABLE cronoq_tombstones (
    position INTEGER NOT NULL,
    id INTEGER NOT NULL,
    at INTEGER NOT NULL,
    outcome BLOB NOT NULL,
    texts BLOB,
    PRIMARY KEY (position, id)
) WITHOUT ROWID;
CREATE INDEX cronoq_tombstones_with_texts ON cronoq_tombstones (id) WHERE texts IS NOT NULL;

-- Children that their parent's end may not list.
CREATE TABLE cronoq_children (parent INTEGER NOT NULL, child INTEGER NOT NULL, PRIMARY KEY (parent, child)) WITHOUT ROWID;
