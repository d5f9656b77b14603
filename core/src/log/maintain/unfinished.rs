//! The destination directory of a copy, marked so that other processes refuse to open it until the copy is complete.

use std::{
    fs::{self, DirEntry, File},
    io,
    path::{Path, PathBuf},
};

#[cfg(unix)]
use crate::storage::fs::system::LogOwner;
use crate::{
    Error, Result,
    error::BoxedError,
    log::files::FileKind,
    storage::{
        FsBackend,
        fs::{
            CopyOwner,
            server_directory::COPIED,
            system::{self, uninterrupted},
        },
    },
};

/// A directory that `mkfs` creates. A destination that has nothing else counts as empty.
const LOST_AND_FOUND: &str = "lost+found";

/// A directory for an unfinished copy of a log. It has the marker file [`CopyOwner::MARK`], so other processes refuse
/// to open it, also after a crash. [`Unfinished::finish`] removes the marker. If this value is dropped before that, the
/// copy is removed.
///
/// If the destination exists, the copy is written directly into it, because it may be a mount point. Otherwise the copy
/// is written to a sibling directory with the suffix `.unfinished`, which is renamed at the end.
///
/// On Unix, other users cannot look into the unfinished directory. When it is finished, it gets the owner, group and
/// mode of the log's directory, and its files get those of the log's files, as far as the process may set them.
///
/// # Example
///
/// ```
/// # let root = tempfile::tempdir()?;
/// # let (directory, copy) = (root.path().join("log"), root.path().join("copy"));
/// use proglog::{Log, Options, embed::Unfinished};
/// let log = Log::open(&directory, Options::new())?;
/// log.append("a")?;
/// let unfinished = Unfinished::begin(&directory, &copy)?;
/// let half = Log::open(unfinished.path(), Options::new())?;
/// for record in log.scan(..) {
///     half.append(record?.value())?;
/// }
/// half.close()?;
/// assert!(!copy.exists());
/// unfinished.finish()?;
/// assert!(copy.exists());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Unfinished {
    directory: PathBuf,
    destination: PathBuf,
    /// The permissions that the destination had, if it existed.
    found: Option<fs::Permissions>,
    owner: Model,
    /// The marker file, locked for as long as the copy is in progress.
    mark: Option<File>,
    admission: Option<CopyOwner>,
    is_kept: bool,
}

impl Unfinished {
    /// Creates the directory for a copy of the log in the directory `source`. The destination must be missing or an
    /// empty directory. Missing parent directories are created. An interrupted copy to the same destination is removed.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] when the destination is a file, a symbolic link or a directory that is not empty,
    /// when it lies within the log's own directory, or when another copy to it is in progress; [`Error::Io`].
    pub fn begin(source: impl AsRef<Path>, destination: impl AsRef<Path>) -> Result<Self> {
        let (source, destination) = (source.as_ref(), destination.as_ref());
        FsBackend::check_format(source)?;
        FsBackend::check_format(destination)?;
        let (place, found) = check_destination(source, destination)?;
        let place = FsBackend::anchored(&place);
        let owner = Model::of(source)?;
        let mut directory = place.clone();
        if found.is_none() {
            directory = unfinished_name(&place);
            FsBackend::check_format(&directory)?;
            // A directory that holds the source is missing only if it has just been moved. Do not create it again.
            if !FsBackend::anchored(source).starts_with(parent_of(&place)) {
                FsBackend::make_directory(parent_of(&place))?;
            }
            match make_private(&directory) {
                Err(e) if e.kind() != io::ErrorKind::AlreadyExists => {
                    return Err(failed("create directory", &directory, e).into());
                }
                // A copy that was killed before it wrote its marker has left an empty directory.
                Err(_) if !is_marked(&directory) && !is_empty(&directory) => {
                    return Err(in_progress(&directory));
                }
                _ => {}
            }
        }
        let mark = lock_mark(&directory).inspect_err(|_| {
            // Clean up with `remove_dir`, which leaves a directory alone if it has files.
            let _ = found
                .is_none()
                .then(|| uninterrupted(|| fs::remove_dir(&directory)));
        })?;
        let mut copy = Self {
            directory,
            destination: place,
            found,
            owner,
            mark: Some(mark),
            admission: None,
            is_kept: false,
        };
        #[cfg(unix)]
        {
            let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
            // Ignore errors: the directory may be another user's.
            let _ = fs::set_permissions(&copy.directory, private);
        }
        copy.admit()?;
        copy.clear()?;
        Ok(copy)
    }

