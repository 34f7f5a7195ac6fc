SELECT cronoq_outbox.submit(json_build_object('kind', 'reindex', 'delay_s', 60)::text);

CREATE FUNCTION submit_invoice() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  PERFORM cronoq_outbox.submit(json_build_object(
    'kind', 'invoice', 'key', 'invoice-' || NEW.id, 'payload', json_build_object('order', NEW.id)
  )::text);
  RETURN NEW;
END $$;
CREATE TRIGGER invoice AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION submit_invoice();
