//! Repeats the deletions and erasures of streams that the original has recorded. A stream that is merely missing may be
//! lost, so its copy stays.
//!
//! While the original keeps a deleted stream, the copy is only marked as deleted, like a stream that has forks.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    mem,
    ops::ControlFlow,
};

use proglog_engine::numbers::StreamId;

use super::{GoOn, Mirror, Pair, Unpaired, mark::UnfinishedMark, stored_id};
use crate::{
    Error, ErrorKind, Home, Result,
    metadata::config::{Config, home_of},
    storage::{directory::ServerDirectory, home::RemovedName},
    streams::{
        clock::{self, ClockFile},
        standalone::{catalog::find_vanished, removal::files::RemovedFiles},
    },
};

/// A stream that only the copy has.
pub(super) struct LeftOver {
    config: Config,
    home: Home,
    /// Whether this mirror has seen the stream in the original.
    pub(super) was_mirrored: bool,
    /// The original's removed stream and this copy, while the original keeps it.
    pub(super) kept: Option<Pair>,
}

/// What the original has done with a stream.
pub(super) enum Fate {
    /// It is deleted, and can be brought back from this home.
    Kept(RemovedName, Home),
    Erased,
}

/// The known fates, with the keys of [`Mirror::only_in_copy`].
type Fates = BTreeMap<String, Fate>;

impl LeftOver {
    /// Returns whether the stream has records that no change of the original reaches.
    pub(super) fn is_abandoned(&self) -> bool {
        self.kept.is_none()
            && !self.config.is_erased
            && (self.config.is_deleted || !is_set_aside(&self.home))
    }
}

impl Mirror {
    /// Returns the names of the streams that only the copy has, except for those whose deletion the original has recorded.
    ///
    /// # Errors
    ///
    /// Returns an error if the copy's streams cannot be listed.
    pub fn left_over(&self) -> Result<Vec<String>> {
        let mut streams = self.list_left_over()?;
        streams.retain(|(config, home)| {
            !config.is_deleted && !is_set_aside(home)
                || (self.only_in_copy.get(&home.to_string())).is_some_and(LeftOver::is_abandoned)
        });
        let mut names = Vec::from_iter(streams.into_iter().map(|it| it.0.name));
        names.sort();
        Ok(names)
    }

    /// Returns the copy's streams that are not mirrored, and its removed ones.
    fn list_left_over(&self) -> Result<Vec<(Config, Home)>> {
        let is_skipped = |name: &str| {
            let error =
                (home_of(&self.from, name).ok()).and_then(|it| self.skipped.get(&it.to_string()));
            error.is_some_and(|it| it.kind() != ErrorKind::Conflict)
        };
        let mut streams = Vec::new();
        for entry in ServerDirectory(&self.to).scan()? {
            let config = match entry.is_discarded()? {
                true if entry.is_unfinished() || entry.path().is_none() => None,
                // Ignore errors: nobody can bring such a stream back.
                true => Config::read_if_whole(&entry.home).ok().flatten(),
                false => Config::read(&entry.home)?.filter(|it| {
                    !self.pairs.contains_key(&Some((it.name.clone(), it.id)))
                        && !self.erased.contains_key(&it.id)
                        && !is_skipped(&it.name)
                }),
            };
            streams.extend(config.map(|it| (it, entry.home)));
        }
        Ok(streams)
    }

    /// Notes what only the destination has.
    pub(super) fn survey_destination(&mut self) {
        let exists = self.pairs.values().any(|it| it.target.is_some());
        // An unreadable stream in the copy must not stop the others. Callers of `left_over` get the error.
        let Some(streams) = exists.then(|| self.list_left_over().ok()).flatten() else {
            return;
        };
        let listed = HashSet::<_>::from_iter(streams.iter().map(|it| it.1.to_string()));
        (self.only_in_copy).retain(|key, it| listed.contains(key) || it.config.is_erased);
        for (config, home) in streams {
            self.note_left_over(config, home);
        }
    }

    pub(super) fn note_left_over(&mut self, config: Config, home: Home) -> &mut LeftOver {
        let key = home.to_string();
        let known = self.only_in_copy.remove(&key);
        let known = known.filter(|it| it.config.id == config.id);
        self.only_in_copy.entry(key).or_insert(LeftOver {
            config,
            home,
            was_mirrored: known.is_some_and(|it| it.was_mirrored),
            kept: None,
        })
    }

