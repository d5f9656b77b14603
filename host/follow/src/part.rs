//! One part of a followed file: the file itself, or one that it was rotated to.

use std::{
    borrow::Cow,
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use proglog_server::created;

use crate::{
    coded::recognize,
    name::{self, Rotation},
};

use crate::system::{self, changed_ns};
pub use crate::system::{Identity, identity};

/// How many bytes at the start and at the end are compared to recognize a copy.
const COMPARED_BYTES: u64 = 64 << 10;

/// A file's metadata at one moment. Times are in nanoseconds since 1970, by the file system's clock.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    pub(crate) path: PathBuf,
    pub(crate) identity: Identity,
    pub(crate) bytes: u64,
    pub(crate) modified_ns: u64,
    /// 0 if the file system does not record it.
    pub(crate) created_ns: u64,
    /// When the file was last written or renamed.
    pub(crate) changed_ns: u64,
    /// `None` for the followed file itself, and for a file whose name is unrelated to it.
    pub(crate) rotation: Option<Rotation>,
}

/// An open part.
pub(crate) struct OpenPart {
    /// The part's metadata. `part.bytes` is the size after decompression.
    pub(crate) part: Part,
    file: File,
    /// Whether `file` is a temporary file with the decompressed content.
    pub(crate) is_decompressed: bool,
    pub(crate) is_deleted: bool,
}

