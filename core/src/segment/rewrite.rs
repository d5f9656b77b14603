//! Rewrites a sealed segment without some of its records.

use std::{io, mem, ops::Range};

use bytes::Bytes;

use super::{
    SegmentFiles,
    files::{open_file, remove_file, replace_file, sync_directory},
    output::{Form, Output},
    recovery::leads,
};
use crate::{
    Error, Gap, GapCause, Offset, Result,
    error::{BoxedError, Damaged},
    file_names::{CUT_SUFFIX, index_name, rewritten_name, store_name},
    format::{Framed, LENGTH_BYTES, encode_entry, encode_gap, frame_bytes, parse_framed},
    memory,
    report::Damage,
    steps::{Step, pause},
    storage::{Access, Backend, BackendFile},
};

/// How many bytes are read or written at a time.
const CHUNK_BYTES: usize = 256 << 10;

/// Write-back of a new file is started in chunks of this size, so that it overlaps with the copying.
const BEGUN_BYTES: u64 = 1 << 20;

/// WASI cannot start write-back early, so there a new store is synced in chunks of this size. A single large sync would
/// block other calls for too long.
const SYNCED_BYTES: u64 = 8 << 20;

/// Returns why a rewrite removes the record at an offset, or `None` if it stays. It is a trait object because generics
/// would duplicate the rewrite code in the browser's module.
pub(crate) type RecordFilter<'a> = dyn FnMut(Offset) -> Option<GapCause> + 'a;

/// The new files of a rewritten segment. They are durable, and have temporary names until they replace the old files.
#[derive(Debug)]
pub(crate) struct Rewritten {
    base: Offset,
    /// The temporary names of the store and the index.
    names: (String, String),
    is_compressed: bool,
    pub(crate) removed: Removed,
}

/// Counts what a rewrite removed from a segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Removed {
    pub(crate) records: u64,
    /// Size of the removed frames and damaged parts, in bytes.
    pub(crate) record_bytes: u64,
    /// Length of the store before the rewrite, in bytes.
    pub(crate) store_bytes_before: u64,
    /// Length of the store after the rewrite, in bytes.
    pub(crate) store_bytes: u64,
    /// Whether the old store had another hard link when it was replaced.
    pub(crate) was_shared: bool,
}

/// The offsets that a rewritten segment covers. It may gain or lose only those of gaps.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Extent {
    /// The gap that replaces the first frame, which it extends to lower offsets.
    pub(crate) head: Option<Gap>,
    pub(crate) base: Offset,
    /// The offset from which a final gap is left out.
    pub(crate) end: Offset,
}

impl Extent {
    /// Returns the extent that leaves a segment as it is.
    pub(crate) fn of<F: BackendFile>(segment: &SegmentFiles<F>) -> Self {
        Self {
            head: None,
            base: segment.base(),
            end: Offset(u64::MAX),
        }
    }
}

impl Rewritten {
    pub(super) fn new(base: Offset, is_compressed: bool) -> Self {
        Self {
            base,
            names: copies(base),
            is_compressed,
            removed: Removed::default(),
        }
    }

    /// Returns plain files with other temporary names, because a truncation does not wait for a rewrite.
    pub(super) fn for_cut(base: Offset) -> Self {
        let names = (store_name(base) + CUT_SUFFIX, index_name(base) + CUT_SUFFIX);
        let plain = Self::new(base, false);
        Self { names, ..plain }
    }

    pub(super) fn names(&self) -> &(String, String) {
        &self.names
    }

    /// Writes the new files and leaves the old ones unchanged. All frames that stay are checked and copied byte for
    /// byte. A compressed segment stays compressed.
    ///
    /// `damage` lists the damaged parts that a scan found. They are left out, and a gap replaces their offsets. Any
    /// other damage is an error.
    ///
    /// The caller must sync the directory before it replaces the index. After a crash, recovery needs to see the
    /// temporary store to know that the index may have been replaced.
    pub(crate) async fn write<B: Backend>(
        backend: &B,
        segment: &SegmentFiles<B::File>,
        damage: &[Damage],
        goes: &mut RecordFilter<'_>,
    ) -> Result<Self, BoxedError> {
        Self::write_as(backend, segment, Extent::of(segment), damage, goes).await
    }

