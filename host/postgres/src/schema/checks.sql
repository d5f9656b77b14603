-- The checks with which transactions begin. Advisory locks have the keys 1 (a writer), 2 and 3 (listeners),
-- 4 (`forget_changes`) and 5 (`issue_life`).

-- Returns the epoch, and fails if another is expected. If the transaction `writes`, also makes its commit durable.
CREATE OR REPLACE FUNCTION proglog.check_epoch(expected bigint, writes boolean) RETURNS bigint LANGUAGE plpgsql STABLE AS $$
DECLARE
    epoch bigint;
    -- An assignment is cheaper than PERFORM.
    ignored text;
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE 'the host is a standby' USING ERRCODE = '55000';
    END IF;
    IF writes THEN
        -- A row of ours could conflict with a replicated one, which would stop the replication of all tables.
        IF EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = 'proglog.logs'::regclass) THEN
            RAISE 'the database is a logical copy' USING ERRCODE = 'PL005';
        END IF;
        -- On Neon, a commit waits for the storage service instead.
        IF current_setting('fsync') = 'off' AND coalesce(current_setting('neon.timeline_id', true), '') = '' THEN
            RAISE 'the setting fsync = off can lose acknowledged records; set it to on' USING ERRCODE = 'PL002';
        ELSIF current_setting('transaction_isolation') <> 'read committed' OR current_setting('transaction_read_only') = 'on' THEN
            RAISE 'the transaction needs BEGIN' USING ERRCODE = 'PL003';
        END IF;
        IF current_setting('synchronous_commit') NOT IN ('on', 'remote_apply') THEN
            ignored := set_config('synchronous_commit', 'on', true);
        END IF;
        -- Only a warning shows that the wait for a standby was cancelled.
        IF current_setting('client_min_messages') = 'error' THEN
            ignored := set_config('client_min_messages', 'warning', true);
        END IF;
        -- After this time, the program looks for a vanished server that holds the lock.
        ignored := set_config('lock_timeout', '2s', true);
        ignored := pg_try_advisory_xact_lock_shared(hashtext('proglog.'), 1);
    END IF;
    -- This lock keeps a restore from replacing the table until the transaction ends.
    PERFORM FROM proglog.logs WHERE false;
    -- Another machine has another start time, so a promotion needs no timeline here.
    -- An index gets a new file whenever its table does. A restore creates the indexes after it has filled the tables.
    epoch := hashtextextended(concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()),
        pg_relation_filenode('proglog.logs_pkey'), pg_relation_filenode('proglog.logs_by_place'),
        pg_relation_filenode('proglog.blocks_pkey'), pg_relation_filenode('proglog.files_pkey')), 3);
    IF epoch <> expected THEN
        -- The seed above makes the upgrade begin an epoch. A program of version 2 takes DETAIL for that, and so reveals itself.
        IF expected = 2 THEN
            RAISE 'a newer proglog has upgraded its schema; upgrade this program' USING ERRCODE = 'PL002';
        END IF;
        RAISE 'the database was restarted, promoted or restored' USING ERRCODE = 'PL001', DETAIL = 2, HINT = epoch;
    END IF;
    RETURN epoch;
END $$;

-- Refuses new data in a read-only database. Deletions, and the small changes that reads need, override that setting.
CREATE OR REPLACE FUNCTION proglog.check_room() RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF current_setting('default_transaction_read_only') = 'on' THEN
        RAISE 'the database has default_transaction_read_only = on, as when it is full; delete streams, or turn it off'
        USING ERRCODE = 'disk_full';
    END IF;
    RETURN true;
END $$;

-- Ends our writing transactions whose programs have been silent for ten seconds, and returns their number. No timeout
-- before PostgreSQL 17 ends a session that has received only a part of a message.
CREATE OR REPLACE FUNCTION proglog.end_silent() RETURNS bigint LANGUAGE sql AS $$
    SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
    WHERE datname = current_database() AND state <> 'idle' AND wait_event IN ('ClientRead', 'ClientWrite')
        AND state_change < statement_timestamp() - interval '10 s'
        AND pid IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND (classid, objid) = (hashtext('proglog.')::oid, 1))
$$;
