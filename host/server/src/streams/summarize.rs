//! Stores, reads and withdraws the [summary](crate::metadata::summary) of a served stream.

use std::sync::{Arc, MutexGuard, atomic::Ordering::SeqCst};

use proglog::Offset;
use proglog_engine::{
    joined::lost_race,
    numbers::{FilesVersion, Revision},
};

use super::{Stream, policy::begin_segment};
use crate::{
    Engine, Home, Outcome, Result, ServerError,
    log::{Bounds, Change, Cursor, ServedLog, Summary, intact::store_bytes},
    metadata::summary::{FILE, describe, encode, moved, parse, read},
    storage::home::until_won,
};

/// A request to store a summary.
pub(crate) struct Summarize {
    /// The summary is made of the records below this cursor.
    pub(crate) end: Cursor,
    /// The revision in which these records were read.
    pub(crate) revision: Option<Revision>,
    pub(crate) keeps_history: bool,
    /// See [`Summary::without`].
    pub(crate) without: Option<Offset>,
    /// Set if the backend's check did not accept the request. Returned if the request is otherwise valid.
    pub(crate) objection: Option<ServerError>,
    pub(crate) condition: Option<SummaryCondition>,
}

/// The condition of a change of the summary. It holds if any of its parts does.
pub(crate) struct SummaryCondition {
    /// Whether it is enough that the stream has a summary.
    pub(crate) accepts_any: bool,
    /// The ids that the summary may have.
    pub(crate) ids: Vec<u64>,
    /// The cursors at which the stream may end.
    pub(crate) ends: Vec<Cursor>,
}

impl SummaryCondition {
    fn check(&self, bounds: &Bounds) -> Outcome<()> {
        let is_named = |it: &Summary| self.accepts_any || self.ids.contains(&it.id);
        if bounds.summary.as_deref().is_some_and(is_named)
            || self.ends.iter().any(|&it| bounds.is_end(it))
        {
            return Ok(());
        }
        let next = bounds.lives.cursor(bounds.end());
        Err(ServerError::NotAtEnd { next })
    }
}

/// Keeps this server from storing a summary of a stream, until it is dropped.
pub(super) struct SummaryKeeper<'a>(&'a Stream);

impl<'a> SummaryKeeper<'a> {
    /// Waits for a summary that is being stored.
    pub(super) fn new(stream: &'a Stream) -> Self {
        let _alone = stream.borrow_log().pause_maintenance();
        stream.summary_keepers.fetch_add(1, SeqCst);
        Self(stream)
    }
}

impl Drop for SummaryKeeper<'_> {
    fn drop(&mut self) {
        self.0.summary_keepers.fetch_sub(1, SeqCst);
    }
}

impl Stream {
    /// Returns the summary's offset. Fails if its file is damaged.
    pub(crate) fn summary_offset(&self, summary: &Summary) -> Result<Offset> {
        let damaged = || self.file.home().damaged(FILE, &"its first line is damaged");
        summary.offset.ok_or_else(damaged)
    }

    /// Returns the summary's bytes, with the bounds that describe it.
    pub(crate) fn read_summary(&self) -> Outcome<Option<(Bounds, Vec<u8>)>> {
        let log = self.log();
        let read_in = |bounds: Bounds| -> Outcome<Option<_>> {
            let Some(described) = bounds.summary.clone() else {
                return Ok(Some(None));
            };
            let found = read(self.file.home())?.filter(|(it, _)| *it == *described);
            Ok(found.map(|(_, bytes)| Some((bounds, bytes))))
        };
        if let Some(found) = read_in(log.current_bounds()?)? {
            return Ok(found);
        }
        // Retry under the lock: the summary is being replaced, or another program has changed the closed log.
        let _unchanged = log.pause_maintenance();
        let gone = || {
            self.file
                .home()
                .damaged(FILE, &"another program changed it")
        };
        until_won(|| {
            self.confirm_summary(&log)?;
            let found = read_in(log.inspect_anyway(|_, bounds| Ok(bounds))?)?;
            found.ok_or_else(|| if log.is_joined() { lost_race() } else { gone() }.into())
        })
    }

