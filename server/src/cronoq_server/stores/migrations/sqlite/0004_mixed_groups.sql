-- A group with offsets is mixed: its members have keys or different specs. See stores/groups.py.
ALTER TABLE cronoq_tasks ADD COLUMN specs BLOB;
ALTER TABLE cronoq_tasks ADD COLUMN offsets BLOB;
ALTER TABLE cronoq_tasks ADD COLUMN names TEXT;

-- The keys of members.
CREATE TABLE cronoq_keys (key TEXT NOT NULL, id INTEGER NOT NULL, PRIMARY KEY (key, id))
    WITHOUT ROWID;

-- The next three tables replace cronoq_live. An older leader may still be writing that, so the next
-- leader moves its rows.

-- Which tasks live: a bitmap for every 1024 ids of which one does.
CREATE TABLE cronoq_blocks (block INTEGER PRIMARY KEY, alive BLOB NOT NULL);

-- The last change of a live task, unless a later one is in cronoq_starts.
CREATE TABLE cronoq_changes (id INTEGER PRIMARY KEY, position INTEGER NOT NULL, change BLOB NOT NULL);

-- First attempts that one batch started in one block of 128 ids.
CREATE TABLE cronoq_starts (
    block INTEGER NOT NULL,
    position INTEGER NOT NULL,
    changes BLOB NOT NULL,
    PRIMARY KEY (block, position)
);

-- Sequences that a failed task holds.
CREATE TABLE cronoq_holds (
    id INTEGER PRIMARY KEY,
    pool TEXT NOT NULL,
    tenant TEXT NOT NULL,
    sequence TEXT NOT NULL,
    at INTEGER NOT NULL
);

-- For people and reports: one row per task. The server does not read it.
CREATE VIEW cronoq_all_tasks AS
WITH RECURSIVE members (id, last_id) AS (
    SELECT coalesce(first_id, id), id FROM cronoq_tasks
    UNION ALL SELECT id + 1, last_id FROM members WHERE id < last_id AND id & 127 < 127
)
SELECT
    m.id,
    coalesce(json_extract(t.names, '$.pool[' || (m.id - t.first_id) || ']'), t.pool) AS pool,
    coalesce(json_extract(t.names, '$.kind[' || (m.id - t.first_id) || ']'), t.kind) AS kind,
    nullif(coalesce(json_extract(t.names, '$.tenant[' || (m.id - t.first_id) || ']'), t.tenant), '')
        AS tenant,
    nullif(coalesce(json_extract(t.names, '$.key[' || (m.id - t.first_id) || ']'), t.key), '') AS key,
    CASE e.status
        WHEN 6 THEN 'succeeded'
        WHEN 7 THEN 'failed'
        WHEN 8 THEN 'dead_lettered'
        WHEN 9 THEN 'cancelled'
        WHEN 10 THEN 'skipped'
        WHEN 11 THEN 'missed'
        WHEN 12 THEN 'shed'
        ELSE 'live'
    END AS status,
    strftime('%Y-%m-%d %H:%M:%f', t.created_at / 1e9, 'unixepoch') AS created_at,
    strftime('%Y-%m-%d %H:%M:%f', e.at / 1e9, 'unixepoch') AS ended_at
FROM members m
CROSS JOIN cronoq_tasks t ON t.id = m.last_id
LEFT JOIN cronoq_ends e ON e.id = m.id
LEFT JOIN cronoq_blocks b ON b.block = (m.id >> 10) & 0x3FFFFFFFFFFFFF
WHERE e.id IS NOT NULL
    -- The task's bit, from the hexadecimal digit that holds it.
    OR (instr('0123456789ABCDEF', substr(
        hex(substr(b.alive, (m.id & 1023) / 8 + 1, 1)), 2 - (m.id & 7) / 4, 1
    )) - 1) >> (m.id & 3) & 1
    OR m.id IN (SELECT id FROM cronoq_live);
