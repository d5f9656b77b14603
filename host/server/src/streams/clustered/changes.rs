//! Derives a changed stream's end from what the shared storage returns, without opening its log.

use std::sync::Arc;

use proglog_engine::{
    catalog::{Change, End, EndParts, Entry},
    numbers::Revision,
};

use super::Clustered;
use crate::{
    ErrorKind, Home, Outcome, Result, ServerError, lock,
    log::{Bounds, Need},
    metadata::{checkpoint::Checkpoint, config::Config, summary},
    streams::Stream,
};

/// Turns [`Change::Stored`] into [`Change::Present`]. The entry lacks its end if only opening the log can find that.
pub(in crate::streams) fn with_end(change: Change) -> Change {
    match change {
        Change::Stored(mut entry, parts) => {
            entry.end = end_of(&entry, &parts);
            Change::Present(entry)
        }
        change => change,
    }
}

/// Must agree with what the stream's policy [describes](crate::log::Policy::describe).
fn end_of(entry: &Entry, parts: &EndParts) -> Option<End> {
    let home = Home::of(entry.home.clone());
    let config = Config::parse(&entry.config, &home).ok()??;
    let (number, closed_at) = Checkpoint::revision_and_closure(&home, parts, config.own_start())?;
    let summary = parts.summary.as_ref().map(|it| summary::parse(&home, it));
    let summary = summary.transpose().ok()?.map(|it| it.0);
    let summary = summary.filter(|it| (Some(parts.lowest)..=Some(parts.next)).contains(&it.offset));
    let next = closed_at.unwrap_or(parts.next);
    Some(End {
        lowest: parts.lowest,
        next,
        // A life that the next opening begins would start at the log's end, so it affects only an empty log.
        life: config.lives.cursor(next).life,
        revision: Revision::of(
            config.id,
            number,
            parts.edition.rewrite,
            summary.map(|it| it.id),
        ),
        is_closed: closed_at.is_some(),
    })
}

impl Clustered {
    /// Reads the bounds of a stream whose end cannot be derived.
    pub(in crate::streams) fn changed_bounds(&self, name: &str) -> Outcome<Bounds> {
        let bounds = self
            .undeleted(name)
            .and_then(|it| it.log().current_bounds());
        if bounds.as_ref().is_err_and(may_last) {
            lock(&self.unreadable).insert(name.to_owned());
        }
        bounds
    }

    /// Records a change of each unreadable stream that can be read again, so that all servers' followers get its end.
    pub(super) fn name_readable_again(&self) -> Outcome<()> {
        let names = lock(&self.unreadable).clone();
        for name in names
            .into_iter()
            .take_while(|_| !self.registry.is_stopping())
        {
            lock(&self.unreadable).remove(&name);
            match self
                .undeleted(&name)
                .and_then(|it| it.log().current_bounds())
                .and_then(|_| Ok(self.storage().catalog().name_again(&name)?))
            {
                Ok(()) | Err(ServerError::NoSuchStream | ServerError::Deleted) => {}
                Err(error) => {
                    lock(&self.unreadable).insert(name);
                    if error.log_kind() == Some(ErrorKind::Unavailable) {
                        return Err(error);
                    }
                }
            }
        }
        Ok(())
    }

    /// Records a change of each stream that is still unreadable, so that the next server to name it takes it over.
    pub(super) fn hand_over_unreadable(&self) -> Result<()> {
        let names = std::mem::take(&mut *lock(&self.unreadable));
        names
            .iter()
            .try_for_each(|it| self.storage().catalog().name_again(it))
    }

    fn undeleted(&self, name: &str) -> Outcome<Arc<Stream>> {
        let _pin = self.pin(name);
        self.confirm(name, Need::metadata())?;
        let stream = self.registry.cached(name).filter(|it| !it.is_deleted());
        stream.ok_or(ServerError::NoSuchStream)
    }
}

fn may_last(error: &ServerError) -> bool {
    matches!(error.log_kind(), Some(ErrorKind::Io | ErrorKind::Full))
}
