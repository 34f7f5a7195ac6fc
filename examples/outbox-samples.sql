ALTER TABLE cronoq_outbox.tasks
  ALTER key TYPE text COLLATE "C", ALTER key SET STATISTICS 0,
  ALTER tenant TYPE text, ALTER tenant SET STATISTICS 0,
  ALTER task TYPE text, ALTER task SET STATISTICS 0;
ALTER TABLE cronoq_outbox.refused
  ALTER key TYPE text COLLATE "C", ALTER key SET STATISTICS 0,
  ALTER tenant TYPE text, ALTER tenant SET STATISTICS 0,
  ALTER task TYPE text, ALTER task SET STATISTICS 0,
  ALTER message TYPE text, ALTER message SET STATISTICS 0;
