//! Renames the logs of a [staged](super::staging) snapshot into a server's directory, whose lock the caller holds.
//!
//! The directory is marked as an unfinished copy meanwhile. So an interruption leaves the old state, the new one, or a directory
//! that all programs refuse until the restore is repeated. The mark says how far the swap has come:
//!
//! | first line | state |
//! |---|---|
//! | none | the snapshot is being copied into a directory without a log. The swap has not begun |
//! | `restore NAME` | one stream is being replaced |
//! | `restore-all` | the old streams are being renamed like deleted ones |
//! | `restore` | that is done, so any stream in place is from the snapshot. A line follows for each stray log that stays |
//!
//! Stray logs stay in place, unless the snapshot has a log at the same path. If the server's catalog is missing or
//! unreliable, those that are named like streams count as streams.

use std::{
    collections::{BTreeSet, HashMap},
    io,
    path::Path,
};

use proglog::{Options, embed::system::entry_path, format::STORE_SUFFIX};
use proglog_engine::home::STREAMS;

use super::{path_of, place, staging::SINGLE_STREAM};
use crate::{
    Error, Home, Result,
    log::{Lives, Unreadable},
    metadata::{
        config::{Config, home_of},
        lost, manifest, positions, seal,
    },
    storage::{
        directory::{Entry, ServerDirectory, is_own, vacate},
        files::{is_copied, is_of_log, is_replaced},
        foreign,
        home::{
            CONFIG_FILE, RemovedName,
            disk::{Disk, failed},
            is_hashed,
        },
    },
    streams::{
        Standalone,
        standalone::{catalog, removal::files::RemovedFiles},
    },
    tools::strays::Strays,
};

const MARK: &str = "restore";
const KEEPING_MARK: &str = "restore-all";

/// Replaces all logs of `server` with the log at `/` and the `streams` in `staged`. Returns the streams that the server
/// had. Both sets have directory names.
pub(crate) fn replace_all(
    staged: &Home,
    streams: &BTreeSet<String>,
    server: &Home,
) -> Result<BTreeSet<String>> {
    let mut removed = BTreeSet::new();
    if strays_in_mark(server)?.is_none() {
        if has_not_begun(server)? {
            empty_journal(server)?;
        }
        server.set_mark(KEEPING_MARK)?;
        removed = keep_streams(server, streams)?;
    }
    let old = replaced_entries(server, streams)?;
    let strays = &stray_names(server)? - streams;
    let lines = Vec::from_iter([MARK.to_owned()].into_iter().chain(strays));
    server.set_mark(&lines.join("\n"))?;
    remove_logs(server, &old, streams)?;
    let ((disk, to), from) = (place(server)?, place(staged)?.1);
    move_logs(&**disk, from, streams, to).map_err(|it| failed("write to", to, &it))?;
    // Ignore errors: the disk may be full, and a server needs no catalog to start.
    let _ = catalog::list_restored(server);
    server.remove_mark().map(|()| removed)
}

/// Replaces one stream of `server` with the single one in `staged`.
pub(crate) fn replace_stream(staged: &Home, config: &Config, server: &Home) -> Result<()> {
    let (mark, home) = (
        format!("{MARK} {}", config.name),
        home_of(server, &config.name)?,
    );
    let _admission = server.admit();
    if has_not_begun(server)? {
        // Empty the journal, so that none of its records is replayed onto the restored stream.
        Standalone::empty_journal(server.clone(), Options::new(), Unreadable::Refuse)?;
    } else if server.mark()?.as_deref() != Some(mark.as_bytes()) {
        server.check_finished()?;
    }
    server.set_mark(&mark)?;
    let ((disk, path), to) = (place(server)?, path_of(&home)?);
    // Other commands recognize a server's directory by its log at `/`.
    if lost::has_no_store(&**disk, path) {
        server.backend.write("0.store", b"")?;
    }
    server.backend.create_directory(&path.join(STREAMS))?;
    // Otherwise the server would remove the stream again, if it had expired when the server stopped.
    seal::unlist_expired(server, config.id)?;
    let removed_files = RemovedFiles::read(server)?;
    let replaced = (Config::read_if_whole(&home).ok().flatten()).map(without_life);
    if replaced.is_none() && Strays::of(server).contains(&Entry { home: home.clone() }) {
        tracing::warn!("replacing the stray log {home}");
    }
    removed_files.add(&home, replaced.as_ref(), now_ms())?;
    if replaced.is_none() && server.backend.read_start(catalog::FILE, 0)?.is_some() {
        // Only a removed directory with the stream's id tells the catalog to expect other files.
        server.backend.create_directory(&to)?;
        removed_files.add(&home, Some(&without_life(config.clone())), now_ms())?;
    }
    removed_files.sync()?;
    let streams = place(staged)?.1.join(STREAMS);
    (disk.rename(&streams.join(SINGLE_STREAM), &to))
        .and_then(|()| disk.sync_directory(&path.join(STREAMS)))
        .and_then(|()| disk.sync_directory(&streams))
        .map_err(|it| failed("create", &to, &it))?;
    manifest::add_stream(&home)?;
    server.remove_mark()
}

