-- The catalog: see catalog.rs. The functions' settings keep their plans on the indexes, whatever the statistics say.

-- A stream enters the totals when its log gets an owner, and leaves the catalog when the log loses it.
CREATE OR REPLACE FUNCTION proglog.update_catalog() RETURNS trigger LANGUAGE plpgsql SET enable_seqscan = off AS $$
DECLARE
    old_kib bigint := (OLD.bytes >> 10) + OLD.files_kib;
    new_kib bigint := (NEW.bytes >> 10) + NEW.files_kib;
BEGIN
    IF (NEW.owner, NEW.is_fork) IS DISTINCT FROM (OLD.owner, OLD.is_fork) THEN
        PERFORM proglog.add_totals(OLD.server, OLD.owner, -1, -OLD.is_fork::int, -old_kib);
        PERFORM proglog.add_totals(NEW.server, NEW.owner, 1, NEW.is_fork::int, new_kib);
    ELSIF new_kib <> old_kib THEN
        PERFORM proglog.add_totals(NEW.server, NEW.owner, 0, 0, new_kib - old_kib);
    END IF;
    IF NEW.owner IS NULL THEN
        DELETE FROM proglog.streams WHERE log = NEW.id;
    ELSIF NEW.has_ended > OLD.has_ended THEN
        BEGIN
            -- The server that ends a log may die before it erases the stream.
            UPDATE proglog.streams SET check_ms = proglog.now_ms() + 60000
            WHERE log = (SELECT log FROM proglog.streams WHERE log = NEW.id FOR UPDATE SKIP LOCKED);
        EXCEPTION WHEN disk_full THEN
            -- The next request for the stream erases it then.
        END;
    END IF;
    RETURN NULL;
END $$;

-- There are two triggers, so that a mark evaluates only a short condition.
CREATE OR REPLACE TRIGGER of_files AFTER UPDATE OF owner, is_fork, files_kib ON proglog.logs FOR EACH ROW
WHEN ((NEW.owner, NEW.is_fork, NEW.files_kib) IS DISTINCT FROM (OLD.owner, OLD.is_fork, OLD.files_kib))
EXECUTE FUNCTION proglog.update_catalog();

