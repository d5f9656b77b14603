//! Copies a log as it was at one moment. `capture` reads the log, and `directory` and `held` are its two outputs.

mod capture;
mod directory;
mod held;

use std::{
    fs::{self, File},
    io,
    ops::Range,
    path::Path,
};

pub use self::held::{HeldFile, HeldLog};
use self::{capture::capture, directory::DirectoryOutput};
use super::unfinished::{Unfinished, failed};
use crate::{
    Error, GapCause, Log, Offset, Options, Result,
    error::BoxedError,
    file_names::is_snapshot,
    log::{
        files::{FileKind, STATE_FILES, StateFile},
        manifest::{self, MANIFEST_FILE, MANIFEST_SIGN},
        shared::recover::Listing,
    },
    segment::LogEnd,
    storage::{
        Backend, FileAccess, FsBackend,
        fs::{server_directory::is_in_unfinished_copy, system},
        list_log,
    },
};

/// # Snapshots
impl Log<FsBackend> {
    /// Copies the log into another directory, where it can be opened as a log of its own. The copy holds the log as it
    /// was at one moment during the call. Returns the offsets in the copy. The whole copy is on stable storage when
    /// this returns, including records that the log itself had not synced yet. It has the log's
    /// [consumers](Log::consumer) and producers too. Damage is copied as it is, so [verify](Log::verify) the copy.
    ///
    /// Until you append to the copy or truncate it, it has a manifest of its files. If a transfer loses one,
    /// `proglog verify` and `proglog restore` fail, and the copy's [`Log::recovery_report`] names it.
    ///
    /// The call blocks no appends or reads, in any process. The copy includes a prefix of the records appended
    /// meanwhile. A batch is copied whole or not at all. On file systems with hard links, the copy shares the stores of
    /// sealed segments with the log. It then takes little more space and time than the last segment. Later changes to
    /// one of the logs do not affect the other, but damage to a shared store damages both.
    ///
    /// The directory must be missing or empty. Until the copy is complete it has a marker file, so no program opens it,
    /// also after a crash. Only the log is copied: for the directory of a server or a stream, run `proglog snapshot`.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] when the directory is not empty or lies within the log's own directory;
    /// [`Error::Io`], for example when a writer removed records during every attempt, or when the log is a snapshot that
    /// has lost files. After an error, nothing is left
    /// of the copy.
    ///
    /// # Example
    ///
    /// ```
    /// # let root = tempfile::tempdir()?;
    /// # let (directory, copy) = (root.path().join("log"), root.path().join("copy"));
    /// use proglog::{Log, Offset, Options};
    /// let log = Log::open(&directory, Options::new())?;
    /// log.append_batch(["a", "b"])?;
    /// assert_eq!(log.snapshot(&copy)?, Offset(0)..Offset(2));
    /// log.reset()?;
    /// assert_eq!(Log::open(&copy, Options::new())?.read(Offset(1))?.value(), b"b");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn snapshot(&self, directory: impl AsRef<Path>) -> Result<Range<Offset>> {
        if !self.shared.status.is_read_only() {
            // The copy is made from the files, so write the records that are still buffered in this process.
            self.sync()?;
        }
        let source = self.shared.directory.backend().directory();
        crate::log::wait_for_journal(source, self.shared.directory.options())?;
        Unfinished::snapshot(source, directory.as_ref())
    }
}

impl Unfinished {
    /// Copies the log in `source` like [`Log::snapshot`], but without the records that its writer has only buffered.
    pub fn snapshot(source: &Path, directory: &Path) -> Result<Range<Offset>> {
        let copy = Self::begin(source, directory)?;
        require_whole(source)?;
        let offsets = Self::copy_log(source, copy.path())?;
        write_manifest(copy.path(), offsets.end)?;
        Self::complete_log(source, copy.path(), true)?;
        copy.finish()?;
        Ok(offsets)
    }

    /// Copies the state files of the log in `source` to a plain log in `directory`, which has its records up to `end`.
    /// Syncs nothing.
    ///
    /// # Errors
    ///
    /// [`Error::Io`].
    pub fn copy_state(source: &Path, directory: &Path, end: Offset) -> Result<()> {
        let backend = FsBackend::inspect(source)?;
        for file in STATE_FILES.iter().filter(|it| !it.marks_compression) {
            let contents = file.for_copy(&backend, end)?;
            contents.map_or(Ok(()), |it| write(directory, file.name, &it))?;
        }
        Ok(())
    }

