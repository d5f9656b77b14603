//! One sync for the appends of many requests.

mod unsynced;

use std::time::Instant;

use proglog::{AppendOptions, Durability};

use self::unsynced::Hold;
pub(crate) use self::unsynced::Unsynced;
use crate::{Engine, Error, ErrorKind, Result, metrics::METRICS};

/// The appends of requests that have arrived together. None of them may be answered before [`SharedSync::finish`].
pub(crate) struct SharedSync<'a> {
    engine: &'a dyn Engine,
    unsynced: &'a Unsynced,
    requests: usize,
    began: Instant,
    hold: Option<Hold<'a>>,
    /// The log's generation after the first append that waits for the sync.
    written_in: Option<u64>,
}

impl<'a> SharedSync<'a> {
    pub(crate) fn begin(engine: &'a dyn Engine, unsynced: &'a Unsynced, requests: usize) -> Self {
        Self {
            engine,
            unsynced,
            requests,
            began: Instant::now(),
            hold: None,
            written_in: None,
        }
    }

    /// Calls `append` with the options to use. They put off the sync if other requests can share it.
    pub(crate) fn append<T, E>(
        &mut self,
        mut options: AppendOptions,
        append: impl FnOnce(AppendOptions) -> Result<T, E>,
    ) -> Result<T, E> {
        let engine = self.engine;
        let wanted = || options.durability.unwrap_or_else(|| engine.durability());
        if self.requests == 1 || wanted() != Durability::Synced {
            return append(options).inspect(|_| self.unsynced.works_again());
        }
        self.hold.get_or_insert_with(|| self.unsynced.hold(engine));
        options.durability = Some(Durability::Buffered);
        let appended = append(options)?;
        self.written_in.get_or_insert_with(|| engine.generation());
        Ok(appended)
    }

    /// Syncs the appends that wait for it. After an error, all of the appends may be missing.
    pub(crate) fn finish(self) -> Result<()> {
        let synced = self.written_in.map_or(Ok(()), |generation| {
            self.engine.sync()?;
            check_generation(self.engine, generation)?;
            self.unsynced.works_again();
            Ok(())
        });
        if let (Some(hold), Ok(())) = (self.hold, &synced) {
            hold.release();
        }
        METRICS.committed(self.began.elapsed(), self.requests);
        synced
    }
}

/// Fails if the log was opened again since it had this generation. A sync then does not cover the earlier appends.
pub(crate) fn check_generation(engine: &dyn Engine, generation: u64) -> Result<()> {
    match engine.generation() == generation {
        true => Ok(()),
        false => Err(reopened()),
    }
}

pub(crate) fn reopened() -> Error {
    let message = "the log failed and was opened again during this request, so the sent records may be missing; send \
                   them again";
    Error::new(ErrorKind::Poisoned, message)
}
