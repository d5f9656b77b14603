//! Erases logs. Clearing a log's name hides it. Its blocks are then deleted in steps, to keep transactions short.

use proglog_engine::{Result, catalog::ABANDONED_AFTER};

use crate::{PostgresDatabase, pool::Transaction};

/// The maximum number of blocks that one transaction deletes.
pub(crate) const STEP_BLOCKS: u64 = 2000;
/// Limits the transactions per sweep, so that a sweep does not delay other background work.
const SWEEP_STEPS: usize = 16;

/// Frees a log's name, and deletes its files and its oldest blocks. Returns whether the log is now fully deleted.
pub(crate) fn detach(transaction: &mut Transaction<'_>, log: u64) -> Result<bool> {
    const DETACH: &str = "
        UPDATE proglog.logs SET name = NULL, owner = NULL, is_pending = true, has_ended = true WHERE id = $1";
    const DELETE: &str = "
        WITH step AS MATERIALIZED (SELECT proglog.step_end(id, lowest) AS last FROM proglog.logs WHERE id = $1),
        kept AS (SELECT next FROM proglog.blocks WHERE log = $1 AND next > (TABLE step) ORDER BY next LIMIT 1),
        files AS (DELETE FROM proglog.files WHERE log = $1),
        blocks AS (DELETE FROM proglog.blocks WHERE log = $1 AND next <= (TABLE step)),
        rest AS (UPDATE proglog.logs SET lowest = (TABLE step) WHERE id = $1 AND EXISTS (TABLE kept)),
        log AS (DELETE FROM proglog.logs WHERE id = $1 AND NOT EXISTS (TABLE kept))
        TABLE kept";
    transaction.query(DETACH, &[&log])?;
    Ok(transaction.query(DELETE, &[&log])?.is_empty())
}

impl PostgresDatabase {
    /// Erases a log. `choose` locks the log's row and returns its id. Returns `false` if `choose` returns `None`.
    pub(crate) fn erase(
        &self,
        mut choose: impl FnMut(&mut Transaction<'_>) -> Result<Option<u64>>,
    ) -> Result<bool> {
        // Check in each step that the log still has no name, because a database restore may have undone the erasure.
        const LOCK: &str = "SELECT FROM proglog.logs WHERE id = $1 AND name IS NULL FOR UPDATE";
        let begun = self.transaction(|it| {
            choose(it)?
                .map(|log| Ok((log, detach(it, log)?)))
                .transpose()
        })?;
        if let Some((log, false)) = begun {
            while !self
                .transaction(|it| Ok(it.query(LOCK, &[&log])?.is_empty() || detach(it, log)?))?
            {
            }
        }
        Ok(begun.is_some())
    }

    /// Continues to erase the logs whose creation or erasure was abandoned.
    pub(crate) fn sweep(&self) -> Result<()> {
        const SQL: &str = "
            SELECT id FROM proglog.logs WHERE is_pending AND used_ms < proglog.now_ms() - $1 * 1000 LIMIT 1 FOR UPDATE SKIP LOCKED";
        let step = |it: &mut Transaction<'_>| {
            let row = it.query(SQL, &[&ABANDONED_AFTER.as_secs()])?.pop();
            row.map(|row| detach(it, row.get("id")?)).transpose()
        };
        for _ in 0..SWEEP_STEPS {
            if self.transaction(step)?.is_none() {
                break;
            }
        }
        Ok(())
    }
}
