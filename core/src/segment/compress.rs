//! Compresses a sealed segment, and makes it plain again. Both keep every frame as it is.

use std::io;

use bytes::Bytes;

use super::{
    Rewritten, SegmentFiles,
    files::{open_file, replace_contents},
    output::{Form, Output},
    rewrite::Source,
};
use crate::{
    Damaged, Error, Offset,
    error::BoxedError,
    file_names::{COMPRESSED_FORMAT, FORMAT_FILE, index_name},
    format::{
        block::PLAIN_BYTES_MAX,
        table::{ENTRIES_MAX, INDEX_MAGIC},
    },
    report::IndexState,
    storage::{Access, Backend, BackendFile, compressed::Compressed},
};

/// The compression of one segment, which goes on in steps. It borrows nothing, and needs no lock between them.
pub(crate) struct Compression<G> {
    files: Rewritten,
    out: Output<G>,
    /// The first offset that is not copied yet.
    next: Offset,
    /// The rest of a frame that is larger than a block.
    unfinished: Bytes,
}

impl<G: BackendFile> Compression<G> {
    /// Returns whether a segment can be compressed, or is compressed and needs new files because its table is damaged.
    pub(crate) fn is_wanted(segment: &SegmentFiles<G>) -> bool {
        let is_done =
            (segment.compressed()).is_some_and(|it| it.index_state() != IndexState::Needed);
        !is_done && (1..=ENTRIES_MAX).contains(&segment.next_offset().since(segment.base()))
    }

    /// Creates the new files under temporary names.
    pub(crate) fn begin<B: Backend<File = G>>(
        backend: &B,
        segment: &SegmentFiles<G>,
    ) -> Result<Self, BoxedError> {
        let form = Form {
            is_compressed: true,
            has_holes: segment.has_holes()?,
        };
        let files = Rewritten::new(segment.base(), form.is_compressed);
        let out = Output::create(backend, files.names(), form);
        let out = out.inspect_err(|_| files.discard(backend))?;
        Ok(Self {
            files,
            out,
            next: segment.base(),
            unfinished: Bytes::new(),
        })
    }

    /// Returns how many bytes of the plain store are done, and how many the new store has.
    pub(crate) fn bytes_so_far(&self) -> (u64, u64) {
        (self.out.plain_bytes(), self.out.store_bytes())
    }

    /// Compresses about one block. Returns `true` once the new files are complete and durable. Any damage is an error.
    pub(crate) fn step(&mut self, segment: &SegmentFiles<G>) -> Result<bool, BoxedError> {
        let mut source = Source::at(segment, self.out.plain_bytes());
        let (base, end) = (segment.base(), segment.store_bytes());
        let step_end = end.min(source.position + PLAIN_BYTES_MAX as u64);
        while self.unfinished.is_empty() && source.position < step_end {
            let (position, next) = (source.position, self.next);
            let cause = |found| segment.store.cause_of_damage(position..end, found);
            let damaged = |found| segment.corrupt(next, position, cause(found));
            let (framed, bytes) = source.frame(None)?.map_err(damaged)?;
            // A first gap may begin before the base.
            let follows = framed.first().max(base) == next && framed.next() > next;
            if !follows || framed.next() > segment.next_offset() {
                return Err(damaged(Damaged::Misplaced));
            }
            self.next = framed.next();
            match source.bytes_of_frame(bytes)? {
                frame if frame.len() > PLAIN_BYTES_MAX => self.unfinished = frame,
                frame => self.out.put(&frame, self.next.since(base))?,
            }
            source.position += bytes;
        }
        if !self.unfinished.is_empty() {
            let part = (self.unfinished).split_to(self.unfinished.len().min(PLAIN_BYTES_MAX));
            self.out.put(&part, self.next.since(base))?;
            self.out.end_block()?;
        }
        if self.out.plain_bytes() < end {
            return Ok(false);
        } else if self.next < segment.next_offset() {
            return Err(segment.corrupt(self.next, end, Damaged::Missing));
        }
        self.out.finish().map(|()| true)
    }

    /// Closes the new files, which the caller installs or discards.
    pub(crate) fn end(self) -> Rewritten {
        self.files
    }
}

/// Writes the plain files of a segment under the temporary names of a cut, if it is compressed. A damaged block is an
/// error, unless it has only offsets from `given_up` on.
pub(crate) fn decompress<B: Backend>(
    backend: &B,
    segment: &SegmentFiles<B::File>,
    given_up: Offset,
) -> Result<Option<Rewritten>, BoxedError> {
    let Some(compressed) = segment.compressed() else {
        return Ok(None);
    };
    let (base, table) = (segment.base(), compressed.table());
    let form = Form {
        is_compressed: false,
        has_holes: table.has_holes,
    };
    let files = Rewritten::for_cut(base);
    let write = || {
        let mut out = Output::create(backend, files.names(), form)?;
        for (number, borders) in (0..).map_while(|n| Some((n, table.block(n)?))) {
            let decoded = compressed.decoded(number, borders);
            let decoded = decoded.map_err(|e| Error::io("read", segment.store_file(), e))?;
            // A block without entries continues the record before.
            let first = base.plus(borders[0].entries.min(borders[1].entries.saturating_sub(1)));
            if decoded.is_damaged && first < given_up {
                return Err(segment.corrupt(first, borders[0].plain, Damaged::Checksum));
            }
            let mut start = 0;
            for &(end, entries) in &decoded.ends {
                out.put(&decoded.bytes[start..end], entries)?;
                start = end;
            }
        }
        out.finish()
    };
    write().inspect_err(|_| files.discard(backend))?;
    Ok(Some(files))
}

/// Durably creates the file that keeps older programs from misreading compressed segments, unless it exists.
pub(crate) fn mark_compressed<B: Backend>(backend: &B) -> Result<(), BoxedError> {
    match open_file(backend, FORMAT_FILE, Access::Read) {
        Err(e) if e.is_not_found() => {}
        opened => return opened.map(drop),
    }
    if backend.open("stream.json", Access::Read).is_ok() {
        let why = "it is a server's stream, and a server does not compress its streams";
        let refusal = io::Error::new(io::ErrorKind::Unsupported, why);
        return Err(Error::io("compress", backend.name(), refusal).unchanged());
    }
    replace_contents(backend, FORMAT_FILE, COMPRESSED_FORMAT)
}

/// Writes the index of a compressed segment again if it is missing or wrong. Returns whether it has done so.
pub(super) fn restore_index<B: Backend>(
    backend: &B,
    base: Offset,
    compressed: &Compressed<B::File>,
) -> Result<bool, BoxedError> {
    let is_wrong = matches!(
        compressed.index_state(),
        IndexState::Missing | IndexState::Disagrees
    );
    let Some(table) = is_wrong.then(|| compressed.table().encode()).flatten() else {
        return Ok(false);
    };
    match replace_contents(
        backend,
        &index_name(base),
        &[&INDEX_MAGIC[..], &table].concat(),
    ) {
        // The store can be read without it.
        Err(e) if e.is_unchanged() => Ok(false),
        replaced => replaced.map(|()| true),
    }
}
