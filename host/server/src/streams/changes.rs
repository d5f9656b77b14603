//! Finds one page of the streams that have changed since a cursor.

use std::{ops::Range, time::Instant};

use proglog_engine::catalog::{Change, Changes, End, Entry, Removal, Since};

use super::{
    Ownership, Streams, clustered::changes::with_end, followers::Follower, stream::end_of,
};
use crate::{ErrorKind, Outcome, ServerError, limits::blocking, sha256};

/// How many logs are read in parallel, if the catalog lacks their ends.
const READ_AT_ONCE: usize = 8;

pub(crate) struct ChangePage {
    pub(crate) streams: Vec<(String, Changed)>,
    pub(crate) cursor: String,
    pub(crate) is_reset: bool,
    pub(crate) is_up_to_date: bool,
    /// See [`Changes::ends_reset`].
    pub(crate) ends_reset: bool,
}

/// What a changed stream is now.
pub(crate) enum Changed {
    Present(End),
    Removed(Option<Removal>),
    Unreadable,
    /// Its removal has begun, but may still fail: see [`ChangePage::await_removals`].
    Leaving(ServerError),
}

impl ChangePage {
    /// Waits for the removals that have kept streams' ends from being read.
    pub(crate) async fn await_removals(&mut self, streams: &Streams) {
        for (_, changed) in &mut self.streams {
            if let Changed::Leaving(error) = changed
                && let ServerError::NoSuchStream =
                    streams.registry.after_removal(error.clone()).await
            {
                *changed = Changed::Removed(None);
            }
        }
    }
}

impl Streams {
    /// Returns up to `count` changes in `names`. `since` is a cursor, or `now`. A live request gives [`Follower::added`].
    pub(crate) fn changes(
        &self,
        names: &[Range<Vec<u8>>],
        since: Option<&str>,
        count: usize,
        asked: Option<Instant>,
    ) -> Outcome<ChangePage> {
        // Bind the cursor to its names. With other names, it would skip streams that its caller has never seen.
        let scope = format!("{}.", &sha256(format!("{names:?}").as_bytes())[..8]);
        let since = match since {
            Some("now") => Since::Now,
            Some(text) => (text.strip_prefix(&scope)).map_or(Since::Beginning, Since::Cursor),
            None => Since::Beginning,
        };
        let Changes {
            streams,
            mut cursor,
            is_reset,
            is_up_to_date,
            ends_reset,
        } = match &self.ownership {
            Ownership::Standalone(standalone) => standalone.changes(names, since, count)?,
            Ownership::Clustered(joined) => joined.changes(names, since, count, asked)?,
        };
        let streams = Vec::from_iter(streams.into_iter().map(with_end));
        let lacks_end = |it: &Change| matches!(it, Change::Present(Entry { end: None, .. }));
        let threads = streams.iter().filter(|it| lacks_end(it)).count();
        let described = blocking::map(streams, threads.clamp(1, READ_AT_ONCE), |it| match it {
            Change::Present(entry) | Change::Stored(entry, _) => {
                self.describe(&entry).map(|it| (entry.name, it))
            }
            Change::Removed(name, cause) => Ok((name, Changed::Removed(cause))),
        });
        let streams: Vec<_> = described.into_iter().collect::<Outcome<_>>()?;
        if let Ownership::Standalone(standalone) = &self.ownership
            && streams.iter().any(|it| matches!(it.1, Changed::Unreadable))
        {
            cursor = standalone.catalog.pass_unreadable(cursor);
        }
        Ok(ChangePage {
            streams,
            cursor: scope + &cursor,
            is_reset,
            is_up_to_date,
            ends_reset,
        })
    }

    fn describe(&self, entry: &Entry) -> Outcome<Changed> {
        let Some(config) = self.checker().config_in(entry) else {
            return Ok(Changed::Unreadable);
        };
        if config.is_deleted || entry.log.is_some_and(|it| it.has_ended) {
            let is_deleted = config.expiry == Default::default();
            return Ok(Changed::Removed(is_deleted.then_some(Removal::Deleted)));
        } else if let Some(end) = entry.end {
            return Ok(Changed::Present(end));
        }
        let (found, is_shared) = match &self.ownership {
            Ownership::Standalone(standalone) => (standalone.changed_bounds(&entry.name), false),
            Ownership::Clustered(joined) => (joined.changed_bounds(&entry.name), true),
        };
        match found {
            Ok(bounds) => Ok(Changed::Present(end_of(&bounds))),
            Err(ServerError::NoSuchStream | ServerError::Deleted) => Ok(Changed::Removed(None)),
            Err(error @ ServerError::Leaving(_)) => Ok(Changed::Leaving(error)),
            // Only the state of the server or its shared storage fails a page. One stream must not hold up the others.
            Err(error @ (ServerError::Busy | ServerError::Stopping)) => Err(error),
            Err(error) if is_shared && error.log_kind().is_some_and(may_pass) => Err(error),
            Err(_) => Ok(Changed::Unreadable),
        }
    }

    /// Starts to note the changes in `names`. Call this before [`Streams::changes`], so that none falls between the two.
    pub(crate) async fn follow_changes(
        &self,
        names: &[Range<Vec<u8>>],
        since: Option<&str>,
    ) -> Follower {
        let follower = self.settings.followers.add(names);
        if let Ownership::Clustered(joined) = &self.ownership {
            let has_cursor = since.is_some_and(|it| it != "now");
            joined
                .poll_for_follower(has_cursor.then_some(follower.added))
                .await;
        }
        follower
    }
}

/// Returns whether an error of shared storage says nothing about one stream.
fn may_pass(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::Unavailable | ErrorKind::Locked)
}
