//! Puts a snapshot back into a server's directory, in place: all of it, or one stream.
//!
//! The directory is marked as an unfinished copy before anything in it is removed, and until the copy is durable. So an
//! interruption leaves the old state, the new one, or a directory that all programs refuse until the restore is repeated.

pub(crate) mod archive;
mod unpack;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};

use percent_encoding::percent_decode_str;
use proglog::{CopyOwner, FsBackend, JournalOwner, Options, system::entry_path};
use proglog_engine::home::STREAMS;

use self::archive::Unpacked;
use crate::{
    EngineKind, Error, ErrorKind, Home, Result, blocking,
    home::{
        CONFIG_FILE, directory_name,
        disk::{Disk, FileSystem, Guard, failed},
    },
    metadata::{self, is_metadata_name},
    served::Unreadable,
    streams::{
        Config, DirectoryCopy, Sole, clock,
        copies::{
            backlog::check_server,
            snapshot::{can_link, space_freed_by, space_of},
        },
        home_of,
        metadata::{lost, manifest, seal},
        sole::{catalog, removal::files::RemovedFiles},
    },
    system,
};

/// The first word in the mark of an unfinished restore. A stream's name follows, unless all is restored.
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

/// Replaces the logs in a stopped server's directory with those of a [`snapshot`](crate::streams::snapshot). The directory may be
/// missing, or be a mount point. Its journal, its signing key and its removed streams are discarded. Files that are
/// not proglog's stay.
///
/// If `stream` is given, or `snapshot` is the copy of one stream, replaces only that stream. The stream that it
/// replaces is kept like a deleted one.
///
/// Verifies the snapshot first. Calls `progress(done, total)` after each stream's verification, and after its copy.
///
/// # Errors
///
/// These leave the directory unchanged: [`ErrorKind::Locked`] if a server uses it, [`ErrorKind::Corrupt`] if the snapshot
/// is damaged or incomplete, [`ErrorKind::NotFound`] if it lacks the stream, and [`ErrorKind::InvalidArgument`]. After
/// [`ErrorKind::Io`], the directory may be refused until the call is repeated.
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
    restore_from(snapshot, None, server, stream, may_be_incomplete, progress)
}

/// If the snapshot was `unpacked` from an archive, the caller holds the server's lock.
fn restore_from(
    snapshot: &Path,
    unpacked: Option<&Unpacked>,
    server: &Path,
    stream: Option<&str>,
    may_be_incomplete: bool,
    progress: &(dyn Fn(u64, u64) + Sync),
) -> Result<Restored> {
    let disk: Arc<dyn Disk> = Arc::new(FileSystem(EngineKind::Native));
    let [from, to] = [snapshot, server].map(|it| Home::directory(EngineKind::Native, it));
    check_places(&*disk, snapshot, server)?;
    let lock = || {
        unpacked
            .is_none()
            .then(|| lock_server(&*disk, server))
            .transpose()
    };
    let early_lock = server.exists().then(lock).transpose()?;
    from.check_finished()?;
    check_server(snapshot)?;
    let is_whole = check_whole(&from, stream, may_be_incomplete)?;
    let one = find_stream(&from, stream)?;
    if one.is_none() {
        check_is_of_server(&*disk, snapshot, server)?;
    }
    let mut logs = match &one {
        Some((home, _)) => Vec::from_iter(home.backend.path().map(Path::to_owned)),
        None => metadata::stream_directories(snapshot)?,
    };
    let streams = logs.len() as u64;
    logs.extend(one.is_none().then(|| snapshot.to_owned()));
    verify(&*disk, snapshot, &logs, &|done| {
        progress(done.min(streams), 2 * streams)
    })?;
    disk.create_root(server)?;
    let _lock = early_lock.map_or_else(lock, Ok)?;
    if !snapshot
        .canonicalize()
        .is_ok_and(|it| it.iter().any(|name| name == archive::DIRECTORY))
        && unpacked.is_none()
    {
        archive::remove_unpacked(server)?;
    }
    let moved = unpacked.filter(|it| one.is_none() && it.can_move_to(server));
    if moved.is_none() {
        check_space(&*disk, &logs, server, one.is_none())?;
    }
    if one.is_none() {
        warn_of_discarded(&from, &to, is_whole)?;
    }
    let owner = Owner::for_copy(snapshot, server);
    let own = |path: &Path| owner.as_ref().map_or(Ok(()), |it| it.take(path));
    match &one {
        Some((home, config)) => {
            // Other commands recognize a server's directory by its log at `/`.
            if lost::has_no_store(&*disk, server) && to.mark()?.is_none() {
                to.backend.write("0.store", b"")?;
            }
            replace_stream(home, config, &to, &own)?;
        }
        None if let Some(moved) = moved => {
            moved.prepare()?;
            replace_logs(&to, &own, || moved.move_to(server))?;
        }
        None => replace_all(&from, &to, &|done, all| progress(all + done, 2 * all), &own)?,
    }
    Ok(Restored {
        streams,
        stream: one.map(|it| it.1.name),
    })
}

