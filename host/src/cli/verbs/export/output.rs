//! The file that an export is written to, or standard output.

use std::{
    fs::File,
    io::{self, BufWriter, IsTerminal, Write},
    path::Path,
};

use proglog_follow::is_of_log;
use tempfile::TempPath;

use crate::cli::{
    exchange::Format,
    failure::Failure,
    output::files::{directory_of, file_of, unfinished_file},
};

/// The size of the write buffer, in bytes.
const WRITE_BYTES: usize = 256 << 10;
/// The buffer size for a binary export to a pipe. Writes up to this size are atomic, so a kill cannot split one.
const PIPE_BYTES: usize = 4096;

pub(super) struct Output<'a> {
    pub(super) writer: BufWriter<File>,
    /// The file's final path and its temporary path. `None` for standard output.
    pub(super) names: Option<(&'a Path, TempPath)>,
    /// Whether the output is a regular file, so that writes never wait for a reader.
    pub(super) is_file: bool,
}

impl<'a> Output<'a> {
    pub(super) fn open(path: Option<&'a Path>, format: Format) -> Result<Self, Failure> {
        let (file, names) = match path.filter(|path| *path != Path::new("-")) {
            None => (file_of(&io::stdout())?, None),
            Some(path) if path.symlink_metadata().is_ok() => return Err(exists(path)),
            Some(path) if is_of_log(path) => {
                let message = format!(
                    "{} would become a file of the log beside it; give another name",
                    path.display()
                );
                return Err(Failure::usage(message));
            }
            Some(path) => {
                let failed = |error| Failure::io("create", path, &error);
                let (file, name) = unfinished_file(path).map_err(failed)?.into_parts();
                (file, Some((path, name)))
            }
        };
        if format == Format::Binary && file.is_terminal() {
            return Err(Failure::usage(
                "a binary export would garble the terminal; give a file, or a pipe",
            ));
        }
        let is_file = file.metadata().is_ok_and(|it| it.is_file());
        let bytes = if is_file || format == Format::Ndjson {
            WRITE_BYTES
        } else {
            PIPE_BYTES
        };
        Ok(Self {
            writer: BufWriter::with_capacity(bytes, file),
            names,
            is_file,
        })
    }

    /// Flushes the buffer. For a file, syncs it and then renames it to its final path.
    pub(super) fn finish(mut self) -> Result<(), Failure> {
        self.writer.flush().map_err(|error| self.failed(error))?;
        let Some((path, unfinished)) = self.names else {
            return Ok(());
        };
        let unsynced = |error| Failure::io("sync", path, &error);
        proglog::embed::system::sync_all(self.writer.get_ref()).map_err(unsynced)?;
        unfinished
            .persist_noclobber(path)
            .map_err(|it| match it.error.kind() {
                io::ErrorKind::AlreadyExists => exists(path),
                _ => Failure::io("create", path, &it.error),
            })?;
        match proglog::embed::system::sync_directory(directory_of(path)) {
            // The directory may be writable but not readable.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            synced => synced.map_err(unsynced),
        }
    }

    pub(super) fn failed(&self, error: io::Error) -> Failure {
        match self.names {
            Some((path, _)) => Failure::io("write", path, &error),
            None => error.into(),
        }
    }
}

fn exists(path: &Path) -> Failure {
    let name = path.display();
    Failure::new(
        "exists",
        format!("{name} already exists; give another name, or remove it"),
    )
}
