//! The calls with which proglog's own programs compress a log. Users set [`Options::compress`](crate::Options::compress()).

use crate::{Log, Result, storage::Backend};
#[cfg(not(target_family = "wasm"))]
use crate::{Offset, file_names::FORMAT_FILE, segment::remove_file};

#[doc(hidden)]
impl<B: Backend> Log<B> {
    /// Compresses about 64 KiB of a sealed segment. Returns `false` if there is nothing to do now.
    pub fn compress_briefly(&self) -> Result<bool> {
        self.shared.status.check_owner()?;
        self.shared.status.check_writable()?;
        Ok(self.shared.rewriter.compress_step()?)
    }

    /// Compresses the sealed segment at `base`, and returns whether it has changed. An error of the kind
    /// [`TooManyLinks`](std::io::ErrorKind::TooManyLinks) means that its store has a second hard link.
    #[cfg(not(target_family = "wasm"))]
    pub fn compress_segment(&self, base: Offset) -> Result<bool> {
        self.shared.status.check_owner()?;
        self.shared.status.check_writable()?;
        let list = self.shared.segments.list_owned();
        match list.entry_of(base).filter(|it| it.next.is_some()) {
            Some(entry) => Ok(self.shared.rewriter.compress(entry)?),
            None => Ok(false),
        }
    }

    /// Makes all segments plain, and then lets older programs open the log again. Returns how many were compressed.
    /// `progress` gets the number of finished segments, and of all.
    #[cfg(not(target_family = "wasm"))]
    pub fn decompress(&self, progress: &dyn Fn(u64, u64)) -> Result<u64> {
        let shared = &self.shared;
        shared.status.check_owner()?;
        shared.status.check_writable()?;
        let (_rewriting, mut compressor) = (shared.rewriter.lock(), shared.rewriter.compressor());
        compressor.cancel();
        let removing = shared.truncator.lock();
        let (list, mut count) = (shared.segments.list_owned(), 0);
        for (done, entry) in (0..).zip(list.entries()) {
            progress(done, list.entries().len() as u64);
            count +=
                u64::from((shared.truncator).decompress(&removing, entry, Offset(u64::MAX))?);
        }
        let unmark = |backend: &B| remove_file(backend, FORMAT_FILE);
        shared.directory.write(unmark)?;
        shared.directory.sync()?;
        Ok(count)
    }
}
