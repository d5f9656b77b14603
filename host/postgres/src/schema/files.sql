-- Replaces or removes a file, if a `Condition` of files.rs holds. Returns a row if so.
-- A stream appears, and enters the catalog, with its configuration. For other files, `stream` is NULL.
CREATE OR REPLACE FUNCTION proglog.write_file(
    epoch bigint, of_server text, of_name text, of_id bigint, expected bigint, file text, new_content bytea,
    stream bytea, new_owner bytea, fork boolean, delay_ms bigint, new_life bigint, does_expire boolean
) RETURNS SETOF bigint LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET jit = off AS $$
DECLARE
    head proglog.logs;
    -- A stream's revision depends on these files.
    is_change boolean := file IN ('stream.json', 'state.json', 'summary');
BEGIN
    PERFORM proglog.check_epoch(epoch, true);
    SELECT * INTO head FROM proglog.logs WHERE server = of_server AND name = of_name FOR UPDATE;
    IF ((head.id # epoch) = of_id OR (head.files_version # epoch # head.id) = expected) IS NOT TRUE THEN
        RETURN;
    END IF;
    IF file = 'summary' AND new_content IS NOT NULL THEN
        PERFORM proglog.check_room();
    END IF;
    head.files_version := greatest(head.files_version + 1, proglog.now_ms() * 1000);
    UPDATE proglog.logs SET
        files_version = head.files_version, is_pending = is_pending AND stream IS NULL,
        owner = coalesce(new_owner, owner), is_fork = coalesce(fork, is_fork),
        changed_xid = CASE WHEN is_change THEN proglog.own_xid() ELSE changed_xid END,
        used_ms = CASE WHEN is_pending THEN proglog.now_ms() ELSE used_ms END,
        files_kib = files_kib + coalesce(length(new_content) >> 10, 0)
            - coalesce((SELECT length(content) >> 10 FROM proglog.files WHERE log = head.id AND name = file), 0)
    WHERE id = head.id;
    INSERT INTO proglog.files (log, version, name, content) VALUES (head.id, head.files_version, file, new_content)
    ON CONFLICT (log, name) DO UPDATE SET version = excluded.version, content = excluded.content;
    IF stream IS NOT NULL THEN
        BEGIN
            -- A pending check keeps its time, but gets another ticket.
            INSERT INTO proglog.streams (log, server, name, check_ms, life, expires)
            VALUES (head.id, of_server, stream, proglog.now_ms() + delay_ms, new_life, does_expire)
            ON CONFLICT (log) DO UPDATE SET name = stream, life = new_life, check_ms = least(excluded.check_ms, streams.check_ms - 1);
        EXCEPTION WHEN disk_full THEN
            -- After a restart, even a read must write the configuration. The old entry is better than no answer.
            IF head.owner IS NULL THEN RAISE; END IF;
        END;
    END IF;
    IF is_change THEN
        PERFORM proglog.note_change(head.id);
    END IF;
    RETURN NEXT head.id;
END $$;
