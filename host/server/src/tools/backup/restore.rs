//! Puts a snapshot back into the directory of a log or a server: all of it, or one stream.
//!
//! A restore checks the snapshot, makes a durable copy of it inside the directory ([`staging`]), and only then renames that
//! copy into place ([`swap`]). A failure before the swap changes nothing.

pub(crate) mod staging;
pub(crate) mod swap;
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
use proglog::{embed::CopyOwner, storage::FsBackend};
use proglog_engine::home::STREAMS;

use self::staging::Staging;
use crate::{
    EngineKind, Error, ErrorKind, Home, Result,
    limits::blocking,
    metadata::{
        config::{Config, home_of},
        lost,
        manifest::{self, Outdated, path_in},
    },
    storage::{
        directory::{Entry, ServerDirectory},
        files::remove_lone_marker,
        foreign,
        home::{
            CONFIG_FILE, directory_name,
            disk::{Disk, FileSystem, Guard, failed},
        },
    },
    streams::{clock, standalone::catalog},
    system,
    tools::{
        backlog::{check_server, written_streams},
        backup::snapshot::{can_link, space_of},
        commands::path::StreamPath,
        strays::Strays,
        verify,
    },
};

const DISK: FileSystem = FileSystem(EngineKind::Native);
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

/// Replaces the logs in a stopped server's directory with those of a snapshot. The directory may be
/// missing, or be a mount point. Its streams are kept like deleted ones. Its log at `/` and its signing key are
/// discarded. Files that are not proglog's stay. The snapshot must fit beside the present data.
///
/// If `stream` is given, or `snapshot` is the copy of one stream, replaces only that stream.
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
        self.check_destination()?;
        check_apart(snapshot, self.server)?;
        let lock = (self.server.exists()).then(|| lock_server(self.server));
        let (from, lock) = (
            Home::directory(EngineKind::Native, snapshot),
            lock.transpose()?,
        );
        let (outdated, selection) = self.select(&from)?;
        if outdated.iter().any(|it| !it.ends_with('/')) {
            // A log opens with all files in its directory, and the snapshot must not change. So copy the files as they are.
            let staging = Staging::create(self.server, lock)?;
            self.check_space(&selection, &staging)?;
            staging.copy(snapshot, self.stream.and_then(directory_name), &outdated)?;
            let restored = self.restore_staged(&staging);
            return restored.map_err(|it| staging.rename_in(it, &snapshot.to_string_lossy(), ""));
        }
        self.verify(snapshot, &selection)?;
        let staging = Staging::create(self.server, lock)?;
        self.check_space(&selection, &staging)?;
        if selection.one.is_none() {
            let progress = |done, all| (self.progress)(all + done, 2 * all);
            staging::copy_all(&from, &selection.streams, &staging.home(), &progress)?;
        }
        self.replace(&from, selection, &staging)
    }

    /// Restores a tar archive.
    pub fn archive(&self, input: &mut dyn Read) -> Result<Restored> {
        self.check_destination()?;
        let staging = Staging::create(self.server, None)?;
        let only = self.stream.and_then(directory_name);
        let make_room = || self.make_room();
        unpack::unpack(&DISK, input, &staging.path, only.as_deref(), &make_room)?;
        let hint = "; ARCHIVE is what `tar -x` unpacks from the archive";
        (self.restore_staged(&staging)).map_err(|it| staging.rename_in(it, "ARCHIVE", hint))
    }

    /// Restores the snapshot whose files are in `staging`, not yet checked or synced.
    fn restore_staged(&self, staging: &Staging) -> Result<Restored> {
        let from = staging.home();
        let (outdated, mut selection) = self.select(&from)?;
        let files = Vec::from_iter(outdated.iter().filter(|it| !it.ends_with('/')));
        for file in files.iter().map(|it| staging.path.join(it)) {
            (DISK.remove(&file)).map_err(|it| failed("remove", &file, &it))?;
        }
        if !files.is_empty() {
            selection = self.select(&from)?.1;
        }
        self.verify(&staging.path, &selection)?;
        match selection.one {
            Some(_) => self.check_space(&selection, staging)?,
            None => staging.prepare(&selection.streams)?,
        }
        self.replace(&from, selection, staging)
    }

    /// Refuses a directory in which a restore would create the wrong thing, or replace files of another program.
    fn check_destination(&self) -> Result<()> {
        check_not_among_streams(self.server)?;
        self.destination().check_format()?;
        remove_lone_marker(self.server);
        foreign::require_no_store(&DISK, self.server)?;
        let names = DISK.names(self.server).unwrap_or_default();
        let has = |file| names.iter().any(|it| it == file);
        let is_ours = has(clock::FILE)
            || has(CopyOwner::MARK)
            || names.iter().any(|it| lost::is_of_segment(it));
        let why = if verify::has_file(self.server, CONFIG_FILE) {
            "is a stream; give the --dir of `proglog serve`, and the stream's name as --stream"
        } else if !is_ours && has_streams(self.server) {
            "has no log, but files that a restore would replace; give the --dir of `proglog serve`, or an empty directory"
        } else {
            return Ok(());
        };
        Err(refuse(format!("{} {why}", self.server.display())))
    }

    fn destination(&self) -> Home {
        Home::directory(EngineKind::Native, self.server)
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

    /// Checks that the snapshot is complete and may replace the server's logs. Returns what to skip, and what to restore.
    fn select(&self, from: &Home) -> Result<(Outdated, Selection)> {
        let (snapshot, to) = (&path_of(from)?, self.destination());
        from.check_finished()?;
        ServerDirectory(from).check_formats(self.stream)?;
        check_server(snapshot)?;
        let is_whole = check_whole(from, self.stream, self.may_be_incomplete)?;
        let outdated = self.find_outdated(from)?;
        let one = find_stream(from, self.stream, &outdated)?;
        let name = one.as_ref().map(|it| &*it.1.name);
        ServerDirectory(&to).check_formats(name)?;
        check_not_snapshot(&to, name)?;
        check_foreign_files(snapshot, self.server, name.is_some())?;
        let mut selection = match one {
            Some((home, config)) => Selection {
                logs: vec![path_of(&home)?],
                one: Some((home, config)),
                ..Selection::default()
            },
            None => {
                check_is_of_server(snapshot, self.server)?;
                Selection::all(from, &outdated)?
            }
        };
        selection.is_whole = is_whole;
        Ok((outdated, selection))
    }

    fn verify(&self, snapshot: &Path, selection: &Selection) -> Result<()> {
        let streams = selection.count();
        let progress = |done: u64| (self.progress)(done.min(streams), 2 * streams);
        verify(&FsBackend::anchored(snapshot), &selection.logs, &progress)
    }

    /// An interrupted swap has given up the old log at `/`, and its new logs may take the room for this one's.
    fn make_room(&self) -> Result<()> {
        match self.stream {
            None => swap::remove_unfinished(&self.destination()),
            Some(_) => Ok(()),
        }
    }

    /// Fails unless copies of the selected logs fit into `staging`.
    fn check_space(&self, selection: &Selection, staging: &Staging) -> Result<()> {
        let streams = selection.streams.iter().map(PathBuf::as_path);
        let (mut logs, last) = (Vec::from_iter(streams), selection.logs.last());
        logs.extend(last.map(PathBuf::as_path));
        let is_one_stream = selection.one.is_some();
        let check_fit = |logs, place| check_fit(logs, place, is_one_stream);
        let check = || match staging.streams_elsewhere() {
            Some(elsewhere) => {
                // The log at `/` comes last.
                let (streams, root) = logs.split_at(logs.len() - usize::from(!is_one_stream));
                check_fit(streams, elsewhere).and_then(|()| check_fit(root, &staging.path))
            }
            None => check_fit(&logs, &staging.path),
        };
        check().or_else(|_| self.make_room().and_then(|()| check()))
    }

    /// Puts the selected logs in their places. Unless that is one stream, `staging` must have a durable copy of them.
    fn replace(&self, from: &Home, selection: Selection, staging: &Staging) -> Result<Restored> {
        let (to, staged, streams) = (self.destination(), staging.home(), selection.count());
        if let Some((home, _)) = &selection.one {
            staging::copy_stream(home, &staged)?;
        }
        if let Some(owner) = Owner::for_copy(&path_of(from)?, self.server) {
            owner.take(&staging.path)?;
            if self.server.join(STREAMS).exists() {
                // The slash follows a symbolic link.
                owner.take(&self.server.join("streams/"))?;
            }
        }
        match &selection.one {
            Some((_, config)) => swap::replace_stream(&staged, config, &to)?,
            None => {
                let names = file_names(&selection.streams);
                let removed = swap::replace_all(&staged, &names, &to)?;
                warn_of_removed(&(&removed - &names), selection.is_whole);
            }
        }
        let stream = selection.one.map(|it| it.1.name);
        Ok(Restored { streams, stream })
    }
}

