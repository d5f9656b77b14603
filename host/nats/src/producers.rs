//! Finds the producers of a log's records.
//!
//! The server tracks the producers of removed records. Older versions wrote them to [`FILE`], which is still read.

use std::ops::Range;

use proglog::{
    Offset, Options,
    embed::{LastBatches, Sequencer},
};
use proglog_engine::blocks::{PRODUCER_WINDOW_BYTES, PRODUCER_WINDOW_FRAMES, find_producers};
use serde::Deserialize;

use crate::{
    Result,
    block::records,
    reader::{Reader, SearchKey},
    scan::READ_BYTES,
};

const FILE: &str = "producers.json";

/// The content of [`FILE`].
#[derive(Default, Deserialize)]
struct Removed {
    /// The block boundary up to which `producers` is complete. No removed record at or after it has a producer.
    end: Offset,
    producers: LastBatches,
}

/// The producers of all records below `end`, which is a block boundary.
pub(super) struct Producers {
    pub(super) sequencer: Sequencer,
    pub(super) end: Offset,
}

impl Producers {
    /// Returns the producers of the records below `end`, resuming from `known` if possible. The result may extend past
    /// `end` if later records were already removed.
    pub(super) fn below(
        end: Offset,
        mut known: Option<Self>,
        reader: &Reader,
        options: &Options,
    ) -> Result<Self> {
        loop {
            let is_usable = |it: &Self| {
                it.end >= reader.bounds().first.first && it.end.plus(PRODUCER_WINDOW_FRAMES) >= end
            };
            let mut this = match known.take().filter(is_usable) {
                Some(known) => known,
                None => Self::at_start(reader, options)?,
            };
            if this.end >= end || this.read(reader, this.end..end)? {
                this.end = this.end.max(end);
                return Ok(this);
            }
        }
    }

    /// Starts a search at the beginning of the producer window. Loads [`FILE`] if the window reaches removed records.
    fn at_start(reader: &Reader, options: &Options) -> Result<Self> {
        let last = reader.bounds().last;
        let back = |key, total: u64, count| reader.first_above(key, total.saturating_sub(count));
        let start = back(SearchKey::Bytes, last.total_bytes, PRODUCER_WINDOW_BYTES)?;
        let start = start.max(back(
            SearchKey::Frames,
            last.total_frames,
            PRODUCER_WINDOW_FRAMES,
        )?);
        let mut first = reader.bounds().first;
        if start > first.first {
            // Refresh the bounds: `start` may be higher only because another process has removed blocks.
            first = reader.refreshed()?.first;
        }
        let removed = match start <= first.first && first.position() > 0 {
            true => Removed::read(reader)?,
            false => Removed::default(),
        };
        Ok(Self {
            sequencer: Sequencer::with_last_batches(options.clone(), &removed.producers),
            end: start.max(first.first).max(removed.end),
        })
    }

    /// Passes the undamaged records in `offsets` to the sequencer. Returns `false` if some were removed meanwhile.
    fn read(&mut self, reader: &Reader, offsets: Range<Offset>) -> Result<bool> {
        let end = offsets.end;
        let read = |from| {
            let blocks = reader.blocks(from, READ_BYTES)?;
            let found = blocks.iter().flat_map(|it| records(&it.frames)).collect();
            Ok((found, blocks.last().map_or(end, |it| it.head.next)))
        };
        let lowest = || reader.bounds().first.first;
        let skipped = find_producers(&mut self.sequencer, offsets, lowest, read)?;
        if let Some(error) = skipped.damage {
            let message = format!("{error}; a retry of damaged records may be appended again");
            (reader.stream.cluster.options.warn)(&message);
        }
        Ok(!skipped.is_overtaken)
    }
}

impl Removed {
    /// Reads [`FILE`]. If it is damaged, warns and ignores it: only the producers of removed records are lost.
    fn read(reader: &Reader) -> Result<Self> {
        let Some(content) = reader.home.read(FILE)? else {
            return Ok(Self::default());
        };
        let this: Self = serde_json::from_slice(&content).unwrap_or_else(|error| {
            (reader.stream.cluster.options.warn)(&format!(
                "{}/{FILE} is damaged: {error}; the producers are rebuilt from the records, so a retry of a batch whose \
                 records were removed may be appended again; restore the file from a backup",
                reader.home
            ));
            Self::default()
        });
        // A file that points beyond the log's end belongs to an earlier log with the same name.
        let is_own =
            this.end <= reader.bounds().last.next || this.end <= reader.refreshed()?.last.next;
        Ok(if is_own { this } else { Self::default() })
    }
}
