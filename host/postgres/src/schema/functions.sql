-- The frequent statements are functions, because those keep their plans even behind a pooler. Their settings make the
-- plans use indexes although the tables may have been empty at first.

CREATE OR REPLACE FUNCTION proglog.readers_of(of_log bigint) RETURNS proglog.readers LANGUAGE plpgsql STABLE
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off AS $$
BEGIN
    RETURN (SELECT readers FROM proglog.readers WHERE log = of_log ORDER BY step DESC LIMIT 1);
END $$;

-- Returns a number that rises with each change of a log's files.
CREATE OR REPLACE FUNCTION proglog.files_version(of_log bigint, in_row bigint, has_readers boolean) RETURNS bigint LANGUAGE sql STABLE
AS $$ SELECT in_row + coalesce(CASE WHEN has_readers THEN (proglog.readers_of(of_log)).version END, 0) $$;

-- The current state of each log: its row, and its last block if that is newer.
CREATE OR REPLACE VIEW proglog.heads AS
SELECT id, stream_id, lowest, reloads, cuts, rewrites, proglog.files_version(id, files_version, has_readers) AS files_version,
    has_ended, is_pending, turn, owner, server, name,
    coalesce(log_version, version) AS version, coalesce(last.next, logs.next) AS next, coalesce(log_bytes, bytes) AS bytes,
    coalesce(last.latest_ms, logs.latest_ms) AS latest_ms, coalesce(stored_ms, used_ms) AS used_ms,
    coalesce(last.nonce, logs.nonce) AS nonce, bytes + (coalesce(added_kib, 0) << 10) AS counted_bytes, removal,
    last.xid AS appended_xid, appended_xmin, coalesce(added_kib, 0) AS added_kib, has_readers
FROM proglog.logs LEFT JOIN LATERAL (
    SELECT *, xmin AS appended_xmin FROM proglog.blocks WHERE log = id AND next > logs.next ORDER BY next DESC LIMIT 1
) last ON true;

-- Whoever may read the logs may read this view, and what a dump needs since version 3. Likewise for writing.
DO $$
DECLARE
    holder text;
    privilege text;
BEGIN
    FOR holder, privilege IN
        SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END, privilege_type FROM pg_class, aclexplode(relacl)
        WHERE oid = 'proglog.logs'::regclass AND privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
    LOOP
        EXECUTE format('GRANT %s ON %s TO %s', privilege, concat_ws(', ', 'proglog.readers',
            CASE WHEN privilege = 'SELECT' THEN 'proglog.heads' END,
            CASE WHEN privilege IN ('SELECT', 'UPDATE') THEN 'proglog.last_life, proglog.last_life_epoch, proglog.unnoted_life' END
        ), holder);
    END LOOP;
END $$;

-- Locks a log's row, brings it up to date, and returns it. Call this before changing or deleting any of the log's blocks.
CREATE OR REPLACE FUNCTION proglog.lock(of_log bigint) RETURNS SETOF proglog.logs LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM proglog.logs WHERE id = of_log AND name IS NOT NULL FOR UPDATE;
    IF FOUND THEN
        -- Only a statement that begins after the lock sees all blocks.
        PERFORM proglog.add_totals(server, owner, 0, 0, -added_kib) FROM proglog.heads WHERE id = of_log;
        UPDATE proglog.logs SET (version, next, bytes, latest_ms, used_ms, nonce)
            = (head.version, head.next, head.bytes, head.latest_ms, head.used_ms, head.nonce)
        FROM proglog.heads head WHERE logs.id = of_log AND head.id = of_log AND head.next > logs.next;
        RETURN QUERY SELECT * FROM proglog.logs WHERE id = of_log;
    END IF;
END $$;

-- Returns one row for each log that exists, with some of its blocks and files. See `Lookup` in lookup.rs.
CREATE OR REPLACE FUNCTION proglog.find(
    epoch bigint, servers text[], names text[], starts bigint[], block_bytes bigint[], need_block boolean[],
    wanted_files text[], file_bytes bigint[]
) RETURNS TABLE (
    request bigint, head proglog.heads, firsts bigint[], nexts bigint[], payloads bytea[],
    file_names text[], file_versions bigint[], file_sizes bigint[], file_starts bytea[]
) LANGUAGE plpgsql STABLE
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    own record;
    block record;
    readers proglog.readers;
    start bigint;
    budget bigint;
