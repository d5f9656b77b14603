-- Version 2: an append only inserts blocks. Updates of the log's row would pile up behind any old snapshot.

LOCK TABLE proglog.logs;

-- Blocks that end after their log's `next` are newer than its row, and the last one has the row's current values.
-- In other blocks these columns mean nothing.
ALTER TABLE proglog.blocks ADD log_version bigint, ADD log_bytes bigint, ADD stored_ms bigint;

-- When the last 1,000 earlier epochs began.
ALTER TABLE proglog.epoch ADD earlier_ms bigint[] NOT NULL DEFAULT '{}';

-- A program of version 1 would miss new blocks. It calls this function before it reads or changes any.
CREATE OR REPLACE FUNCTION proglog.check_epoch(expected bigint) RETURNS bigint LANGUAGE plpgsql STABLE AS $$
BEGIN
    RAISE 'a newer proglog has upgraded its schema; upgrade this program' USING ERRCODE = 'PL002';
END $$;

-- This stops the calls of that function that have already begun, since they name the index.
ALTER INDEX proglog.logs_server_name_key RENAME TO logs_by_name;

-- The rest is for changes.sql and presence.sql. A column `xid` has the id of the transaction that wrote its row.
ALTER TABLE proglog.blocks ADD xid bigint;

-- The last transaction that changed the stream other than by an append, and why it has ended: `deleted` or `expired`.
ALTER TABLE proglog.logs ADD changed_xid bigint, ADD removal text;

-- The recent changes of streams. Of a stream's appends in one period, only the first needs a row.
CREATE TABLE proglog.changes (
    period bigint NOT NULL,
    xid bigint NOT NULL,
    -- Set for an append. The log's last block then says whether there was a later one.
    appended_log bigint,
    server text COLLATE "C" NOT NULL,
    name bytea NOT NULL,
    PRIMARY KEY (server, period, name, xid)
) WITH (autovacuum_vacuum_scale_factor = 0.05, vacuum_truncate = false);

-- The last erasure of each name, for a week.
CREATE TABLE proglog.removed_names (
    xid bigint NOT NULL,
    removed_ms bigint NOT NULL,
    removal text,
    server text COLLATE "C" NOT NULL,
    name bytea NOT NULL,
    PRIMARY KEY (server, name)
) WITH (autovacuum_vacuum_scale_factor = 0.05, vacuum_truncate = false);

CREATE INDEX removed_names_by_time ON proglog.removed_names (server, removed_ms);

-- The highest `xid` that was deleted from `removed_names`.
CREATE TABLE proglog.forgotten (server text COLLATE "C" PRIMARY KEY, xid bigint NOT NULL);

-- See `Witness` in changes/cursor.rs.
CREATE TABLE proglog.witnesses (
    epoch bigint NOT NULL,
    series bigint NOT NULL,
    xid bigint NOT NULL,
    server text COLLATE "C" NOT NULL,
    PRIMARY KEY (server, epoch, series, xid)
) WITH (vacuum_truncate = false);

CREATE TABLE proglog.presence (
    server text COLLATE "C" PRIMARY KEY,
    -- When a server last reported, and by when it will report again.
    seen_ms bigint NOT NULL,
    until_ms bigint NOT NULL,
    -- The last 100 times in which no server ran.
    outage_ends_ms bigint[] NOT NULL DEFAULT '{}',
    outage_lengths_ms bigint[] NOT NULL DEFAULT '{}'
) WITH (fillfactor = 50, vacuum_truncate = false);
