-- The version also keeps out servers that would drop the newer fields of specs and changes.

-- The last term's first id, and the database instance on which it began. This table comes first,
-- because every commit locks it first.
ALTER TABLE cronoq_leader ADD COLUMN first_id bigint;
ALTER TABLE cronoq_leader ADD COLUMN origin text;

-- Where the store may have continued an earlier state of itself; see stores/forks.py.
CREATE TABLE cronoq_forks (
    position bigint PRIMARY KEY,
    at bigint NOT NULL,
    cause text NOT NULL,
    kept_epoch bigint NOT NULL,
    kept_position bigint NOT NULL,
    kept_id bigint NOT NULL,
    first_id bigint NOT NULL,
    keeps_cursors boolean NOT NULL,
    is_doubtful boolean NOT NULL,
    lost_commits bigint NOT NULL,
    lost_tasks bigint NOT NULL,
    lost_id bigint NOT NULL,
    is_dismissed boolean NOT NULL
);

-- The levels of token buckets that are not full: nano-tokens at an instant in Unix nanoseconds.
CREATE TABLE cronoq_buckets (name text COLLATE "C" PRIMARY KEY, tokens bigint NOT NULL, at bigint NOT NULL);

-- Tasks whose trees are not quiet, and bulk cancels between two pages. Rows are short-lived.
CREATE TABLE cronoq_trees (id bigint PRIMARY KEY, state bytea NOT NULL);

-- Figures and errors of past intervals, in Unix seconds; see figures/rows.py.
CREATE TABLE cronoq_figures (
    part text COLLATE "C" NOT NULL,
    span bigint NOT NULL,
    start bigint NOT NULL,
    stamp bigint NOT NULL,
    content bytea NOT NULL,
    PRIMARY KEY (part, span, start)
);

-- Where in its sequence a hold stands; 0 is before all tasks.
ALTER TABLE cronoq_holds ADD COLUMN position bigint NOT NULL DEFAULT 0;

-- Declared kinds, pools and resources, and the pauses of kinds; see stores/declaration_rows.py.
CREATE TABLE cronoq_declarations (name text COLLATE "C" PRIMARY KEY, content bytea NOT NULL);