/// Removes the logs that an interrupted [`replace_all`] has put in place. Does nothing in any other directory.
pub(super) fn remove_unfinished(server: &Home) -> Result<()> {
    if strays_in_mark(server)?.is_some() {
        ServerDirectory(server).check_formats(None)?;
        let none = BTreeSet::new();
        remove_logs(server, &replaced_entries(server, &none)?, &none)?;
    }
    Ok(())
}

/// Returns whether no swap was interrupted in this directory, and no other kind of copy has left a log there.
fn has_not_begun(server: &Home) -> Result<bool> {
    let (disk, path) = place(server)?;
    Ok((server.mark()?).is_none_or(|it| it.is_empty() && lost::has_no_store(&**disk, path)))
}

/// Returns the configuration that names a replaced stream's directory. A life number there would record a deletion.
fn without_life(mut config: Config) -> Config {
    config.lives = Lives::default();
    config
}

fn now_ms() -> u64 {
    proglog::Clock::default().now_ms().unwrap_or_default()
}

/// Gives the streams their newest records, so that they are kept whole. Gives up only what cannot be read.
fn empty_journal(server: &Home) -> Result<()> {
    let (disk, path) = place(server)?;
    let journal = path
        .join(STREAMS)
        .join(proglog::embed::JournalOwner::DIRECTORY);
    if disk.identity(&journal).is_none() {
        return Ok(());
    }
    let emptied = Standalone::empty_journal(server.clone(), Options::new(), Unreadable::GiveUp);
    emptied.map(drop).map_err(|error| {
        let message = format!(
            "{error}; nothing was restored, because the present streams could not be kept with their newest records; \
             remove the cause, or give those records up by deleting {}",
            journal.display()
        );
        Error::new(error.kind(), message)
    })
}

/// Durably renames the server's streams like deleted ones, and returns their directory names.
///
/// Their names get no life number. The server would count every stream up to that life as deleted, so clients that are ahead
/// of the snapshot would drop their copies instead of sending them again.
fn keep_streams(server: &Home, restored: &BTreeSet<String>) -> Result<BTreeSet<String>> {
    let disk = &**place(server)?.0;
    for entry in ServerDirectory(server).scan()? {
        if let Some((removed, path)) = entry.removed().zip(entry.path()) {
            let life = Lives::default().latest();
            let to = path.with_file_name(RemovedName { life, ..removed }.to_string());
            if removed.life != life {
                (disk.rename(path, &to)).map_err(|it| failed("rename", path, &it))?;
            }
        }
    }
    let mut old = Vec::new();
    for entry in replaced_entries(server, restored)? {
        if !entry.is_discarded()? {
            let config = Config::read_if_whole(&entry.home).ok().flatten();
            old.push((entry, config.map(without_life)));
        }
    }
    let by_id: HashMap<_, _> = old
        .iter()
        .flat_map(|it| &it.1)
        .map(|it| (it.id, it))
        .collect();
    let (removed_files, strays) = (RemovedFiles::read(server)?, stray_names(server)?);
    let (mut names, now_ms) = (BTreeSet::new(), now_ms());
    for (entry, config) in &old {
        let (path, name) = (path_of(&entry.home)?, entry.directory_name());
        // Ignore errors: a directory that cannot be listed is renamed as it is.
        let files = disk.names(&path).ok();
        let others = files.iter().flatten().filter(|it| !is_own(disk, &path, it));
        let others = Vec::from_iter(others);
        if files.as_ref().is_some_and(|it| it.len() == others.len()) {
            continue;
        } else if strays.contains(&name) {
            tracing::warn!("replacing the stray log {STREAMS}/{name}");
        }
        let sources = std::iter::successors(config.as_ref(), |it| {
            by_id.get(&it.fork.as_ref()?.id).copied()
        });
        let (first, identity) = (sources.take(old.len()).last(), disk.identity(&path));
        removed_files.add_descendant(&entry.home, config.as_ref(), first, now_ms)?;
        // Other programs' files and stray logs stay beside the restored stream.
        if restored.contains(&name) && !others.is_empty() {
            let entries = ServerDirectory(server).scan()?;
            let mut paths = entries.iter().filter_map(Entry::path);
            if let Some(kept) = paths.find(|it| disk.identity(it) == identity) {
                (disk.create_directory(&path))
                    .and_then(|()| {
                        move_files(disk, kept, &path, |it| {
                            others.iter().any(|other| *other == it)
                        })
                    })
                    .map_err(|it| failed("write to", &path, &it))?;
            }
        }
        names.insert(name);
    }
    if !ServerDirectory(server).scan()?.is_empty() {
        removed_files.sync()?;
    }
    Ok(names)
}

