-- Records which streams have changed, by transaction id: see changes.rs. A *period* is 128 consecutive ids.

CREATE OR REPLACE FUNCTION proglog.period(xid bigint) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$ SELECT xid >> 7 $$;

CREATE OR REPLACE FUNCTION proglog.own_xid() RETURNS bigint LANGUAGE sql AS $$ SELECT pg_current_xact_id()::text::bigint $$;

-- No visible row has this id or a higher one, unless it was restored from another cluster's dump.
CREATE OR REPLACE FUNCTION proglog.next_xid() RETURNS bigint LANGUAGE sql STABLE
AS $$ SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint $$;

-- Returns a number that changes with each crash recovery, which resets the statistics. After the crash of one backend the
-- epoch stays, but transaction ids that were not flushed are issued again.
CREATE OR REPLACE FUNCTION proglog.crash_mark() RETURNS bigint LANGUAGE plpgsql STABLE SET stats_fetch_consistency = 'none' AS $$
BEGIN
    RETURN coalesce(extract(epoch FROM pg_stat_get_bgwriter_stat_reset_time()) * 1000000, 0);
END $$;

-- Returns whether a row with this `xmin` was inserted by the transaction that it names, and not by a restore.
CREATE OR REPLACE FUNCTION proglog.is_original(row_xmin xid, named bigint) RETURNS boolean LANGUAGE sql STABLE
AS $$ SELECT row_xmin::text::bigint = named & 4294967295 $$;

-- `proglog.changes` has only this period and later ones.
CREATE OR REPLACE FUNCTION proglog.first_period() RETURNS bigint LANGUAGE sql STABLE
AS $$ SELECT proglog.period(proglog.next_xid()) - 512 $$;

