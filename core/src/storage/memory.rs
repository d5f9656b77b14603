//! Storage in memory.

use std::{
    io,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{
            AtomicBool,
            Ordering::{Acquire, Release},
        },
    },
};

use super::{Access, Backend, BackendFile};

/// A [`Backend`] that keeps a log's files in memory. Clones share the files, so a closed log can be opened again on a
/// clone. The files are gone when the last clone is dropped.
///
/// ```
/// use proglog::{Log, Offset, Options, storage::MemoryBackend};
/// let files = MemoryBackend::new();
/// let log = Log::open_on(files.clone(), Options::new())?;
/// log.append("kept")?;
/// log.close()?;
/// let log = Log::open_on(files, Options::new())?;
/// assert_eq!(log.read(Offset(0))?.value(), b"kept");
/// # Ok::<(), proglog::Error>(())
/// ```
#[derive(Clone, Default)]
pub struct MemoryBackend {
    files: Arc<Mutex<Files>>,
    /// Has a weak reference for each file that is open for writing.
    writers: Arc<()>,
}

impl std::fmt::Debug for MemoryBackend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemoryBackend").finish_non_exhaustive()
    }
}

/// Files, sorted by name.
#[derive(Default)]
struct Files(Vec<(String, MemoryFile)>);

impl Files {
    fn get(&self, name: &str) -> Option<&MemoryFile> {
        self.place(name).ok().map(|at| &self.0[at].1)
    }

    /// Stores a file under `name`. This replaces and removes any file that has the name already.
    fn insert(&mut self, name: &str, file: MemoryFile) {
        match self.place(name) {
            Ok(at) => std::mem::replace(&mut self.0[at].1, file).removed(),
            Err(at) => self.0.insert(at, (name.to_owned(), file)),
        }
    }

    fn remove(&mut self, name: &str) -> io::Result<MemoryFile> {
        match self.place(name) {
            Ok(at) => Ok(self.0.remove(at).1),
            Err(_) => Err(io::ErrorKind::NotFound.into()),
        }
    }

    /// Returns the index of a name, or the index at which it would be inserted.
    fn place(&self, name: &str) -> Result<usize, usize> {
        self.0.binary_search_by(|(other, _)| (**other).cmp(name))
    }
}

impl MemoryBackend {
    /// Creates an empty directory.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Puts a file with these bytes into the directory. This replaces any file that has the name already.
    pub fn insert(&self, name: impl Into<String>, bytes: impl Into<Vec<u8>>) {
        self.files()
            .insert(&name.into(), MemoryFile::of(bytes.into()));
    }

    /// Returns the bytes of a file.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<Vec<u8>> {
        self.files().get(name).map(|file| file.bytes().clone())
    }

    fn files(&self) -> MutexGuard<'_, Files> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Backend for MemoryBackend {
    type File = MemoryFile;

    fn name(&self) -> String {
        "memory".to_owned()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let files = self.files();
        Ok(files.0.iter().map(|(name, _)| name.clone()).collect())
    }

    fn open(&self, name: &str, access: Access) -> io::Result<MemoryFile> {
        let mut files = self.files();
        let file = match files.get(name) {
            Some(file) => file.clone(),
            None if access == Access::Create => {
                let file = MemoryFile::default();
                files.insert(name, file.clone());
                file
            }
            None => return Err(io::ErrorKind::NotFound.into()),
        };
        Ok(MemoryFile {
            _writer: (access != Access::Read).then(|| Arc::downgrade(&self.writers)),
            ..file
        })
    }

    fn may_have_writer(&self) -> bool {
        Arc::weak_count(&self.writers) > 0
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files().remove(name)?.removed();
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut files = self.files();
        let file = files.remove(from)?;
        files.insert(to, file);
        Ok(())
    }

    /// Replaces the file by a shorter copy, so that readers of the old file can go on.
    fn cut(&self, name: &str, bytes: u64) -> io::Result<()> {
        let mut files = self.files();
        let file = files.get(name).ok_or(io::ErrorKind::NotFound)?;
        let mut kept = file.bytes().clone();
        kept.truncate(usize::try_from(bytes).unwrap_or(usize::MAX));
        files.insert(name, MemoryFile::of(kept));
        Ok(())
    }

    fn sync_directory(&self) -> io::Result<()> {
        Ok(())
    }
}

/// A file of a [`MemoryBackend`].
#[derive(Clone, Default)]
pub struct MemoryFile {
    bytes: Arc<Mutex<Vec<u8>>>,
    is_removed: Arc<AtomicBool>,
    _writer: Option<std::sync::Weak<()>>,
}

impl std::fmt::Debug for MemoryFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemoryFile").finish_non_exhaustive()
    }
}

impl MemoryFile {
    fn of(bytes: Vec<u8>) -> Self {
        Self {
            bytes: Arc::new(Mutex::new(bytes)),
            ..Self::default()
        }
    }

    fn removed(&self) {
        self.is_removed.store(true, Release);
    }

    fn bytes(&self) -> MutexGuard<'_, Vec<u8>> {
        self.bytes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl BackendFile for MemoryFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.bytes().len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let bytes = self.bytes();
        let rest = usize::try_from(position)
            .ok()
            .and_then(|at| bytes.get(at..))
            .unwrap_or_default();
        let read = rest.len().min(buffer.len());
        buffer[..read].copy_from_slice(&rest[..read]);
        Ok(read)
    }

    fn write_at(&self, new: &[u8], position: u64) -> io::Result<()> {
        let mut bytes = self.bytes();
        let start = usize::try_from(position).map_err(|_| io::ErrorKind::OutOfMemory)?;
        let end = start
            .checked_add(new.len())
            .ok_or(io::ErrorKind::OutOfMemory)?;
        if end > bytes.len() {
            grow(&mut bytes, end)?;
        }
        bytes[start..end].copy_from_slice(new);
        Ok(())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        let mut bytes = self.bytes();
        let length = usize::try_from(length).map_err(|_| io::ErrorKind::OutOfMemory)?;
        if length > bytes.len() {
            return grow(&mut bytes, length);
        }
        bytes.truncate(length);
        Ok(())
    }

    fn sync_and_compare(&self, _: std::ops::Range<u64>) -> io::Result<bool> {
        Ok(true)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn is_removed(&self) -> io::Result<bool> {
        Ok(self.is_removed.load(Acquire))
    }
}

/// Extends the file with zeros. Returns an error if memory runs out.
fn grow(bytes: &mut Vec<u8>, length: usize) -> io::Result<()> {
    let more = length - bytes.len();
    crate::memory::reserve(bytes, more)?;
    bytes.resize(length, 0);
    Ok(())
}
