-- Version 3: the database issues lives, and no request leaves dead rows in the way of an append.
--
-- An old snapshot keeps all later versions of a row, and a search for its key visits them all. So a row that changes
-- often has a rising `step` at the end of its key. A search from the highest step down meets the live version first.

LOCK TABLE proglog.logs;

-- `check_epoch` stops the programs of version 2. This stops its calls that have already begun, since they name the index.
ALTER INDEX proglog.logs_by_name RENAME TO logs_by_place;

-- See lives.sql: the last life, and the epoch in which it was issued.
CREATE SEQUENCE proglog.last_life;
CREATE SEQUENCE proglog.last_life_epoch MINVALUE -9223372036854775808;

-- See totals.sql. `updates` counts a row's versions in this step.
ALTER TABLE proglog.totals ADD step bigint NOT NULL DEFAULT 0, ADD updates integer NOT NULL DEFAULT 0,
    DROP CONSTRAINT totals_pkey, ADD PRIMARY KEY (server, owner, slot, step);

-- What appends have added to the owner's totals, beyond the size in the log's row. It is valid where `log_bytes` is.
ALTER TABLE proglog.blocks ADD added_kib bigint;

-- A log's `readers.json`, which changes with each position. An older one stays in `proglog.files` until it changes.
CREATE TABLE proglog.readers (
    log bigint NOT NULL,
    step bigint NOT NULL DEFAULT 0,
    version bigint NOT NULL,
    content bytea,
    PRIMARY KEY (log, step)
) WITH (fillfactor = 90, autovacuum_vacuum_scale_factor = 0.05, vacuum_truncate = false);

ALTER TABLE proglog.logs ADD has_readers boolean NOT NULL DEFAULT false;

-- It has more results now.
DROP FUNCTION IF EXISTS proglog.changed_names;
