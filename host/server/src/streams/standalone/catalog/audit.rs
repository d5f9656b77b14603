//! Finds a directory's losses for a command, without writing. Its server may be running.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use percent_encoding::percent_decode_str;
use proglog::{Clock, embed::JournalOwner};
use proglog_engine::numbers::StreamId;

use super::{
    FILE, Inventory, OwnCatalog,
    index::text,
    marks::is_marked,
    presence::{MissingStream, Presence},
};
use crate::{
    Home, Result, lock,
    metadata::{
        config::{Config, home_of},
        lost::{first_base, removals},
        manifest::{self, Lacks},
    },
    storage::{
        directory::ServerDirectory,
        home::{directory_name, disk::Disk},
    },
    streams::clock::{self, ServerClock},
};

/// A stream that has vanished or lost a file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Loss {
    pub(crate) name: String,
    /// Whether a copy of the directory would not show the loss, by its files or an inherited manifest.
    pub(crate) is_hidden: bool,
    pub(crate) sentence: String,
}

/// The streams that an audit checks.
#[derive(Clone, Copy)]
enum Scope<'a> {
    All,
    /// All streams, even if the catalog's seal is broken, as by a transfer.
    Unsealed,
    /// Only the streams with these names. One counts as vanished even if another has taken its place.
    Gone(&'a BTreeMap<String, StreamId>),
}

/// Returns the losses, sorted by name. A directory that began as a snapshot has also lost what that lacked.
pub(crate) fn find_losses(server: &Home) -> Result<Vec<Loss>> {
    let mut losses = find(server, Scope::All)?;
    losses.extend(
        manifest::inherited_lacks(server)
            .into_iter()
            .map(|(name, lack)| Loss {
                name: percent_decode_str(&name).decode_utf8_lossy().into_owned(),
                is_hidden: false,
                sentence: lack,
            }),
    );
    losses.sort();
    Ok(losses)
}

/// Returns the names of those streams that are `gone` without a removal.
pub(crate) fn find_vanished(
    server: &Home,
    gone: &BTreeMap<String, StreamId>,
) -> Result<BTreeSet<String>> {
    Ok(find(server, Scope::Gone(gone))?
        .into_iter()
        .map(|it| it.name)
        .collect())
}

/// Returns what a snapshot lacked when a server or a command began to use it, and what it has lost since.
pub(crate) fn lacks_of_served(snapshot: &Home) -> Result<Lacks> {
    let Some(mut lacks) = manifest::earlier_lacks(snapshot)? else {
        return Ok(Lacks::new());
    };
    let losses = find(snapshot, Scope::Unsealed)?.into_iter();
    lacks.extend(losses.filter_map(|it| Some((directory_name(&it.name)?, it.sentence))));
    Ok(lacks)
}

/// Returns the names of the streams that a server is known to have created, or `None` if its catalog cannot tell.
pub(crate) fn listed_names(server: &Home) -> Option<HashSet<String>> {
    let catalog = OwnCatalog::detached(server);
    catalog.peek(false);
    // A server stores its clock before it creates its first stream.
    let lacks = |file| matches!(server.backend.read_start(file, 0), Ok(None));
    let state = lock(&catalog.state);
    (state.had_streams
        || [FILE, clock::FILE, manifest::FILE, manifest::SIGN]
            .into_iter()
            .all(lacks))
    .then(|| state.index.rows().keys().map(|it| text(it)).collect())
}

fn find(server: &Home, scope: Scope<'_>) -> Result<Vec<Loss>> {
    let place = server.locate(server);
    let Some((disk, _)) = place.filter(|(disk, path)| disk.identity(&path.join(FILE)).is_some())
    else {
        return Ok(Vec::new());
    };
    let mut losses = find_once(disk, server, scope)?;
    if !losses.is_empty() {
        // Look twice: the server may have been removing a stream.
        losses = &losses & &find_once(disk, server, scope)?;
    }
    Ok(Vec::from_iter(losses))
}

fn find_once(disk: &dyn Disk, server: &Home, scope: Scope<'_>) -> Result<BTreeSet<Loss>> {
    let catalog = OwnCatalog::detached(server);
    catalog.peek(matches!(scope, Scope::Unsealed));
    let journal = server.backend.stream(JournalOwner::DIRECTORY);
    let has_journal = journal.path().is_some_and(|it| disk.identity(it).is_some());
    let (state, mut suspects, mut places) = (lock(&catalog.state), Vec::new(), HashSet::new());
    for (name, row) in state
        .index
        .rows()
        .iter()
        .filter(|it| !it.1.facts.is_deleted)
    {
        let (name, mut before) = (text(name), row.inventory);
        let home = home_of(server, &name)?;
        let Some(path) = home.backend.path() else {
            continue;
        };
        places.insert(home.to_string());
        let gone = match scope {
            Scope::Gone(gone) if !gone.contains_key(&name) => continue,
            Scope::Gone(gone) => gone.get(&name),
            _ => None,
        };
        // A stream that has never been at rest may be only in the journal.
        let is_current = state.had_streams && (!has_journal || before != Inventory::default());
        if is_marked(disk, path) {
            before = before.without_removable();
        } else if !state.had_beginnings {
            before = before.without_beginning();
        }
        let is_gone = || {
            matches!(disk.exists(path), Ok(false)) || disk.names(path).is_ok_and(|it| it.is_empty())
        };
        let is_same = || matches!(Config::read_if_whole(&home), Ok(Some(it)) if it.id == row.id && !it.is_deleted);
        let (now, is_current) = match before.renewed(disk, &home) {
            _ if gone == Some(&row.id) => (Some(before.without_stream()), state.had_streams),
            Some(now) => ((now.lost != 0 && is_same()).then_some(now), true),
            None => (is_gone().then(|| before.without_stream()), is_current),
        };
        if let Some(now) = now
            && let Some(sentence) = now.loss(&name)
        {
            let is_hidden = now.hides_loss(first_base(&disk.names(path).unwrap_or_default()));
            suspects.push((
                row,
                is_current,
                Loss {
                    name,
                    is_hidden,
                    sentence,
                },
            ));
        }
    }
    if suspects.is_empty() {
        return Ok(BTreeSet::new());
    }
    // List before reading the trace: the server stores that before it deletes a directory.
    let entries = ServerDirectory(server).scan()?;
    let clock = ServerClock::load(server, Clock::default());
    let removals = removals(&entries);
    let unlisted = entries
        .iter()
        .filter(|it| !places.contains(&it.home.to_string()));
    let misplaced = unlisted.filter_map(|it| Some(it.misplaced()?.id)).collect();
    suspects.retain(|(row, is_current, loss)| {
        let missing = MissingStream::of(row, *is_current, &removals);
        missing.presence(&loss.name, &misplaced, &clock) == Presence::Lost
    });
    Ok(suspects.into_iter().map(|it| it.2).collect())
}
