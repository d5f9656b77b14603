//! The failure conditions that only a single server can have.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use proglog_engine::catalog::Catalog;

use super::Sole;
use crate::{Outcome, metrics::METRICS, streams::Stream};

impl Sole {
    pub(in crate::streams) fn directory_replaced(&self) -> Option<String> {
        // Check only on a local disk. On NATS the check costs a request, and a replaced server stops anyway.
        let error =
            (self.home().disk.as_ref()).and_then(|_| self.home().backend.check_in_charge().err());
        self.is_replaced.store(error.is_some(), Relaxed);
        error.map(|it| it.to_string())
    }

    /// Fails if the server's directory is known to be replaced, which invalidates the cached state of its streams.
    pub(in crate::streams) fn check_not_replaced(&self) -> Outcome<()> {
        match self.is_replaced.load(Relaxed) {
            true => Ok(self.home().backend.check_in_charge()?),
            false => Ok(()),
        }
    }

    pub(in crate::streams) fn journal_failing(&self) -> Option<String> {
        match &self.journal_error {
            Some(error) => Some(error.to_string()),
            None => self.journal.as_ref()?.failure(),
        }
    }

    pub(super) fn count_lost_logs(&self, streams: &[Arc<Stream>]) {
        let is_lost = |it: &&Arc<Stream>| it.file.is_log_lost.load(Relaxed) && !it.is_leaving();
        self.lost_logs
            .store(streams.iter().filter(is_lost).count(), Relaxed);
    }

    pub(in crate::streams) fn update_metrics(&self) {
        if let Ok(count) = self.catalog.count() {
            METRICS.streams.set(count);
        }
        (METRICS.streams_removed).set(self.removed_files.count() as u64);
    }
}