fn lock_server(disk: &dyn Disk, server: &Path) -> Result<Guard> {
    disk.lock_directory(server)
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

/// Names the server's streams that the snapshot does not have.
fn warn_of_discarded(snapshot: &Home, server: &Home, is_whole: bool) -> Result<()> {
    let (streams, mut names) = (path_of(snapshot)?.join(STREAMS), Vec::new());
    for home in server.streams().unwrap_or_default() {
        let name = path_of(&home)?
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        if !home.backend.is_discarded()?
            && name != "lost+found"
            && !entry_path(&streams, &name).exists()
        {
            names.push(format!(
                "{:?}",
                percent_decode_str(&name).decode_utf8_lossy()
            ));
        }
    }
    names.sort();
    if !names.is_empty() {
        let names = lost::enumerate(names.iter());
        let doubt = if is_whole {
            ""
        } else {
            ", which may be incomplete"
        };
        tracing::warn!("discarding the streams that are not in {snapshot}{doubt}: {names}");
    }
    Ok(())
}

/// Gives a restored file or directory, with all that is in it, its owner.
type Own<'a> = &'a dyn Fn(&Path) -> Result<()>;

/// Replaces all logs in `to`, whose lock the caller holds.
pub(crate) fn replace_all(
    from: &Home,
    to: &Home,
    progress: &(dyn Fn(u64, u64) + Sync),
    own: Own<'_>,
) -> Result<()> {
    let ((disk, path), (_, source)) = (place(to)?, place(from)?);
    replace_logs(to, own, || {
        let mut copy = DirectoryCopy::within(Arc::clone(disk), source, path)?.without_reserve();
        copy.copy_log()?;
        copy.copy_streams(progress)?;
        copy.finish()
    })
}

/// Removes all logs in `to`, and calls `fill` to put the new ones there durably.
fn replace_logs(to: &Home, own: Own<'_>, fill: impl FnOnce() -> Result<()>) -> Result<()> {
    let (disk, path) = place(to)?;
    to.set_mark(MARK)?;
    remove_logs(&**disk, path)?;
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

fn remove_logs(disk: &dyn Disk, path: &Path) -> Result<()> {
    // Keep `streams` itself, which may be a mount point.
    let streams = path.join(STREAMS);
    if disk
        .exists(&streams)
        .map_err(|it| failed("read", &streams, &it))?
    {
        clear(disk, &streams, |it| it != "lost+found")?;
    }
    clear(disk, path, is_replaced)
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
        None => drop(Sole::empty_journal(
            to.clone(),
            Options::new(),
            Unreadable::Refuse,
        )?),
    }
    to.set_mark(&mark)?;
    let unfinished = Home::of(home.backend.begin(config.id)?);
    unfinished.backend.delete()?;
    let built = path_of(&unfinished)?;
    DirectoryCopy::copy_stream(Arc::clone(disk), source, &built)?;
    own(&built)?;
    // Otherwise the server would remove the stream again, if it had expired when the server stopped.
    seal::unlist_expired(to, config.id)?;
    let removed_files = RemovedFiles::read(to)?;
    let now_ms = proglog::Clock::default().now_ms().unwrap_or_default();
    let replaced = Config::read_if_whole(&home).ok().flatten();
    removed_files.add(&home, replaced.as_ref(), now_ms)?;
    if replaced.is_none() && to.backend.read_start(catalog::FILE, 0)?.is_some() {
        // Only a removed directory with the stream's id tells the catalog to expect other files.
        to.backend.create_directory(&path_of(&home)?)?;
        removed_files.add(&home, Some(config), now_ms)?;
    }
    removed_files.sync()?;
    home.backend.finish(config.id)?;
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

/// Returns whether a restore removes the file with this name from a server's directory.
fn is_replaced(name: &str) -> bool {
    let (stem, _) = name.rsplit_once('.').unwrap_or_default();
    !name.contains(".damaged-")
        && (lost::is_of_segment(name)
            || lost::is_of_segment(stem)
            || is_metadata_name(name)
            || name.starts_with("streams.spare")
            || name.starts_with("proglog.outbox"))
}

/// Durably removes the selected files and directories.
fn clear(disk: &dyn Disk, directory: &Path, selects: impl Fn(&str) -> bool) -> Result<()> {
    let names = disk
        .names(directory)
        .map_err(|it| failed("read", directory, &it))?;
    for path in names
        .iter()
        .filter(|it| selects(it))
        .map(|it| entry_path(directory, it))
    {
        disk.remove(&path)
            .map_err(|it| failed("remove", &path, &it))?;
    }
    (disk.sync_directory(directory)).map_err(|it| failed("sync", directory, &it))
}

/// Refuses directories for which a restore would remove the snapshot, or files of another program.
fn check_places(disk: &dyn Disk, snapshot: &Path, server: &Path) -> Result<()> {
    let (from, to) = (snapshot.canonicalize(), server.canonicalize());
    let from = from.map_err(|it| failed("open", snapshot, &it))?;
    let to = to.unwrap_or_else(|_| FsBackend::anchored(server));
    let streams = to.join(STREAMS);
    let (name, names) = (server.display(), disk.names(&to).unwrap_or_default());
    let has = |file| names.iter().any(|it| it == file);
    let is_ours =
        has(clock::FILE) || has(CopyOwner::MARK) || names.iter().any(|it| lost::is_of_segment(it));
    let why = if to.starts_with(&from)
        || from.starts_with(streams.canonicalize().unwrap_or(streams))
    {
        "overlaps the snapshot; give the --dir of `proglog serve`, and a snapshot outside its streams"
    } else if has(CONFIG_FILE) {
        "is a stream; give the --dir of `proglog serve`, and the stream's name as --stream"
    } else if !is_ours && (has_streams(disk, &to) || names.iter().any(|it| is_replaced(it))) {
        "has no log, but files that a restore would replace; give the --dir of `proglog serve`, or an empty directory"
    } else {
        return Ok(());
    };
    Err(refuse(format!("{name} {why}")))
}

fn has_streams(disk: &dyn Disk, server: &Path) -> bool {
    let names = disk.names(&server.join(STREAMS)).unwrap_or_default();
    names
        .iter()
        .any(|it| it != "lost+found" && it != JournalOwner::DIRECTORY)
}

/// Refuses to replace a server's streams by a single log, which is nearly always a wrong argument.
fn check_is_of_server(disk: &dyn Disk, snapshot: &Path, server: &Path) -> Result<()> {
    let is_of_server = [STREAMS, clock::FILE]
        .iter()
        .any(|it| snapshot.join(it).exists());
    if is_of_server || !has_streams(disk, server) {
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
fn find_stream(snapshot: &Home, name: Option<&str>) -> Result<Option<(Home, Config)>> {
    let (disk, path) = place(snapshot)?;
    let home = match name.filter(|_| !path.join(CONFIG_FILE).exists()) {
        Some(name) => Home::on_disk(Arc::clone(disk), path_of(&home_of(snapshot, name)?)?),
        None => snapshot.clone(),
    };
    let config = match name {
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
fn verify(
    disk: &dyn Disk,
    snapshot: &Path,
    logs: &[PathBuf],
    progress: &(dyn Fn(u64) + Sync),
) -> Result<()> {
    let done = AtomicU64::new(0);
    let is_sound = |log: &Path| {
        let is_stream = log != snapshot || log.join(CONFIG_FILE).exists();
        let is_sound = metadata::verify(log, is_stream)?.is_empty()
            && disk.inspect_log(log)?.verify()?.is_sound();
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

/// Fails unless the logs fit into the server's directory. If they `replace_all`, its present logs count as free.
fn check_space(disk: &dyn Disk, logs: &[PathBuf], server: &Path, replace_all: bool) -> Result<()> {
    let (streams, logs) = (
        server.join("streams/"),
        Vec::from_iter(logs.iter().map(PathBuf::as_path)),
    );
    let old = replace_all.then(|| Home::directory(EngineKind::Native, server).streams());
    let old = old.transpose()?.unwrap_or_default();
    let mut old = Vec::from_iter(old.iter().filter_map(|it| it.backend.path()));
    old.extend(replace_all.then_some(server));
    let device = |path: &Path| disk.identity(path).map(|it| it.0);
    if device(&streams).is_none_or(|it| Some(it) == device(server)) {
        return check_fit(disk, &logs, &old, server);
    }
    // `streams` has its own disk. The log at `/` is the last of each list.
    let [logs, old] = [&logs, &old].map(|it| it.split_at(it.len() - usize::from(replace_all)));
    check_fit(disk, logs.0, old.0, &streams)?;
    check_fit(disk, logs.1, old.1, server)
}

/// Fails unless copies of `logs` fit into `place`, once the logs in `old` are removed.
fn check_fit(disk: &dyn Disk, logs: &[&Path], old: &[&Path], place: &Path) -> Result<()> {
    let are_linked = logs.first().is_some_and(|it| can_link(disk, it, place));
    let needed = space_of(disk, logs.iter().copied(), are_linked);
    let mut free = disk.space(place).free;
    if !free.covers(needed) {
        let freed = space_freed_by(disk, old.iter().copied());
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