BEGIN
    epoch := proglog.check_epoch(epoch, false);
    -- One query for all requests is cheaper than one for each.
    FOR own IN
        SELECT i, log.*, file.* FROM generate_subscripts(names, 1) i,
            LATERAL (SELECT heads FROM proglog.heads WHERE server = servers[i] AND name = names[i] OFFSET 0) log,
            LATERAL (
                SELECT array_agg(name) AS all_names, array_agg(version) AS versions,
                    array_agg(coalesce(length(content), 0)::bigint) AS sizes, array_agg(substr(content, 1, file_bytes[i]::int)) AS contents
                FROM proglog.files WHERE file_bytes[i] IS NOT NULL AND files.log = (heads).id AND name = coalesce(wanted_files[i], name)
            ) file
    LOOP
        request := own.i; head := own.heads;
        file_names := own.all_names; file_versions := own.versions; file_sizes := own.sizes; file_starts := own.contents;
        IF head.has_readers AND file_bytes[request] IS NOT NULL AND (wanted_files[request] <> 'readers.json') IS NOT TRUE THEN
            readers := proglog.readers_of(head.id);
            file_names := file_names || 'readers.json'::text; file_versions := file_versions || coalesce(readers.version, 0);
            file_sizes := file_sizes || coalesce(length(readers.content), 0)::bigint;
            file_starts := file_starts || substr(readers.content, 1, file_bytes[request]::int);
        END IF;
        firsts := '{}'; nexts := '{}'; payloads := '{}';
        start := greatest(head.lowest, coalesce(starts[request], head.next - 32::numeric));
        budget := block_bytes[request];
        IF budget > 0 AND start < head.next THEN
            FOR block IN
                SELECT first, next, frames FROM proglog.blocks WHERE log = head.id AND next > start ORDER BY next
            LOOP
                EXIT WHEN length(block.frames) > budget AND NOT need_block[request];
                firsts := firsts || block.first;
                nexts := nexts || block.next;
                payloads := payloads || block.frames;
                -- The first block may have only one of the wanted frames.
                CONTINUE WHEN block.first < start;
                budget := budget - length(block.frames);
                EXIT WHEN budget <= 0;
            END LOOP;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;

-- Changes each log that still has the expected version, and inserts its blocks. Skips the logs that are locked, so it
-- never waits and cannot deadlock. Returns one row for each request. See `Change` in commit.rs.
CREATE OR REPLACE FUNCTION proglog.change(
    epoch bigint, own_slot bigint, epochs bigint[], ids bigint[], versions bigint[], kinds text[], nexts bigint[],
    sizes bigint[], latests bigint[], nonces bigint[], writers bigint[],
    block_requests bigint[], block_firsts bigint[], block_nexts bigint[], block_latests bigint[],
    block_appendeds bigint[], block_frames bytea[]
) RETURNS TABLE (outcome text, new_lowest bigint, new_bytes bigint, is_heard boolean) LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    -- For each request, the id of its log if that is locked now, and the log's new size if the request is stored.
    locked bigint[];
    stored bigint[] := '{}';
    -- The `added_kib` of each request's blocks.
    added bigint[] := '{}';
    -- The logs that get their first append of this period: see changes.sql.
    unnoted bigint[];
    own_xid bigint;
    now_ms bigint := proglog.now_ms();
    i integer := 0;
    head record;