    /// Like [`Rewritten::write`], for a segment that gets another extent.
    pub(crate) async fn write_as<B: Backend>(
        backend: &B,
        segment: &SegmentFiles<B::File>,
        Extent { head, base, end }: Extent,
        damage: &[Damage],
        goes: &mut RecordFilter<'_>,
    ) -> Result<Self, BoxedError> {
        let form = Form {
            is_compressed: segment.compressed().is_some(),
            has_holes: true,
        };
        let mut files = Self::new(base, form.is_compressed);
        let written = async {
            let mut copy = Copy {
                source: Source::at(segment, 0),
                out: Output::create(backend, &files.names, form)?,
                base,
                end,
                next: segment.base(),
                gap: head,
                removed: Removed::default(),
            };
            copy.copy(damage, goes).await?;
            copy.out.finish().map(|()| copy.removed)
        };
        files.removed = written.await.inspect_err(|_| files.discard(backend))?;
        Ok(files)
    }

    /// Replaces the segment's files by the new ones, durably. At any moment, even after a crash, the store's name refers
    /// to a complete store. After an error, either may be replaced, unless [`BoxedError::is_unchanged`] says otherwise.
    ///
    /// A plain index comes first, for two purposes. A reader that opens the index, then the store, and finds the index
    /// not yet replaced, cannot have the old index with the new store. And a crash between the two renames leaves the
    /// new store under its temporary name, which tells the next open to rebuild the index.
    ///
    /// A compressed store comes first, because it needs no index.
    pub(crate) fn install<B: Backend>(&mut self, backend: &B) -> Result<(), BoxedError> {
        let (store, index) = (store_name(self.base), index_name(self.base));
        let mut renames = [(&self.names.1, &index), (&self.names.0, &store)];
        if self.is_compressed {
            renames.reverse();
        }
        for (is_first, (from, to)) in [true, false].into_iter().zip(renames) {
            if *to == store {
                // Ask as late as possible, because a snapshot can link the store at any time.
                let is_shared = backend.open(to, Access::Read).and_then(|it| it.is_shared());
                self.removed.was_shared = is_shared.unwrap_or(true);
            }
            match replace_file(backend, from, to) {
                Err(e) if !is_first => return Err(Error::from(e).into()),
                replaced => replaced?,
            }
            sync_directory(backend)?;
        }
        Ok(())
    }

    /// The first of three steps that [install](Rewritten::install) plain files with a higher base. An index without a
    /// store is ignored.
    pub(crate) fn install_index<B: Backend>(&self, backend: &B) -> Result<(), BoxedError> {
        let index = index_name(self.base);
        super::files::make_way_for_index(backend, &index)?;
        replace_file(backend, &self.names.1, &index)?;
        sync_directory(backend)
    }

    /// The second step gives the old store the new base, in one rename. It is valid there too, because that base is an
    /// offset of its first frame. The files are then as in the middle of any other rewrite.
    pub(crate) fn move_store<B: Backend>(
        &self,
        backend: &B,
        old: Offset,
    ) -> Result<(), BoxedError> {
        replace_file(backend, &store_name(old), &store_name(self.base))
    }

    /// The third step replaces the store, and removes the old index.
    pub(crate) fn finish_move<B: Backend>(
        &self,
        backend: &B,
        old: Offset,
    ) -> Result<(), BoxedError> {
        sync_directory(backend)?;
        replace_file(backend, &self.names.0, &store_name(self.base))?;
        super::remove_index(backend, old)
    }

    /// Removes the new files. Ignores errors: the next open removes leftover files.
    pub(crate) fn discard<B: Backend>(&self, backend: &B) {
        let (store, index) = &self.names;
        let _ = remove_file(backend, store).and_then(|()| remove_file(backend, index));
    }
}

/// Returns the temporary names of the new store and the new index.
fn copies(base: Offset) -> (String, String) {
    (
        rewritten_name(&store_name(base)),
        rewritten_name(&index_name(base)),
    )
}

/// Durably copies ascending `ranges` of a segment's store to the same positions of the file `name`, and reads the store
/// with `read`. Even after a crash, the copy is either complete or missing. An error that concerns only the temporary
/// copy is marked as unchanged.
pub(super) fn copy_store<B: Backend>(
    backend: &B,
    base: Offset,
    name: &str,
    ranges: &[Range<u64>],
    read: impl Fn(&B::File, &mut [u8], u64) -> io::Result<usize>,
) -> Result<(), BoxedError> {
    let store = store_name(base);
    let file = open_file(backend, &store, Access::Read)?;
    let length = file
        .len()
        .map_err(|e| Error::io("inspect", &store, e).unchanged())?;
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    let mut chunk = memory::zeroed(CHUNK_BYTES.min(length))?;
    write_copy(backend, base, name, &mut |out| {
        for range in ranges {
            out.skip_to(range.start.max(out.end()))?;
            while out.end() < range.end {
                let room = usize::try_from(range.end - out.end()).unwrap_or(usize::MAX);
                let bytes = room.min(chunk.len());
                let read = read(&file, &mut chunk[..bytes], out.end());
                match read.map_err(|e| Error::io("read", &store, e))? {
                    0 => break,
                    read => out.put(&chunk[..read])?,
                }
            }
        }
        Ok(())
    })
}

