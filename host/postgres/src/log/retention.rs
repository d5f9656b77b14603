//! Removes the oldest blocks of a log. The cost depends only on how many are removed.

use proglog::{Offset, Retention};
use proglog_engine::Result;

use super::PostgresLog;
use crate::lookup::Head;

/// The maximum number of blocks that one statement examines.
const EXAMINED_MAX: u64 = 20_000;

impl PostgresLog {
    /// Removes the blocks that end at or before `offset`. Keeps the log's version, so concurrent appends still succeed.
    pub(super) fn remove_before(&self, offset: Offset) -> Result<()> {
        const REMOVE: &str = "
            WITH step AS MATERIALIZED (SELECT proglog.step_end($1, $2) AS last),
            removed AS (
                DELETE FROM proglog.blocks WHERE log = $1 AND next > $2 AND next <= least($3, (TABLE step))
                RETURNING next, length(frames)
            )
            UPDATE proglog.logs SET lowest = coalesce(kept, lowest), bytes = bytes - coalesce(size, 0),
                changed_xid = CASE WHEN kept IS NULL THEN changed_xid ELSE proglog.note_change(id) END
            FROM (SELECT max(next) AS kept, sum(length) AS size FROM removed) total WHERE id = $1
            RETURNING *, (TABLE step) < $3 IS TRUE AS has_more, proglog.is_heard($4)";
        let (known, slot) = (self.head_to_change()?, self.home.database.notices.slot());
        let mut has_more = offset > known.lowest;
        while has_more {
            let (head, is_partial, is_heard) = self.home.database.transaction(|it| {
                let Head { lowest, next, .. } = self.lock_head(it, &known)?;
                if offset > next {
                    return Err(proglog::Error::OffsetOutOfRange {
                        offset,
                        lowest,
                        next,
                    }
                    .into());
                }
                let row = it
                    .query(REMOVE, &[&self.id, &lowest, &offset, &slot])?
                    .pop()
                    .ok_or_else(|| self.home.missing())?;
                Ok((
                    Head::of(&row, it.epoch())?,
                    row.get("has_more")?,
                    row.get("is_heard")?,
                ))
            })?;
            self.see(head, &[]);
            self.home.announce(is_heard, false);
            has_more = is_partial;
        }
        Ok(())
    }

    /// Returns the offset of the first block that `retention` keeps. A size limit never removes the newest append.
    pub(super) fn first_retained(
        &self,
        retention: &Retention,
        now_ms: Option<u64>,
    ) -> Result<Offset> {
        // Without `now_ms`, use the earlier of this program's and the database's time, so that a single fast clock
        // cannot expire records early.
        const SQL: &str = "
            SELECT coalesce(block.first, logs.next) AS first, coalesce(before, 0) AS before, number = $8 IS TRUE AS has_more
            FROM proglog.heads logs LEFT JOIN LATERAL (
                SELECT * FROM (
                    SELECT first, next, appended_ms, nonce, row_number() OVER older AS number,
                        $7 + sum(length(frames)) OVER older - length(frames) AS before
                    FROM proglog.blocks WHERE log = $1 AND next > greatest(logs.lowest, $6)
                    WINDOW older AS (ORDER BY next ROWS UNBOUNDED PRECEDING)
                ) block
                WHERE number = $8 OR (logs.bytes - before <= $2 OR block.next = logs.next
                        OR block.nonce = (SELECT nullif(nonce, 0) FROM proglog.blocks WHERE log = $1 AND next = logs.next))
                    AND appended_ms >= coalesce($4, least($5, proglog.now_ms())) - $3
                ORDER BY block.next LIMIT 1
            ) block ON true WHERE id = $1";
        let head = self.head();
        if retention.age_max.is_none() && retention.bytes_max.is_none_or(|it| head.bytes <= it) {
            return Ok(head.lowest);
        }
        let signed = |it: u64| i64::try_from(it).unwrap_or(i64::MAX);
        let bytes_max = retention.bytes_max.map_or(i64::MAX, signed);
        let age_ms = retention
            .age_max
            .and_then(|it| it.as_millis().try_into().ok())
            .unwrap_or(i64::MAX);
        let (given_ms, own_ms) = (
            now_ms.map(signed),
            self.options.clock.now_ms().map_or(0, signed),
        );
        let (mut first, mut before) = (head.lowest, 0_u64);
        loop {
            let mut rows = self.home.database.query(
                SQL,
                &[
                    &self.id,
                    &bytes_max,
                    &age_ms,
                    &given_ms,
                    &own_ms,
                    &first,
                    &before,
                    &EXAMINED_MAX,
                ],
            )?;
            let row = rows.pop().ok_or_else(|| self.home.missing())?;
            (first, before) = (row.get("first")?, row.get("before")?);
            if !row.get::<bool>("has_more")? {
                return Ok(first);
            }
        }
    }
}
