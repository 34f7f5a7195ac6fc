-- The highest position of a pruned tombstone. This table comes first, as in every commit.
ALTER TABLE cronoq_leader ADD COLUMN pruned_tombstone bigint NOT NULL DEFAULT 0;

-- Ends that a redrive or a deletion removed; see stores/tombstones.py.
CREATE TABLE cronoq_tombstones (
    position bigint NOT NULL,
    id bigint NOT NULL,
    at bigint NOT NULL,
    outcome bytea NOT NULL,
    texts bytea,
    PRIMARY KEY (position, id)
);
CREATE INDEX cronoq_tombstones_with_texts ON cronoq_tombstones (id) WHERE texts IS NOT NULL;

-- Children that their parent's end may not list.
CREATE TABLE cronoq_children (parent bigint NOT NULL, child bigint NOT NULL, PRIMARY KEY (parent, child));
