//! Appends frames to a closed log without opening it, so that many logs can share their syncs.

use super::{
    Place, Segment,
    examine::{Ending, ending, takes_appends},
};
use crate::{
    Offset, Options, Result,
    file_names::{index_name, replacement_target, store_base, store_name},
    format::{ENTRY_BYTES, encode_entry, frame_bytes},
    storage::{Backend, list_log},
};

/// The place in a closed log's files where the next record goes.
///
/// Opening a log, appending and closing it takes several syncs. A program that appends to thousands of logs can
/// instead write the bytes of an [`Extension`] itself, and sync all files at once. No other writer may have the log
/// open meanwhile.
///
/// ```
/// use proglog::{AppendOptions, Log, Offset, Options, embed::{LogEnd, Sequencer}};
/// use proglog::storage::{Access, Backend, BackendFile, MemoryBackend};
///
/// let (files, options) = (MemoryBackend::new(), Options::new());
/// Log::open_on(files.clone(), options.clone())?.close()?;
///
/// let (end, _) = LogEnd::find(&files, 0)?.unwrap();
/// let sequencer = Sequencer::new(options.clone());
/// let (_, frames) = sequencer.encode(&["paid".into()], AppendOptions::new(), end.next_offset(), 0)?;
/// let extension = end.extension(frames.as_bytes(), &options).unwrap();
/// let store = files.open(&end.store_name(), Access::Write)?;
/// store.write_at(frames.as_bytes(), end.store_bytes())?;
/// store.sync()?;
/// files.open(&end.index_name(), Access::Write)?.write_at(&extension.entries, end.index_bytes())?;
///
/// assert_eq!(Log::open_on(files, options)?.read(Offset(0))?.value(), b"paid");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogEnd {
    base: Offset,
    next: Offset,
    store_bytes: u64,
}

/// The result of appending frames at a [`LogEnd`].
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Extension {
    /// The bytes to append to the index. Write them only after the frames were synced, because an entry asserts that
    /// its record is durable.
    pub entries: Vec<u8>,
    /// The log's new end, after the appended frames.
    pub end: LogEnd,
}

impl std::fmt::Debug for Extension {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Extension")
            .field("end", &self.end)
            .finish_non_exhaustive()
    }
}

impl LogEnd {
    /// Returns the end of the last indexed record, and any unconfirmed bytes that follow it in the store. Changes
    /// nothing. For a new log, whose two files are empty, the end is `LogEnd::default()`.
    ///
    /// Returns `None` if more than `unconfirmed_bytes_max` bytes follow, or if the log needs recovery or a new segment
    /// before its next append. In that case, open the log for writing instead.
    ///
    /// # Errors
    ///
    /// [`Error::Io`](crate::Error::Io), also if the log has a newer format.
    pub fn find<B: Backend>(
        backend: &B,
        unconfirmed_bytes_max: usize,
    ) -> Result<Option<(Self, Vec<u8>)>> {
        let names = list_log(backend)?;
        let bases = || names.iter().filter_map(|name| store_base(name));
        let needs_recovery = names.iter().any(|name| replacement_target(name).is_some());
        let Some(base) = bases().max().filter(|_| !needs_recovery) else {
            return Ok(None);
        };
        let opened = Segment::open_files(backend, base, Place::Last, false, &Options::new())?;
        let (store, Some(index)) = opened else {
            return Ok(None);
        };
        if index.file_bytes()? != Some(index.entries() * ENTRY_BYTES)
            || store.compressed().is_some()
            || store.is_shared()?
            || index.is_shared()?
        {
            return Ok(None);
        }
        let Some(Ending {
            next,
            last,
            position,
        }) = ending(&store, &index, base)?
        else {
            return Ok(None);
        };
        let can_append = match last {
            Some(last) => takes_appends(&store, &index, base, last)?,
            // Accept an empty segment only if it is the only one, because an earlier segment may be unsealed.
            None => bases().count() == 1,
        };
        let unconfirmed = usize::try_from(store.len() - position).ok();
        let Some(bytes) = unconfirmed.filter(|&it| can_append && it <= unconfirmed_bytes_max)
        else {
            return Ok(None);
        };
        let end = Self {
            base,
            next,
            store_bytes: position,
        };
        Ok(Some((end, store.read_exact(position, bytes)?.to_vec())))
    }

    /// Returns the offset of the next record.
    #[must_use]
    pub fn next_offset(&self) -> Offset {
        self.next
    }

    /// Returns the name of the last store.
    #[must_use]
    pub fn store_name(&self) -> String {
        store_name(self.base)
    }

    /// Returns the position of the next frame in the last store.
    #[must_use]
    pub fn store_bytes(&self) -> u64 {
        self.store_bytes
    }

    /// Returns the name of the last index.
    #[must_use]
    pub fn index_name(&self) -> String {
        index_name(self.base)
    }

    /// Returns the position of the next entry in the last index.
    #[must_use]
    pub fn index_bytes(&self) -> u64 {
        self.next.since(self.base) * ENTRY_BYTES
    }

    /// Returns the result of appending `frames`, which a [`Sequencer`](crate::embed::Sequencer) has encoded for the offsets
    /// from [`LogEnd::next_offset`] on. Only their lengths are read. Returns `None` if the last segment has no room
    /// for them, or if the last frame is incomplete.
    #[must_use]
    pub fn extension(&self, mut frames: &[u8], options: &Options) -> Option<Extension> {
        let (mut entries, mut end) = (Vec::new(), *self);
        while !frames.is_empty() {
            let bytes = frame_bytes(frames, frames.len() as u64)?;
            let number = u32::try_from(end.next.since(end.base)).ok()?;
            entries.extend(encode_entry(number, end.store_bytes));
            end.next = end.next.next();
            end.store_bytes += bytes as u64;
            frames = &frames[bytes..];
        }
        let fits = end.store_bytes <= options.segment_bytes_max
            && end.next.since(end.base) <= options.index_entries_max();
        (fits || entries.is_empty()).then_some(Extension { entries, end })
    }
}
