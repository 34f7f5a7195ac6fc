-- The version also keeps out servers that would drop the newer fields of specs and changes.

-- Set in the copy that `cronoq-server backup` writes.
ALTER TABLE cronoq_leader ADD COLUMN is_backup INTEGER NOT NULL DEFAULT 0;

-- Where the store may have continued an earlier state of itself; see stores/forks.py.
CREATE TABLE cronoq_forks (
    position INTEGER PRIMARY KEY,
    at INTEGER NOT NULL,
    cause TEXT NOT NULL,
    kept_epoch INTEGER NOT NULL,
    kept_position INTEGER NOT NULL,
    kept_id INTEGER NOT NULL,
    first_id INTEGER NOT NULL,
    keeps_cursors INTEGER NOT NULL,
    is_doubtful INTEGER NOT NULL,
    lost_commits INTEGER NOT NULL,
    lost_tasks INTEGER NOT NULL,
    lost_id INTEGER NOT NULL,
    is_dismissed INTEGER NOT NULL
);

-- The levels of token buckets that are not full: nano-tokens at an instant in Unix nanoseconds.
CREATE TABLE cronoq_buckets (name TEXT PRIMARY KEY, tokens INTEGER NOT NULL, at INTEGER NOT NULL) WITHOUT ROWID;

-- Tasks whose trees are not quiet, and bulk cancels between two pages. Rows are short-lived.
CREATE TABLE cronoq_trees (id INTEGER PRIMARY KEY, state BLOB NOT NULL);

-- Where in its sequence a hold stands; 0 is before all tasks.
ALTER TABLE cronoq_holds ADD COLUMN position INTEGER NOT NULL DEFAULT 0;

-- Declared kinds, pools and resources, and the pauses of kinds; see stores/declaration_rows.py.
CREATE TABLE cronoq_declarations (name TEXT PRIMARY KEY, content BLOB NOT NULL);

-- Keys of members that may not be in cronoq_keys yet; see stores/sqlite/new_keys.py.
CREATE TABLE cronoq_new_keys (id INTEGER PRIMARY KEY, key TEXT NOT NULL);

-- While those are merged: the last row to merge, and the next to copy (NULL when all are copied).
CREATE TABLE cronoq_key_merge (one INTEGER PRIMARY KEY CHECK (one = 1), last_id INTEGER NOT NULL, next_id INTEGER);
