-- An owner's totals are the sum of its *shares*: one row for each slot. See tables-3.sql for their steps.

-- Skips from slot to slot, so that it meets no earlier steps.
CREATE OR REPLACE FUNCTION proglog.shares(text, bytea) RETURNS SETOF proglog.totals LANGUAGE plpgsql STABLE
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off AS $$
DECLARE
    share proglog.totals;
    below uuid := 'ffffffff-ffff-ffff-ffff-ffffffffffff';
BEGIN
    LOOP
        SELECT * INTO share FROM proglog.totals WHERE server = $1 AND owner = $2 AND slot < below ORDER BY slot DESC, step DESC LIMIT 1;
        EXIT WHEN NOT FOUND;
        below := share.slot;
        RETURN NEXT share;
    END LOOP;
END $$;

-- Adds streams, forks and KiB to the totals of a server's owner. Never waits: if all shares are locked, it adds one.
CREATE OR REPLACE FUNCTION proglog.add_totals(text, bytea, bigint, bigint, bigint) RETURNS void LANGUAGE plpgsql STRICT
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off AS $$
DECLARE
    own_slot uuid := 'ffffffff-ffff-ffff-ffff-ffffffffffff';
    own_step bigint;
    own_updates integer;
    own_hour bigint;
    place tid;
BEGIN
    IF $2 = '' THEN
        $4 := 0; $5 := 0;
    ELSIF $3 <> 0 THEN
        PERFORM proglog.add_totals($1, '', $3, 0, 0);
    END IF;
    IF ($3, $4, $5) = (0, 0, 0) THEN
        RETURN;
    -- A new hour takes an index entry, for which a full disk may have no room.
    ELSIF $3 < 0 AND $2 <> '' AND current_setting('proglog_engine.is_full', true) IS DISTINCT FROM 'on' THEN
        own_hour := proglog.now_ms() / 3600000;
    END IF;
    WHILE place IS NULL LOOP
        SELECT slot, step INTO own_slot, own_step FROM proglog.totals WHERE server = $1 AND owner = $2 AND slot < own_slot
        ORDER BY slot DESC, step DESC LIMIT 1;
        IF NOT FOUND THEN
            INSERT INTO proglog.totals (server, owner, streams, forks, kib, shrunk_hour) VALUES ($1, $2, $3, $4, $5, own_hour);
            RETURN;
        END IF;
        SELECT ctid INTO place FROM proglog.totals WHERE (server, owner, slot, step) = ($1, $2, own_slot, own_step) FOR UPDATE SKIP LOCKED;
    END LOOP;
    UPDATE proglog.totals SET streams = streams + $3, forks = forks + $4, kib = kib + $5, updates = updates + 1,
        shrunk_hour = coalesce(own_hour, shrunk_hour)
    WHERE ctid = place RETURNING ctid, updates INTO place, own_updates;
    -- A step takes an index entry and a subtransaction, so several versions share one.
    IF own_updates >= 16 THEN
        BEGIN
            UPDATE proglog.totals SET step = step + 1, updates = 0 WHERE ctid = place;
        EXCEPTION WHEN disk_full THEN
            -- A removal must work without space.
        END;
    END IF;
END $$;

-- Deletes the shares of some owners who have had no stream for a day. Each deletion leaves a dead slot in its owner's way,
-- so an owner who often has no stream must keep her shares.
CREATE OR REPLACE FUNCTION proglog.forget_owners(text) RETURNS void LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    below bigint := proglog.now_ms() / 3600000 - 24;
    due bytea;
    places tid[];
    is_gone boolean;
BEGIN
    FOR due IN SELECT owner FROM proglog.totals WHERE server = $1 AND shrunk_hour < below ORDER BY shrunk_hour LIMIT 1000 LOOP
        SELECT array_agg(place), (sum(streams), sum(forks), sum(kib)) = (0, 0, 0) AND max(shrunk_hour) < below INTO places, is_gone
        FROM (SELECT ctid AS place, * FROM proglog.totals WHERE server = $1 AND owner = due FOR UPDATE SKIP LOCKED) locked;
        IF is_gone THEN
            DELETE FROM proglog.totals WHERE ctid = ANY (places);
        ELSE
            UPDATE proglog.totals SET shrunk_hour = NULL WHERE ctid = ANY (places) AND shrunk_hour + 0 < below;
        END IF;
    END LOOP;
EXCEPTION WHEN disk_full OR insufficient_privilege THEN
    -- The caller must still free its space.
END $$;
