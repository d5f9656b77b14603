//! Finds one page of the streams that have changed since a cursor.

use std::ops::Range;

use proglog_engine::catalog::{Change, Changes, End, Entry, Removal, Since};

use super::{Ownership, Streams, followers::Follower, joined::changes::with_end, stream::end_of};
use crate::{ErrorKind, Outcome, ServerError, blocking, sha256};

/// How many logs are read in parallel, if the catalog lacks their ends.
const READ_AT_ONCE: usize = 8;

pub(crate) struct ChangePage {
    pub(crate) streams: Vec<(String, Changed)>,
    pub(crate) cursor: String,
    pub(crate) is_reset: bool,
    pub(crate) is_up_to_date: bool,
}

/// What a changed stream is now.
pub(crate) enum Changed {
    Present(End),
    Removed(Option<Removal>),
    Unreadable,
}

impl Streams {
    /// Returns up to `count` changes in `names`. `since` is a cursor, or `now`.
    pub(crate) fn changes(
        &self,
        names: &[Range<Vec<u8>>],
        since: Option<&str>,
        count: usize,
    ) -> Outcome<ChangePage> {
        if let Ownership::Sole(sole) = &self.ownership {
            sole.load_for_changes()?;
        }
        // Bind the cursor to its names. With other names, it would skip streams that its caller has never seen.
        let scope = format!("{}.", &sha256(format!("{names:?}").as_bytes())[..8]);
        let since = match since {
            Some("now") => Since::Now,
            Some(text) => (text.strip_prefix(&scope)).map_or(Since::Beginning, Since::Cursor),
            None => Since::Beginning,
        };
        let Changes {
            streams,
            cursor,
            is_reset,
            is_up_to_date,
        } = self.checker().catalog().changes(names, since, count)?;
        let streams = Vec::from_iter(streams.into_iter().map(with_end));
        let lacks_end = |it: &Change| matches!(it, Change::Present(Entry { end: None, .. }));
        let threads = streams.iter().filter(|it| lacks_end(it)).count();
        let described = blocking::map(streams, threads.clamp(1, READ_AT_ONCE), |it| match it {
            Change::Present(entry) | Change::Stored(entry, _) => {
                self.describe(&entry).map(|it| (entry.name, it))
            }
            Change::Removed(name, cause) => Ok((name, Changed::Removed(cause))),
        });
        Ok(ChangePage {
            streams: described.into_iter().collect::<Outcome<_>>()?,
            cursor: scope + &cursor,
            is_reset,
            is_up_to_date,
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
        let found = match &self.ownership {
            Ownership::Sole(sole) => sole.changed_bounds(&entry.name),
            Ownership::Joined(joined) => joined.changed_bounds(&entry.name).map(Some),
        };
        match found {
            Ok(Some(bounds)) => Ok(Changed::Present(end_of(&bounds))),
            Ok(None) => Ok(Changed::Unreadable),
            Err(ServerError::NoSuchStream | ServerError::Deleted) => Ok(Changed::Removed(None)),
            Err(ServerError::Log(error)) if error.kind() == ErrorKind::Corrupt => {
                Ok(Changed::Unreadable)
            }
            Err(error) => Err(error),
        }
    }

    /// Starts to note the changes in `names`. Call this before [`Streams::changes`], so that none falls between the two.
    pub(crate) fn follow_changes(&self, names: &[Range<Vec<u8>>]) -> Follower {
        let follower = self.settings.followers.add(names);
        if let Ownership::Joined(joined) = &self.ownership {
            joined.poll_for_followers();
        }
        follower
    }
}