BEGIN
    epoch := proglog.check_epoch(epoch, true);
    is_heard := proglog.is_heard(own_slot);
    -- Locking a row is a write, so even a commit that changes nothing waits for the standby.
    SELECT array_agg((
        SELECT id FROM proglog.logs
        WHERE id = wanted AND (turn IN (0, writer) OR turn_until_ms - now_ms NOT BETWEEN 0 AND 2000) FOR UPDATE SKIP LOCKED
    )) INTO locked FROM (SELECT unnest(ids), unnest(writers)) request (wanted, writer);
    -- Only a statement that begins after the locks sees all blocks.
    FOR head IN
        SELECT version, lowest, bytes, has_ended, counted_bytes, appended_xid, appended_xmin, server, owner, added_kib,
            is_pending OR turn <> 0 AS needs_row
        FROM (SELECT unnest(ids)) request (wanted) LEFT JOIN LATERAL (SELECT * FROM proglog.heads WHERE id = wanted OFFSET 0) own ON true
    LOOP
        i := i + 1;
        new_lowest := 0; new_bytes := 0;
        IF (head.version = versions[i] AND epochs[i] = epoch AND NOT head.has_ended) IS NOT TRUE THEN
            outcome := 'lost';
        ELSIF array_position(locked, ids[i]) IS DISTINCT FROM i THEN
            outcome := 'skipped';
        ELSE
            outcome := 'stored'; new_lowest := head.lowest; new_bytes := head.bytes + sizes[i]; stored[i] := new_bytes;
            own_xid := coalesce(own_xid, proglog.own_xid());
            IF sizes[i] > 0 AND (
                proglog.period(head.appended_xid) = proglog.period(own_xid) AND proglog.is_original(head.appended_xmin, head.appended_xid)
            ) IS NOT TRUE THEN
                unnoted := unnoted || ids[i];
            END IF;
            -- Update the row only for what no block can say.
            IF head.needs_row OR kinds[i] <> 'confirm' AND (kinds[i] <> 'use' OR sizes[i] = 0 OR latests[i] < 0) THEN
                IF head.added_kib <> 0 THEN
                    PERFORM proglog.add_totals(head.server, head.owner, 0, 0, -head.added_kib);
                END IF;
                UPDATE proglog.logs SET version = versions[i] + (kinds[i] <> 'confirm')::int, used_ms = now_ms,
                    reloads = reloads + (kinds[i] = 'reload')::int, has_ended = kinds[i] IN ('deleted', 'expired'), next = nexts[i],
                    bytes = new_bytes, latest_ms = latests[i], nonce = nonces[i], turn = 0,
                    removal = CASE WHEN kinds[i] IN ('deleted', 'expired') THEN kinds[i] END,
                    changed_xid = CASE WHEN kinds[i] IN ('deleted', 'expired') THEN proglog.note_change(id) ELSE changed_xid END
                WHERE id = ids[i];
            ELSIF head.owner <> '' AND sizes[i] > 0 THEN
                added[i] := head.added_kib;
                -- An owner's totals lag by less than a 32nd of a stream.
                IF new_bytes >> 10 <> head.counted_bytes >> 10 AND (new_bytes + 1024) * 32 > (head.counted_bytes & -1024) * 33 THEN
                    added[i] := added[i] + (new_bytes >> 10) - (head.counted_bytes >> 10);
                    PERFORM proglog.add_totals(head.server, head.owner, 0, 0, added[i] - head.added_kib);
                END IF;
            END IF;
        END IF;
        RETURN NEXT;
    END LOOP;
    IF cardinality(block_requests) > 0 AND proglog.check_room() THEN
        INSERT INTO proglog.blocks (log, first, next, latest_ms, appended_ms, nonce, frames, log_version, log_bytes, stored_ms, xid, added_kib)
        SELECT ids[own], first, next, latest_ms, appended_ms, nonces[own], frames, versions[own] + 1, stored[own], now_ms, own_xid, added[own]
        FROM (
            SELECT unnest(block_requests), unnest(block_firsts), unnest(block_nexts), unnest(block_latests),
                unnest(block_appendeds), unnest(block_frames)
        ) block (own, first, next, latest_ms, appended_ms, frames)
        WHERE stored[own] IS NOT NULL;
    END IF;
    IF unnoted IS NOT NULL THEN
        INSERT INTO proglog.changes (server, period, name, xid, appended_log)
        SELECT server, proglog.period(own_xid), name, own_xid, log FROM proglog.streams WHERE log = ANY (unnoted)
        ON CONFLICT DO NOTHING;
    END IF;
END $$;

-- Returns the offset up to which one transaction may delete blocks, beginning at `start`. NULL if there are no blocks.
CREATE OR REPLACE FUNCTION proglog.step_end(of_log bigint, start bigint) RETURNS bigint LANGUAGE sql STABLE SET enable_sort = off AS $$
    SELECT max(next) FROM (
        SELECT next, sum(length(frames)) OVER (ORDER BY next ROWS UNBOUNDED PRECEDING) - length(frames) AS before
        FROM proglog.blocks WHERE log = of_log AND next > start ORDER BY next LIMIT 2000
    ) block WHERE before < 64 << 20
$$;
