//! Writes the new store and index of a sealed segment from its frames, plain or compressed.

use super::rewrite::SequentialWriter;
use crate::{
    Error,
    error::BoxedError,
    file_names::STORE_MAGIC,
    format::{
        ENTRY_BYTES,
        block::{self, PLAIN_BYTES_MAX},
        encode_entry,
        table::{INDEX_MAGIC, Table},
    },
    index::hole_in,
    memory,
    storage::{Backend, BackendFile},
};

/// More than the memory that it takes to encode and check a block.
const ENCODER_BYTES: usize = 1 << 20;

/// How a segment is written.
#[derive(Clone, Copy)]
pub(super) struct Form {
    pub(super) is_compressed: bool,
    /// Whether the plain index leaves out the entries of long gaps.
    pub(super) has_holes: bool,
}

pub(super) struct Output<G> {
    store: SequentialWriter<G>,
    index: SequentialWriter<G>,
    form: Form,
    /// The length of the plain store so far.
    plain_bytes: u64,
    /// The number of entries in the plain index so far.
    entries: u64,
    /// The blocks that were written, and the frames that wait for the next one.
    table: Table,
    waiting: Vec<u8>,
}

impl<G: BackendFile> Output<G> {
    /// Creates a store and an index with these `names`.
    pub(super) fn create<B: Backend<File = G>>(
        backend: &B,
        names: &(String, String),
        form: Form,
    ) -> Result<Self, BoxedError> {
        let mut store = SequentialWriter::new(backend, &names.0)?;
        if form.is_compressed {
            store.put(&STORE_MAGIC)?;
        }
        Ok(Self {
            store,
            index: SequentialWriter::new(backend, &names.1)?,
            form,
            plain_bytes: 0,
            entries: 0,
            table: Table::new(form.has_holes),
            waiting: Vec::new(),
        })
    }

    pub(super) fn plain_bytes(&self) -> u64 {
        self.plain_bytes
    }

    pub(super) fn store_bytes(&self) -> u64 {
        self.store.end()
    }

    /// Adds a frame, after which the index has `entries` entries.
    pub(super) fn put(&mut self, frame: &[u8], entries: u64) -> Result<(), BoxedError> {
        if self.form.is_compressed {
            self.put_compressed(frame, entries)?;
        } else {
            self.put_entries(entries)?;
            self.store.put(frame)?;
        }
        self.plain_bytes += frame.len() as u64;
        Ok(())
    }

    /// Extends the plain index to `entries` entries. The added ones point to the frame that is written next.
    fn put_entries(&mut self, entries: u64) -> Result<(), BoxedError> {
        let mut hole = hole_in(self.entries..entries).filter(|_| self.form.has_holes);
        while self.entries < entries {
            if let Some(hole) = hole.take_if(|hole| hole.start == self.entries) {
                self.index.skip_to(hole.end * ENTRY_BYTES)?;
                self.entries = hole.end;
            }
            let n = u32::try_from(self.entries).map_err(|_| self.too_many_entries())?;
            self.index.put(&encode_entry(n, self.plain_bytes))?;
            self.entries += 1;
        }
        Ok(())
    }

    fn put_compressed(&mut self, frame: &[u8], entries: u64) -> Result<(), BoxedError> {
        if self.waiting.len() + frame.len() > PLAIN_BYTES_MAX {
            self.end_block()?;
        }
        self.entries = entries;
        for part in frame.chunks(PLAIN_BYTES_MAX) {
            memory::reserve(&mut self.waiting, part.len())?;
            self.waiting.extend_from_slice(part);
            if part.len() < frame.len() {
                self.end_block()?;
            }
        }
        Ok(())
    }

    /// Compresses the frames that wait. Each part of a frame that is larger than a block needs a block of its own.
    pub(super) fn end_block(&mut self) -> Result<(), BoxedError> {
        if self.waiting.is_empty() {
            return Ok(());
        }
        memory::require(ENCODER_BYTES)?;
        let block = block::encode(&self.waiting).ok_or_else(|| {
            let e = std::io::Error::other("a block did not decode to its records");
            Error::io("compress", self.store.name(), e)
        })?;
        self.store.put(&block)?;
        let entries = self.entries - self.table.end().entries;
        (self.table).push([block.len() as u64, self.waiting.len() as u64, entries])?;
        self.waiting.clear();
        Ok(())
    }

    /// Syncs what the store has so far.
    pub(super) fn sync_store(&mut self) -> Result<(), BoxedError> {
        self.store.finish()
    }

    /// Returns once both files are complete, and on stable storage.
    pub(super) fn finish(&mut self) -> Result<(), BoxedError> {
        if self.form.is_compressed {
            self.end_block()?;
            memory::require(self.table.blocks() * size_of::<[u64; 2]>())?;
            let table = self.table.encode().ok_or_else(|| self.too_many_entries())?;
            self.index.put(&INDEX_MAGIC)?;
            for file in [&mut self.store, &mut self.index] {
                file.put(&table)?;
                file.fix_length()?;
            }
        }
        self.store.finish()?;
        // Sync the store before the index: the index may only have entries of records that are on stable storage.
        self.index.finish()
    }

    fn too_many_entries(&self) -> BoxedError {
        let entries = self.entries;
        Error::IndexFull { entries }.into()
    }
}
