//! Extends the index of a sealed segment that has lost its last records, so that recovery still sees it as sealed.

use super::{
    Place, Segment,
    examine::examine,
    files::{replace_file, sync_directory},
    recovery::Scanned,
    rewrite::SequentialWriter,
};
use crate::{
    Error, Offset, Options,
    error::BoxedError,
    file_names::{index_name, rewritten_name},
    format::{ENTRY_BYTES, encode_entry},
    storage::Backend,
};

impl<B: Backend> Segment<B> {
    /// Rebuilds the index of a sealed segment, durably. The new index has an entry for every offset up to the next
    /// segment's base, or up to the gap that the next segment begins with. This includes records that are missing at
    /// the end of the store.
    ///
    /// Recovery takes an index of full length as proof of sealing, even if the next segment's index is empty.
    pub(crate) fn extend_index_to(
        backend: &B,
        base: Offset,
        next: Offset,
        options: &Options,
    ) -> Result<(), BoxedError> {
        let name = index_name(base);
        let made = rewritten_name(&name);
        let mut out = SequentialWriter::new(backend, &made)?;
        Self::full_index(backend, base, next, options, &mut |it| out.put(it))?;
        out.finish()?;
        replace_file(backend, &made, &name)?;
        sync_directory(backend)
    }

    /// Passes the bytes of the index that [`Segment::extend_index_to`] writes to `put`.
    pub(crate) fn full_index(
        backend: &B,
        base: Offset,
        next: Offset,
        options: &Options,
        put: &mut dyn FnMut(&[u8]) -> Result<(), BoxedError>,
    ) -> Result<(), BoxedError> {
        let place = Place::Sealed { next };
        let gap_from = Self::gap_before(backend, next)?;
        let (store, index) = Self::open_files(backend, base, place, false, options)?;
        let start = Scanned::at_start(base);
        let (scanned, _) = examine(
            &store,
            index.as_ref(),
            base,
            place,
            gap_from,
            start,
            options,
        )?;
        put(&scanned.entries)?;
        let there = scanned.entries.len() as u64 / ENTRY_BYTES;
        for n in there..gap_from.unwrap_or(next).since(base) {
            let Ok(relative) = u32::try_from(n) else {
                return Err(Error::IndexFull { entries: n }.into());
            };
            put(&encode_entry(relative, scanned.end))?;
        }
        Ok(())
    }
}
