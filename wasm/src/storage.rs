//! Storage for a module's logs: directories, memory, or a browser's file system.

#[cfg(all(target_arch = "wasm32", target_os = "unknown"))]
pub(crate) mod browser;

#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
use proglog::storage::FsBackend;
use proglog::{
    Error, Result,
    storage::{Backend, MemoryBackend},
};

/// Finds the files of a log by the name passed to `open`.
pub trait Storage {
    /// Holds the files of a log.
    type Backend: Backend + 'static;

    /// Returns the files of the log with this name. Unless `read_only`, creates them if they are missing.
    ///
    /// # Errors
    ///
    /// The files cannot be opened.
    fn open(&mut self, name: &str, read_only: bool) -> Result<Self::Backend>;
}

/// Keeps logs in directories. The name of a log is a path. Under WASI, the host must lock a directory before it opens
/// the log for writing.
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
#[derive(Debug, Default)]
pub struct Directories;

#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
impl Storage for Directories {
    type Backend = FsBackend;

    fn open(&mut self, name: &str, read_only: bool) -> Result<FsBackend> {
        if read_only {
            FsBackend::open_read_only(name)
        } else {
            FsBackend::make_directory(name.as_ref())?;
            FsBackend::open_locked_by_host(name)
        }
    }
}

/// Keeps logs in memory. A closed log can be opened again by its name.
#[derive(Default)]
pub struct Memory {
    directories: Vec<(String, MemoryBackend)>,
}

impl std::fmt::Debug for Memory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Memory")
            .field("logs", &self.directories.len())
            .finish_non_exhaustive()
    }
}

impl Storage for Memory {
    type Backend = MemoryBackend;

    fn open(&mut self, name: &str, read_only: bool) -> Result<MemoryBackend> {
        match self.directories.iter().find(|(other, _)| other == name) {
            Some((_, files)) => Ok(files.clone()),
            None if read_only => Err(Error::InvalidArgument(format!(
                "there is no log \"{name}\" to read"
            ))),
            None => {
                let files = MemoryBackend::default();
                self.directories.push((name.to_owned(), files.clone()));
                Ok(files)
            }
        }
    }
}