impl Part {
    /// Returns `None` if the file does not exist.
    pub(crate) fn at(path: &Path) -> io::Result<Option<Self>> {
        match fs::metadata(path) {
            Ok(found) if found.is_file() => Ok(Some(Self {
                path: path.to_owned(),
                identity: identity(&found),
                bytes: found.len(),
                modified_ns: nanoseconds(found.modified()?),
                created_ns: created(path, &found).map_or(0, nanoseconds),
                changed_ns: changed_ns(&found),
                rotation: None,
            })),
            Ok(_) => Err(io::Error::other("it is not a regular file")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Like [`Part::at`], but also returns `None` after an error.
    pub(crate) fn readable_at(path: &Path) -> Option<Self> {
        Self::at(path).ok().flatten()
    }

    pub(crate) fn name(&self) -> Cow<'_, str> {
        self.path.file_name().unwrap_or_default().to_string_lossy()
    }

    /// Returns the path without a compression extension such as `.gz`.
    pub(crate) fn plain_path(&self) -> PathBuf {
        self.path
            .with_file_name(name::without_compression(&self.name()))
    }

    pub(crate) fn is_same_file(&self, other: &Self) -> bool {
        (self.identity, self.created_ns) == (other.identity, other.created_ns)
    }

    pub(crate) fn is_beside(&self, other: &Self) -> bool {
        self.path.parent() == other.path.parent()
    }

    pub(crate) fn is_compressed(&self) -> bool {
        name::without_compression(&self.name()) != self.name()
    }

    /// Returns whether this part is named like a rotation of `path`, and is not merely its compressed form.
    pub(crate) fn is_rotated_from(&self, path: &Path) -> bool {
        self.rotation.is_some() && self.plain_path().file_name() != path.file_name()
    }

    /// Returns whether this is the `.tmp` file in which logrotate's `renamecopy` briefly keeps the newest part.
    pub(crate) fn is_temporary(&self) -> bool {
        self.rotation.is_some() && self.name().ends_with(name::TEMPORARY)
    }

    /// Returns whether the modification time was copied from another file, as gzip and `cp -p` do it.
    pub(crate) fn has_copied_time(&self) -> bool {
        self.modified_ns < self.created_ns
    }

    /// Returns whether `modified_ns` is when the last line was written, rather than when the file was compressed.
    pub(crate) fn has_time_of_lines(&self) -> bool {
        !self.is_compressed() || self.has_copied_time()
    }

    /// Returns whether the file was created at or after `time_ns`. Also true if its creation time is unknown.
    pub(crate) fn is_created_since(&self, time_ns: u64) -> bool {
        self.created_ns == 0 || self.created_ns >= time_ns
    }

    /// Returns whether the file has been unchanged for at least `time`.
    pub(crate) fn is_quiet_for(&self, time: Duration) -> bool {
        u128::from(now_ns().abs_diff(self.modified_ns)) >= time.as_nanos()
    }

    /// Fails with `Interrupted` if the part was renamed or removed since it was listed.
    fn open_file(&self) -> io::Result<File> {
        match File::open(&self.path) {
            Ok(file) if identity(&file.metadata()?) == self.identity => Ok(file),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(self.failed(&error)),
            _ => Err(io::ErrorKind::Interrupted.into()),
        }
    }

    fn failed(&self, error: &io::Error) -> io::Error {
        match self.rotation {
            None => io::Error::new(error.kind(), error.to_string()),
            Some(_) => io::Error::other(format!(
                "its part {}: {error}; restore that, or move it away to continue without it",
                self.path.display()
            )),
        }
    }

    /// Opens the part. A compressed one is decompressed into a temporary file.
    pub(crate) fn open(&self) -> io::Result<OpenPart> {
        let mut file = self.open_file()?;
        let mut part = self.clone();
        let coding = recognize(&file)?.0.filter(|it| it.is_compressed());
        if let Some(coding) = coding {
            let mut plain = tempfile::tempfile()?;
            file.rewind()?;
            let copied = io::copy(&mut coding.decode(file)?, &mut plain);
            (file, part.bytes) = (plain, copied.map_err(|error| self.failed(&error))?);
        }
        Ok(OpenPart {
            part,
            file,
            is_decompressed: coding.is_some(),
            is_deleted: false,
        })
    }

    /// Returns up to `bytes_max` bytes from the start, decompressed. Errors other than `Interrupted` shorten the
    /// result.
    pub(crate) fn head(&self, bytes_max: u64) -> io::Result<Vec<u8>> {
        let mut head = Vec::new();
        let read = self.open_file().and_then(|file| {
            let reader = match recognize(file)? {
                (Some(coding), reader) if coding.is_compressed() => coding.decode(reader)?,
                (_, reader) => Box::new(reader),
            };
            reader.take(bytes_max).read_to_end(&mut head)
        });
        match read {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Err(error),
            _ => Ok(head),
        }
    }
}

impl OpenPart {
    /// Updates the size and the times.
    pub(crate) fn refresh(&mut self) -> io::Result<()> {
        if !self.is_decompressed {
            let found = self.file.metadata()?;
            (self.part.bytes, self.part.modified_ns) =
                (found.len(), nanoseconds(found.modified()?));
            self.part.changed_ns = changed_ns(&found);
            self.is_deleted = system::is_deleted(&found);
        }
        Ok(())
    }

    pub(crate) fn refreshed(mut self) -> io::Result<Self> {
        self.refresh().map(|()| self)
    }

    /// Reads up to `bytes_max` bytes at `position`, but not past the cached size, `part.bytes`.
    pub(crate) fn read(&self, position: u64, bytes_max: u64) -> io::Result<Vec<u8>> {
        let bytes_max = bytes_max.min(self.part.bytes.saturating_sub(position));
        let mut bytes = Vec::with_capacity(usize::try_from(bytes_max).unwrap_or_default());
        if bytes_max > 0 {
            (&self.file).seek(SeekFrom::Start(position))?;
            (&self.file).take(bytes_max).read_to_end(&mut bytes)?;
        }
        Ok(bytes)
    }

    /// Returns the position of the first non-zero byte at or after `position`.
    pub(crate) fn after_zeros(&self, mut position: u64) -> io::Result<Option<u64>> {
        loop {
            match system::after_hole(&self.file, position) {
                Some(data) => position = data,
                None => return Ok(None),
            }
            let bytes = self.read(position, 1 << 20)?;
            match bytes.iter().position(|&byte| byte != 0) {
                Some(zeros) => return Ok(Some(position + zeros as u64)),
                None if bytes.is_empty() => return Ok(None),
                None => position += bytes.len() as u64,
            }
        }
    }

    /// Returns whether this part begins with all the content of another.
    pub(crate) fn begins_with(&self, other: &Self) -> io::Result<bool> {
        let bytes = other.part.bytes.min(COMPARED_BYTES);
        let is_same_at = |at| io::Result::Ok(self.read(at, bytes)? == other.read(at, bytes)?);
        Ok(is_same_at(other.part.bytes - bytes)? && is_same_at(0)?)
    }
}

pub(crate) fn nanoseconds(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

pub(crate) fn now_ns() -> u64 {
    nanoseconds(SystemTime::now())
}
