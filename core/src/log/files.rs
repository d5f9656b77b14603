//! The table of a log's files. Every tool that checks, copies, counts, repairs or removes them derives from it, so a new
//! file needs only a row in [`STATE_FILES`]. `FORMAT.md`, "Files", describes them.

use std::io;

use super::{
    manifest,
    shared::{consumers, outbox, producers},
};
use crate::{
    Error, Offset, Result,
    error::BoxedError,
    file_names::{
        COMPRESSED_FORMAT, CONSUMERS_FILE, CUT_SUFFIX, FORMAT_FILE, OUTBOX_FILE, SNAPSHOT_FILES,
        cut_name, index_base, is_garbage, is_set_aside, replacement_target, rewritten_to,
        store_base, store_name,
    },
    memory,
    segment::{remove_file, sync_directory},
    storage::{
        Access, Backend, BackendFile,
        compressed::Compressed,
        if_exists,
        replace::write_cut_copy,
        unreadable::{read_around, unreadable},
    },
};

/// The kind of a file in a log's directory.
#[derive(Clone, Copy, Debug)]
pub enum FileKind {
    /// The records of the segment with this base. Copied, counted, and checked and repaired record by record.
    Store(Offset),
    /// The index of the segment with this base. Copied and counted, and rebuilt from the store.
    Index(Offset),
    /// A small file that is read, checked and copied as a whole. Counted.
    State(&'static StateFile),
    /// Left by an unfinished change. Never copied, and opening the log for writing removes or completes it.
    Temporary,
    /// Bytes that a repair has kept. Never copied, and removed with their segment.
    SetAside,
    /// Says something about the directory and not about the log: a lock, or the mark or manifest of a copy.
    Marker,
}

/// A small file with state of the log.
#[derive(Debug)]
pub struct StateFile {
    /// The file's name.
    pub name: &'static str,
    /// Text for error messages that names the data lost by a repair of the file.
    pub loses: &'static str,
    /// No more of the file is read.
    pub(crate) bytes_max: usize,
    /// Returns whether these contents are usable. A crash never leaves others.
    pub(crate) is_intact: fn(&[u8]) -> bool,
    /// Returns whether the parts that usable contents can do without, such as a cursor's other slot, are valid too.
    pub(crate) has_spares: fn(&[u8]) -> bool,
    /// Whether a log with compressed segments is damaged without the file.
    pub(crate) marks_compression: bool,
    /// Returns the contents for a copy of the log that ends at this offset.
    pub(crate) for_copy: fn(Vec<u8>, Offset) -> Vec<u8>,
    /// Returns what replaces damaged contents in a log that begins at this offset. No bytes mean no file.
    pub(crate) repaired: fn(&[u8], Offset) -> Vec<u8>,
}

/// All state files, in the order in which a copy gets them. A removal goes the other way.
pub static STATE_FILES: &[StateFile] = &[
    StateFile {
        name: FORMAT_FILE,
        loses: "nothing",
        bytes_max: COMPRESSED_FORMAT.len() + 1,
        is_intact: |contents| contents == COMPRESSED_FORMAT,
        has_spares: |_| true,
        marks_compression: true,
        for_copy: |_, _| COMPRESSED_FORMAT.to_vec(),
        repaired: |_, _| COMPRESSED_FORMAT.to_vec(),
    },
    StateFile {
        name: CONSUMERS_FILE,
        loses: "the consumers whose cursors are damaged; each begins again at the oldest record, and until it is opened, \
                a queue keeps no records for it",
        bytes_max: consumers::FILE_BYTES_MAX,
        is_intact: consumers::is_intact,
        has_spares: consumers::has_spares,
        marks_compression: false,
        for_copy: consumers::for_copy,
        repaired: |contents, _| consumers::repaired(contents),
    },
    StateFile {
        name: OUTBOX_FILE,
        loses: "which records were shipped; those that the log still has are shipped again as new ones",
        bytes_max: outbox::FILE_BYTES,
        is_intact: outbox::is_intact,
        has_spares: outbox::has_spares,
        marks_compression: false,
        // Opening the copy lowers the cursor.
        for_copy: |contents, _| contents,
        repaired: |_, lowest| outbox::unshipped_from(lowest),
    },
    producers::FILE,
];

impl FileKind {
    /// Returns the kind of the file with this name, or `None` if it is nothing of a log.
    #[must_use]
    pub fn of(name: &str) -> Option<Self> {
        let state = |name: &str| STATE_FILES.iter().find(|it| it.name == name);
        let is_temporary = || {
            (cut_name(name).or_else(|| rewritten_to(name))).is_some()
                || replacement_target(name).is_some()
                || name.strip_suffix(CUT_SUFFIX).and_then(state).is_some()
                || is_garbage(name)
        };
        let is_marker = || {
            SNAPSHOT_FILES.contains(&name)
                || matches!(
                    name,
                    "proglog.lock" | "proglog.probe" | "proglog.unfinished"
                )
        };
        (store_base(name).map(Self::Store))
            .or_else(|| index_base(name).map(Self::Index))
            .or_else(|| state(name).map(Self::State))
            .or_else(|| is_temporary().then_some(Self::Temporary))
            .or_else(|| is_set_aside(name).then_some(Self::SetAside))
            .or_else(|| is_marker().then_some(Self::Marker))
    }