    /// Returns the path of the unfinished directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.directory
    }

    /// Copies owners and modes from the log in `source` to its copy in `directory`, and syncs the copy if `syncs` is
    /// set. If `directory` holds the marker file, the directory itself stays private until [`Unfinished::finish`].
    ///
    /// # Errors
    ///
    /// [`Error::Io`].
    pub fn complete_log(source: &Path, directory: &Path, syncs: bool) -> Result<()> {
        Ok(Model::of(source)?.apply(directory, syncs)?)
    }

    /// Renames the directory to the destination. Other processes still refuse to open it.
    ///
    /// # Errors
    ///
    /// [`Error::Io`], for example when something else was created at the destination in the meantime.
    pub fn move_to_destination(&mut self) -> Result<()> {
        if self.directory != self.destination {
            // Windows cannot rename a directory with an open file.
            let was_locked = !system::MOVES_OPEN_FILES && self.mark.take().is_some();
            // This replaces an empty directory, but fails if the directory has files.
            let renamed = uninterrupted(|| system::rename(&self.directory, &self.destination));
            renamed.map_err(|e| failed("create directory", &self.destination, e))?;
            self.directory.clone_from(&self.destination);
            if was_locked {
                self.mark = Some(lock_mark(&self.directory)?);
            }
            self.admit()?;
            sync_directory(parent_of(&self.destination))?;
        }
        Ok(())
    }

    /// Keeps the unfinished copy and its marker file, which dropping `self` would remove.
    pub fn keep(mut self) {
        self.is_kept = true;
    }

    /// Renames the directory to the destination and removes the marker file, durably. The caller must sync the files in
    /// it first.
    ///
    /// # Errors
    ///
    /// [`Error::Io`], for example when something else was created at the destination in the meantime.
    pub fn finish(mut self) -> Result<()> {
        // Rename first, because the next copy would refuse to remove a sibling without a marker.
        self.move_to_destination()?;
        self.owner.apply(&self.directory, false)?;
        self.owner.apply_to_directory(&self.directory)?;
        let mark = self.directory.join(CopyOwner::MARK);
        uninterrupted(|| fs::remove_file(&mark)).map_err(|e| failed("remove", &mark, e))?;
        self.mark = None;
        let finished = sync_directory(&self.directory).map_err(Error::from);
        // After an error, restore the marker so that `drop` can remove the copy. If that fails, keep the copy: a
        // half-removed copy without a marker would look complete.
        self.is_kept = finished.is_ok()
            || File::create(self.directory.join(CopyOwner::MARK)).is_err()
            || sync_directory(&self.directory).is_err();
        finished
    }

    fn admit(&mut self) -> Result<(), BoxedError> {
        let admission = CopyOwner::new(&self.directory);
        self.admission = Some(admission.map_err(|e| failed("open directory", &self.directory, e))?);
        Ok(())
    }

    /// Removes everything but the marker, and syncs the directory. If the directory existed before, removes only files
    /// that a copy could have written.
    fn clear(&self) -> Result<(), BoxedError> {
        let removed = content(&self.directory).and_then(|entries| {
            let mut entries = entries
                .iter()
                .filter(|it| it.file_name() != CopyOwner::MARK)
                .filter(|it| self.found.is_none() || is_copied(it));
            entries.try_for_each(
                |entry| match uninterrupted(|| entry.file_type())?.is_dir() {
                    true => uninterrupted(|| fs::remove_dir_all(entry.path())),
                    false => uninterrupted(|| fs::remove_file(entry.path())),
                },
            )
        });
        removed.map_err(|e| failed("empty", &self.directory, e))?;
        sync_directory(&self.directory)
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        if !self.is_kept && self.clear().is_ok() {
            let _ = uninterrupted(|| fs::remove_file(self.directory.join(CopyOwner::MARK)));
            self.mark = None;
            let _ = match self.found.take() {
                Some(permissions) => fs::set_permissions(&self.directory, permissions),
                None => uninterrupted(|| fs::remove_dir(&self.directory)),
            };
        }
    }
}

