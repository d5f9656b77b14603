-- Remembers enough of removed streams for a replica to tell them from streams that a failover or a restore has lost.
-- Also records each erasure as a change, with the cause in the setting `proglog_engine.removal`.

CREATE OR REPLACE FUNCTION proglog.name_hash(server text, name bytea) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT hashtextextended(server || '/' || encode(name, 'hex'), 0)
$$;

-- Merges a removed stream with the rows of its slot. Skips locked rows, so that two removals cannot deadlock.
CREATE OR REPLACE FUNCTION proglog.note_removal() RETURNS trigger LANGUAGE plpgsql
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
    hash bigint := proglog.name_hash(OLD.server, OLD.name);
    own_slot bigint := hash & 16383;
    own_xid bigint := proglog.own_xid();
BEGIN
    WITH merged AS (
        DELETE FROM proglog.removals WHERE slot = own_slot
            AND id = ANY (ARRAY(SELECT id FROM proglog.removals WHERE slot = own_slot FOR UPDATE SKIP LOCKED))
        RETURNING life
    )
    INSERT INTO proglog.removals (slot, life, deleted)
    SELECT own_slot, greatest(max(life), OLD.life), CASE WHEN NOT OLD.expires THEN hash END FROM merged;
    INSERT INTO proglog.changes (server, period, name, xid)
    VALUES (OLD.server, proglog.period(own_xid), OLD.name, own_xid) ON CONFLICT DO NOTHING;
    INSERT INTO proglog.removed_names (server, name, xid, removed_ms, removal)
    VALUES (OLD.server, OLD.name, own_xid, proglog.now_ms(), coalesce(
        nullif(current_setting('proglog_engine.removal', true), ''), CASE WHEN NOT OLD.expires THEN 'deleted' END
    )) ON CONFLICT (server, name) DO UPDATE SET (xid, removed_ms, removal) = (excluded.xid, excluded.removed_ms, excluded.removal);
    RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER of_removal AFTER DELETE ON proglog.streams FOR EACH ROW
WHEN (current_setting('proglog_engine.is_full', true) IS DISTINCT FROM 'on') EXECUTE FUNCTION proglog.note_removal();

-- Returns the fields of `RemovedName` in host/engine. A stream that has ended counts even before it is erased.
CREATE OR REPLACE FUNCTION proglog.removed(text, bytea, OUT life bigint, OUT was_deleted boolean) LANGUAGE sql STABLE
SET enable_seqscan = off AS $$
    SELECT coalesce(max(life), 0), bool_or(was_deleted) IS TRUE FROM (
        SELECT life, deleted = hash FROM proglog.name_hash($1, $2) hash JOIN proglog.removals ON slot = hash & 16383
        UNION ALL
        SELECT last_value, false FROM proglog.unnoted_life
        UNION ALL
        SELECT life, NOT expires FROM proglog.streams
        WHERE server = $1 AND name = $2 AND (SELECT has_ended FROM proglog.logs WHERE id = log)
    ) removed (life, was_deleted)
$$;