-- No statement changes both `bytes` and a column of the first trigger, so nothing counts twice.
CREATE OR REPLACE TRIGGER of_records AFTER UPDATE OF bytes ON proglog.logs FOR EACH ROW
WHEN (NEW.has_ended > OLD.has_ended OR NEW.owner <> '' AND (NEW.bytes # OLD.bytes) >= 1024)
EXECUTE FUNCTION proglog.update_catalog();

-- Returns the fields of `Entry` in host/engine.
CREATE OR REPLACE FUNCTION proglog.entries(streams proglog.streams[]) RETURNS TABLE (
    name bytea, check_ms bigint, home text, config bytea, id bigint, version bigint, used_ms bigint, now_ms bigint,
    is_empty boolean, has_ended boolean
) LANGUAGE sql STABLE SET enable_seqscan = off SET enable_hashjoin = off SET enable_mergejoin = off AS $$
    SELECT stream.name, check_ms, logs.name, content, id, logs.version, used_ms, proglog.now_ms(), lowest = next, has_ended
    FROM unnest(streams) stream
    JOIN proglog.heads logs ON id = stream.log JOIN proglog.files ON files.log = stream.log AND files.name = 'stream.json'
    ORDER BY stream.name
$$;

CREATE OR REPLACE FUNCTION proglog.list(text, start bytea, below bytea, count bigint) RETURNS proglog.streams[] LANGUAGE sql STABLE
SET enable_sort = off AS $$
    SELECT ARRAY(
        SELECT streams FROM proglog.streams WHERE server = $1 AND name >= start AND name < below ORDER BY name LIMIT count
    )
$$;

-- Returns the streams that are due, and postpones them so that other servers take others.
CREATE OR REPLACE FUNCTION proglog.take_due(text, count bigint, for_ms bigint) RETURNS proglog.streams[] LANGUAGE sql
SET enable_sort = off SET enable_seqscan = off AS $$
    WITH taken AS (
        UPDATE proglog.streams SET check_ms = proglog.now_ms() + for_ms WHERE log = ANY (ARRAY(
            SELECT log FROM proglog.streams WHERE server = $1 AND check_ms <= proglog.now_ms()
            ORDER BY check_ms LIMIT count FOR UPDATE SKIP LOCKED
        )) RETURNING streams
    )
    SELECT ARRAY(TABLE taken)
$$;

CREATE OR REPLACE FUNCTION proglog.postpone(ids bigint[], tickets bigint[], delays_ms bigint[]) RETURNS void LANGUAGE plpgsql
SET enable_seqscan = off AS $$
BEGIN
    FOR i IN 1..cardinality(ids) LOOP
        -- Adding 0 keeps the plan off the index of times, which has many equal ones.
        UPDATE proglog.streams SET check_ms = proglog.now_ms() + delays_ms[i]
        WHERE log = (SELECT log FROM proglog.streams WHERE log = ids[i] AND check_ms + 0 = tickets[i] FOR UPDATE SKIP LOCKED);
    END LOOP;
END $$;

-- Erases the small logs that still have these versions and tickets, and have no file named `lacking`. Stops after a short
-- time.
CREATE OR REPLACE FUNCTION proglog.erase_unchanged(ids bigint[], versions bigint[], tickets bigint[], records_max bigint, lacking text)
RETURNS TABLE (erased_id bigint, home text) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
    erased bigint[] := '{}';
    added bigint[] := '{}';
    own_added bigint;
BEGIN
    PERFORM set_config('proglog_engine.removal', 'expired', true);
    FOR i IN 1..cardinality(ids) LOOP
        PERFORM FROM proglog.logs WHERE id = ids[i] FOR UPDATE SKIP LOCKED;
        CONTINUE WHEN NOT FOUND;
        -- Only a statement that begins after the lock sees all blocks and files.
        SELECT added_kib INTO own_added FROM proglog.heads
        WHERE id = ids[i] AND version = versions[i] AND next::numeric - lowest <= records_max AND bytes <= 16 << 20
            AND NOT EXISTS (SELECT FROM proglog.files WHERE log = ids[i] AND name = lacking);
        CONTINUE WHEN NOT FOUND;
        DELETE FROM proglog.streams WHERE log = ids[i] AND check_ms + 0 = tickets[i];
        CONTINUE WHEN NOT FOUND;
        DELETE FROM proglog.blocks WHERE log = ids[i];
        DELETE FROM proglog.files WHERE log = ids[i];
        DELETE FROM proglog.readers WHERE log = ids[i];
        erased := erased || ids[i]; added := added || own_added;
        EXIT WHEN clock_timestamp() > statement_timestamp() + interval '200 ms';
    END LOOP;
    PERFORM proglog.add_totals(server, owner, -count(*), -sum(is_fork::int),
        -sum((bytes >> 10) + files_kib + added[array_position(erased, id)])::bigint)
    FROM proglog.logs WHERE id = ANY (erased) GROUP BY server, owner;
    RETURN QUERY DELETE FROM proglog.logs WHERE id = ANY (erased) RETURNING id, name;
END $$;

-- Returns a row for each of the first names, until the rows have `page_bytes`. Beyond the columns of `entries`, it has the
-- fields of `EndParts`, unless one exceeds `part_bytes`. Without a stream, it has only `name` and `removal`.
CREATE OR REPLACE FUNCTION proglog.changed_entries(of_server text, names bytea[], part_bytes bigint, page_bytes bigint)
RETURNS TABLE (
    name bytea, check_ms bigint, home text, config bytea, id bigint, version bigint, used_ms bigint, now_ms bigint,
    is_empty boolean, has_ended boolean, removal text, is_large boolean,
    lowest bigint, next bigint, cuts bigint, rewrites bigint, first bigint, frames bytea, checkpoint bytea, summary bytea
) LANGUAGE plpgsql STABLE
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
#variable_conflict use_column
DECLARE
    wanted bytea;
BEGIN
    now_ms := proglog.now_ms();
    FOREACH wanted IN ARRAY coalesce(names, '{}') LOOP
        BEGIN
            SELECT check_ms, head.name, id, version, used_ms, lowest = next, has_ended, removal, lowest, next, cuts, rewrites,
                last.first, last.frames, file.config, file.checkpoint, file.summary, greatest(last.bytes, file.bytes) > part_bytes IS TRUE
            INTO check_ms, home, id, version, used_ms, is_empty, has_ended, removal, lowest, next, cuts, rewrites,
                first, frames, config, checkpoint, summary, is_large
            FROM proglog.streams, LATERAL (SELECT * FROM proglog.heads WHERE id = log OFFSET 0) head LEFT JOIN LATERAL (
                SELECT first, length(frames) AS bytes, CASE WHEN length(frames) <= part_bytes THEN frames END AS frames
                FROM proglog.blocks WHERE log = head.id AND next = head.next OFFSET 0
            ) last ON true, LATERAL (
                SELECT string_agg(content, '') FILTER (WHERE name = 'stream.json') AS config,
                    string_agg(content, '') FILTER (WHERE name = 'state.json' AND length(content) <= part_bytes) AS checkpoint,
                    string_agg(substr(content, 1, 1024), '') FILTER (WHERE name = 'summary') AS summary,
                    max(length(content)) FILTER (WHERE name = 'state.json') AS bytes
                FROM proglog.files WHERE log = head.id
            ) file
            WHERE streams.server = of_server AND streams.name = wanted;
        EXCEPTION WHEN system_error OR internal_error THEN
            -- One stream's damaged pages must not hide the others. The server meets the error when it opens that log.
            SELECT check_ms, logs.name, id, logs.version, used_ms, false, has_ended, removal, content, true
            INTO check_ms, home, id, version, used_ms, is_empty, has_ended, removal, config, is_large
            FROM proglog.streams JOIN proglog.logs ON id = streams.log
                LEFT JOIN proglog.files ON files.log = id AND files.name = 'stream.json'
            WHERE streams.server = of_server AND streams.name = wanted;
        END;
        IF NOT FOUND THEN
            removal := (SELECT removal FROM proglog.removed_names WHERE server = of_server AND name = wanted);
        END IF;
        name := wanted;
        RETURN NEXT;
        page_bytes := page_bytes - coalesce(length(config), 0) - coalesce(length(frames), 0) - coalesce(length(checkpoint), 0);
        EXIT WHEN page_bytes <= 0;
    END LOOP;
END $$;
