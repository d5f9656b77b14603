//! Finds a directory's losses for a command, without writing. Its server may be running.

use std::collections::{BTreeSet, HashSet};

use proglog::{Clock, JournalOwner};

use super::{FILE, Inventory, OwnCatalog, index::text, marks::is_marked};
use crate::{
    Home, Result,
    home::{directory_name, disk::Disk},
    lock,
    streams::{
        Config,
        clock::ServerClock,
        home_of,
        metadata::{
            lost::{first_base, removals},
            manifest::{self, Lacks},
        },
    },
};

/// A stream that has vanished or lost a file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Loss {
    pub(crate) name: String,
    /// Whether a copy of the directory would not show the loss.
    pub(crate) is_hidden: bool,
    pub(crate) sentence: String,
}

/// Returns the losses, sorted by name.
pub(crate) fn find_losses(server: &Home) -> Result<Vec<Loss>> {
    find(server, false)
}

/// Returns what a snapshot lacked when a server or a command began to use it, and what it has lost since.
pub(crate) fn lacks_of_served(snapshot: &Home) -> Result<Lacks> {
    let Some(mut lacks) = manifest::earlier_lacks(snapshot)? else {
        return Ok(Lacks::new());
    };
    // A transfer breaks the catalog's seal.
    let losses = find(snapshot, true)?.into_iter();
    lacks.extend(losses.filter_map(|it| Some((directory_name(&it.name)?, it.sentence))));
    Ok(lacks)
}

fn find(server: &Home, is_trusted: bool) -> Result<Vec<Loss>> {
    let place = server.disk.as_deref().zip(server.backend.path());
    let Some((disk, _)) = place.filter(|(disk, path)| disk.identity(&path.join(FILE)).is_some())
    else {
        return Ok(Vec::new());
    };
    let mut losses = find_once(disk, server, is_trusted)?;
    if !losses.is_empty() {
        // Look twice: the server may have been removing a stream.
        losses = &losses & &find_once(disk, server, is_trusted)?;
    }
    Ok(Vec::from_iter(losses))
}

fn find_once(disk: &dyn Disk, server: &Home, is_trusted: bool) -> Result<BTreeSet<Loss>> {
    let catalog = OwnCatalog::detached(server);
    catalog.peek(is_trusted);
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
        // A stream that has never been at rest may be only in the journal.
        let must_exist = before.lacks_stream()
            || state.had_streams && (!has_journal || before != Inventory::default());
        if is_marked(disk, path) {
            before = before.without_removable();
        } else if !state.had_beginnings {
            before = before.without_beginning();
        }
        let is_gone = || {
            matches!(disk.exists(path), Ok(false)) || disk.names(path).is_ok_and(|it| it.is_empty())
        };
        let is_same = || matches!(Config::read_if_whole(&home), Ok(Some(it)) if it.id == row.id && !it.is_deleted);
        let now = match before.renewed(disk, &home) {
            Some(now) => (now.lost != 0 && is_same()).then_some(now),
            None => (must_exist && is_gone()).then(|| before.without_stream()),
        };
        if let Some(now) = now
            && let Some(sentence) = now.loss(&name)
        {
            let is_hidden = now.hides_loss(first_base(&disk.names(path).unwrap_or_default()));
            suspects.push((
                row,
                Loss {
                    name,
                    is_hidden,
                    sentence,
                },
            ));
        }
        places.insert(home.to_string());
    }
    if suspects.is_empty() {
        return Ok(BTreeSet::new());
    }
    // List before reading the trace: the server stores that before it deletes a directory.
    let homes = server.streams()?;
    let clock = ServerClock::load(server, Clock::default());
    let removals = removals(&homes);
    // A server also serves a directory that was renamed.
    let strays = homes.iter().filter(|it| {
        !places.contains(&it.to_string()) && matches!(it.backend.is_discarded(), Ok(false))
    });
    let renamed =
        HashSet::<_>::from_iter(strays.filter_map(|it| Some(Config::read_if_whole(it).ok()??.id)));
    suspects.retain(|(row, loss)| {
        !row.is_among(&removals)
            && !renamed.contains(&row.id)
            && !lock(&clock.trace).has(&loss.name, row.life)
    });
    Ok(suspects.into_iter().map(|it| it.1).collect())
}
