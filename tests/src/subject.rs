//! The implementations of the log that the suites test, each with a directory of its own.

use std::{collections::BTreeMap, fs, path::Path};

use proglog::{
    Log, Options,
    storage::{Access, Backend, BackendFile, FileAccess, FsBackend, MemoryBackend},
};
use proglog_engine::{Engine, Mode, Result};
use proglog_sandbox::sandboxed;
use proglog_server::EngineKind;
use tempfile::TempDir;

/// The files of a log's directory, by name.
pub type Files = BTreeMap<String, Vec<u8>>;

/// All implementations. To add one, add a line here. If it does not keep its files in a directory, implement
/// [`Subject`] for it too.
pub const SUBJECTS: [Kind; 5] = [
    Kind {
        name: "memory",
        place: Place::Memory,
    },
    Kind {
        name: "fs_mmap",
        place: Place::Directory(open_native),
    },
    Kind {
        name: "fs_file_index",
        place: Place::Directory(open_file_index),
    },
    Kind {
        name: "wasm",
        place: Place::Directory(open_wasm),
    },
    Kind {
        name: "sandboxed",
        place: Place::Directory(open_sandboxed),
    },
];

/// The log of [`Log::open`]. Unlike the [`SUBJECTS`], it returns records that point into memory-mapped files.
pub const MAPPED: Kind = Kind {
    name: "mapped",
    place: Place::Directory(open_mapped),
};

/// An implementation of the log.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    /// The name of the implementation, which is part of the names of its tests.
    pub name: &'static str,
    /// The place where its files are.
    pub place: Place,
}

/// The place where an implementation has its files.
#[derive(Clone, Copy, Debug)]
pub enum Place {
    /// In memory, in a [`MemoryBackend`].
    Memory,
    /// In a directory of the file system. The function opens the log in the directory.
    Directory(OpenDirectory),
}

/// A function that opens the log in a directory of the file system.
pub type OpenDirectory = fn(&Path, Mode, Options) -> Result<Box<dyn Engine>>;

impl Kind {
    /// Returns a subject with an empty directory.
    ///
    /// # Panics
    ///
    /// Panics if no temporary directory can be created.
    #[must_use]
    pub fn subject(&self) -> Box<dyn Subject> {
        match self.place {
            Place::Memory => Box::new(MemorySubject(MemoryBackend::new())),
            Place::Directory(open) => {
                let directory = TempDir::new().expect("a temporary directory");
                Box::new(FsSubject { directory, open })
            }
        }
    }

    /// Returns the function that opens the log in a directory of the file system, if the implementation uses one.
    #[must_use]
    pub fn open_directory(&self) -> Option<OpenDirectory> {
        match self.place {
            Place::Memory => None,
            Place::Directory(open) => Some(open),
        }
    }
}

/// An implementation of the log, with a directory that may already hold a log.
pub trait Subject {
    /// Opens the log in the directory.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Log::open`].
    fn open(&self, mode: Mode, options: Options) -> Result<Box<dyn Engine>>;

    /// Returns the files in the directory.
    fn files(&self) -> Files;

    /// Writes a whole file, and creates it if it is missing. The log has to be closed.
    fn write(&self, name: &str, bytes: &[u8]);

    /// Removes a file. The log has to be closed.
    fn remove(&self, name: &str);

    /// Returns the path of the directory, if it is in the file system.
    fn path(&self) -> Option<&Path> {
        None
    }
}

struct MemorySubject(MemoryBackend);

impl Subject for MemorySubject {
    fn open(&self, mode: Mode, options: Options) -> Result<Box<dyn Engine>> {
        open_on(self.0.clone(), mode, options)
    }

    fn files(&self) -> Files {
        files_of(&self.0)
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        write_file(&self.0, name, bytes);
    }

    fn remove(&self, name: &str) {
        Backend::remove(&self.0, name).expect("a file to remove");
    }
}

/// Returns a directory in memory with these files.
#[must_use]
pub fn memory_of(files: &Files) -> MemoryBackend {
    let backend = MemoryBackend::new();
    for (name, bytes) in files {
        write_file(&backend, name, bytes);
    }
    backend
}