/// The source log's owners and modes, to be applied to the copy.
#[derive(Debug)]
struct Model {
    #[cfg(unix)]
    owner: LogOwner,
}

impl Model {
    #[cfg_attr(not(unix), expect(unused_variables))]
    fn of(source: &Path) -> Result<Self, BoxedError> {
        Ok(Self {
            #[cfg(unix)]
            owner: LogOwner::of(source).map_err(|e| failed("open directory", source, e))?,
        })
    }

    fn apply(&self, directory: &Path, syncs: bool) -> Result<(), BoxedError> {
        let mut entries = content(directory).map_err(|e| failed("list", directory, e))?;
        let marks = entries.extract_if(.., |it| it.file_name() == CopyOwner::MARK);
        let has_mark = marks.count() > 0;
        for entry in entries {
            let applied = self.apply_to_file(&entry, syncs);
            applied.map_err(|e| failed("write", &entry.path(), e))?;
        }
        if !has_mark {
            self.apply_to_directory(directory)?;
        }
        match syncs {
            true => sync_directory(directory),
            false => Ok(()),
        }
    }

    #[cfg_attr(not(unix), expect(unused_variables))]
    fn apply_to_directory(&self, directory: &Path) -> Result<(), BoxedError> {
        #[cfg(unix)]
        (self.owner.take_directory(directory)).map_err(|e| failed("open", directory, e))?;
        Ok(())
    }

    fn apply_to_file(&self, entry: &DirEntry, syncs: bool) -> io::Result<()> {
        if !uninterrupted(|| entry.file_type())?.is_file() {
            return Ok(());
        }
        let file = system::open_for_metadata(&entry.path())?;
        #[cfg(unix)]
        self.owner.take_file(&file)?;
        match syncs {
            true => system::sync_all(&file),
            false => Ok(()),
        }
    }
}

/// Checks that a copy of `source` may be written to `destination`. Returns the destination's normalized path and, if it
/// exists, its permissions.
fn check_destination(
    source: &Path,
    destination: &Path,
) -> Result<(PathBuf, Option<fs::Permissions>)> {
    let refuse = |what: &str| {
        let name = destination.display();
        Err(Error::InvalidArgument(format!("{name} {what}")))
    };
    match content(destination) {
        Ok(entries) if entries.is_empty() => {}
        Ok(entries) if is_marked(destination) && entries.iter().all(is_copied) => {}
        Ok(_) => return refuse("is not empty; give a new or empty directory"),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(e) if e.kind() == io::ErrorKind::NotADirectory || destination.is_file() => {
            return refuse("is a file; give a new or empty directory");
        }
        Err(e) => return Err(failed("open directory", destination, e).into()),
    }
    let Some(name) = destination.file_name() else {
        return refuse("does not name a new directory; give its name");
    };
    // Drop a suffix such as `/.`, because no directory can be renamed to a path that ends in one.
    let place = destination.with_file_name(name);
    if system::symlink_metadata(&place).is_ok_and(|it| it.is_symlink()) {
        // A directory cannot be renamed to a symbolic link, wherever the link leads.
        return refuse("is a symbolic link; give the directory itself");
    }
    // Check for a destination inside the log's directory now, before any parent directories are created there.
    let existing = place.ancestors().find(|found| system::is_dir(found));
    let existing = existing.unwrap_or(Path::new("."));
    let real = |path| {
        uninterrupted(|| fs::canonicalize(path)).map_err(|e| failed("open directory", path, e))
    };
    let (existing, source) = (real(existing)?, real(source)?);
    if existing.starts_with(&source) {
        return refuse("is inside the log's directory; give one outside it");
    }
    let found = system::metadata(&place).ok().map(|it| it.permissions());
    if found.is_some() && source.starts_with(&existing) {
        return refuse("is not empty; give a new or empty directory");
    }
    Ok((place, found))
}

