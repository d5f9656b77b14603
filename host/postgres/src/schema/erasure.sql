-- Erases logs: see erasure.rs. On a full disk, or if the role may only delete, an erasure only deletes rows.

-- Frees the name of a locked log, and deletes its files and its oldest blocks. Returns whether nothing is left.
CREATE OR REPLACE FUNCTION proglog.erase_step(head proglog.logs) RETURNS boolean LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    last bigint := proglog.step_end(head.id, head.lowest);
    added bigint := (SELECT added_kib FROM proglog.heads WHERE id = head.id);
    own_life bigint;
BEGIN
    PERFORM set_config('proglog_engine.removal', coalesce(head.removal, ''), true);
    DELETE FROM proglog.files WHERE log = head.id;
    DELETE FROM proglog.readers WHERE log = head.id;
    IF EXISTS (SELECT FROM proglog.blocks WHERE log = head.id AND next > last) THEN
        BEGIN
            PERFORM proglog.add_totals(head.server, head.owner, 0, 0, -added);
            UPDATE proglog.logs SET name = NULL, owner = NULL, is_pending = true, has_ended = true, lowest = last WHERE id = head.id;
            DELETE FROM proglog.blocks WHERE log = head.id AND next <= last;
            RETURN false;
        EXCEPTION WHEN disk_full OR insufficient_privilege THEN
            -- Delete all blocks at once instead.
        END;
    END IF;
    DELETE FROM proglog.blocks WHERE log = head.id;
    DELETE FROM proglog.logs WHERE id = head.id;
    BEGIN
        DELETE FROM proglog.streams WHERE log = head.id;
    EXCEPTION WHEN disk_full OR insufficient_privilege THEN
        PERFORM set_config('proglog_engine.is_full', 'on', true);
        DELETE FROM proglog.streams WHERE log = head.id RETURNING life INTO own_life;
        IF FOUND THEN
            PERFORM proglog.reset_cursors(head.server);
            -- The lock of that call keeps other erasures out. See lives.sql for the highest life.
            PERFORM setval('proglog.unnoted_life', own_life) FROM proglog.unnoted_life
            WHERE own_life BETWEEN last_value AND 900000000000 AND has_sequence_privilege('proglog.unnoted_life', 'UPDATE');
        END IF;
    END;
    BEGIN
        PERFORM proglog.add_totals(head.server, head.owner, -1, -head.is_fork::int, -((head.bytes >> 10) + head.files_kib + added));
    EXCEPTION WHEN disk_full OR insufficient_privilege THEN
        -- The owner's totals stay too high.
    END;
    RETURN true;
END $$;

-- Begins to erase the log of this name, if it has all the values that are given. Returns a row if so.
CREATE OR REPLACE FUNCTION proglog.erase(
    epoch bigint, of_server text, of_name text, of_id bigint, of_stream bigint, pending boolean, of_version bigint,
    own_slot bigint
) RETURNS TABLE (erased_id bigint, is_done boolean, is_heard boolean) LANGUAGE plpgsql
SET enable_seqscan = off AS $$
DECLARE
    head proglog.logs;
BEGIN
    PERFORM proglog.check_epoch(epoch, true);
    SELECT * INTO head FROM proglog.logs WHERE server = of_server AND name = of_name;
    IF has_table_privilege('proglog.logs', 'UPDATE') THEN
        SELECT * INTO head FROM proglog.logs WHERE id = head.id AND name = of_name FOR UPDATE;
    END IF;
    IF head.id = coalesce(of_id, head.id) AND (of_stream IS NULL OR head.stream_id = of_stream)
        AND head.is_pending = coalesce(pending, head.is_pending)
        AND (of_version IS NULL OR (proglog.files_version(head.id, head.files_version, head.has_readers) # epoch # head.id) = of_version)
    THEN
        RETURN QUERY SELECT head.id, proglog.erase_step(head), proglog.is_heard(own_slot);
    END IF;
END $$;

-- Erases logs of a server for a short time, the one at `/` last. Returns whether none is left.
CREATE OR REPLACE FUNCTION proglog.erase_server(of_server text) RETURNS boolean LANGUAGE plpgsql SET enable_sort = off AS $$
DECLARE
    head proglog.logs;
    changes bigint;
    names bigint;
BEGIN
    DELETE FROM proglog.witnesses WHERE server = of_server;
    DELETE FROM proglog.changes WHERE ctid = ANY (ARRAY(SELECT ctid FROM proglog.changes WHERE server = of_server LIMIT 10000));
    GET DIAGNOSTICS changes = ROW_COUNT;
    DELETE FROM proglog.removed_names
    WHERE ctid = ANY (ARRAY(SELECT ctid FROM proglog.removed_names WHERE server = of_server LIMIT 10000));
    GET DIAGNOSTICS names = ROW_COUNT;
    IF 10000 IN (changes, names) THEN
        RETURN false;
    END IF;
    -- Each erasure has subtransactions, and more than 64 would slow other sessions down.
    FOR i IN 1..20 LOOP
        SELECT * INTO head FROM proglog.logs WHERE server = of_server ORDER BY name DESC LIMIT 1 FOR UPDATE;
        IF NOT FOUND THEN
            DELETE FROM proglog.totals WHERE server = of_server;
            DELETE FROM proglog.forgotten WHERE server = of_server;
            DELETE FROM proglog.presence WHERE server = of_server;
            -- The erasures of this call have recorded changes.
            RETURN i = 1;
        END IF;
        PERFORM proglog.erase_step(head);
        EXIT WHEN clock_timestamp() > statement_timestamp() + interval '200 ms';
    END LOOP;
    RETURN false;
END $$;
