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

CREATE TABLE proglog.presence (
    server text COLLATE "C" PRIMARY KEY,
    -- When a server last reported, and by when it will report again.
    seen_ms bigint NOT NULL,
    until_ms bigint NOT NULL,
    -- The last 100 times in which no server ran.
    outage_ends_ms bigint[] NOT NULL DEFAULT '{}',
    outage_lengths_ms bigint[] NOT NULL DEFAULT '{}'
) WITH (fillfactor = 50, vacuum_truncate = false);