    /// Finds out what the original has done with the streams that only the copy has, and whether the two are related. Writes
    /// nothing. Call this before copying, which gives both sides something in common.
    pub(super) fn find_fates(&mut self, blocked: &Unpaired) -> Result<Fates> {
        self.is_related |= self.pairs.values().any(|it| it.is_related && !it.is_new())
            || self.only_in_copy.values().any(|it| it.was_mirrored);
        if self.only_in_copy.is_empty() {
            return Ok(Fates::new());
        }
        // List before reading the trace: the server stores that before it deletes a directory.
        let kept = kept_streams(&self.from)?;
        let trace = unless_unreadable(self.from.read_json::<ClockFile>(clock::FILE))?;
        let joined = self.from.backend.to_joined();
        let storage = joined.as_ref().and_then(|it| it.joined());
        let reused = HashSet::<_>::from_iter(blocked.values().map(|it| it.1.to_string()));
        let mut fates = Fates::new();
        for (key, left) in &mut self.only_in_copy {
            let (config, life) = (&left.config, left.config.lives.latest());
            // Nothing can be brought back from an erased stream's directory.
            let is_whole =
                |it: &&(_, Home)| !matches!(Config::read(&it.1), Ok(Some(it)) if it.is_erased);
            if let Some((removed, home)) = kept.get(&config.id).filter(is_whole) {
                self.is_related = true;
                let fate = || (key.clone(), Fate::Kept(*removed, home.clone()));
                // A copy that is marked as deleted still gets redactions, but only a known deletion frees its name.
                let is_marked = config.is_deleted && !reused.contains(key);
                fates.extend((removed.is_known_deletion() || is_marked).then(fate));
                continue;
            }
            let removed = storage.map_or(Ok(None), |it| it.catalog().removed(&config.name));
            let removed = unless_unreadable(removed)?;
            if removed.as_ref().is_some_and(|it| it.life == life)
                || self.erased.contains_key(&config.id)
                || (trace.as_ref()).is_some_and(|it| it.has_removal(&config.name, life))
            {
                self.is_related = true;
                fates.insert(key.clone(), Fate::Erased);
                continue;
            }
            // The stream is lost, so later deletions under its name are those of other streams.
            left.was_mirrored &= removed.is_none_or(|it| it.life > life);
            // A cluster has replaced the stream while this mirror was copying it. PostgreSQL records only the last of
            // several deletions, and joined servers on NATS record none.
            if left.was_mirrored && reused.contains(key) && self.from.backend.path().is_none() {
                fates.insert(key.clone(), Fate::Erased);
            }
        }
        Ok(fates)
    }

    /// Deletes and erases the copy's streams, and then begins to mirror the `blocked` ones. The copy must be locked.
    pub(super) fn repeat_removals(&mut self, fates: Fates, blocked: Unpaired) -> Result<()> {
        let reused = HashSet::<_>::from_iter(blocked.values().map(|it| it.1.to_string()));
        // The catalog has the last word: an older version of a lost stream may be among the removed ones.
        let mut due = BTreeMap::new();
        for (key, left) in &self.only_in_copy {
            let is_due = |it: &Fate| matches!(it, Fate::Erased) || !left.config.is_deleted;
            if fates.get(key).is_some_and(is_due) {
                due.insert(left.config.name.clone(), left.config.id);
            }
        }
        let vanished = match due.is_empty() {
            true => BTreeSet::new(),
            false => find_vanished(&self.from, &due)?,
        };
        let mut is_set_aside_now = false;
        for (key, fate) in fates {
            let Some(left) = self.only_in_copy.get_mut(&key) else {
                continue;
            };
            let (config, is_kept) = (&mut left.config, matches!(fate, Fate::Kept(..)));
            if vanished.contains(&config.name) {
                left.kept = None;
                continue;
            } else if let Fate::Kept(removed, home) = fate {
                if !mem::replace(&mut config.is_deleted, true) {
                    config.removed_ms = Some(removed.removed_ms);
                    (config.write(&left.home)).inspect_err(|_| config.is_deleted = false)?;
                }
                if !reused.contains(&key) {
                    if left
                        .kept
                        .as_ref()
                        .is_none_or(|it| it.name != home.to_string())
                    {
                        let opened =
                            Pair::open(home, left.home.clone(), Some(config.id), &self.options);
                        left.kept = unless_unreadable(opened.map(Some))?;
                    }
                    continue;
                }
            } else if !is_set_aside(&left.home)
                && stored_id(&home_of(&self.from, &config.name)?)? == Some(config.id)
            {
                // The stream was brought back meanwhile.
                continue;
            }
            left.kept = None;
            if stored_id(&left.home)? == Some(config.id) {
                RemovedFiles::remove_copy(&self.to, &left.home, config, is_kept)?;
            }
            self.only_in_copy.remove(&key);
            is_set_aside_now |= is_kept;
        }
        self.is_surveyed &= !is_set_aside_now;
        for (from, to) in self.open_pairs(blocked)?.into_values() {
            let message = format!(
                "{from} is left out, because {to} holds a different stream, whose deletion the original has not recorded; \
                 delete that one if it is not needed"
            );
            (self.skipped).insert(from.to_string(), Error::new(ErrorKind::Conflict, message));
        }
        Ok(())
    }

