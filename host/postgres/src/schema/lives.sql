-- Issues the lives of all streams, so that no two are equal. Sequences need no space, and leave no dead rows.

-- The hundredths of a second since 2020, as for a single server.
CREATE OR REPLACE FUNCTION proglog.life_by_clock() RETURNS bigint LANGUAGE sql STABLE
AS $$ SELECT (proglog.now_ms() - 1577836800000) / 10 $$;

-- Returns a life above `after` and all that were issued or stored, and not below the clock's.
CREATE OR REPLACE FUNCTION proglog.issue_life(epoch bigint, after bigint) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    -- `LIFE_MAX` in host/engine. A higher life comes from damage, and must not spread to other streams.
    life_max CONSTANT bigint := 900000000000;
    by_clock bigint := least(proglog.life_by_clock(), life_max);
    is_new_epoch boolean;
    counted bigint;
    issued bigint;
BEGIN
    PERFORM pg_advisory_xact_lock(hashtext('proglog.'), 5);
    is_new_epoch := (SELECT last_value FROM proglog.last_life_epoch) <> epoch;
    IF is_new_epoch OR NOT (SELECT is_called FROM proglog.last_life) THEN
        -- The tables may be older than the sequence, or logical replication may have filled them.
        PERFORM setval('proglog.last_life', greatest(
            (SELECT last_value FROM proglog.last_life),
            (SELECT last_value FROM proglog.unnoted_life),
            (SELECT life FROM proglog.streams WHERE life <= life_max ORDER BY life DESC LIMIT 1),
            (SELECT max(life) FROM proglog.removals WHERE life <= life_max)));
    END IF;
    counted := nextval('proglog.last_life');
    issued := greatest(counted, by_clock, CASE WHEN after <= life_max THEN after + 1 END);
    IF is_new_epoch THEN
        -- Lost commits may have had the next lives, unless the clock has passed those.
        IF counted > by_clock THEN
            issued := issued + (random() * 1000000)::bigint;
        END IF;
        PERFORM setval('proglog.last_life', issued), setval('proglog.last_life_epoch', epoch);
    ELSIF issued > counted THEN
        PERFORM setval('proglog.last_life', issued);
    END IF;
    -- Free the lock before the commit, by rolling this block back. Sequences keep their values.
    RAISE SQLSTATE 'PL004';
EXCEPTION WHEN SQLSTATE 'PL004' THEN
    RETURN issued;
END $$;
