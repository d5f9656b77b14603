//! The shorter copy of a store that a cut makes before it changes anything.

use super::{
    files::{remove_file, replace_file, sync_directory},
    rewrite::SequentialWriter,
};
use crate::{
    Error, Offset,
    error::BoxedError,
    file_names::{CUT_SUFFIX, index_name, store_name},
    storage::{Access, Backend},
};

const ZEROS: [u8; 4096] = [0; 4096];

/// A durable copy of the first bytes of a store, and a file of zeros that holds the space for the rest of the cut.
/// Dropping it removes both.
pub(crate) struct CutCopy<'a, B: Backend> {
    backend: &'a B,
    base: Offset,
    store_bytes: u64,
}

impl<'a, B: Backend> CutCopy<'a, B> {
    /// Returns `None` if the backend cuts files in place.
    pub(crate) fn make(
        backend: &'a B,
        base: Offset,
        store_bytes: u64,
        spare_bytes: u64,
    ) -> Result<Option<Self>, BoxedError> {
        let store = store_name(base);
        let copied = backend.copy_for_cut(&store, store_bytes);
        if !copied.map_err(|e| Error::io("copy", format!("{}/{store}", backend.name()), e))? {
            return Ok(None);
        }
        let copy = Self {
            backend,
            base,
            store_bytes,
        };
        write_spare(backend, base, spare_bytes)?;
        Ok(Some(copy))
    }

    pub(crate) fn free_spare(&self) -> Result<(), BoxedError> {
        remove_file(self.backend, &spare_name(self.base))
    }

    /// Returns whether this copy is what a cut of the segment `base` to `store_bytes` bytes leaves.
    pub(super) fn fits(&self, base: Offset, store_bytes: u64) -> bool {
        (self.base, self.store_bytes) == (base, store_bytes)
            // Recovering the segment may have used the same temporary name.
            && self.backend.open(&self.copy_name(), Access::Read).is_ok()
    }

    /// Replaces the store by the copy, durably.
    pub(super) fn put_in_place(&self) -> Result<(), BoxedError> {
        replace_file(self.backend, &self.copy_name(), &store_name(self.base))?;
        sync_directory(self.backend)
    }

    fn copy_name(&self) -> String {
        store_name(self.base) + CUT_SUFFIX
    }
}

impl<B: Backend> Drop for CutCopy<'_, B> {
    fn drop(&mut self) {
        // Ignore errors: the next open removes leftover files.
        let _ = remove_file(self.backend, &self.copy_name()).and(self.free_spare());
    }
}

/// Fails if the disk has no space for a temporary file of `bytes` bytes, and then for an empty one. Ignores all
/// other failures.
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
pub(crate) fn probe_space<B: Backend>(
    backend: &B,
    base: Offset,
    bytes: u64,
) -> std::io::Result<()> {
    let empty = store_name(base) + CUT_SUFFIX;
    let written = write_spare(backend, base, bytes)
        .and_then(|()| SequentialWriter::new(backend, &empty).map(drop));
    // Ignore errors: the next open removes leftover files.
    let _ = remove_file(backend, &spare_name(base)).and(remove_file(backend, &empty));
    match written.err().filter(|e| e.is_disk_full()).map(Error::from) {
        Some(Error::Io { source, .. }) => Err(source),
        _ => Ok(()),
    }
}

fn write_spare<B: Backend>(backend: &B, base: Offset, bytes: u64) -> Result<(), BoxedError> {
    let mut spare = SequentialWriter::new(backend, &spare_name(base))?;
    for _ in 0..bytes.div_ceil(ZEROS.len() as u64) {
        spare.put(&ZEROS)?;
    }
    spare.flush()
}

fn spare_name(base: Offset) -> String {
    index_name(base) + CUT_SUFFIX
}