    /// Loads any summary that another server has stored. Returns the metadata version read before loading.
    fn confirm_summary(&self, log: &ServedLog) -> Outcome<FilesVersion> {
        let version = self.file.home().version()?;
        log.confirm_now(true)?;
        Ok(version)
    }

    /// Stores a summary durably, and then removes the segments that it replaces. Returns the summary and its cursor.
    pub(crate) fn store_summary(
        &self,
        request: &Summarize,
        bytes: &[u8],
    ) -> Outcome<(Summary, Cursor)> {
        let (log, offset) = (self.log(), request.end.offset);
        let (summary, content) = encode(self.file.home(), offset, bytes, request.without)?;
        let alone = log.pause_maintenance();
        if self.summary_keepers.load(SeqCst) > 0 {
            return Err(ServerError::Busy);
        }
        // Sync first, so that a crash cannot lose records that the summary covers.
        log.flush()?;
        let cursor = until_won(|| -> Outcome<_> {
            let version = self.confirm_summary(&log)?;
            let cursor = log.inspect(|engine, bounds| {
                (request.condition.iter()).try_for_each(|it| it.check(&bounds))?;
                check_request(request, &bounds)?;
                request.objection.clone().map_or(Ok(()), Err)?;
                self.check_room_for_summary(engine, request, summary.bytes, &bounds)?;
                Ok(bounds.lives.cursor(offset))
            })?;
            let write = |_: &dyn Engine| self.file.home().write_if(FILE, &content, version);
            log.mutate_alone(&alone, Change::StoreSummary, write)?;
            Ok(cursor)
        })?;
        if !request.keeps_history {
            // If the summary ends inside a segment, that segment stays until the next summary.
            let remove = |engine: &dyn Engine| {
                engine.truncate_before(offset)?;
                begin_segment(engine)
            };
            // Only warn on failure: the summary is stored, and the next summary removes the leftover records.
            if let Err(error) =
                until_won(|| log.mutate_alone(&alone, Change::RemoveBefore(offset), remove))
            {
                tracing::warn!("stream {:?}: {error}", self.config.name);
            }
        }
        Ok((summary, cursor))
    }

    /// Imports the original stream's summary, if it is newer than this copy's and `offset` is within this copy's range.
    pub(crate) fn adopt_summary(&self, offset: Offset, bytes: &[u8]) -> Outcome<()> {
        let bounds = self.log().inspect(|_, bounds| Ok(bounds))?;
        let is_newer = (bounds.summary.as_ref()).is_none_or(|it| it.offset < Some(offset));
        if is_newer && (bounds.lowest..=bounds.next).contains(&offset) {
            let request = Summarize {
                end: offset.into(),
                objection: None,
                condition: None,
                revision: Some(bounds.revision),
                keeps_history: true,
                without: None,
            };
            self.store_summary(&request, bytes)?;
        }
        Ok(())
    }

    /// Fails if a summary's net growth exceeds the stream's limit, the owner's quota or the free disk space. A summary
    /// that frees as much as it adds is always accepted, so that a full stream can recover.
    fn check_room_for_summary(
        &self,
        engine: &dyn Engine,
        request: &Summarize,
        bytes: u64,
        bounds: &Bounds,
    ) -> Outcome<()> {
        let mut replaced = engine.segments()?;
        replaced.retain(|it| it.next <= request.end.offset && !request.keeps_history);
        let old = bounds.summary.as_ref().map_or(0, |it| it.bytes);
        let freed = old + replaced.iter().map(|it| it.store_bytes).sum::<u64>();
        let (more, stored) = (bytes.saturating_sub(freed), old + store_bytes(engine)?);
        if more > 0 && self.settings.reserve.refuses_appends() {
            return Err(ServerError::DiskFull);
        }
        self.check_room(stored, more)
    }

