//! Puts a snapshot back into a server's directory, in place: all of it, or one stream.
//!
//! The directory is marked as an unfinished copy before anything in it is removed, and until the copy is durable. So an
//! interruption leaves the old state, the new one, or a directory that all programs refuse until the restore is repeated.
//!
//! A full restore leaves the server's stray logs in place, unless the snapshot has a log at the same path. If the server's catalog is
//! missing or unreliable, it also discards those that are named like streams.

pub(crate) mod staging;
mod unpack;

use std::{
    collections::BTreeSet,
    fs,
    io::Read,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};

use percent_encoding::percent_decode_str;
use proglog::{CopyOwner, FsBackend, Options, system::entry_path};
use proglog_engine::home::STREAMS;

use self::staging::Staging;
use crate::{
    EngineKind, Error, ErrorKind, Home, Result,
    limits::blocking,
    log::Unreadable,
    metadata::{
        config::{Config, home_of},
        lost,
        manifest::{self, Outdated, path_in},
        seal,
    },
    storage::{
        directory::{Entry, ServerDirectory, vacate},
        files::{is_of_log, is_replaced, remove_lone_marker},
        home::{
            CONFIG_FILE, directory_name,
            disk::{Disk, FileSystem, Guard, failed},
            is_hashed,
        },
    },
    streams::{
        Standalone, clock,
        standalone::{catalog, removal::files::RemovedFiles},
    },
    system,
    tools::{
        backlog::{check_server, written_streams},
        backup::snapshot::{DirectoryWriter, Source, can_link, space_freed_by, space_of},
        commands::path::StreamPath,
        strays::Strays,
        verify,
    },
};

const DISK: FileSystem = FileSystem(EngineKind::Native);
/// The first word in the mark of an unfinished restore. If one stream is restored, its name follows. Otherwise a line follows
/// for each stray log that stays.
const MARK: &str = "restore";
const VERIFIED_AT_ONCE: usize = 4;

/// The result of [`restore`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restored {
    /// The number of restored streams.
    pub streams: u64,
    /// The stream's name, if only one stream was to be restored.
    pub stream: Option<String>,
}

/// Replaces the logs in a stopped server's directory with those of a [`snapshot`](crate::snapshot). The directory may be
/// missing, or be a mount point. Its journal, its signing key and its removed streams are discarded. Files that are
/// not proglog's stay.
///
/// If `stream` is given, or `snapshot` is the copy of one stream, replaces only that stream. The stream that it
/// replaces is kept like a deleted one.
///
/// Skips the outdated files that the snapshot's manifest does not list, and such streams unless the server has them. Names
/// them with `tracing`.
///
/// Verifies the snapshot first. Calls `progress(done, total)` after each stream's verification, and after its copy.
///
/// # Errors
///
/// These leave the directory unchanged: [`ErrorKind::Locked`] if a server uses it, [`ErrorKind::Corrupt`] if the snapshot
/// is damaged or incomplete, [`ErrorKind::NotFound`] if it lacks the stream, [`ErrorKind::InvalidArgument`], and
/// [`ErrorKind::Io`] for a log of a newer format in either directory. After any other [`ErrorKind::Io`], the directory may
/// be refused until the call is repeated.
pub fn restore(
    snapshot: &Path,
    server: &Path,
    stream: Option<&str>,
    progress: &(dyn Fn(u64, u64) + Sync),
) -> Result<Restored> {
    restore_with(snapshot, server, stream, false, progress)
}

/// Like [`restore`]. With `may_be_incomplete`, accepts a snapshot that lacks some of what its manifest lists.
pub fn restore_with(
    snapshot: &Path,
    server: &Path,
    stream: Option<&str>,
    may_be_incomplete: bool,
    progress: &(dyn Fn(u64, u64) + Sync),
) -> Result<Restored> {
    let restore = Restore {
        server,
        stream,
        may_be_incomplete,
        includes_unlisted: false,
        progress,
    };
    restore.directory(snapshot)
}