/// Fills a new file.
type Fill<'a, G> = &'a mut dyn FnMut(&mut SequentialWriter<G>) -> Result<(), BoxedError>;

/// Like [`copy_store`], with a function that writes the copy.
pub(super) fn write_copy<B: Backend>(
    backend: &B,
    base: Offset,
    name: &str,
    fill: Fill<'_, B::File>,
) -> Result<(), BoxedError> {
    // If a crash leaves this file behind, it is removed when the log is opened.
    let copy = rewritten_name(&store_name(base));
    let mut out = SequentialWriter::new(backend, &copy).map_err(BoxedError::unchanged)?;
    if let Err(e) = fill(&mut out).and_then(|()| out.finish()) {
        // A partial copy could keep the disk full.
        let _ = remove_file(backend, &copy);
        return Err(e.unchanged());
    }
    replace_file(backend, &copy, name)?;
    sync_directory(backend)
}

/// Creates a sealed segment that has only a gap, durably. The last offset of the gap becomes the segment's base. Even
/// after a crash, the segment is either complete or missing.
pub(crate) fn create_gap_segment<B: Backend>(backend: &B, gap: Gap) -> Result<(), BoxedError> {
    let base = gap.last;
    let (made, _) = copies(base);
    super::files::make_way_for_index(backend, &index_name(base))?;
    // Write the index first, because an index without a store is ignored.
    let mut index = SequentialWriter::new(backend, &index_name(base))?;
    index.put(&encode_entry(0, 0))?;
    index.finish()?;
    let mut store = SequentialWriter::new(backend, &made)?;
    store.put(&encode_gap(gap))?;
    store.finish()?;
    sync_directory(backend)?;
    replace_file(backend, &made, &store_name(base))?;
    sync_directory(backend)
}

/// Adds advice to the error if the file `name` could not be created because something else, such as a link or a
/// directory, has this name.
fn in_the_way<B: Backend>(e: BoxedError, backend: &B, name: &str) -> BoxedError {
    match backend.open(name, Access::Read) {
        Err(found) if found.kind() == io::ErrorKind::InvalidInput => {
            let path = format!("{}/{name}", backend.name());
            let what = format!("{found}; remove or rename it");
            Error::io("create", path, io::Error::new(found.kind(), what))
        }
        _ => e,
    }
}

/// State of a segment while it is being copied.
struct Copy<'a, F, G: BackendFile> {
    source: Source<'a, F>,
    out: Output<G>,
    /// The base and the end of the new segment: see [`Extent`].
    base: Offset,
    end: Offset,
    /// The first offset that is not copied yet.
    next: Offset,
    /// A pending gap that ends at `next`. It is held back so that adjacent gaps can be merged.
    gap: Option<Gap>,
    removed: Removed,
}

