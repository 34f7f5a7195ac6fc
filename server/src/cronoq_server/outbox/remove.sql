DO $$
BEGIN
  LOCK cronoq_outbox.tasks, cronoq_outbox.refused;
  -- Above READ COMMITTED, a query would miss the rows that were committed while the lock waited.
  BEGIN
    ALTER TABLE cronoq_outbox.tasks ADD CHECK (false);
    ALTER TABLE cronoq_outbox.refused ADD CHECK (false);
  EXCEPTION WHEN check_violation THEN
    RAISE object_in_use USING MESSAGE = 'cronoq: the outbox still has waiting or refused rows';
  END;
  DROP FUNCTION cronoq_outbox.submit, cronoq_outbox.find, cronoq_outbox.version;
  DROP TABLE cronoq_outbox.tasks, cronoq_outbox.refused;
  DROP TABLE IF EXISTS cronoq_outbox.pins;
  DROP SEQUENCE cronoq_outbox.ids;
  DROP SCHEMA cronoq_outbox;
END $$;