/// Like [`restore_with`], for a tar archive. That must fit beside the server's present data.
pub fn restore_archive(
    input: &mut dyn Read,
    server: &Path,
    stream: Option<&str>,
    may_be_incomplete: bool,
    progress: &(dyn Fn(u64, u64) + Sync),
) -> Result<Restored> {
    let restore = Restore {
        server,
        stream,
        may_be_incomplete,
        includes_unlisted: false,
        progress,
    };
    restore.archive(input)
}

/// The arguments of a [`restore`].
pub struct Restore<'a> {
    /// The server's directory.
    pub server: &'a Path,
    /// The only stream to restore.
    pub stream: Option<&'a str>,
    /// Whether to accept a snapshot that lacks some of what its manifest lists.
    pub may_be_incomplete: bool,
    /// Whether to restore all streams that the manifest does not list.
    pub includes_unlisted: bool,
    /// Receives the number of finished steps, and of all steps.
    pub progress: &'a (dyn Fn(u64, u64) + Sync),
}

impl Restore<'_> {
    /// Restores a snapshot in a directory.
    pub fn directory(&self, snapshot: &Path) -> Result<Restored> {
        check_not_among_streams(self.server)?;
        self.run(snapshot, None)
    }

    /// Restores a tar archive.
    pub fn archive(&self, input: &mut dyn Read) -> Result<Restored> {
        check_not_among_streams(self.server)?;
        let (staging, only) = (
            Staging::create(self.server)?,
            self.stream.and_then(directory_name),
        );
        let make_room = || self.make_room();
        unpack::unpack(&DISK, input, &staging.path, only.as_deref(), &make_room)?;
        let hint = "; ARCHIVE is what `tar -x` unpacks from the archive";
        (self.run(&staging.path, Some(&staging)))
            .map_err(|it| staging.rename_in(it, "ARCHIVE", hint))
    }

    /// Returns and names what is outdated in the snapshot, or in its one stream.
    fn find_outdated(&self, snapshot: &Home) -> Result<Outdated> {
        let mut outdated = manifest::outdated(snapshot)?;
        let path = path_of(snapshot)?;
        if let Some(name) = self.stream.and_then(directory_name)
            && !path.join(CONFIG_FILE).exists()
        {
            outdated.retain(|it| it.starts_with(&path_in(&name, "")));
        }
        // An unlisted stream was added to the snapshot, or is left from an older one. If the server has it, it was not deleted.
        let live_id = |directory: PathBuf| {
            let config = Config::read_if_whole(&Home::directory(EngineKind::Native, directory));
            config.ok()?.filter(|it| !it.is_deleted).map(|it| it.id)
        };
        let is_live = |stream: &str| {
            live_id(path.join(stream))
                .is_some_and(|it| live_id(self.server.join(stream)) == Some(it))
        };
        outdated.retain(|it| !(it.ends_with('/') && (self.includes_unlisted || is_live(it))));
        // Name the streams separately, because a long list is cut off.
        let (streams, files): (Vec<_>, Vec<_>) = outdated.iter().partition(|it| it.ends_with('/'));
        for (paths, advice) in [
            (streams, "; give --unlisted to restore these streams"),
            (files, ""),
        ] {
            if !paths.is_empty() {
                let paths = lost::enumerate(paths.iter());
                tracing::warn!(
                    "skipping what the snapshot's manifest does not list: {paths}{advice}"
                );
            }
        }
        Ok(outdated)
    }

    /// If the snapshot is in `staging`, that holds the server's lock.
    fn run(&self, snapshot: &Path, staging: Option<&Staging>) -> Result<Restored> {
        let Self { server, stream, .. } = *self;
        let from = Home::directory(EngineKind::Native, snapshot);
        let to = Home::directory(EngineKind::Native, server);
        to.check_format()?;
        remove_lone_marker(server);
        check_places(snapshot, server)?;
        let lock = || staging.is_none().then(|| lock_server(server)).transpose();
        let early_lock = server.exists().then(lock).transpose()?;
        from.check_finished()?;
        ServerDirectory(&from).check_formats(stream)?;
        check_server(snapshot)?;
        let is_whole = check_whole(&from, stream, self.may_be_incomplete)?;
        let outdated = self.find_outdated(&from)?;
        let one = find_stream(&from, stream, &outdated)?;
        ServerDirectory(&to).check_formats(one.as_ref().map(|it| &*it.1.name))?;
        for file in outdated.iter().filter(|it| !it.ends_with('/')) {
            if !staging::contains(server, snapshot) {
                drop(early_lock);
                return self.run_without(snapshot, &outdated);
            }
            let file = snapshot.join(file);
            (DISK.remove(&file)).map_err(|it| failed("remove", &file, &it))?;
        }
        let selection = match one {
            Some((home, config)) => Selection {
                streams: Vec::new(),
                logs: vec![path_of(&home)?],
                one: Some((home, config)),
            },
            None => {
                check_is_of_server(snapshot, server)?;
                Selection::all(&from, &outdated)?
            }
        };
        let streams = selection.logs.len() as u64 - u64::from(selection.one.is_none());
        let progress = |done: u64| (self.progress)(done.min(streams), 2 * streams);
        verify(&path_of(&from)?, &selection.logs, &progress)?;
        DISK.create_root(server)?;
        let _lock = early_lock.map_or_else(lock, Ok)?;
        if !staging::contains(server, snapshot) {
            staging::remove_unpacked(server)?;
        }
        self.replace(&from, &selection, staging, is_whole)?;
        let stream = selection.one.map(|it| it.1.name);
        Ok(Restored { streams, stream })
    }

    /// Restores a copy of the snapshot, because a log opens with all files in its directory, and the snapshot must not change.
    fn run_without(&self, snapshot: &Path, outdated: &Outdated) -> Result<Restored> {
        let staging = Staging::create(self.server)?;
        self.make_room()?;
        staging.copy(snapshot, self.stream.and_then(directory_name), outdated)?;
        let restored = self.run(&staging.path, Some(&staging));
        restored.map_err(|it| staging.rename_in(it, &snapshot.to_string_lossy(), ""))
    }

    /// An interrupted restore has given up the old logs, and its own may take the room for this one.
    fn make_room(&self) -> Result<()> {
        let to = Home::directory(EngineKind::Native, self.server);
        match self.stream.is_none() && strays_in_mark(&to)?.is_some() {
            true => {
                ServerDirectory(&to).check_formats(None)?;
                remove_logs(&to, &replaced_entries(&to, &[])?, &[])
            }
            false => Ok(()),
        }
    }

    /// Puts verified logs in their places, if they fit.
    fn replace(
        &self,
        from: &Home,
        selection: &Selection,
        staging: Option<&Staging>,
        is_whole: bool,
    ) -> Result<()> {
        let (server, Selection { one, streams, logs }) = (self.server, selection);
        let to = Home::directory(EngineKind::Native, server);
        let old = one.is_none().then(|| replaced_entries(&to, streams));
        let old = old.transpose()?;
        let moved = staging.filter(|it| one.is_none() && it.can_move_to(server));
        if moved.is_none() {
            let copied = Vec::from_iter(streams.iter().chain(logs.last()).cloned());
            check_space(&copied, server, old.as_deref())?;
        }
        if let Some(old) = &old {
            warn_of_discarded(from, &to, streams, old, is_whole)?;
        }
        let owner = Owner::for_copy(&path_of(from)?, server);
        let own = |path: &Path| owner.as_ref().map_or(Ok(()), |it| it.take(path));
        if let Some((home, config)) = one {
            // Other commands recognize a server's directory by its log at `/`.
            if lost::has_no_store(&DISK, server) && to.mark()?.is_none() {
                to.backend.write("0.store", b"")?;
            }
            replace_stream(home, config, &to, &own)
        } else if let Some(moved) = moved {
            moved.prepare(streams)?;
            replace_logs(&to, streams, &own, || moved.move_to(server, streams))
        } else {
            let progress = |done, all| (self.progress)(all + done, 2 * all);
            replace_all(from, streams, &to, &progress, &own)
        }
    }
}