/// Returns the files of a directory in memory.
#[must_use]
pub fn files_of(backend: &MemoryBackend) -> Files {
    let read = |name: String| {
        let file = backend
            .open(&name, Access::Read)
            .expect("a listed file opens");
        let mut bytes =
            vec![0; usize::try_from(file.len().expect("a length")).expect("a small file")];
        let mut read_bytes = 0;
        while read_bytes < bytes.len() {
            let more = file
                .read_at(&mut bytes[read_bytes..], read_bytes as u64)
                .expect("a read");
            assert_ne!(more, 0, "{name} ends before its length");
            read_bytes += more;
        }
        (name, bytes)
    };
    backend
        .list()
        .expect("a listing")
        .into_iter()
        .map(read)
        .collect()
}

fn write_file(backend: &MemoryBackend, name: &str, bytes: &[u8]) {
    let file = backend.open(name, Access::Create).expect("a new file");
    file.set_len(0).expect("an empty file");
    file.write_at(bytes, 0).expect("a write");
}

struct FsSubject {
    directory: TempDir,
    open: OpenDirectory,
}

impl Subject for FsSubject {
    fn open(&self, mode: Mode, options: Options) -> Result<Box<dyn Engine>> {
        (self.open)(self.directory.path(), mode, options)
    }

    fn files(&self) -> Files {
        files_in(self.directory.path())
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        fs::write(self.directory.path().join(name), bytes).expect("a new file");
    }

    fn remove(&self, name: &str) {
        fs::remove_file(self.directory.path().join(name)).expect("a file to remove");
    }

    fn path(&self) -> Option<&Path> {
        Some(self.directory.path())
    }
}

/// Returns the files in a directory of the file system, without its subdirectories and the lock of Windows.
#[must_use]
pub fn files_in(directory: &Path) -> Files {
    let entries = fs::read_dir(directory)
        .expect("a directory")
        .map(|entry| entry.expect("an entry"));
    entries
        .filter(|entry| entry.file_type().expect("a file type").is_file())
        .filter(|entry| !cfg!(windows) || entry.file_name() != "proglog.lock")
        .map(|entry| {
            let name = entry
                .file_name()
                .into_string()
                .expect("a name that is text");
            (name, fs::read(entry.path()).expect("a readable file"))
        })
        .collect()
}

fn open_native(directory: &Path, mode: Mode, options: Options) -> Result<Box<dyn Engine>> {
    proglog_server::open(EngineKind::Native, directory, mode, options)
}

fn open_wasm(directory: &Path, mode: Mode, options: Options) -> Result<Box<dyn Engine>> {
    proglog_server::open(EngineKind::Wasm, directory, mode, options)
}

fn open_sandboxed(directory: &Path, mode: Mode, options: Options) -> Result<Box<dyn Engine>> {
    Ok(Box::new(match mode {
        Mode::Write => sandboxed::Log::open(directory, options)?,
        Mode::Read => sandboxed::Log::open_read_only(directory, options)?,
    }))
}

fn open_mapped(directory: &Path, mode: Mode, options: Options) -> Result<Box<dyn Engine>> {
    Ok(Box::new(match mode {
        Mode::Write => Log::open(directory, options)?,
        Mode::Read => Log::open_read_only(directory, options)?,
    }))
}

fn open_file_index(directory: &Path, mode: Mode, options: Options) -> Result<Box<dyn Engine>> {
    let backend = match mode {
        Mode::Write => FsBackend::open(directory)?,
        Mode::Read => FsBackend::open_read_only(directory)?,
    };
    open_on(backend.file_access(FileAccess::Calls), mode, options)
}

fn open_on<B>(backend: B, mode: Mode, options: Options) -> Result<Box<dyn Engine>>
where
    B: Backend + 'static,
    Log<B>: Engine,
{
    Ok(match mode {
        Mode::Write => Box::new(Log::open_on(backend, options)?),
        Mode::Read => Box::new(Log::open_read_only_on(backend, options)?),
    })
}