/// Returns the server's entries that make way for the `restored` streams. Removed streams stay. So do stray logs and other
/// programs' directories, unless a stream takes their place.
fn replaced_entries(server: &Home, restored: &BTreeSet<String>) -> Result<Vec<Entry>> {
    let (disk, strays) = (place(server)?.0, stray_names(server)?);
    let stays = |entry: &Entry| {
        let (path, name) = (entry.path()?, entry.directory_name());
        if restored.contains(&name) || entry.is_discarded().ok()? {
            return Some(entry.removed().is_some());
        }
        let files = disk.names(path).ok()?;
        let is_foreign = entry.name().is_none() && !is_hashed(&name)
            || !files.is_empty() && !files.iter().any(|it| is_of_log(it))
            || strays.contains(&name);
        Some(is_foreign && !files.iter().any(|it| it == CONFIG_FILE))
    };
    let mut entries = ServerDirectory(server).scan()?;
    entries.retain(|it| stays(it) != Some(true));
    Ok(entries)
}

/// Returns the directory names of the server's stray logs that are named like streams.
fn stray_names(server: &Home) -> Result<BTreeSet<String>> {
    // An interrupted restore leaves partial streams, which look the same.
    if let Some(names) = strays_in_mark(server)? {
        return Ok(names);
    }
    let (_admission, strays) = (server.admit(), Strays::of(server));
    let mut entries = ServerDirectory(server).streams()?;
    entries.retain(|it| it.name().is_some() && strays.contains(it));
    Ok(entries.iter().map(Entry::directory_name).collect())
}

/// Returns `None` unless a restore of all streams was interrupted after it had renamed the old ones.
fn strays_in_mark(server: &Home) -> Result<Option<BTreeSet<String>>> {
    let mark = server.mark()?.unwrap_or_default();
    let mark = String::from_utf8_lossy(&mark);
    let mut lines = mark.lines();
    Ok((lines.next() == Some(MARK)).then(|| lines.map(str::to_owned).collect()))
}

/// Removes a server's log at `/`, its `old` entries, and whatever else has the name of one of the `restored` streams.
fn remove_logs(server: &Home, old: &[Entry], restored: &BTreeSet<String>) -> Result<()> {
    let ((disk, path), mut names) = (place(server)?, restored.clone());
    names.extend(old.iter().map(Entry::directory_name));
    let replaced = replaced_files(&**disk, path)?;
    ServerDirectory(server).clear(&names)?;
    for name in names.difference(restored) {
        let left = entry_path(&path.join(STREAMS), name);
        if disk.metadata(&left).is_some()
            && let Err(error) = vacate(&**disk, &left)
        {
            tracing::warn!(
                "{STREAMS}/{name} has other files; move them away before you create that stream again: {error}"
            );
        }
    }
    for name in &replaced {
        let file = entry_path(path, name);
        (disk.remove(&file)).map_err(|it| failed("remove", &file, &it))?;
    }
    (disk.sync_directory(path)).map_err(|it| failed("sync", path, &it))
}

/// Returns the files of the log at `/` and of its server, in the order of their removal.
fn replaced_files(disk: &dyn Disk, server: &Path) -> Result<Vec<String>> {
    let mut names = disk
        .names(server)
        .map_err(|it| failed("read", server, &it))?;
    let others = disk.foreign_files(server);
    let is_of_server = foreign::is_of_server(server) || disk.metadata(server).is_none();
    // Beside a plain log, only a follower's positions are written under a temporary name.
    let is_other_temporary = |name: &str| {
        name.strip_suffix(".new")
            .is_some_and(|it| !is_of_server && it != positions::FILE)
    };
    // The simulator's names of directories end with a slash.
    names.retain(|it| {
        is_replaced(it.trim_end_matches('/'))
            && !others.contains(&&**it)
            && !is_other_temporary(it)
            && !foreign::is_index(disk, server, it)
    });
    // A damaged file must go before those that show whose it is, in case the removal is interrupted.
    names.sort_by_key(|it| (it.starts_with(STREAMS), it.ends_with(STORE_SUFFIX)));
    Ok(names)
}

/// Durably moves a log and its `streams` into a server's directory that has none.
fn move_logs(
    disk: &dyn Disk,
    from: &Path,
    streams: &BTreeSet<String>,
    to: &Path,
) -> io::Result<()> {
    let [staged, all] = [from, to].map(|it| it.join(STREAMS));
    if !streams.is_empty() {
        if !disk.exists(&all)? {
            disk.create_directory(&all)?;
            // Give it the owner and the mode of the snapshot's.
            (disk.complete_copy(&staged, &all, true)).map_err(io::Error::other)?;
        }
        for name in streams {
            let [from, to] = [&staged, &all].map(|it| entry_path(it, name));
            // A running server may have removed the stream before it was copied. A directory stays if it has other files.
            match (disk.exists(&from)?, disk.exists(&to)?) {
                (false, _) => {}
                (true, true) => move_files(disk, &from, &to, is_copied)?,
                (true, false) => disk.rename(&from, &to)?,
            }
        }
        disk.sync_directory(&all)?;
        disk.sync_directory(&staged)?;
    }
    move_files(disk, from, to, is_copied)
}

fn move_files(
    disk: &dyn Disk,
    from: &Path,
    to: &Path,
    is_moved: impl Fn(&str) -> bool,
) -> io::Result<()> {
    for name in disk.names(from)?.iter().filter(|it| is_moved(it)) {
        disk.rename(&from.join(name), &to.join(name))?;
    }
    disk.sync_directory(to)?;
    disk.sync_directory(from)
}
