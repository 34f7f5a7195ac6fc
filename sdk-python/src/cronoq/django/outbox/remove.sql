DO $$
BEGIN
  LOCK cronoq_outbox.tasks, cronoq_outbox.refused;
  IF EXISTS (SELECT FROM cronoq_outbox.tasks) OR EXISTS (SELECT FROM cronoq_outbox.refused) THEN
    RAISE object_in_use USING MESSAGE = 'cronoq: the outbox still has waiting or refused rows';
  END IF;
  DROP FUNCTION cronoq_outbox.submit, cronoq_outbox.find, cronoq_outbox.version;
  DROP TABLE cronoq_outbox.tasks, cronoq_outbox.refused;
  DROP TABLE IF EXISTS cronoq_outbox.pins;
  DROP SEQUENCE cronoq_outbox.ids;
  DROP SCHEMA cronoq_outbox;
END $$;
