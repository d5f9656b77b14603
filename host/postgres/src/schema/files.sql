-- Replaces `readers.json` of a locked log. Rarely updates the log's row, which each append reads.
CREATE OR REPLACE FUNCTION proglog.write_readers(head proglog.logs, new_content bytea) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    before proglog.readers := proglog.readers_of(head.id);
    new_version bigint := greatest(before.version + 1, proglog.now_ms() * 1000);
    more_kib bigint;
BEGIN
    IF before.log IS NULL THEN
        DELETE FROM proglog.files WHERE log = head.id AND name = 'readers.json' RETURNING content INTO before.content;
        INSERT INTO proglog.readers (log, version, content) VALUES (head.id, new_version, new_content);
    ELSE
        BEGIN
            UPDATE proglog.readers SET step = step + 1, version = new_version, content = new_content WHERE (log, step) = (head.id, before.step);
        EXCEPTION WHEN disk_full THEN
            UPDATE proglog.readers SET version = new_version, content = new_content WHERE (log, step) = (head.id, before.step);
        END;
    END IF;
    more_kib := coalesce(length(new_content) >> 10, 0) - coalesce(length(before.content) >> 10, 0);
    IF more_kib <> 0 OR NOT head.has_readers THEN
        UPDATE proglog.logs SET has_readers = true, files_kib = files_kib + more_kib WHERE id = head.id;
    END IF;
END $$;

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
    IF ((head.id # epoch) = of_id OR (proglog.files_version(head.id, head.files_version, head.has_readers) # epoch # head.id) = expected) IS NOT TRUE THEN
        RETURN;
    END IF;
    IF file = 'readers.json' THEN
        PERFORM proglog.write_readers(head, new_content);
        RETURN NEXT head.id;
        RETURN;
    ELSIF file = 'summary' AND new_content IS NOT NULL THEN
        PERFORM proglog.check_room();
    ELSIF new_owner <> head.owner THEN
        -- Only the size in the row moves to the new owner.
        PERFORM proglog.lock(head.id);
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
        -- A copy brings its own lives.
        PERFORM proglog.issue_life(epoch, new_life) FROM proglog.last_life WHERE last_value < new_life;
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
