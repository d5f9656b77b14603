//! Reads the entries of all parts in order, and restores lost entries from each part's twin.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    io::ErrorKind::{NotADirectory, NotFound},
    path::Path,
    sync::atomic::Ordering::SeqCst,
};

use proglog::{
    format::{STORE_SUFFIX, base_in_name},
    storage::FsBackend,
};
use proglog_engine::numbers::StreamId;

use super::{
    Journal, REMOVED, ReplayedLog, SIGN_FILE,
    entry::Entry,
    part::{Findings, read_part},
};
use crate::{
    Error, ErrorKind, Result, lock,
    metrics::METRICS,
    storage::home::disk::{Disk, failed},
};

/// How a replay handles unreadable bytes, and a journal that has vanished.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unreadable {
    /// Fails the replay, because the read error may be temporary.
    Refuse,
    GiveUp,
}

/// The journal's contents from the previous server run.
#[derive(Default)]
pub(crate) struct ReplayedJournal {
    /// The tail of each log, by name. Pass each served log with such a tail to [`Journal::adopt`].
    pub(crate) logs: HashMap<String, ReplayedLog>,
    /// The names and ids of the logs that [`Journal::delete`] has deleted. Remove their directories before resuming.
    pub(crate) deleted: BTreeMap<String, StreamId>,
    pub(crate) is_damaged: bool,
}

impl Journal {
    /// Returns whether the journal is sure to have no records or description of logs with these names. Reads all parts.
    pub(super) fn has_nothing_of(&self, names: &[&str]) -> bool {
        let Ok(Some(parts)) = list_parts(&*self.disk, &self.path) else {
            return false;
        };
        let (names, mut has_any) = (names.iter().copied().collect(), false);
        let all = read_parts(&*self.disk, &self.path, &parts, &mut |it| {
            has_any |= it.adds_to(&names)
        });
        // A power cut could bring back a part whose removal has begun.
        let is_whole = parts.iter().all(|(_, is_removed)| !is_removed);
        !has_any && is_whole && all.iter().all(|(_, found)| found.unreadable.is_none())
    }

    /// Reads the parts that an earlier server has left.
    pub(crate) fn replay(&self, unreadable: Unreadable) -> Result<ReplayedJournal> {
        let mut replay = ReplayedJournal::default();
        let Some(listed) = list_parts(&*self.disk, &self.path)? else {
            let sign = self.streams.with_file_name(SIGN_FILE);
            if self.disk.identity(&sign).is_some() {
                match unreadable {
                    Unreadable::Refuse => {
                        return Err(missing_error(&self.path, &self.server.to_string()));
                    }
                    Unreadable::GiveUp => self.remove_sign()?,
                }
            }
            return Ok(replay);
        };
        let parts = &mut *lock(&self.parts);
        self.claim(parts)?;
        let all = read_parts(&*self.disk, &self.path, &listed, &mut |it| {
            it.update_deleted(&mut replay.deleted);
            it.replay(&mut replay.logs);
        });
        let error = all.iter().find_map(|(_, found)| found.unreadable.as_ref());
        if let Some(error) = error.filter(|_| unreadable == Unreadable::Refuse) {
            return Err(unreadable_error(error, &self.server.to_string()));
        }
        for (number, found) in all {
            let path = self.part_path(number);
            if !found.is_sound() {
                replay.is_damaged = true;
                let message = format!(
                    "{} is damaged; the appends in its lost bytes are missing from their streams; check whether \
                     the disk is failing",
                    path.display()
                );
                METRICS.report_damage("the journal", &Error::new(ErrorKind::Corrupt, message));
                // Sync the stores directly: opening the part for writing could truncate it at the damage.
                let stores = self.disk.names(&path).unwrap_or_default();
                let mut stores =
                    (stores.iter()).filter(|it| base_in_name(it, STORE_SUFFIX).is_some());
                parts.is_in_doubt |= stores.any(|it| self.disk.sync(&path.join(it)).is_err());
            } else if found.is_unconfirmed {
                // Open the part for writing, which makes its last records durable before clients can read them.
                let open = || self.open_part(&path).map(drop);
                parts.is_in_doubt |= open().or_else(|_| open()).is_err();
            }
            parts.ended.push((number, found.bytes));
            parts.last_number = number;
        }
        parts.moves_remains = unreadable == Unreadable::GiveUp;
        parts.replayed_bytes = parts.ended_bytes();
        // Skip the number of the last part's twin.
        parts.last_number += 1;
        self.opening.store(parts.last_number, SeqCst);
        METRICS.journal_bytes.set(parts.bytes());
        Ok(replay)
    }
}

