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
    place tid;
BEGIN
    IF $2 = '' THEN
        $4 := 0; $5 := 0;
    ELSIF $3 <> 0 THEN
        PERFORM proglog.add_totals($1, '', $3, 0, 0);
    END IF;
    IF ($3, $4, $5) = (0, 0, 0) THEN
        RETURN;
    ELSIF $3 < 0 AND $2 <> '' THEN
        IF (SELECT sum(streams) FROM proglog.shares($1, $2)) + $3 = 0 THEN
            -- Merge the shares, so that none is left of an owner without streams.
            WITH merged AS (
                DELETE FROM proglog.totals WHERE server = $1 AND owner = $2
                    AND slot = ANY (ARRAY(SELECT slot FROM proglog.totals WHERE server = $1 AND owner = $2 FOR UPDATE SKIP LOCKED))
                RETURNING streams, forks, kib
            )
            INSERT INTO proglog.totals (server, owner, streams, forks, kib)
            SELECT $1, $2, sum(streams), sum(forks), sum(kib) FROM (TABLE merged UNION ALL SELECT $3, $4, $5) parts
            HAVING (sum(streams), sum(forks), sum(kib)) <> (0, 0, 0);
            RETURN;
        END IF;
    END IF;
    WHILE place IS NULL LOOP
        SELECT slot, step INTO own_slot, own_step FROM proglog.totals WHERE server = $1 AND owner = $2 AND slot < own_slot
        ORDER BY slot DESC, step DESC LIMIT 1;
        IF NOT FOUND THEN
            INSERT INTO proglog.totals (server, owner, streams, forks, kib) VALUES ($1, $2, $3, $4, $5);
            RETURN;
        END IF;
        SELECT ctid INTO place FROM proglog.totals WHERE (server, owner, slot, step) = ($1, $2, own_slot, own_step) FOR UPDATE SKIP LOCKED;
    END LOOP;
    UPDATE proglog.totals SET streams = streams + $3, forks = forks + $4, kib = kib + $5, updates = updates + 1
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