    /// Returns whether a copy of the log has the file, and a size limit counts it.
    #[must_use]
    pub fn is_copied(self) -> bool {
        matches!(self, Self::Store(_) | Self::Index(_) | Self::State(_))
    }
}

impl StateFile {
    /// Returns whether these contents of the file are usable.
    #[must_use]
    pub fn is_intact(&self, contents: &[u8]) -> bool {
        (self.is_intact)(contents)
    }

    /// Returns whether the segments tell what the file must contain, so that a repair loses nothing.
    #[must_use]
    pub fn is_derived(&self) -> bool {
        self.marks_compression
    }

    /// Returns the file's contents for a copy of the log that ends at `end`, or `None` if the log has no such file. Call
    /// it once the copy has its first segment, so that no cursor lies in those that a queue has removed meanwhile.
    /// Damaged contents stay damaged.
    ///
    /// # Errors
    ///
    /// [`Error::Io`].
    pub fn for_copy(&self, backend: &impl Backend, end: Offset) -> Result<Option<Vec<u8>>> {
        Ok((self.read_usable(backend)?).map(|(it, _)| (self.for_copy)(it, end)))
    }

    /// Returns the file's contents, or `None` if it is missing. Fails if any of it cannot be read.
    pub(crate) fn read(&self, backend: &impl Backend) -> Result<Option<Vec<u8>>, BoxedError> {
        read_whole(backend, self.name, self.bytes_max)
    }

    /// Like [`StateFile::read`], but does without a bad sector that stays, if the rest makes up for it. Also returns
    /// whether all of the file was read.
    fn read_usable(&self, backend: &impl Backend) -> Result<Option<(Vec<u8>, bool)>, BoxedError> {
        let read = || read_readable(backend, self.name, self.bytes_max);
        let found = read()?;
        if let Some((contents, false)) = &found
            && !(self.is_derived() || self.is_intact(contents) && read()? == found)
        {
            return Err(cannot_read(backend, self.name));
        }
        Ok(found)
    }

    /// Durably replaces or creates the file. A crash leaves the old contents or the new ones.
    pub(crate) fn replace<B: Backend>(
        &self,
        backend: &B,
        contents: &[u8],
    ) -> Result<(), BoxedError> {
        let fill = |file: B::File| {
            file.write_at(contents, 0)?;
            // In a browser, the file could otherwise end in zeros after a kill.
            file.set_len(contents.len() as u64)?;
            file.sync()
        };
        // Rename in one step, because recovery completes a replacement in several steps only for segments.
        let renamed = write_cut_copy(backend, self.name, fill)
            .and_then(|_| backend.rename(&format!("{}{CUT_SUFFIX}", self.name), self.name));
        let path = || format!("{}/{}", backend.name(), self.name);
        renamed.map_err(|e| Error::io("replace", path(), e).unchanged())?;
        sync_directory(backend)
    }

    /// Durably replaces or removes the file if it needs a repair, and returns whether it did.
    fn repair(&self, backend: &impl Backend, bases: &[Offset]) -> Result<bool, BoxedError> {
        match self.plan_repair(backend, bases)?.as_deref() {
            None => return Ok(false),
            Some([]) => remove_file(backend, self.name).and_then(|()| sync_directory(backend))?,
            Some(contents) => self.replace(backend, contents)?,
        }
        Ok(true)
    }

