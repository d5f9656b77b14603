-- The frequent statements are functions, because those keep their plans even behind a pooler. Their settings make the
-- plans use indexes although the tables may have been empty at first.

-- Returns the epoch. Fails if another is expected, or if a commit would not be durable.
CREATE FUNCTION proglog.check_epoch(expected bigint) RETURNS bigint LANGUAGE plpgsql STABLE AS $$
DECLARE
    epoch bigint;
    wrong text := CASE
        WHEN current_setting('fsync') = 'off' THEN 'fsync'
        WHEN current_setting('synchronous_commit') = 'off' THEN 'synchronous_commit'
        WHEN current_setting('synchronous_commit') IN ('local', 'remote_write')
            AND current_setting('synchronous_standby_names') <> '' THEN 'synchronous_commit'
        -- Only a warning shows that the wait for a standby was cancelled.
        WHEN current_setting('client_min_messages') = 'error' THEN 'client_min_messages'
    END;
BEGIN
    IF wrong IS NOT NULL THEN
        RAISE 'the setting % = % can lose acknowledged records; set it to %', wrong, current_setting(wrong),
            CASE wrong WHEN 'client_min_messages' THEN 'warning' ELSE 'on' END USING ERRCODE = 'PL002';
    END IF;
    -- This lock keeps a restore from replacing the table until the transaction ends.
    PERFORM FROM proglog.logs WHERE false;
    -- An index gets a new file whenever its table does. A restore creates the indexes after it has filled the tables.
    epoch := hashtextextended(concat_ws(' ',
        left(pg_walfile_name(pg_current_wal_lsn()), 8), extract(epoch FROM pg_postmaster_start_time()),
        pg_relation_filenode('proglog.logs_pkey'), pg_relation_filenode('proglog.logs_server_name_key'),
        pg_relation_filenode('proglog.blocks_pkey'), pg_relation_filenode('proglog.files_pkey')), 0);
    IF epoch <> expected THEN
        RAISE 'the database was restarted, promoted or restored' USING ERRCODE = 'PL001', DETAIL = epoch;
    END IF;
    RETURN epoch;
END $$;

-- Returns one row for each log that exists, with some of its blocks and files. See `Lookup` in lookup.rs.
CREATE FUNCTION proglog.look_up(
    epoch bigint, servers text[], names text[], starts bigint[], block_bytes bigint[], need_block boolean[],
    wanted_files text[], file_bytes bigint[]
) RETURNS TABLE (
    request bigint, head proglog.logs, firsts bigint[], nexts bigint[], payloads bytea[],
    file_names text[], file_versions bigint[], file_sizes bigint[], file_starts bytea[]
) LANGUAGE plpgsql STABLE
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    block record;
    start bigint;
    budget bigint;
BEGIN
    PERFORM proglog.check_epoch(epoch);
    FOR i IN 1..cardinality(names) LOOP
        SELECT * INTO head FROM proglog.logs WHERE server = servers[i] AND name = names[i];
        CONTINUE WHEN NOT FOUND;
        request := i;
        firsts := '{}'; nexts := '{}'; payloads := '{}';
        start := greatest(head.lowest, coalesce(starts[i], head.next - 32::numeric));
        budget := block_bytes[i];
        IF budget > 0 AND start < head.next THEN
            FOR block IN
                SELECT first, next, frames FROM proglog.blocks WHERE log = head.id AND next > start ORDER BY next
            LOOP
                EXIT WHEN length(block.frames) > budget AND NOT need_block[i];
                firsts := firsts || block.first;
                nexts := nexts || block.next;
                payloads := payloads || block.frames;
                -- The first block may have only one of the wanted frames.
                CONTINUE WHEN block.first < start;
                budget := budget - length(block.frames);
                EXIT WHEN budget <= 0;
            END LOOP;
        END IF;
        file_names := NULL; file_versions := NULL; file_sizes := NULL; file_starts := NULL;
        IF file_bytes[i] IS NOT NULL THEN
            SELECT array_agg(name), array_agg(version), array_agg(coalesce(length(content), 0)::bigint),
                array_agg(substr(content, 1, file_bytes[i]::int))
            INTO file_names, file_versions, file_sizes, file_starts
            FROM proglog.files WHERE log = head.id AND name = coalesce(wanted_files[i], name);
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;