/// What is restored of a snapshot.
#[derive(Default)]
struct Selection {
    /// Set if that is only one stream.
    one: Option<(Home, Config)>,
    /// Otherwise the directories of all streams, including deleted ones that have forks, and stray logs that may be streams.
    streams: Vec<PathBuf>,
    /// The directories that are verified. If all is restored, the last is the top directory.
    logs: Vec<PathBuf>,
    /// Whether a manifest vouches for the snapshot.
    is_whole: bool,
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
            streams,
            logs,
            ..Self::default()
        })
    }

    /// Returns the number of streams that have records.
    fn count(&self) -> u64 {
        self.logs.len() as u64 - u64::from(self.one.is_none())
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
    if !is_listed && stream.is_none() {
        // Without a manifest, only an index can show that the last store is missing.
        let (path, root) = (path_of(snapshot)?, String::new());
        let names = DISK.names(&path).unwrap_or_default();
        let base = lost::lone_indexes(&DISK, &path, &names).max();
        if let Some(base) = base.filter(|_| {
            lost::first_base(&names).is_some()
                && lost::lost_store(&DISK, snapshot, &names).is_some()
        }) {
            lacks.insert(root, format!("the log lacks {base}{}", lost::STORE));
        }
    }
    if let Some(name) = stream.and_then(directory_name) {
        lacks.retain(|it, _| it.is_empty() || *it == name);
    }
    if !may_be_incomplete {
        manifest::require_none(snapshot, &lacks)?;
    }
    Ok(is_listed && lacks.is_empty())
}