/// What is restored of a snapshot.
struct Selection {
    /// Set if that is only one stream.
    one: Option<(Home, Config)>,
    /// Otherwise the directories of all streams, including deleted ones that have forks, and stray logs that may be streams.
    streams: Vec<PathBuf>,
    /// The directories that are verified. If all is restored, the last is the top directory.
    logs: Vec<PathBuf>,
}

impl Selection {
    fn all(snapshot: &Home, outdated: &Outdated) -> Result<Self> {
        let ((homes, unwritten), strays) = (written_streams(snapshot)?, Strays::of(snapshot));
        unwritten.into_values().next().map_or(Ok(()), Err)?;
        let (mut streams, mut logs) = (Vec::new(), Vec::new());
        let entries = homes.into_iter().map(|home| Entry { home });
        for entry in entries.filter(|it| !outdated.contains(&path_in(&it.directory_name(), ""))) {
            let (path, name) = (path_of(&entry.home)?, entry.directory_name());
            if strays.contains(&entry) {
                let action = entry.name().map_or("skipping", |_| "copying");
                tracing::warn!(
                    "{action} the stray log {STREAMS}/{name}, which has no {CONFIG_FILE} and is not served; `proglog export` reads its records"
                );
                streams.extend(entry.name().map(|_| path));
            } else if let Some(config) = Config::of_log(&entry.home).transpose() {
                logs.extend((!config.is_ok_and(|it| it.is_erased)).then(|| path.clone()));
                streams.push(path);
            }
        }
        logs.push(path_of(snapshot)?);
        Ok(Self {
            one: None,
            streams,
            logs,
        })
    }
}