-- Makes a server's cursors unusable, because a change cannot be recorded. Needs no space.
CREATE OR REPLACE FUNCTION proglog.reset_cursors(of_server text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    -- A page that does not see this transaction loses its witness, or gets one of another series and begins again.
    LOCK TABLE proglog.witnesses IN EXCLUSIVE MODE;
    DELETE FROM proglog.witnesses WHERE server = of_server;
END $$;

-- Returns the last witness of a series, or of the last series if that is NULL.
CREATE OR REPLACE FUNCTION proglog.last_witness(text, of_epoch bigint, of_series bigint, OUT series bigint, OUT xid bigint)
LANGUAGE plpgsql STABLE
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off AS $$
BEGIN
    SELECT own.series, CASE WHEN proglog.is_original(xmin, own.xid) THEN own.xid END INTO series, xid FROM proglog.witnesses own
    WHERE server = $1 AND epoch = of_epoch AND own.series BETWEEN coalesce(of_series, 0) AND coalesce(of_series, 1::bigint << 62)
    ORDER BY own.series DESC, own.xid DESC LIMIT 1;
END $$;

CREATE OR REPLACE FUNCTION proglog.add_witness(of_epoch bigint, text, OUT series bigint, OUT xid bigint) LANGUAGE plpgsql AS $$
BEGIN
    PERFORM proglog.check_epoch(of_epoch, true);
    -- Wait for `reset_cursors` before reading the series.
    LOCK TABLE proglog.witnesses IN ROW EXCLUSIVE MODE;
    xid := proglog.own_xid();
    series := coalesce((proglog.last_witness($2, of_epoch, NULL)).series, xid);
    INSERT INTO proglog.witnesses (server, epoch, series, xid) VALUES ($2, of_epoch, series, xid);
END $$;

-- Records a change of a locked log, other than an append or its erasure. Returns its new `changed_xid`.
CREATE OR REPLACE FUNCTION proglog.note_change(of_log bigint) RETURNS bigint LANGUAGE plpgsql SET enable_seqscan = off AS $$
DECLARE
    own bigint := proglog.own_xid();
BEGIN
    INSERT INTO proglog.changes (server, period, name, xid)
    SELECT server, proglog.period(own), name, own FROM proglog.streams WHERE log = of_log ON CONFLICT DO NOTHING;
    RETURN own;
EXCEPTION WHEN disk_full OR insufficient_privilege THEN
    PERFORM proglog.reset_cursors(server) FROM proglog.streams WHERE log = of_log;
    RETURN own;
END $$;

-- Returns whether a transaction is running, and is not ours: it lacks the lock that `check_epoch` takes first.
CREATE OR REPLACE FUNCTION proglog.is_unrelated(xid bigint) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM pg_locks GROUP BY virtualtransaction
    HAVING bool_or(mode = 'ExclusiveLock' AND transactionid = xid::text::xid8::xid)
        AND NOT bool_or(locktype = 'advisory' AND (classid, objid) = (hashtext('proglog.')::oid, 1));
    -- Check this last, because a transaction that has ended may have released only some of its locks.
    RETURN FOUND AND pg_xact_status(xid::text::xid8) = 'in progress';
END $$;

-- Returns up to `count` sorted names in the ranges from `starts` to `belows`. Their streams were changed by a transaction
-- that is in `unseen` or not below `seen_below`. If that is NULL, returns all streams' names.
-- If there may be more, `last_name` says where to continue. `next_xid` and `running` are the statement's snapshot, and
-- `ended` has the transactions that have ended since the given one.
CREATE OR REPLACE FUNCTION proglog.changed_names(
    of_server text, starts bytea[], belows bytea[], count bigint, seen_below bigint, unseen bigint[],
    OUT next_xid bigint, OUT running bigint[], OUT names bytea[], OUT last_name bytea,
    OUT is_too_old boolean, OUT is_aging boolean, OUT ended int8multirange
) LANGUAGE plpgsql STABLE
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    examined_max CONSTANT integer := 5000;
BEGIN
    next_xid := proglog.next_xid();
    running := ARRAY(SELECT pg_snapshot_xip(pg_current_snapshot())::text::bigint ORDER BY 1);
    is_too_old := false; is_aging := false;
    ended := int8multirange(int8range(least(seen_below, next_xid), next_xid)) + coalesce((
        SELECT range_agg(int8range(xid, xid + 1)) FROM unnest(unseen) xid WHERE xid < next_xid AND xid <> ALL (running)
    ), '{}');
    -- Count other programs' long transactions as seen. Otherwise the cursor would be as old as they are when they end.
    running := ARRAY(
        SELECT xid FROM unnest(running) xid WHERE CASE
            WHEN xid < seen_below AND xid <> ALL (unseen) THEN false
            WHEN proglog.period(next_xid) - proglog.period(xid) > 16 THEN NOT proglog.is_unrelated(xid)
            ELSE true
        END
    );
    IF seen_below IS NULL THEN
        names := ARRAY(
            SELECT name FROM unnest(starts, belows) range (start, below), LATERAL (
                SELECT name FROM proglog.streams WHERE server = of_server AND name >= start AND name < below ORDER BY name LIMIT count + 1
            ) found ORDER BY name LIMIT count + 1
        );
    ELSIF NOT isempty(ended) THEN
        is_too_old := EXISTS (SELECT FROM proglog.forgotten WHERE server = of_server AND xid >= lower(ended) AND xid < next_xid);
        is_aging := proglog.period(next_xid) - proglog.period(lower(ended)) > 16
            OR (SELECT xid <@ ended FROM proglog.removed_names WHERE server = of_server ORDER BY removed_ms DESC LIMIT 1) IS TRUE;
        IF proglog.period(lower(ended)) >= proglog.first_period() THEN
            names := ARRAY(
                SELECT DISTINCT name FROM (
                    SELECT DISTINCT generate_series(proglog.period(lower(xids)), proglog.period(upper(xids) - 1)) FROM unnest(ended) xids
                ) periods (wanted), unnest(starts, belows) range (start, below), LATERAL (
                    SELECT DISTINCT name FROM proglog.changes
                    WHERE server = of_server AND period = wanted AND name >= start AND name < below AND (
                        xid <@ ended OR appended_log IS NOT NULL
                            AND (SELECT xid FROM proglog.blocks WHERE log = appended_log ORDER BY next DESC LIMIT 1) <@ ended
                    ) ORDER BY name LIMIT count + 1
                ) found ORDER BY name LIMIT count + 1
            );
        ELSE
            names := ARRAY(
                SELECT DISTINCT name FROM unnest(starts, belows) range (start, below), LATERAL (
                    (SELECT name FROM proglog.streams WHERE server = of_server AND name >= start AND name < below
                        ORDER BY name LIMIT examined_max)
                    UNION ALL
                    (SELECT name FROM proglog.removed_names WHERE server = of_server AND name >= start AND name < below
                        ORDER BY name LIMIT examined_max)
                ) found ORDER BY name LIMIT examined_max
            );
            last_name := names[examined_max];
            names := ARRAY(
                SELECT wanted FROM unnest(names) wanted
                WHERE (SELECT xid FROM proglog.removed_names WHERE server = of_server AND name = wanted) <@ ended OR (
                    SELECT (SELECT changed_xid FROM proglog.logs WHERE id = streams.log) <@ ended
                        OR (SELECT xid FROM proglog.blocks WHERE log = streams.log ORDER BY next DESC LIMIT 1) <@ ended
                    FROM proglog.streams WHERE server = of_server AND name = wanted LIMIT 1
                ) LIMIT count + 1
            );
        END IF;
    END IF;
    IF cardinality(names) > count THEN
        names := names[:count]; last_name := names[count];
    END IF;
END $$;

-- Returns the names that the transactions in `ended` have changed, each with one of those. A name's last change is among
-- them. Returns NULL if there are more than `count`, or if they are too old.
CREATE OR REPLACE FUNCTION proglog.recent_changes(of_server text, ended int8multirange, count bigint, OUT names bytea[], OUT xids bigint[])
LANGUAGE plpgsql STABLE
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
BEGIN
    IF isempty(ended) OR proglog.period(lower(ended)) >= proglog.first_period() THEN
        SELECT coalesce(array_agg(name), '{}'), array_agg(xid) INTO names, xids FROM (
            SELECT name, xid FROM (
                SELECT DISTINCT generate_series(proglog.period(lower(part)), proglog.period(upper(part) - 1)) FROM unnest(ended) part
            ) periods (wanted), LATERAL (
                SELECT name, coalesce((SELECT xid FROM proglog.blocks WHERE log = appended_log ORDER BY next DESC LIMIT 1), xid) AS xid
                FROM proglog.changes WHERE server = of_server AND period = wanted AND name > '' OFFSET 0
            ) own WHERE xid <@ ended LIMIT count + 1
        ) found HAVING count(*) <= count;
    END IF;
END $$;

-- Deletes some of a server's rows that no usable cursor needs. Returns whether there may be more.
CREATE OR REPLACE FUNCTION proglog.forget_changes(of_server text) RETURNS boolean LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    step_rows CONSTANT integer := 10000;
    until_ms bigint := proglog.now_ms() - 7 * 86400000;
    below bigint;
    names bigint;
    changes bigint;
BEGIN
    IF NOT pg_try_advisory_xact_lock(hashtext('proglog.'), 4) THEN
        RETURN false;
    END IF;
    PERFORM proglog.forget_owners(of_server);
    -- The last witness of a series stands for the earlier ones.
    DELETE FROM proglog.witnesses WHERE server = of_server AND xid NOT IN (
        SELECT max(xid) FROM proglog.witnesses WHERE server = of_server AND proglog.is_original(xmin, xid)
        GROUP BY epoch, series ORDER BY 1 DESC LIMIT 1000
    );
    -- Ids of the future come from another cluster's dump.
    DELETE FROM proglog.forgotten WHERE server = of_server AND xid >= proglog.next_xid();
    -- Count the names only while their number changes.
    IF EXISTS (SELECT FROM proglog.removed_names WHERE server = of_server AND removed_ms > proglog.now_ms() - 60000) THEN
        until_ms := greatest(until_ms, (
            SELECT removed_ms FROM proglog.removed_names WHERE server = of_server ORDER BY removed_ms DESC OFFSET 100000 LIMIT 1
        ));
    END IF;
    WITH gone AS (
        DELETE FROM proglog.removed_names WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM proglog.removed_names WHERE server = of_server AND removed_ms <= until_ms
            ORDER BY removed_ms LIMIT step_rows FOR UPDATE SKIP LOCKED
        )) RETURNING name, xid
    ), unnamed AS (
        DELETE FROM proglog.changes WHERE ctid = ANY (ARRAY(
            SELECT place FROM gone, LATERAL (
                SELECT ctid AS place FROM proglog.changes
                WHERE server = of_server AND period = proglog.period(gone.xid) AND name = gone.name AND xid <= gone.xid OFFSET 0
            ) own
        ))
    ), noted AS (
        INSERT INTO proglog.forgotten (server, xid)
        SELECT of_server, max(xid) FROM gone WHERE xid < proglog.next_xid() HAVING count(*) > 0
        ON CONFLICT (server) DO UPDATE SET xid = greatest(forgotten.xid, excluded.xid)
    )
    SELECT count(*) INTO names FROM gone;
    below := greatest(proglog.first_period(), (SELECT proglog.period(xid) FROM proglog.forgotten WHERE server = of_server));
    DELETE FROM proglog.changes WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM proglog.changes WHERE server = of_server AND period < below
        UNION ALL
        SELECT ctid FROM proglog.changes WHERE server = of_server AND period > proglog.period(proglog.next_xid())
        LIMIT step_rows
    ));
    GET DIAGNOSTICS changes = ROW_COUNT;
    RETURN step_rows IN (names, changes);
END $$;
