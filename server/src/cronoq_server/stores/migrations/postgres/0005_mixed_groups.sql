-- Sequences that a failed task holds.
CREATE TABLE cronoq_holds (
    id bigint PRIMARY KEY,
    pool text COLLATE "C" NOT NULL,
    tenant text COLLATE "C" NOT NULL,
    sequence text COLLATE "C" NOT NULL,
    at bigint NOT NULL
);
