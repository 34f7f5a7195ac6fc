-- A row with first_id is a group: the tasks from first_id to id. See stores/groups.py.
ALTER TABLE cronoq_tasks ADD COLUMN first_id INTEGER;
ALTER TABLE cronoq_tasks ADD COLUMN priorities TEXT;
ALTER TABLE cronoq_tasks ADD COLUMN payloads BLOB;

CREATE TABLE cronoq_journals (
    id INTEGER NOT NULL,
    number INTEGER NOT NULL,
    entry BLOB NOT NULL,
    PRIMARY KEY (id, number)
);

-- Tasks that ended without success.
CREATE INDEX cronoq_failures_by_id ON cronoq_ends (id) WHERE status > 6;
CREATE INDEX cronoq_failures_by_position ON cronoq_ends (position) WHERE status > 6;
