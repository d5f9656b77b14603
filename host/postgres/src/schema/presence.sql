-- Finds the times in which no server ran: see recoveries.rs.

-- Stores that a server runs for `for_ms` more, and ends any outage. The caller has run until `own_until_ms` at least.
-- Returns the caller's next `own_until_ms`.
CREATE OR REPLACE FUNCTION proglog.note_presence(of_server text, own_until_ms bigint, for_ms bigint) RETURNS bigint
LANGUAGE plpgsql AS $$
DECLARE
    now_ms bigint := proglog.now_ms();
BEGIN
    UPDATE proglog.presence SET
        outage_ends_ms = outage_ends_ms[cardinality(outage_ends_ms) - 98:] || now_ms,
        outage_lengths_ms = outage_lengths_ms[cardinality(outage_lengths_ms) - 98:] || now_ms - seen_ms
    WHERE server = of_server AND greatest(until_ms, own_until_ms) < now_ms;
    -- Replace even a later time: the resting server that stored it may have stopped since.
    INSERT INTO proglog.presence (server, seen_ms, until_ms) VALUES (of_server, now_ms, now_ms + for_ms)
    ON CONFLICT (server) DO UPDATE SET seen_ms = excluded.seen_ms, until_ms = excluded.until_ms;
    RETURN now_ms + for_ms;
EXCEPTION WHEN disk_full OR insufficient_privilege THEN
    -- Expiry frees space, so it must go on.
    RETURN now_ms + for_ms;
END $$;