/// Names the server's streams that the snapshot does not have, by their `directories`.
fn warn_of_removed(directories: &BTreeSet<String>, is_whole: bool) {
    if !directories.is_empty() {
        let name = |it: &String| format!("{:?}", percent_decode_str(it).decode_utf8_lossy());
        let names = lost::enumerate(directories.iter().map(name));
        let doubt = if is_whole {
            ""
        } else {
            ", which may be incomplete"
        };
        tracing::warn!(
            "removed the streams that are not in the snapshot{doubt}: {names}; `proglog undelete` brings them back"
        );
    }
}

fn file_names(paths: &[PathBuf]) -> BTreeSet<String> {
    let names = paths.iter().filter_map(|it| it.file_name());
    names.map(|it| it.to_string_lossy().into_owned()).collect()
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

/// Refuses directories for which a restore would remove the snapshot.
fn check_apart(snapshot: &Path, server: &Path) -> Result<()> {
    let (from, to) = (snapshot.canonicalize(), server.canonicalize());
    let from = from.map_err(|it| failed("open", snapshot, &it))?;
    let to = to.unwrap_or_else(|_| FsBackend::anchored(server));
    let contains_snapshot = |name| {
        let directory = to.join(name);
        from.starts_with(directory.canonicalize().unwrap_or(directory))
    };
    if to.starts_with(&from)
        || [STREAMS, staging::DIRECTORY]
            .into_iter()
            .any(contains_snapshot)
    {
        return Err(refuse(format!(
            "{} overlaps the snapshot; give the --dir of `proglog serve`, and a snapshot outside its streams",
            server.display()
        )));
    }
    Ok(())
}

/// Refuses to replace a snapshot, or one `stream` in it, which nearly always means that the arguments are swapped.
fn check_not_snapshot(server: &Home, stream: Option<&str>) -> Result<()> {
    let is_added =
        |name| home_of(server, name).is_ok_and(|it| path_of(&it).is_ok_and(|it| !it.exists()));
    // An interrupted restore may have left a part of a served snapshot's files.
    if stream.is_some_and(is_added) || server.mark()?.is_some() || !manifest::is_snapshot(server) {
        return Ok(());
    }
    Err(refuse(format!(
        "{server} is a snapshot; give the snapshot first, and the directory to replace as --dir; to replace this \
         snapshot all the same, delete it first"
    )))
}

/// Refuses to overwrite another program's files, or to put a server beside those that it would take for its own.
fn check_foreign_files(snapshot: &Path, server: &Path, is_one_stream: bool) -> Result<()> {
    let is_server = is_one_stream || is_of_server(snapshot);
    let mut files = foreign::metadata_files(server);
    files.retain(|it| is_server || verify::has_file(snapshot, it));
    let names = DISK.names(server).unwrap_or_default();
    let is_taken = |name: &str| match is_one_stream {
        true => name == "0.index",
        false => snapshot.join(name).exists(),
    };
    let indexes = names
        .iter()
        .filter(|it| is_taken(it) && foreign::is_index(&DISK, server, it));
    let files = Vec::from_iter(indexes.map(String::as_str).chain(files));
    foreign::require_none(server, &files)
}

fn has_streams(server: &Path) -> bool {
    let home = Home::directory(EngineKind::Native, server);
    ServerDirectory(&home).scan().is_ok_and(|it| !it.is_empty())
}

fn is_of_server(snapshot: &Path) -> bool {
    verify::has_file(snapshot, clock::FILE) || has_streams(snapshot)
}

/// Refuses to replace a server's streams by a single log, which is nearly always a wrong argument.
fn check_is_of_server(snapshot: &Path, server: &Path) -> Result<()> {
    if is_of_server(snapshot) || !has_streams(server) {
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
    // Returns the path of a damaged log, or of its state file if only that is damaged.
    let damage_of = |log: &Path| {
        let is_stream = log != snapshot || verify::has_file(log, CONFIG_FILE);
        let mut damage = (!verify::verify(log, is_stream)?.is_empty()).then(|| log.to_owned());
        if damage.is_none() {
            let report = DISK.inspect_log(log)?.verify()?;
            let file = report.damaged_files.first().map(|it| log.join(it));
            damage = report.damage().next().map(|_| log.to_owned()).or(file);
        }
        progress(done.fetch_add(1, SeqCst) + 1);
        Ok::<_, Error>(damage)
    };
    let found = blocking::map(logs.iter().collect(), VERIFIED_AT_ONCE, |log| {
        (log, damage_of(log))
    });
    let mut damaged = Vec::new();
    for (log, damage) in found {
        match damage {
            Err(error) if error.kind() == ErrorKind::InvalidArgument => {
                return Err(refuse(format!(
                    "{} has no log; give a directory that `proglog snapshot` wrote",
                    log.display()
                )));
            }
            damage => damaged.extend(damage?),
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

/// Fails unless copies of `logs` fit into `place`.
fn check_fit(logs: &[&Path], place: &Path, is_one_stream: bool) -> Result<()> {
    let are_linked = logs.first().is_some_and(|it| can_link(&DISK, it, place));
    let needed = space_of(&DISK, logs.iter().copied(), are_linked);
    let free = DISK.space(place).free;
    (free.covers(needed).then_some(())).ok_or_else(|| staging::no_room(needed, free, is_one_stream))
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
