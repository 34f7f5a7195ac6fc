CREATE SCHEMA cronoq_outbox;

CREATE SEQUENCE cronoq_outbox.ids;

-- Ordered by transaction: a late commit lies wholly before or after the relay's cursor.
CREATE TABLE cronoq_outbox.tasks (
  tx bigint NOT NULL,
  id bigint NOT NULL,
  at timestamptz NOT NULL,
  pool text COLLATE "C" NOT NULL,
  key text COLLATE "C" NOT NULL,
  tenant text NOT NULL,
  task text NOT NULL,
  PRIMARY KEY (pool, tx, id)
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 5000);
CREATE INDEX tasks_key ON cronoq_outbox.tasks (key, id);

CREATE TABLE cronoq_outbox.refused (
  LIKE cronoq_outbox.tasks,
  reason text NOT NULL,
  message text NOT NULL,
  refused_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  PRIMARY KEY (id, tx)
);
CREATE INDEX refused_key ON cronoq_outbox.refused (key, id);

-- The planner's samples would outlast the rows and an erasure: ANALYZE keeps those of an empty table.
ALTER TABLE cronoq_outbox.tasks
  ALTER key SET STATISTICS 0, ALTER tenant SET STATISTICS 0, ALTER task SET STATISTICS 0;
ALTER TABLE cronoq_outbox.refused
  ALTER key SET STATISTICS 0, ALTER tenant SET STATISTICS 0, ALTER task SET STATISTICS 0,
  ALTER message SET STATISTICS 0;

CREATE FUNCTION cronoq_outbox.submit(task text) RETURNS text
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  t json := task::json;
  pool text := coalesce(t->>'pool', '');
  key text := nullif(t->>'key', '');
  id bigint := nextval('cronoq_outbox.ids');
BEGIN
  IF json_typeof(t) IS DISTINCT FROM 'object' THEN
    RAISE invalid_parameter_value USING MESSAGE = 'cronoq: the task must be a JSON object';
  END IF;
  IF octet_length(task) > 67108864 OR octet_length(key) > 1024 OR octet_length(pool) > 64 THEN
    RAISE invalid_parameter_value USING MESSAGE =
      'cronoq: the limits are 64 MiB for the task, 1024 bytes for its key and 64 for its pool';
  END IF;
  IF key IS NULL THEN
    key := concat_ws('-', 'ob', to_hex(id),
      to_hex((extract(epoch FROM clock_timestamp()) * 1000000)::bigint),
      to_hex((random() * 4294967295)::bigint));
  END IF;
  INSERT INTO cronoq_outbox.tasks
  VALUES (txid_current(), id, clock_timestamp(), pool, key, coalesce(t->>'tenant', ''), task);
  RETURN key;
END $$;

-- The newest row with a key. Reason and message are NULL while it waits.
CREATE FUNCTION cronoq_outbox.find(key text)
RETURNS TABLE (at timestamptz, task text, reason text, message text)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
  SELECT at, task, reason, message FROM (
    SELECT id, key, at, task, reason, message FROM cronoq_outbox.refused
    UNION ALL SELECT id, key, at, task, NULL, NULL FROM cronoq_outbox.tasks
  ) found WHERE found.key = $1 ORDER BY id DESC LIMIT 1
$$;

CREATE FUNCTION cronoq_outbox.version() RETURNS integer LANGUAGE sql STABLE AS 'SELECT 1';

REVOKE ALL ON SCHEMA cronoq_outbox FROM PUBLIC;
REVOKE ALL ON ALL TABLES IN SCHEMA cronoq_outbox FROM PUBLIC;
REVOKE ALL ON ALL FUNCTIONS IN SCHEMA cronoq_outbox FROM PUBLIC;