    /// Withdraws the summary durably. Changes the revision even if the stream has no summary.
    pub(crate) fn withdraw_summary(
        &self,
        log: &ServedLog,
        alone: &MutexGuard<'_, ()>,
    ) -> Outcome<()> {
        let remove = |_: &dyn Engine| self.file.home().backend.remove(FILE);
        (log.mutate_alone(alone, Change::WithdrawSummary, remove)).map(drop)
    }

    /// Like [`Stream::withdraw_summary`], but only the summary for which `condition` holds.
    pub(crate) fn withdraw_summary_if(
        &self,
        log: &ServedLog,
        alone: &MutexGuard<'_, ()>,
        condition: &SummaryCondition,
    ) -> Outcome<()> {
        let home = self.file.home();
        until_won(|| {
            log.confirm_now(true)?;
            let bounds = log.inspect_anyway(|_, bounds| Ok(bounds))?;
            condition.check(&bounds)?;
            let remove = |_: &dyn Engine| {
                let Some(joined) = home.joined() else {
                    return home.backend.remove(FILE);
                };
                // Another server may have stored a summary since the check. One that the stream does not show is outdated.
                let (version, seen) = (joined.version()?, bounds.summary.as_ref().map(|it| it.id));
                let is_shown = |it: &Summary| it.offset.is_none_or(|it| it >= bounds.lowest);
                match describe(home)?.filter(is_shown).map(|it| it.id) == seen {
                    true => joined.remove_if(FILE, version),
                    false => Err(lost_race()),
                }
            };
            (log.mutate_alone(alone, Change::WithdrawSummary, remove)).map(drop)
        })
    }

    /// Copies the summary to a fork whose fork offset `end` is at or after the summary's offset. An earlier fork cannot
    /// use the summary, so this call then fails unless the source still begins at offset 0.
    pub(super) fn bequeath_summary(
        &self,
        bounds: &Bounds,
        end: Offset,
        fork: &Home,
    ) -> Outcome<()> {
        let Some(summary) = bounds.summary.as_ref().map(Arc::as_ref) else {
            return Ok(());
        };
        match self.summary_offset(summary)? {
            offset if offset > end && end == bounds.end() => {
                let content = moved(self.file.home(), summary, end)?;
                Ok(fork.backend.write(FILE, &content.ok_or_else(lost_race)?)?)
            }
            offset if offset <= end && fork.is_joined() => {
                // Another server may have replaced the summary.
                let is_same = |it: &Vec<u8>| parse(fork, it).is_ok_and(|it| it.0.id == summary.id);
                let content = self.file.home().backend.read(FILE)?.filter(is_same);
                Ok(fork.backend.write(FILE, &content.ok_or_else(lost_race)?)?)
            }
            offset if offset <= end => Ok(self.file.home().copy_file(FILE, fork)?),
            _ if bounds.lowest == Offset(0) => Ok(()),
            _ => Err(ServerError::protocol(
                410,
                "removed",
                "the source's summary has replaced its history; fork it at the summary's offset or later",
            )),
        }
    }
}

fn check_request(request: &Summarize, bounds: &Bounds) -> Outcome<()> {
    let (end, stored) = (request.end, bounds.summary.as_ref());
    let why = if end.offset > bounds.next || !bounds.lives.has(end) {
        let offsets = bounds.lowest..bounds.next;
        return Err(ServerError::UnknownOffset { offsets });
    } else if request.revision != Some(bounds.revision) {
        "the stream's revision has changed"
    } else if stored.is_some_and(|it| it.offset > Some(end.offset)) {
        "the stored summary has a higher offset"
    } else if end.offset < bounds.lowest {
        "records after this offset were removed"
    } else {
        return Ok(());
    };
    let message = format!("{why}; catch up with the stream, and make the summary again");
    Err(ServerError::protocol(412, "conflict", message))
}
