-- A row with first_id is a group: the tasks from first_id to id. See stores/groups.py.
ALTER TABLE cronoq_tasks ADD COLUMN first_id bigint;
ALTER TABLE cronoq_tasks ADD COLUMN priorities text COLLATE "C";
ALTER TABLE cronoq_tasks ADD COLUMN payloads bytea;
ALTER TABLE cronoq_tasks ALTER COLUMN payloads SET STORAGE EXTERNAL;

-- First attempts that one batch started in one block of ids. Older segments have no partition.
CREATE TABLE cronoq_starts (
    segment integer NOT NULL,
    block bigint NOT NULL,
    position bigint NOT NULL,
    changes bytea NOT NULL
) PARTITION BY LIST (segment);
ALTER TABLE cronoq_starts ALTER COLUMN changes SET STORAGE EXTERNAL;

CREATE TABLE cronoq_journals (
    id bigint NOT NULL,
    number integer NOT NULL,
    entry bytea NOT NULL,
    PRIMARY KEY (id, number)
);

-- What each server last said of itself. Leadership never depends on it.
CREATE TABLE cronoq_servers (
    name text COLLATE "C" PRIMARY KEY,
    reported_at timestamptz NOT NULL,
    report bytea NOT NULL
);
