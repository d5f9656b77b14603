//! Transactions of several statements, and of statements that do not check the epoch themselves.

use proglog_engine::{Error, ErrorKind, Result};

use crate::{
    connection::{Around, BEGIN, Connection},
    fault::Fault,
    pool::{Lane, Pool},
    value::{Param, Row},
};

impl Pool {
    /// Runs `work` in a transaction, and repeats it after a transient fault. Rolls back if `work` fails. If the
    /// outcome of the commit is unknown, fails with [`ErrorKind::Unavailable`].
    pub(crate) fn transaction<T>(
        &self,
        lane: Lane,
        mut work: impl FnMut(&mut Transaction<'_>) -> Result<T>,
    ) -> Result<T> {
        self.retry(|| {
            let mut is_committing = false;
            let done = self.attempt(lane, |connection, epoch| {
                let mut transaction = Transaction {
                    connection,
                    lane,
                    epoch,
                    has_begun: false,
                    fault: None,
                };
                let done = work(&mut transaction).map_err(Fault::Final);
                let done = transaction.fault.map_or(done, Err);
                if transaction.has_begun && !matches!(done, Err(Fault::Unknown(_))) {
                    is_committing = done.is_ok();
                    connection.execute(if is_committing { "COMMIT" } else { "ROLLBACK" })?;
                }
                done
            });
            match done {
                Err(fault @ Fault::Unknown(_)) if is_committing => Err(self.error(fault).into()),
                done => done,
            }
        })
    }

    /// Runs one statement as a transaction, in one round trip. It must be safe to repeat.
    pub(crate) fn query(&self, lane: Lane, sql: &str, params: &[&dyn Param]) -> Result<Vec<Row>> {
        let query = |connection: &mut Connection, epoch| {
            let around = Around {
                before: Some(&begin(lane, epoch)),
                after: Some("COMMIT"),
                doubt: None,
            };
            connection.query_with(around, sql, params)
        };
        self.retry(|| self.attempt(lane, query))
    }
}

fn begin(lane: Lane, epoch: u64) -> String {
    // The timeout keeps a paused or disconnected server from blocking the others. The other settings make the planner
    // use indexes even if a table has no statistics, as after a restore.
    format!(
        "{BEGIN}; SELECT set_config('idle_in_transaction_session_timeout', '10s', true), set_config('jit', 'off', true), \
         set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true), proglog.check_epoch('{}', {})",
        epoch.cast_signed(),
        lane == Lane::Write
    )
}

pub(crate) struct Transaction<'a> {
    connection: &'a mut Connection,
    lane: Lane,
    epoch: u64,
    has_begun: bool,
    fault: Option<Fault>,
}

impl Transaction<'_> {
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(crate) fn query(&mut self, sql: &str, params: &[&dyn Param]) -> Result<Vec<Row>> {
        let begin =
            (!std::mem::replace(&mut self.has_begun, true)).then(|| begin(self.lane, self.epoch));
        let around = Around {
            before: begin.as_deref(),
            ..Around::default()
        };
        self.connection
            .query_with(around, sql, params)
            .map_err(|fault| {
                self.fault.get_or_insert(fault);
                Error::new(ErrorKind::Unavailable, "the transaction has failed")
            })
    }
}