    /// Copies the redactions and the last records of the deleted streams that the original keeps.
    pub(super) fn update_kept(
        &mut self,
        mark: &mut UnfinishedMark,
        go_on: &mut GoOn<'_>,
    ) -> Result<ControlFlow<()>> {
        for left in self.only_in_copy.values_mut() {
            let Some(pair) = &mut left.kept else {
                continue;
            };
            let was_marked = mark.is_set();
            let updated = pair.visit(|it| match it.retry(|it, _| it.find_work(true))? {
                Some(files) => it.catch_up(files, Some(mark), &mut self.progress, go_on),
                None => Ok(ControlFlow::Continue(())),
            });
            match unless_unreadable(updated.map(Some))? {
                Some(ControlFlow::Break(())) => return Ok(ControlFlow::Break(())),
                Some(ControlFlow::Continue(())) => {}
                None => left.kept = None,
            }
            if !was_marked {
                mark.remove()?;
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}

impl Pair {
    /// Returns whether the original's configuration, `content`, would delete a live copy without a reason. A server leaves a
    /// deleted stream in place only for its forks. Any other is the mark of an earlier mirror, whose original may be this copy.
    pub(super) fn is_doubtful_deletion(&self, content: &[u8]) -> Result<bool> {
        Ok(self.id.is_some()
            && !self.has_forks
            && matches!(Config::parse(content, &self.from), Ok(Some(it)) if it.is_deleted)
            && Config::read(&self.to)?.is_some_and(|it| !it.is_deleted))
    }
}

/// Returns the streams from which the live ones among `streams` descend.
pub(super) fn sources_in_use(streams: &[(Config, Home)]) -> HashSet<StreamId> {
    let source_of = |it: &Config| Some(it.fork.as_ref()?.id);
    let sources = HashMap::<_, _>::from_iter(streams.iter().map(|it| (it.0.id, source_of(&it.0))));
    let mut found = HashSet::new();
    for (config, _) in streams.iter().filter(|it| !it.0.is_deleted) {
        let mut next = source_of(config);
        while let Some(id) = next.filter(|&it| found.insert(it)) {
            next = sources.get(&id).copied().flatten();
        }
    }
    found
}

/// Returns the removed streams in a server's directory, each id's latest.
fn kept_streams(server: &Home) -> Result<HashMap<StreamId, (RemovedName, Home)>> {
    if server.backend.path().is_none() {
        return Ok(HashMap::new());
    }
    let entries = ServerDirectory(server).scan()?.into_iter();
    let removed = BTreeMap::from_iter(entries.filter_map(|it| Some((it.removed()?, it.home))));
    Ok(removed.into_iter().map(|it| (it.0.id, it)).collect())
}

/// Returns whether this is the renamed directory of a removed or unfinished stream.
fn is_set_aside(home: &Home) -> bool {
    home.backend.path().is_some() && home.backend.is_discarded() == Ok(true)
}

/// Turns any error but an outage into `None`. The affected copies then stay, and get a warning.
fn unless_unreadable<T>(result: Result<Option<T>>) -> Result<Option<T>> {
    result.or_else(|it| {
        (it.kind() != ErrorKind::Unavailable)
            .then_some(None)
            .ok_or(it)
    })
}