    /// Copies the log in `source` like [`Log::snapshot`], but without a manifest, replacing any log in `directory`.
    /// `directory` must be an
    /// [`Unfinished::path`] or a subdirectory of its `streams` directory. Syncs nothing, so that many logs can share
    /// one sync: see [`Unfinished::complete_log`].
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] when `source` has no log, or `directory` is not in an unfinished copy; [`Error::Io`].
    pub fn copy_log(source: &Path, directory: &Path) -> Result<Range<Offset>> {
        let copy =
            |from: &Path, to: &Path| io::copy(&mut File::open(from)?, &mut File::create(to)?);
        Self::copy_log_with(source, directory, &|from, to| copy(from, to).map(drop))
    }

    /// Like [`Unfinished::copy_log`], but calls `copy_store(from, to)` for each sealed store that cannot be hard-linked
    /// to the source's. Nothing writes to such a store, so `copy_store` may link it to an earlier copy.
    ///
    /// # Errors
    ///
    /// Those of [`Unfinished::copy_log`].
    pub fn copy_log_with(
        source: &Path,
        directory: &Path,
        copy_store: &dyn Fn(&Path, &Path) -> io::Result<()>,
    ) -> Result<Range<Offset>> {
        if !is_in_unfinished_copy(directory) {
            let message = format!("{} is not in an unfinished copy", directory.display());
            return Err(Error::InvalidArgument(message));
        }
        let mut out = DirectoryOutput {
            directory,
            copy_store,
        };
        let offsets = capture(source, &mut out)?.offsets;
        let end = LogEnd::find(&FsBackend::inspect(directory)?, 0)?;
        if end.is_some_and(|(end, _)| end.next_offset() == offsets.end) {
            return Ok(offsets);
        }
        // Opening the copy recovers it, like a log whose writer was killed.
        let files = FsBackend::open_existing(directory)?.file_access(FileAccess::Calls);
        let log = Log::open_on(files.prepare(0).defer_syncs(), Options::new())?;
        // The copy may lack the log's last records. Skip their offsets, so that the copy never gives them to other
        // records.
        if log.next_offset() < offsets.end {
            log.shared.appender.skip_to(offsets.end, GapCause::Lost)?;
        }
        let offsets = log.lowest_offset()..log.next_offset();
        log.close()?;
        Ok(offsets)
    }
}

/// Fails if `source` is a snapshot that has lost files, because a new manifest would hide that.
fn require_whole(source: &Path) -> Result<(), BoxedError> {
    let backend = FsBackend::inspect(source)?;
    if !is_snapshot(&list_log(&backend)?) {
        return Ok(());
    }
    let lost = manifest::lost_files(&backend, Listing::now(&backend)?.bases())?;
    lost.first().map_or(Ok(()), |name| {
        let why = format!(
            "it is an incomplete snapshot, as its file {name} shows; run `proglog verify` on it"
        );
        Err(failed(
            "copy",
            source,
            io::Error::new(io::ErrorKind::InvalidData, why),
        ))
    })
}

/// Lists the files of a copy that ends at `end`.
fn write_manifest(directory: &Path, end: Offset) -> Result<(), BoxedError> {
    let backend = FsBackend::inspect(directory)?;
    let mut names = backend.list().map_err(|e| failed("list", directory, e))?;
    names.sort();
    let (mut sizes, mut digests) = (Vec::new(), Vec::new());
    for name in names {
        let Some(kind) = FileKind::of(&name).filter(|it| it.is_copied()) else {
            continue;
        };
        if let FileKind::State(file) = kind {
            let contents = file.read(&backend)?.unwrap_or_default();
            digests.push((name.clone(), StateFile::digest(&contents)));
        }
        let path = directory.join(&name);
        let found = system::metadata(&path).map_err(|e| failed("open", &path, e))?;
        sizes.push((name, found.len()));
    }
    write(directory, MANIFEST_SIGN, &[])?;
    write(
        directory,
        MANIFEST_FILE,
        manifest::encode(&sizes, &digests, end).as_bytes(),
    )
}

fn write(directory: &Path, name: &str, contents: &[u8]) -> Result<(), BoxedError> {
    let path = directory.join(name);
    fs::write(&path, contents).map_err(|e| failed("write", &path, e))
}
