//! The state of a running import.

use std::{collections::HashMap, time::Duration};

use proglog::{Gap, Offset};
use proglog_engine::Engine;

use super::{args::Import, overlap::Overlap};
use crate::cli::{
    exchange::{CopiedRecord, Decoder},
    failure::Failure,
    input::Input,
    offsets::{Appended, Stretch},
    output::progress::Progress,
    target::Target,
};

pub(super) struct Importer<'a> {
    pub(super) import: &'a Import,
    pub(super) target: &'a dyn Target,
    pub(super) input: &'a Input,
    pub(super) decoder: Decoder,
    /// The target log. An existing log is opened when the first offset of the input is known. A new log is created just
    /// before something is written to it.
    pub(super) log: Option<Box<dyn Engine>>,
    /// Whether the log is a JSON stream. `None` before the first new record.
    pub(super) is_json: Option<bool>,
    /// Whether this import has created the log.
    pub(super) is_new: bool,
    /// With `--renumber`, whether the input had records of another export before the current one.
    pub(super) is_later_export: bool,
    /// Whether the input had no item so far.
    pub(super) is_input_empty: bool,
    /// The offset after the last item of the input. `None` before the first item.
    pub(super) expected: Option<Offset>,
    /// The offset after the highest item of the current export, before renumbering.
    pub(super) read_to: Offset,
    /// Where the current export says that it ends, or 0.
    pub(super) declared_end: Offset,
    /// With `--renumber`, how many offsets the earlier exports still lack, and the error to report if those never come.
    pub(super) unfinished: Option<(u64, Failure)>,
    /// With `--resume`, compares the input with the existing records.
    pub(super) overlap: Option<Overlap>,
    /// With `--renumber`, maps each producer in the input to the last sequence it had in the log before this export.
    pub(super) sequences: HashMap<Vec<u8>, Option<u64>>,
    /// The records of the current batch, which is not complete yet.
    pub(super) batch: Vec<CopiedRecord>,
    pub(super) batch_bytes: u64,
    /// The pending gap, which is written to the log before the next record.
    pub(super) gap: Option<Gap>,
    /// The offsets in `gap` that the input omits or marks as damaged. `None` if the gap already existed in the exported
    /// log.
    pub(super) left_out: Option<Stretch>,
    /// Whether the current batch follows a gap of the exported log. If so, the batch's first records may have been
    /// removed.
    pub(super) is_after_gap: bool,
    /// Whether the last new record closes a stream.
    pub(super) is_after_closure: bool,
    /// The log's next offset.
    pub(super) next: Offset,
    pub(super) summary: Summary,
    pub(super) unsynced_bytes: u64,
    /// How long the unsynced records have waited for more input.
    pub(super) waited: Duration,
    /// The summary and the log's next offset at the time of the last sync.
    pub(super) synced: (Summary, Offset),
    pub(super) progress: Progress,
}

/// The counts of an import.
#[derive(Clone, Copy, Default)]
pub(super) struct Summary {
    pub(super) imported: Appended,
    /// How many offsets are in gaps.
    pub(super) absent: u64,
}