-- Changes each log that still has the expected version, and inserts its blocks. Skips the logs that are locked, so it
-- never waits and cannot deadlock. Returns one row for each request. See `Change` in commit.rs.
CREATE FUNCTION proglog.store(
    epoch bigint, epochs bigint[], ids bigint[], versions bigint[], kinds text[], nexts bigint[], sizes bigint[],
    latests bigint[], nonces bigint[], writers bigint[],
    block_requests bigint[], block_firsts bigint[], block_nexts bigint[], block_latests bigint[],
    block_appendeds bigint[], block_frames bytea[]
) RETURNS TABLE (request bigint, outcome text, new_lowest bigint, new_bytes bigint) LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    -- For each request, the id of its log if that is locked now.
    locked bigint[];
BEGIN
    PERFORM proglog.check_epoch(epoch);
    locked := ARRAY(SELECT (
        SELECT id FROM proglog.logs
        WHERE id = ids[i] AND version = versions[i] AND epochs[i] = epoch AND NOT has_ended
            AND (turn IN (0, writers[i]) OR turn_until_ms - proglog.now_ms() NOT BETWEEN 0 AND 2000)
        FOR UPDATE SKIP LOCKED
    ) FROM generate_subscripts(ids, 1) i);
    RETURN QUERY
    WITH changed AS (
        -- This avoids a join, whose plan would read all logs if it was made while they were few.
        UPDATE proglog.logs SET (version, used_ms, reloads, has_ended, next, bytes, latest_ms, nonce, turn) = (
            SELECT version + (kinds[i] <> 'confirm')::int,
                CASE kinds[i] WHEN 'confirm' THEN used_ms ELSE proglog.now_ms() END,
                reloads + (kinds[i] = 'reload')::int, kinds[i] = 'end', nexts[i], bytes + sizes[i], latests[i], nonces[i], 0
            FROM (SELECT array_position(locked, id) AS i OFFSET 0) own
        ) WHERE id = ANY (locked)
        RETURNING array_position(locked, id) AS i, lowest, bytes
    ), inserted AS (
        INSERT INTO proglog.blocks (log, first, next, latest_ms, appended_ms, nonce, frames)
        SELECT ids[i], first, next, latest_ms, appended_ms, nonces[i], frames
        FROM (
            SELECT unnest(block_requests), unnest(block_firsts), unnest(block_nexts), unnest(block_latests),
                unnest(block_appendeds), unnest(block_frames)
        ) block (i, first, next, latest_ms, appended_ms, frames)
        WHERE i = ANY (ARRAY(SELECT changed.i FROM changed))
    )
    SELECT i::bigint, 'stored', lowest, bytes FROM changed
    UNION ALL
    SELECT i, coalesce((
        SELECT 'skipped' FROM proglog.logs
        WHERE id = ids[i] AND version = versions[i] AND epochs[i] = epoch AND NOT has_ended
    ), 'lost'), 0, 0
    FROM generate_subscripts(ids, 1) i WHERE i <> ALL (ARRAY(SELECT changed.i FROM changed))
    ORDER BY 1;
END $$;

-- Returns the offset up to which one transaction may delete blocks, beginning at `start`. NULL if there are no blocks.
CREATE FUNCTION proglog.step_end(of_log bigint, start bigint) RETURNS bigint LANGUAGE sql STABLE SET enable_sort = off AS $$
    SELECT max(next) FROM (
        SELECT next, sum(length(frames)) OVER (ORDER BY next ROWS UNBOUNDED PRECEDING) - length(frames) AS before
        FROM proglog.blocks WHERE log = of_log AND next > start ORDER BY next LIMIT 2000
    ) block WHERE before < 64 << 20
$$;
