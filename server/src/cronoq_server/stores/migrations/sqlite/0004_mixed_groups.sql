-- Sequences that a failed task holds.
CREATE TABLE cronoq_holds (
    id INTEGER PRIMARY KEY,
    pool TEXT NOT NULL,
    tenant TEXT NOT NULL,
    sequence TEXT NOT NULL,
    at INTEGER NOT NULL
);
