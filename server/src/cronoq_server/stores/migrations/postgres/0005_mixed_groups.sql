-- A group with offsets is mixed: its members have keys or different specs. See stores/groups.py.
ALTER TABLE cronoq_tasks ADD COLUMN specs bytea;
ALTER TABLE cronoq_tasks ADD COLUMN offsets bytea;
ALTER TABLE cronoq_tasks ADD COLUMN names text COLLATE "C";
ALTER TABLE cronoq_tasks ALTER COLUMN specs SET STORAGE EXTERNAL;
ALTER TABLE cronoq_tasks ALTER COLUMN names SET STORAGE EXTERNAL;

-- The keys of members. Older segments and the stragglers have no partition.
CREATE TABLE cronoq_keys (
    segment integer NOT NULL,
    id bigint NOT NULL,
    key text COLLATE "C" NOT NULL
) PARTITION BY LIST (segment);

-- Sequences that a failed task holds.
CREATE TABLE cronoq_holds (
    id bigint PRIMARY KEY,
    pool text COLLATE "C" NOT NULL,
    tenant text COLLATE "C" NOT NULL,
    sequence text COLLATE "C" NOT NULL,
    at bigint NOT NULL
);

-- For people and reports: one row per task. The server does not read it.
CREATE VIEW cronoq_all_tasks AS
SELECT
    m.id,
    coalesce(m.pool, t.pool) AS pool,
    coalesce(m.kind, t.kind) AS kind,
    nullif(coalesce(m.tenant, t.tenant), '') AS tenant,
    nullif(coalesce(m.key, t.key), '') AS key,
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
    to_timestamp(t.created_at / 1e9::float8) AS created_at,
    to_timestamp(e.at / 1e9::float8) AS ended_at
FROM cronoq_tasks t
CROSS JOIN LATERAL ROWS FROM (
    generate_series(greatest(coalesce(t.first_id, t.id), t.id & -128), t.id),
    json_array_elements_text(t.names::json -> 'pool'),
    json_array_elements_text(t.names::json -> 'kind'),
    json_array_elements_text(t.names::json -> 'tenant'),
    json_array_elements_text(t.names::json -> 'key')
) m (id, pool, kind, tenant, key)
LEFT JOIN cronoq_ends e ON e.segment = t.segment AND e.id = m.id
LEFT JOIN cronoq_blocks b ON b.block = (m.id >> 10) & ((1::bigint << 54) - 1)
-- A task that was moved to segment 0 has its original row too.
LEFT JOIN cronoq_tasks moved ON moved.segment = 0 AND moved.id = m.id
WHERE CASE
    WHEN e.id IS NOT NULL THEN e.segment = 0
        OR (e.position, e.id) > (SELECT pruned_position, pruned_id FROM cronoq_leader)
    WHEN length(b.alive) = 128 THEN get_bit(b.alive, m.id & 1023) = 1
        AND (t.segment = 0 OR moved.id IS NULL)
END;
