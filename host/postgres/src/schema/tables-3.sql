-- Version 3: the database issues lives, and no request leaves dead rows in the way of an append.
--
-- An old snapshot keeps all later versions of a row, and a search for its key visits them all. So a row that changes
-- often has a rising `step` at the end of its key. A search from the highest step down meets the live version first.

-- Running servers lock `logs` and the view `heads` in either order. To avoid a deadlock, free the table if the view is in use.
DO $$
DECLARE
    usual CONSTANT text := current_setting('lock_timeout');
    has_table boolean;
BEGIN
    FOR attempts_left IN REVERSE 20..0 LOOP
        BEGIN
            has_table := false;
            LOCK TABLE proglog.logs;
            has_table := true;
            SET LOCAL lock_timeout = '10ms';
            -- This changes nothing. Unlike LOCK, it locks only the view.
            ALTER VIEW IF EXISTS proglog.heads ALTER id DROP DEFAULT;
            EXIT;
        EXCEPTION WHEN lock_not_available THEN
            IF NOT has_table OR attempts_left = 0 THEN RAISE; END IF;
        END;
    END LOOP;
    PERFORM set_config('lock_timeout', usual, true);
END $$;

-- `check_epoch` stops the programs of version 2. This stops its calls that have already begun, since they name the index.
ALTER INDEX proglog.logs_by_name RENAME TO logs_by_place;

-- See lives.sql: the last life, and the epoch in which it was issued.
CREATE SEQUENCE proglog.last_life;
CREATE SEQUENCE proglog.last_life_epoch MINVALUE -9223372036854775808;
CREATE INDEX streams_by_life ON proglog.streams (life);

-- The highest life of the streams that were erased while `removals` had no room. A sequence needs none.
CREATE SEQUENCE proglog.unnoted_life MINVALUE 0;

-- See totals.sql. `updates` counts a row's versions in this step. `shrunk_hour` is when it last lost a stream.
ALTER TABLE proglog.totals ADD step bigint NOT NULL DEFAULT 0, ADD updates integer NOT NULL DEFAULT 0, ADD shrunk_hour bigint,
    DROP CONSTRAINT totals_pkey, ADD PRIMARY KEY (server, owner, slot, step);
CREATE INDEX totals_by_shrinking ON proglog.totals (server, shrunk_hour) WHERE shrunk_hour IS NOT NULL;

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