impl<F: BackendFile, G: BackendFile> Copy<'_, F, G> {
    async fn copy(
        &mut self,
        damage: &[Damage],
        goes: &mut RecordFilter<'_>,
    ) -> Result<(), BoxedError> {
        let end = self.source.segment.store_bytes();
        self.removed.store_bytes_before = end;
        let mut damage = damage.iter().peekable();
        let (mut step, mut counted, mut synced) = (Step::default(), 0, 0);
        while self.source.position < end {
            let position = self.source.position;
            if step.is_full_after(position - mem::replace(&mut counted, position)) {
                if cfg!(target_os = "wasi") && self.out.plain_bytes() - synced >= SYNCED_BYTES {
                    self.out.sync_store()?;
                    synced = self.out.plain_bytes();
                }
                pause().await;
            }
            if let Some(stretch) = damage.next_if(|stretch| stretch.position == position) {
                self.give_up(stretch)?;
                continue;
            }
            let damaged_from = damage.peek().map(|stretch| stretch.position);
            match self.source.frame(damaged_from)? {
                Ok((Framed::Gap(gap), bytes)) if self.is_next(&gap, position) => {
                    self.add_gap(gap)?;
                    self.source.position += bytes;
                }
                Ok((Framed::Record(layout), bytes)) if layout.offset == self.next => {
                    if let Some(cause) = goes(self.next) {
                        self.add_gap(Gap::new(self.next, self.next.next(), cause))?;
                        self.removed.records += 1;
                        self.removed.record_bytes += bytes;
                    } else {
                        self.write_gap()?;
                        self.next = self.next.next();
                        let frame = self.source.bytes_of_frame(bytes)?;
                        self.out.put(&frame, self.next.since(self.base))?;
                    }
                    self.source.position += bytes;
                }
                found => {
                    let reason = found.err().unwrap_or(Damaged::Misplaced);
                    return Err(self.damaged(reason));
                }
            }
        }
        // Missing records have no bytes, so their damage is listed at the end of the store.
        while let Some(stretch) = damage.next_if(|stretch| stretch.position == end) {
            self.give_up(stretch)?;
        }
        if let Some(gap) = self.gap.take()
            && gap.first.max(self.base) < self.end
        {
            self.gap = Some(Gap::new(gap.first, gap.next().min(self.end), gap.cause));
        }
        self.write_gap()?;
        if self.next < self.source.segment.next_offset() {
            return Err(self.damaged(Damaged::Missing));
        }
        self.removed.store_bytes = self.out.plain_bytes();
        Ok(())
    }

    /// Returns whether the gap frame at `position` is in the right place: the gap begins at the next offset, or is the
    /// first frame and starts before the segment's base.
    fn is_next(&self, gap: &Gap, position: u64) -> bool {
        let leads = position == 0 && leads(gap, self.source.segment.base());
        (gap.first == self.next || leads) && gap.next() <= self.source.segment.next_offset()
    }

    /// Leaves out a damaged part and adds a gap for its offsets.
    fn give_up(&mut self, stretch: &Damage) -> Result<(), BoxedError> {
        if !stretch.bytes_only && stretch.last >= self.next {
            self.add_gap(Gap::new(self.next, stretch.last.next(), GapCause::Lost))?;
        }
        self.removed.record_bytes += stretch.bytes;
        self.source.position += stretch.bytes;
        Ok(())
    }

    fn damaged(&self, reason: Damaged) -> BoxedError {
        let position = self.source.position;
        self.source.segment.corrupt(self.next, position, reason)
    }

    /// Adds a gap that begins at the next offset. Merges it with the gap before it if both have the same cause.
    fn add_gap(&mut self, gap: Gap) -> Result<(), BoxedError> {
        self.next = gap.next();
        match &mut self.gap {
            Some(before) if before.cause == gap.cause => before.last = gap.last,
            _ => {
                self.write_gap()?;
                self.gap = Some(gap);
            }
        }
        Ok(())
    }

    fn write_gap(&mut self) -> Result<(), BoxedError> {
        if let Some(gap) = self.gap.take() {
            (self.out).put(&encode_gap(gap), gap.next().since(self.base))?;
        }
        Ok(())
    }
}

/// Reads the store that is being copied, one part at a time.
pub(super) struct Source<'a, F> {
    segment: &'a SegmentFiles<F>,
    pub(super) position: u64,
    start: u64,
    bytes: Bytes,
}

impl<'a, F: BackendFile> Source<'a, F> {
    pub(super) fn at(segment: &'a SegmentFiles<F>, position: u64) -> Self {
        Self {
            segment,
            position,
            start: position,
            bytes: Bytes::new(),
        }
    }

    /// Reads and checks the frame at the current position. `damaged_from` is the position of the next known damage.
    pub(super) fn frame(
        &mut self,
        damaged_from: Option<u64>,
    ) -> Result<Result<(Framed, u64), Damaged>, BoxedError> {
        let room = self.segment.store_bytes() - self.position;
        let length = self.get(LENGTH_BYTES)?;
        let Some(bytes) = frame_bytes(&length, room) else {
            return Ok(Err(Damaged::Length));
        };
        let frame = self.get(bytes)?;
        let framed = parse_framed(&frame).map(|framed| (framed, bytes as u64));
        let Ok((framed, whole)) = framed else {
            return Ok(framed);
        };
        let range = self.position..self.position + whole;
        if !framed.is_checked() && self.segment.store.has_unreadable(range) {
            return Ok(Err(Damaged::Unreadable));
        }
        if !framed.is_checked()
            && whole < room
            && damaged_from != Some(self.position + whole)
            && self.first_at(self.position + whole)? != Some(framed.next())
        {
            // A frame without a checksum counts only if the next frame has the next offset.
            return Ok(Err(Damaged::Length));
        }
        Ok(Ok((framed, whole)))
    }