fn lock_server(server: &Path) -> Result<Guard> {
    DISK.lock_directory(server)
        .map_err(|error| match error.kind() {
            ErrorKind::Locked => Error::new(
                ErrorKind::Locked,
                format!("{} is in use; stop its server first", server.display()),
            ),
            _ => error,
        })
}

/// Returns whether a manifest vouches for the snapshot, or for its one `stream`.
fn check_whole(snapshot: &Home, stream: Option<&str>, may_be_incomplete: bool) -> Result<bool> {
    let (is_listed, mut lacks) = match manifest::lacks(snapshot)? {
        Some(lacks) => (true, lacks),
        None => (false, catalog::lacks_of_served(snapshot)?),
    };
    if let Some(name) = stream.and_then(directory_name) {
        lacks.retain(|it, _| it.is_empty() || *it == name);
    }
    if !may_be_incomplete {
        manifest::require_none(snapshot, &lacks)?;
    }
    Ok(is_listed && lacks.is_empty())
}

/// Names the streams among the server's `old` entries that the snapshot does not have, and the stray logs that it replaces.
fn warn_of_discarded(
    snapshot: &Home,
    server: &Home,
    streams: &[PathBuf],
    old: &[Entry],
    is_whole: bool,
) -> Result<()> {
    let (restored, mut names) = (file_names(streams), BTreeSet::new());
    for (entry, name) in old.iter().map(|it| (it, it.directory_name())) {
        if !entry.is_discarded()? && !restored.contains(&name) {
            let name = percent_decode_str(&name).decode_utf8_lossy();
            names.insert(format!("{name:?}"));
        }
    }
    if !names.is_empty() {
        let names = lost::enumerate(names.iter());
        let doubt = if is_whole {
            ""
        } else {
            ", which may be incomplete"
        };
        tracing::warn!("discarding the streams that are not in {snapshot}{doubt}: {names}");
    }
    for name in stray_names(server)?.intersection(&restored) {
        tracing::warn!("replacing the stray log {STREAMS}/{name}");
    }
    Ok(())
}

