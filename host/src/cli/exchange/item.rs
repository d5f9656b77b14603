//! The formats of an export, and its items.

use clap::ValueEnum;
use proglog::{Gap, Header, NewRecord, Offset, Record};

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

/// An item of an export.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Item {
    Record(Carried),
    /// A gap in the exported log.
    Gap(Gap),
    /// Offsets whose records were damaged in the exported log.
    Damaged(Stretch),
    /// The exported log was empty. This is its next offset.
    Empty(Offset),
}

/// A record that is being copied from one log to another.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Carried {
    pub(crate) offset: Offset,
    /// 0 if the record has no timestamp.
    pub(crate) timestamp_ms: u64,
    /// The time when the log got the record. 0 means the same time as `timestamp_ms`.
    pub(crate) appended_ms: u64,
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
    pub(crate) headers: Vec<Header>,
    /// The id of the producer, and the record's sequence.
    pub(crate) producer: Option<(Vec<u8>, u64)>,
    pub(crate) batch_remaining: u32,
    pub(crate) batch_records: u32,
}

impl Carried {
    pub(crate) fn to_append(&self) -> NewRecord<'_> {
        let record = NewRecord::new(&self.value)
            .key(&self.key)
            .headers(&self.headers)
            .timestamp_ms(self.timestamp_ms)
            .appended_ms(self.appended_ms);
        match &self.producer {
            Some((id, sequence)) => record.producer(id, *sequence),
            None => record,
        }
    }

    /// Returns about how much memory the record takes, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        let headers = self
            .headers
            .iter()
            .map(|h| size_of::<Header>() + h.name.len() + h.value.len());
        let producer = self.producer.as_ref().map_or(0, |(id, _)| id.len());
        let lengths = self.key.len() + self.value.len() + headers.sum::<usize>() + producer;
        (size_of::<Self>() + lengths) as u64
    }

    /// Compares the record with one in a log. Returns the name of the first field that differs, or `None`. Ignores
    /// `appended_ms` and the fields about the batch.
    pub(crate) fn difference(&self, record: &Record) -> Option<&'static str> {
        let headers = self.headers.iter().map(|h| (&*h.name, &*h.value));
        let producer = self.producer.as_ref();
        let producer = producer.map(|(id, sequence)| (&**id, *sequence));
        let differences = [
            (self.offset != record.offset(), "offset"),
            (self.value != record.value(), "value"),
            (self.key != record.key().unwrap_or_default(), "key"),
            (
                self.timestamp_ms != record.timestamp_ms().unwrap_or_default(),
                "timestamp_ms",
            ),
            (!headers.eq(record.headers()), "set of headers"),
            (
                producer != record.producer().map(|p| (p.id, p.sequence)),
                "producer",
            ),
        ];
        let mut differences = differences.into_iter();
        differences.find_map(|(differs, what)| differs.then_some(what))
    }
}

/// Returns whether a record belongs to the same batch as the records in `batch`, and follows them. Any record can
/// follow an empty `batch`.
pub(crate) fn goes_on_with(batch: &[Carried], record: &Carried) -> bool {
    let before = batch.last();
    before.is_none_or(|before| continues(before, batch.len() as u64, record))
}

/// Returns whether a record belongs to the same batch as `before`, and follows it. `records` is the number of records
/// of the batch so far, including `before`.
pub(crate) fn continues(before: &Carried, records: u64, record: &Carried) -> bool {
    before.batch_remaining.checked_sub(1) == Some(record.batch_remaining)
        // The last record of a batch has the size of the batch. If it is missing, this is a single record after an
        // incomplete batch.
        && (record.batch_remaining > 0 || u64::from(record.batch_records) > records)
        && match (&before.producer, &record.producer) {
            (None, None) => true,
            (Some((id, before)), Some((own, sequence))) => id == own && before < sequence,
            _ => false,
        }
}

impl From<&Record> for Carried {
    fn from(record: &Record) -> Self {
        let headers = record.headers();
        Self {
            offset: record.offset(),
            timestamp_ms: record.timestamp_ms().unwrap_or_default(),
            appended_ms: record.appended_ms().unwrap_or_default(),
            key: record.key().unwrap_or_default().to_vec(),
            value: record.value().to_vec(),
            headers: headers.map(Header::from).collect(),
            producer: record.producer().map(|p| (p.id.to_vec(), p.sequence)),
            batch_remaining: record.batch_remaining(),
            batch_records: record.batch_records(),
        }
    }
}

impl Format {
    /// Returns the word for an item of this format in messages.
    pub(crate) fn noun(self) -> &'static str {
        match self {
            Self::Ndjson => "line",
            Self::Binary => "frame",
        }
    }
}