/// Returns whether an [`Unfinished`] has marked this directory. Its marker file is empty, whereas other kinds of copy
/// write content to theirs.
fn is_marked(directory: &Path) -> bool {
    let mark = system::symlink_metadata(&directory.join(CopyOwner::MARK));
    mark.is_ok_and(|it| it.is_file() && it.len() == 0)
}

fn is_empty(directory: &Path) -> bool {
    system::symlink_metadata(directory).is_ok_and(|it| it.is_dir())
        && content(directory).is_ok_and(|it| it.is_empty())
}

/// Returns whether `entry` has a name that a copy could have created.
fn is_copied(entry: &DirEntry) -> bool {
    let name = entry.file_name().to_string_lossy().into_owned();
    let has =
        |stem| (name.strip_prefix(stem)).is_some_and(|it| it.is_empty() || it.starts_with('.'));
    // A repair of the copy may have kept a damaged file, and a server's tools write files under a temporary name.
    let original = name.split(".damaged-").next().unwrap_or_default();
    FileKind::of(original.trim_end_matches(".new")).is_some() || COPIED.into_iter().any(has)
}

/// Creates and locks the marker file, or locks the one that an interrupted copy left.
fn lock_mark(directory: &Path) -> Result<File> {
    let path = directory.join(CopyOwner::MARK);
    let is_new = !is_marked(directory);
    let mark = File::options().write(true).create_new(is_new).open(&path);
    let mark = mark.map_err(|e| failed("create", &path, e))?;
    match system::try_lock(&mark) {
        // Check that the marker still exists, because a copy that has just finished also releases the lock.
        Ok(()) if system::exists(&path) => Ok(mark),
        // This file system has no locks.
        Err(e) if is_new && e.kind() != io::ErrorKind::WouldBlock => Ok(mark),
        _ => Err(in_progress(directory)),
    }
}

/// Returns the sibling path `{destination}.unfinished`, shortening the name if it would be too long.
fn unfinished_name(destination: &Path) -> PathBuf {
    const SUFFIX: &str = ".unfinished";
    const NAME_BYTES_MAX: usize = 255;
    let name = destination
        .file_name()
        .unwrap_or_default()
        .to_string_lossy();
    let kept = name.floor_char_boundary(NAME_BYTES_MAX - SUFFIX.len());
    destination.with_file_name(format!("{}{SUFFIX}", &name[..kept]))
}

fn in_progress(directory: &Path) -> Error {
    Error::InvalidArgument(format!(
        "{} exists, and another copy may be in progress there; give another destination, or remove it if an \
         interrupted copy has left it",
        directory.display()
    ))
}

fn content(directory: &Path) -> io::Result<Vec<DirEntry>> {
    let mut entries = uninterrupted(|| fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>())?;
    entries.retain(|it| it.file_name() != LOST_AND_FOUND);
    Ok(entries)
}

/// Creates a directory that other users cannot look into, on systems with file modes.
fn make_private(directory: &Path) -> io::Result<()> {
    #[allow(unused_mut, reason = "it has no mode on Windows")]
    let mut options = fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut options, 0o700);
    uninterrupted(|| options.create(directory))
}

pub(crate) fn parent_of(path: &Path) -> &Path {
    path.parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

fn sync_directory(directory: &Path) -> Result<(), BoxedError> {
    system::sync_directory(directory).map_err(|e| failed("sync directory", directory, e))
}

pub(crate) fn failed(action: &'static str, path: &Path, e: io::Error) -> BoxedError {
    Error::io(action, path.display().to_string(), e)
}