    /// Returns what a repair puts in the file's place, or `None` if it needs none. `bases` are those of the log's segments.
    fn plan_repair(
        &self,
        backend: &impl Backend,
        bases: &[Offset],
    ) -> Result<Option<Vec<u8>>, BoxedError> {
        let contents = match self.read_usable(backend)? {
            // Look again afterwards, because a writer in another process may have begun to compress.
            None if self.marks_compression
                && has_compressed(backend, bases)?
                && self.read(backend)?.is_none() =>
            {
                Vec::new()
            }
            None => return Ok(None),
            Some((contents, is_readable)) if self.is_intact(&contents) => {
                return Ok((!is_readable).then_some(contents));
            }
            Some((contents, _)) => contents,
        };
        let lowest = bases.first().copied().unwrap_or_default();
        Ok(Some((self.repaired)(&contents, lowest)))
    }
}

/// Returns the names of the state files that are damaged or unreadable, or missing although the segments at `bases` need them.
pub(crate) fn damaged_files(
    backend: &impl Backend,
    bases: &[Offset],
) -> Result<Vec<String>, BoxedError> {
    let mut damaged = Vec::new();
    for file in STATE_FILES {
        let is_unreadable = || {
            matches!(
                read_readable(backend, file.name, file.bytes_max),
                Ok(Some((_, false)))
            )
        };
        let is_damaged = match file.plan_repair(backend, bases) {
            Err(_) if is_unreadable() => true,
            plan => plan?.is_some(),
        };
        damaged.extend(is_damaged.then(|| file.name.into()));
    }
    Ok(damaged)
}

/// Durably replaces or removes the [`damaged_files`], and returns their names.
pub(crate) fn repair_files(
    backend: &impl Backend,
    bases: &[Offset],
) -> Result<Vec<String>, BoxedError> {
    let mut repaired = Vec::new();
    manifest::accept_losses(backend, bases)?;
    for file in STATE_FILES {
        if file.repair(backend, bases)? {
            repaired.push(file.name.into());
        }
    }
    Ok(repaired)
}

/// Repairs one state file whose contents do not depend on the segments.
pub(crate) fn repair_file(backend: &impl Backend, name: &str) -> Result<(), BoxedError> {
    let mut named = STATE_FILES.iter().filter(|it| it.name == name);
    named.try_for_each(|it| it.repair(backend, &[]).map(drop))
}

/// Returns up to `bytes_max` bytes of a file, or `None` if it is missing. Fails if any of them cannot be read.
pub(crate) fn read_whole(
    backend: &impl Backend,
    name: &str,
    bytes_max: usize,
) -> Result<Option<Vec<u8>>, BoxedError> {
    match read_readable(backend, name, bytes_max)? {
        Some((_, false)) => Err(cannot_read(backend, name)),
        read => Ok(read.map(|(contents, _)| contents)),
    }
}

/// Like [`read_whole`], but replaces unreadable bytes, and also returns whether there were none.
fn read_readable(
    backend: &impl Backend,
    name: &str,
    bytes_max: usize,
) -> Result<Option<(Vec<u8>, bool)>, BoxedError> {
    let read = |file: &_| {
        let bytes = usize::try_from(BackendFile::len(file)?).unwrap_or(bytes_max);
        let (mut contents, mut is_readable) = (memory::zeroed(bytes.min(bytes_max))?, true);
        let bytes = read_around(file, &mut contents, 0, |_| is_readable = false)?;
        contents.truncate(bytes);
        Ok((contents, is_readable))
    };
    let read = match if_exists(backend.open(name, Access::Read)) {
        // A directory with this name is nothing of the log.
        Err(e) if e.kind() == io::ErrorKind::InvalidInput && !is_listed(backend, name) => Ok(None),
        opened => opened.and_then(|file| file.as_ref().map(read).transpose()),
    };
    read.map_err(|e| Error::io("read", format!("{}/{name}", backend.name()), e).unchanged())
}

fn is_listed(backend: &impl Backend, name: &str) -> bool {
    (backend.list().ok()).is_none_or(|names| names.iter().any(|it| it == name))
}

fn cannot_read(backend: &impl Backend, name: &str) -> BoxedError {
    let advice = "try again; if it stays so, repair the log, or if that fails too, remove the file";
    let e = io::Error::other(format!("{}; {advice}", unreadable()));
    Error::io("read", format!("{}/{name}", backend.name()), e).unchanged()
}

/// Turns the error of an unreadable record into one that no caller skips as damage.
pub(crate) fn as_failed_read(e: &Error) -> Option<BoxedError> {
    match *e {
        Error::Corrupt {
            segment, offset, ..
        } if e.is_unreadable() => {
            let why = format!(
                "the disk does not deliver the record at offset {offset}; try again, or repair the log to give it up"
            );
            Some(Error::io(
                "read",
                store_name(segment),
                io::Error::other(why),
            ))
        }
        _ => None,
    }
}

pub(crate) fn has_compressed(backend: &impl Backend, bases: &[Offset]) -> Result<bool, BoxedError> {
    for &base in bases {
        match Compressed::open(backend, base).map_err(BoxedError::from) {
            Ok(Some(_)) => return Ok(true),
            // A writer may have removed the segment.
            Err(e) if !e.is_not_found() => return Err(e),
            _ => {}
        }
    }
    Ok(false)
}