/// Returns the server's entries that a restore of these `streams` removes. Stray logs and other programs' directories
/// stay, unless a stream takes their place.
fn replaced_entries(server: &Home, streams: &[PathBuf]) -> Result<Vec<Entry>> {
    let (disk, restored) = (place(server)?.0, file_names(streams));
    let strays = stray_names(server)?;
    let stays = |entry: &Entry| {
        let (path, name) = (entry.path()?, entry.directory_name());
        if restored.contains(&name) || entry.is_discarded().ok()? {
            return None;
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

/// Returns `None` unless a restore of all streams was interrupted.
fn strays_in_mark(server: &Home) -> Result<Option<BTreeSet<String>>> {
    let mark = server.mark()?.unwrap_or_default();
    let mark = String::from_utf8_lossy(&mark);
    let mut lines = mark.lines();
    Ok((lines.next() == Some(MARK)).then(|| lines.map(str::to_owned).collect()))
}

fn file_names(paths: &[PathBuf]) -> BTreeSet<String> {
    let names = paths.iter().filter_map(|it| it.file_name());
    names.map(|it| it.to_string_lossy().into_owned()).collect()
}

/// Gives a restored file or directory, with all that is in it, its owner.
type Own<'a> = &'a dyn Fn(&Path) -> Result<()>;

/// Replaces all logs in `to`, whose lock the caller holds, with the log at `/` and these `streams` of a snapshot.
pub(crate) fn replace_all(
    from: &Home,
    streams: &[PathBuf],
    to: &Home,
    progress: &(dyn Fn(u64, u64) + Sync),
    own: Own<'_>,
) -> Result<()> {
    let (disk, path) = place(to)?;
    // This writer may use the disk's reserve: a restore must work on a disk that is nearly full.
    let (from, mut writer) = (Source::on(disk, place(from)?.1), DirectoryWriter::default());
    replace_logs(to, streams, own, || {
        let _admission = to.admit();
        writer.copy_log(&from, path)?;
        let outcomes = writer.copy_streams(&from, streams, path, progress)?;
        outcomes.into_iter().try_for_each(|it| it.map(drop))
    })
}

/// Removes all logs in `to`, and calls `fill` to put the new ones there durably.
fn replace_logs(
    to: &Home,
    streams: &[PathBuf],
    own: Own<'_>,
    fill: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let (disk, path) = place(to)?;
    let old = replaced_entries(to, streams)?;
    let kept = &stray_names(to)? - &file_names(streams);
    let lines = Vec::from_iter([MARK.to_owned()].into_iter().chain(kept));
    to.set_mark(&lines.join("\n"))?;
    remove_logs(to, &old, streams)?;
    fill()?;
    // Ignore errors: the disk may be full, and a server needs no catalog to start.
    let _ = catalog::list_restored(to);
    let names = disk.names(path).map_err(|it| failed("read", path, &it))?;
    let restored = names.iter().filter(|it| is_replaced(it) || *it == STREAMS);
    restored
        // The slash follows a symbolic link.
        .map(|it| path.join(if it == STREAMS { "streams/" } else { it }))
        .try_for_each(|it| own(&it))?;
    to.remove_mark()
}

/// Removes a server's log at `/`, its `old` entries, and whatever else has the name of one of the new `streams`.
fn remove_logs(server: &Home, old: &[Entry], streams: &[PathBuf]) -> Result<()> {
    let ((disk, path), mut names) = (place(server)?, file_names(streams));
    names.extend(old.iter().map(Entry::directory_name));
    ServerDirectory(server).clear(&names)?;
    for name in names.difference(&file_names(streams)) {
        let left = entry_path(&path.join(STREAMS), name);
        if disk.metadata(&left).is_some()
            && let Err(error) = vacate(&**disk, &left)
        {
            tracing::warn!(
                "{STREAMS}/{name} has other files; move them away before you create that stream again: {error}"
            );
        }
    }
    let files = disk.names(path).map_err(|it| failed("read", path, &it))?;
    // The simulator's names of directories end with a slash.
    for name in files
        .iter()
        .filter(|it| is_replaced(it.trim_end_matches('/')))
    {
        let file = entry_path(path, name);
        (disk.remove(&file)).map_err(|it| failed("remove", &file, &it))?;
    }
    (disk.sync_directory(path)).map_err(|it| failed("sync", path, &it))
}

/// Replaces one stream of the server in `to`, whose lock the caller holds, with the one in `from`.
pub(crate) fn replace_stream(from: &Home, config: &Config, to: &Home, own: Own<'_>) -> Result<()> {
    let (disk, source) = place(from)?;
    let (mark, home) = (
        format!("{MARK} {}", config.name),
        home_of(to, &config.name)?,
    );
    let _admission = to.admit();
    match to.mark()? {
        Some(found) if found != mark.as_bytes() => to.check_finished()?,
        Some(_) => {}
        // Empty the journal, so that none of its records is replayed onto the restored stream.
        None => drop(Standalone::empty_journal(
            to.clone(),
            Options::new(),
            Unreadable::Refuse,
        )?),
    }
    to.set_mark(&mark)?;
    let unfinished = Home::of(home.backend.begin(config.id)?);
    unfinished.backend.delete()?;
    let built = path_of(&unfinished)?;
    let copied = DirectoryWriter::default().copy_stream(&Source::on(disk, source), &built, true)?;
    copied.ok_or_else(|| Error::new(ErrorKind::NotFound, format!("{from} was removed")))?;
    own(&built)?;
    // Otherwise the server would remove the stream again, if it had expired when the server stopped.
    seal::unlist_expired(to, config.id)?;
    let removed_files = RemovedFiles::read(to)?;
    let now_ms = proglog::Clock::default().now_ms().unwrap_or_default();
    let replaced = Config::read_if_whole(&home).ok().flatten();
    if replaced.is_none() && Strays::of(to).contains(&Entry { home: home.clone() }) {
        tracing::warn!("replacing the stray log {home}");
    }
    removed_files.add(&home, replaced.as_ref(), now_ms)?;
    if replaced.is_none() && to.backend.read_start(catalog::FILE, 0)?.is_some() {
        // Only a removed directory with the stream's id tells the catalog to expect other files.
        to.backend.create_directory(&path_of(&home)?)?;
        removed_files.add(&home, Some(config), now_ms)?;
    }
    removed_files.sync()?;
    home.backend.finish(config.id)?;
    manifest::add_stream(&home)?;
    to.remove_mark()
}

fn path_of(home: &Home) -> Result<PathBuf> {
    (home.backend.path().map(Path::to_owned))
        .ok_or_else(|| refuse(format!("{home} is no directory")))
}

fn place(home: &Home) -> Result<(&Arc<dyn Disk>, &Path)> {
    (home.disk.as_ref().zip(home.backend.path()))
        .ok_or_else(|| refuse(format!("{home} is no directory")))
}

fn refuse(message: String) -> Error {
    Error::new(ErrorKind::InvalidArgument, message)
}

/// Refuses to put a new log into or below another server's `streams/`, where that server would not serve it.
fn check_not_among_streams(directory: &Path) -> Result<()> {
    let is_new = !directory.exists() || lost::has_no_store(&DISK, directory);
    // A name inside the directory also finds `streams/` itself.
    match StreamPath::parse(&directory.join("log")) {
        Ok(Some(path)) if is_new && !path.is_below_plain_log() => Err(refuse(format!(
            "{} is among a server's streams; give --dir {}, and a stream's name as --stream",
            directory.display(),
            path.server.display()
        ))),
        _ => Ok(()),
    }
}

/// Refuses directories for which a restore would remove the snapshot, or files of another program.
fn check_places(snapshot: &Path, server: &Path) -> Result<()> {
    let (from, to) = (snapshot.canonicalize(), server.canonicalize());
    let from = from.map_err(|it| failed("open", snapshot, &it))?;
    let to = to.unwrap_or_else(|_| FsBackend::anchored(server));
    let streams = to.join(STREAMS);
    let (name, names) = (server.display(), DISK.names(&to).unwrap_or_default());
    let has = |file| names.iter().any(|it| it == file);
    let is_ours =
        has(clock::FILE) || has(CopyOwner::MARK) || names.iter().any(|it| lost::is_of_segment(it));
    let why = if to.starts_with(&from)
        || from.starts_with(streams.canonicalize().unwrap_or(streams))
    {
        "overlaps the snapshot; give the --dir of `proglog serve`, and a snapshot outside its streams"
    } else if has(CONFIG_FILE) {
        "is a stream; give the --dir of `proglog serve`, and the stream's name as --stream"
    } else if !is_ours && (has_streams(&to) || names.iter().any(|it| is_replaced(it))) {
        "has no log, but files that a restore would replace; give the --dir of `proglog serve`, or an empty directory"
    } else {
        return Ok(());
    };
    Err(refuse(format!("{name} {why}")))
}

fn has_streams(server: &Path) -> bool {
    let home = Home::directory(EngineKind::Native, server);
    ServerDirectory(&home).scan().is_ok_and(|it| !it.is_empty())
}

/// Refuses to replace a server's streams by a single log, which is nearly always a wrong argument.
fn check_is_of_server(snapshot: &Path, server: &Path) -> Result<()> {
    let is_of_server = [STREAMS, clock::FILE]
        .iter()
        .any(|it| snapshot.join(it).exists());
    if is_of_server || !has_streams(server) {
        return Ok(());
    }
    Err(refuse(format!(
        "{} is a single log, and would replace all streams in {}; give the snapshot of a server, or first run `proglog \
         repair` on the copy of a stream",
        snapshot.display(),
        server.display()
    )))
}

/// Returns the one stream to restore, or `None` to restore everything.
fn find_stream(
    snapshot: &Home,
    name: Option<&str>,
    outdated: &Outdated,
) -> Result<Option<(Home, Config)>> {
    let (disk, path) = place(snapshot)?;
    let home = match name.filter(|_| !path.join(CONFIG_FILE).exists()) {
        Some(name) => Home::on_disk(Arc::clone(disk), path_of(&home_of(snapshot, name)?)?),
        None => snapshot.clone(),
    };
    let directory = name.and_then(directory_name).map(|it| path_in(&it, ""));
    let config = match name {
        Some(_) if directory.is_some_and(|it| outdated.contains(&it)) => None,
        Some(_) => Config::of_log(&home)?,
        None => Config::read(&home)?,
    };
    match (config, name) {
        (None, None) => Ok(None),
        (Some(config), _) if !config.is_deleted && name.is_none_or(|it| it == config.name) => {
            Ok(Some((home, config)))
        }
        _ => {
            let message = format!(
                "{snapshot} has no stream {:?}; check the name, or use an older snapshot",
                name.unwrap_or_default()
            );
            Err(Error::new(ErrorKind::NotFound, message))
        }
    }
}

/// Fails if any of these logs is damaged. Calls `progress` with the number of verified logs.
fn verify(snapshot: &Path, logs: &[PathBuf], progress: &(dyn Fn(u64) + Sync)) -> Result<()> {
    let done = AtomicU64::new(0);
    let is_sound = |log: &Path| {
        let is_stream = log != snapshot || log.join(CONFIG_FILE).exists();
        let is_sound = verify::verify(log, is_stream)?.is_empty()
            && DISK.inspect_log(log)?.verify()?.is_sound();
        progress(done.fetch_add(1, SeqCst) + 1);
        Ok::<_, Error>(is_sound)
    };
    let found = blocking::map(logs.iter().collect(), VERIFIED_AT_ONCE, |log| {
        (log, is_sound(log))
    });
    let mut damaged = Vec::new();
    for (log, is_sound) in found {
        match is_sound {
            Err(error) if error.kind() == ErrorKind::InvalidArgument => {
                return Err(refuse(format!(
                    "{} has no log; give a directory that `proglog snapshot` wrote",
                    log.display()
                )));
            }
            is_sound => damaged.extend((!is_sound?).then_some(log)),
        }
    }
    let Some(first) = damaged.first() else {
        return Ok(());
    };
    let others = match damaged.len() {
        1 => String::new(),
        count => format!(", and so are {} more of the logs", count - 1),
    };
    let message = format!(
        "{} is damaged{others}; nothing was restored; use an older snapshot, or first run `proglog repair {}`",
        first.display(),
        snapshot.display()
    );
    Err(Error::new(ErrorKind::Corrupt, message))
}

/// Fails unless the logs fit into the server's directory. If they replace all its `old` logs, those count as free.
fn check_space(logs: &[PathBuf], server: &Path, old: Option<&[Entry]>) -> Result<()> {
    let (streams, replace_all) = (server.join("streams/"), old.is_some());
    let logs = Vec::from_iter(logs.iter().map(PathBuf::as_path));
    let mut old = Vec::from_iter(old.unwrap_or_default().iter().filter_map(Entry::path));
    old.extend(replace_all.then_some(server));
    let device = |path: &Path| DISK.identity(path).map(|it| it.0);
    if device(&streams).is_none_or(|it| Some(it) == device(server)) {
        return check_fit(&logs, &old, server);
    }
    // `streams` has its own disk. The log at `/` is the last of each list.
    let [logs, old] = [&logs, &old].map(|it| it.split_at(it.len() - usize::from(replace_all)));
    check_fit(logs.0, old.0, &streams)?;
    check_fit(logs.1, old.1, server)
}

/// Fails unless copies of `logs` fit into `place`, once the logs in `old` are removed.
fn check_fit(logs: &[&Path], old: &[&Path], place: &Path) -> Result<()> {
    let are_linked = logs.first().is_some_and(|it| can_link(&DISK, it, place));
    let needed = space_of(&DISK, logs.iter().copied(), are_linked);
    let mut free = DISK.space(place).free;
    if !free.covers(needed) {
        let freed = space_freed_by(&DISK, old.iter().copied());
        free.bytes = free.bytes.saturating_add(freed.bytes);
        free.inodes = free.inodes.saturating_add(freed.inodes);
    }
    free.covers(needed).then_some(()).ok_or_else(|| {
        let message = format!(
            "the snapshot needs {} bytes and {} inodes, and {} has room for {} and {}; nothing was restored; make room \
             (a replaced stream is kept, and other snapshots on this disk keep their files)",
            needed.bytes, needed.inodes, place.display(), free.bytes, free.inodes
        );
        Error::new(ErrorKind::Io, message)
    })
}

/// The user and the group to which root gives the restored files.
struct Owner(u32, u32);

impl Owner {
    /// Returns the owner of the server's directory. If that is root, as of a new file system, first gives the directory
    /// to the snapshot's owner. Returns `None` if the files keep the snapshot's owner.
    fn for_copy(snapshot: &Path, server: &Path) -> Option<Self> {
        let [from, to] = [snapshot, server].map(|it| system::access_of(&fs::metadata(it).ok()?));
        let ((old_user, old_group, _), (user, group, mode)) =
            from.zip(to).filter(|_| system::is_root())?;
        let is_empty = !server.join(STREAMS).exists() && !server.join(clock::FILE).exists();
        if user == 0 && is_empty && mode & 0o022 == 0 {
            // The dot follows a symbolic link.
            system::set_owner(&server.join("."), Some(old_user), Some(old_group)).ok()?;
        }
        (user != 0 && user != old_user).then_some(Self(user, group))
    }

    fn take(&self, path: &Path) -> Result<()> {
        let take = || {
            system::set_owner(path, Some(self.0), Some(self.1))?;
            let entries = fs::symlink_metadata(path)?
                .is_dir()
                .then(|| fs::read_dir(path))
                .transpose()?;
            entries
                .into_iter()
                .flatten()
                .collect::<std::io::Result<Vec<_>>>()
        };
        for entry in take().map_err(|it| failed("change the owner of", path, &it))? {
            self.take(&entry.path())?;
        }
        Ok(())
    }
}