    /// Returns the first offset of the frame at `position`, or `None` if there is no valid frame.
    fn first_at(&self, position: u64) -> Result<Option<Offset>, BoxedError> {
        let mut after = Self::at(self.segment, position);
        let room = self.segment.store_bytes() - position;
        let length = after.get(LENGTH_BYTES)?;
        let Some(bytes) = frame_bytes(&length, room) else {
            return Ok(None);
        };
        let framed = parse_framed(&after.get(bytes)?);
        Ok(framed.ok().map(|framed| framed.first()))
    }

    pub(super) fn bytes_of_frame(&mut self, bytes: u64) -> Result<Bytes, BoxedError> {
        self.get(usize::try_from(bytes).unwrap_or(usize::MAX))
    }

    /// Returns `bytes` bytes from the current position on, or fewer at the end of the store.
    fn get(&mut self, bytes: usize) -> Result<Bytes, BoxedError> {
        let room = self.segment.store_bytes().saturating_sub(self.position);
        let bytes = bytes.min(usize::try_from(room).unwrap_or(usize::MAX));
        let at = usize::try_from(self.position - self.start).unwrap_or(usize::MAX);
        if at.saturating_add(bytes) <= self.bytes.len() {
            return Ok(self.bytes.slice(at..at + bytes));
        }
        self.bytes = Bytes::new();
        self.bytes = self
            .segment
            .bytes_from(self.position, bytes.max(CHUNK_BYTES))?;
        self.start = self.position;
        if self.bytes.len() < bytes {
            let end = io::ErrorKind::UnexpectedEof.into();
            return Err(Error::io("read", self.segment.store_file(), end));
        }
        Ok(self.bytes.slice(..bytes))
    }
}

/// Writes a new file from its beginning to its end.
pub(super) struct SequentialWriter<G> {
    file: G,
    name: String,
    waiting: Vec<u8>,
    written: u64,
}

impl<G: BackendFile> SequentialWriter<G> {
    pub(super) fn new<B: Backend<File = G>>(backend: &B, name: &str) -> Result<Self, BoxedError> {
        // Remove a leftover file of this name instead of overwriting it: it may belong to another user.
        remove_file(backend, name).map_err(|e| in_the_way(e, backend, name))?;
        Ok(Self {
            file: open_file(backend, name, Access::Create)?,
            name: name.to_owned(),
            waiting: Vec::new(),
            written: 0,
        })
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn end(&self) -> u64 {
        self.written + self.waiting.len() as u64
    }

    pub(super) fn put(&mut self, bytes: &[u8]) -> Result<(), BoxedError> {
        if self.waiting.len() + bytes.len() > CHUNK_BYTES {
            self.flush()?;
        }
        if bytes.len() > CHUNK_BYTES {
            return self.write(bytes);
        }
        memory::reserve(&mut self.waiting, bytes.len())?;
        self.waiting.extend_from_slice(bytes);
        Ok(())
    }

    /// Seeks forward to `position`, leaving a hole that reads as zeros.
    pub(super) fn skip_to(&mut self, position: u64) -> Result<(), BoxedError> {
        self.flush()?;
        self.written = position;
        Ok(())
    }

    pub(super) fn flush(&mut self) -> Result<(), BoxedError> {
        let mut waiting = mem::take(&mut self.waiting);
        self.write(&waiting)?;
        waiting.clear();
        self.waiting = waiting;
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), BoxedError> {
        if !bytes.is_empty() {
            let written = self.file.write_at(bytes, self.written);
            written.map_err(|e| Error::io("write", &self.name, e))?;
            let part_of = |position| position / BEGUN_BYTES * BEGUN_BYTES;
            let begun = part_of(self.written);
            self.written += bytes.len() as u64;
            if part_of(self.written) > begun {
                self.file.begin_sync(begun..part_of(self.written));
            }
        }
        Ok(())
    }

    /// Ends the file here, for one that is read from its end. In a browser, it could otherwise have more zeros after a kill.
    pub(super) fn fix_length(&mut self) -> Result<(), BoxedError> {
        self.flush()?;
        let fixed = self.file.set_len(self.written);
        fixed.map_err(|e| Error::io("write", &self.name, e))
    }

    /// Returns once the whole file is on stable storage.
    pub(super) fn finish(&mut self) -> Result<(), BoxedError> {
        self.flush()?;
        let synced = self.file.sync();
        synced.map_err(|e| Error::io("sync", &self.name, e))
    }
}