pub(super) fn missing_error(journal: &Path, server: &str) -> Error {
    let message = format!(
        "{} is missing, and may have had acknowledged appends; mount or put back its directory, or repeat a copy with \
         the hidden files; otherwise give up those appends with `proglog repair {server}`",
        journal.display()
    );
    Error::new(ErrorKind::Io, message)
}

pub(super) fn unreadable_error(error: &Error, server: &str) -> Error {
    let message = format!(
        "{error}; this part of the journal may have acknowledged appends; remove the cause and try again, or give up \
         the unreadable appends with `proglog repair {server}`"
    );
    Error::new(ErrorKind::Io, message)
}

/// Returns `(number, is_being_removed)` for each part, in order. Returns `None` if there is no journal. Fails if a part
/// has a newer format, which would be read as damage.
pub(super) fn list_parts(disk: &dyn Disk, journal: &Path) -> Result<Option<Vec<(u64, bool)>>> {
    let names = match disk.names(journal) {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => return Ok(None),
        names => names.map_err(|error| {
            let message = format!(
                "{}; remove the cause, or give up the journal with its appends and its new streams: move it \
                 elsewhere with `mv`, and run `proglog repair`",
                failed("read", journal, &error)
            );
            Error::new(ErrorKind::Io, message)
        })?,
    };
    (names.iter()).try_for_each(|it| FsBackend::check_format(&journal.join(it)))?;
    let part_of = |name: &String| {
        let name = name.trim_end_matches('/');
        let number = name.trim_suffix(REMOVED).parse::<i64>();
        Some((number.ok()?.try_into().ok()?, name.ends_with(REMOVED)))
    };
    let mut parts: Vec<_> = names.iter().filter_map(part_of).collect();
    parts.sort_unstable();
    parts.dedup_by_key(|(number, _)| *number);
    Ok(Some(parts))
}

/// Calls `visit` for each entry of these parts, in order. An entry may be visited twice in a row.
pub(super) fn read_parts(
    disk: &dyn Disk,
    journal: &Path,
    parts: &[(u64, bool)],
    visit: &mut dyn FnMut(Entry<'_>),
) -> Vec<(u64, Findings)> {
    let read = |number: u64, visit: &mut dyn FnMut(Entry<'_>)| {
        read_part(disk, &journal.join(number.to_string()), visit)
    };
    let (mut all, mut rest) = (Vec::new(), parts.iter().peekable());
    while let Some(&(number, is_removed)) = rest.next() {
        let mut copies = VecDeque::new();
        let twin = (rest.peek() == Some(&&(number + 1, false))).then(|| {
            read(number + 1, &mut |it| {
                copies.extend((it.is_copy && it.is_certain).then(|| it.into_owned()));
            })
        });
        let (mut has_twin, mut lacks_original) = (!copies.is_empty(), false);
        let mut found = Findings::default();
        if !is_removed {
            found = read(number, &mut |entry| {
                while let Some(copy) = copies.pop_front_if(|it| it.offset <= entry.offset) {
                    visit(copy);
                }
                has_twin |= entry.has_copy;
                lacks_original |= entry.is_copy;
                visit(entry);
            });
            copies.into_iter().for_each(&mut *visit);
        }
        found.is_damaged |= lacks_original;
        let needs_twin = !found.is_sound();
        all.push((number, found));
        if let Some(mut twin) = twin.filter(|_| has_twin) {
            rest.next();
            // Tolerate read errors in an unneeded twin, provided that its files can be listed: removing it needs that.
            let is_listed = || disk.names(&journal.join((number + 1).to_string())).is_ok();
            twin.is_damaged |= twin
                .unreadable
                .take_if(|_| !needs_twin && is_listed())
                .is_some();
            // Copies take no memory, so they do not count toward the journal's limit.
            twin.bytes = 0;
            all.push((number + 1, twin));
        }
    }
    all
}
