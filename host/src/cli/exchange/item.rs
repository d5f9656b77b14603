//! The formats of an export, and its items.

use clap::ValueEnum;
use proglog::{Gap, Header, NewRecord, Offset, Record};
use proglog_engine::wire::posted::PostedRecord;

use crate::cli::offsets::Stretch;

/// The format of an export.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// A line of JSON for each record and each gap
    #[default]
    Ndjson,
    /// The frames from the stores: a big-endian length of eight bytes, then the record with its checksum; see
    /// core/FORMAT.md, "Store"
    Binary,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Item {
    Record(CopiedRecord),
    /// A gap in the exported log.
    Gap(Gap),
    /// Offsets whose records were damaged in the exported log.
    Damaged(Stretch),
    /// The export has no offsets. Holds the offset where it begins and ends.
    Empty(Offset),
}

/// A record that is being copied from one log to another.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct CopiedRecord {
    pub(crate) offset: Offset,
    pub(crate) fields: PostedRecord,
    pub(crate) batch_remaining: u32,
    pub(crate) batch_records: u32,
}

impl CopiedRecord {
    /// Returns the record to append. Missing times become 0, so that the log does not insert the current time.
    pub(crate) fn to_append(&self) -> NewRecord<'_> {
        self.fields
            .as_new_record()
            .timestamp_ms(self.fields.timestamp_ms.unwrap_or(0))
            .appended_ms(self.fields.appended_ms.unwrap_or(0))
    }

    /// Estimates the record's size in memory, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        let record = self.fields.as_new_record();
        let header_bytes = |it: &Header| size_of::<Header>() + it.name.len() + it.value.len();
        let headers: usize = record.headers.iter().map(header_bytes).sum();
        let producer = record.producer.map_or(0, |producer| producer.id.len());
        (size_of::<Self>() + record.key.len() + record.value.len() + headers + producer) as u64
    }

    /// Compares this record with a stored `record`. Returns the name of the first field that differs, or `None`.
    /// Ignores `appended_ms` and the batch fields.
    pub(crate) fn difference(&self, record: &Record) -> Option<&'static str> {
        let own = self.to_append();
        let headers = own.headers.iter().map(|h| (&*h.name, &*h.value));
        let timestamp_ms = record.timestamp_ms().or(Some(0));
        let differences = [
            (self.offset != record.offset(), "offset"),
            (own.value != record.value(), "value"),
            (own.key != record.key().unwrap_or_default(), "key"),
            (own.timestamp_ms != timestamp_ms, "timestamp_ms"),
            (!headers.eq(record.headers()), "set of headers"),
            (own.producer != record.producer(), "producer"),
        ];
        let mut differences = differences.into_iter();
        differences.find_map(|(differs, what)| differs.then_some(what))
    }
}

/// Returns whether `record` is the next record of `batch`. Always true if `batch` is empty.
pub(crate) fn continues_batch(batch: &[CopiedRecord], record: &CopiedRecord) -> bool {
    let before = batch.last();
    before.is_none_or(|before| continues(before, batch.len() as u64, record))
}

/// Returns whether `record` follows `before` in the same batch. `records` is the size of the batch so far, including
/// `before`.
pub(crate) fn continues(before: &CopiedRecord, records: u64, record: &CopiedRecord) -> bool {
    before.batch_remaining.checked_sub(1) == Some(record.batch_remaining)
        // The last record of a batch must declare a batch size greater than `records`. Otherwise `record` is a
        // standalone record that follows an incomplete batch.
        && (record.batch_remaining > 0 || u64::from(record.batch_records) > records)
        && match (&before.fields.producer, &record.fields.producer) {
            (None, None) => true,
            (Some((id, before)), Some((own, sequence))) => id == own && before < sequence,
            _ => false,
        }
}

/// Returns whether `batch` has all records of its original batch.
pub(crate) fn is_whole_batch(batch: &[CopiedRecord]) -> bool {
    let records = |last: &CopiedRecord| u64::from(last.batch_records.max(1));
    batch
        .last()
        .is_none_or(|last| last.batch_remaining == 0 && records(last) == batch.len() as u64)
}

impl From<&Record> for CopiedRecord {
    fn from(record: &Record) -> Self {
        Self {
            offset: record.offset(),
            fields: PostedRecord {
                timestamp_ms: record.timestamp_ms(),
                appended_ms: record.appended_ms(),
                key: record.key().unwrap_or_default().to_vec(),
                value: record.value().to_vec(),
                headers: record.headers().map(Header::from).collect(),
                producer: record.producer().map(|p| (p.id.to_vec(), p.sequence)),
            },
            batch_remaining: record.batch_remaining(),
            batch_records: record.batch_records(),
        }
    }
}

impl Format {
    /// Returns the noun that messages use for one item of this format.
    pub(crate) fn noun(self) -> &'static str {
        match self {
            Self::Ndjson => "line",
            Self::Binary => "frame",
        }
    }
}
