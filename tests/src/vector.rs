//! The vectors in `vectors/*.json`. A vector is a script of operations with their expected results, in a form that any
//! language can read. `vectors/README.md` describes the form.

use std::{collections::BTreeMap, path::Path};

use proglog::{Clock, Header, NewRecord, Offset, Options, Record};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use crate::{schema::Fields, subject::Files};

/// A script, with the files before and after it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Vector {
    /// A description of the behaviour under test.
    pub about: String,
    /// The settings with which the log is opened first.
    #[serde(default)]
    pub options: Settings,
    /// The files in the directory before the script.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub given: BTreeMap<String, FileBytes>,
    /// The operations, in order.
    pub script: Vec<Step>,
    /// All files in the directory after the script, when the log is closed.
    #[serde(default)]
    pub files: BTreeMap<String, FileBytes>,
}

/// An operation and its expected result. That is a value in `gives`, or a kind of error in `fails`, or neither if the
/// operation returns nothing.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step {
    /// The operation.
    #[serde(rename = "do")]
    pub operation: Operation,
    /// The value that the operation returns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gives: Option<serde_json::Value>,
    /// The kind of error that the operation fails with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fails: Option<String>,
}

/// An operation on a log.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Operation {
    /// Appends a record. Returns its offset.
    Append(RecordToAppend),
    /// Appends records as a batch. Returns the first offset and the one after the last.
    AppendBatch(Vec<RecordToAppend>),
    /// Appends records as a batch, if the first one gets the expected offset. Returns the first offset and the one
    /// after the last.
    AppendExpecting {
        /// The expected offset of the first record.
        expected_next_offset: Number,
        /// The records.
        records: Vec<RecordToAppend>,
    },
    /// Returns the sequence number and the offset of a producer's last record, or nothing if the producer is unknown.
    ProducerLast(Data),
    /// Reads a record.
    Read(Number),
    /// Reads several records, or fails.
    ReadBatch {
        /// The offset of the first record.
        from: Number,
        /// The maximum size in bytes of all frames together.
        bytes_max: usize,
    },
    /// Reads a range of records. In place of a damaged one, returns `{"offset": N, "fails": KIND}`.
    Scan {
        /// The first offset.
        from: Number,
        /// The offset after the last one.
        to: Number,
    },
    /// Removes whole segments below an offset. Returns nothing.
    TruncateBefore(Number),
    /// Removes all records after an offset. Returns nothing.
    TruncateAfter(Number),
    /// Removes all records, and restarts the log at its initial offset. Returns nothing.
    Reset,
    /// Syncs the log. Returns nothing.
    Sync,
    /// Closes the log, and opens it with these settings. Omitted settings come from [`Vector::options`].
    Reopen(Settings),
    /// Returns the lowest offset.
    LowestOffset,
    /// Returns the next offset.
    NextOffset,
    /// Returns the offset below which all records are durable.
    DurableOffset,
    /// Returns the base offset of the record's segment, and the position of the frame in the store.
    Locate(Number),
    /// Returns for each segment the base offset, the next offset and the size of the store in bytes.
    Segments,
    /// Verifies the log. Returns whether it is sound, the number of its records, and how many of them have no checksum.
    Verify,
}

/// The options of a log. Missing ones have the core's defaults. The log never has a clock.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// See [`Options`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub segment_bytes_max: Option<u64>,
    /// See [`Options`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index_bytes_max: Option<u64>,
    /// See [`Options`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub record_bytes_max: Option<u64>,
    /// See [`Options`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub initial_offset: Option<Number>,
}

impl Settings {
    /// Returns these settings, with the missing ones taken from `other`.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            segment_bytes_max: self.segment_bytes_max.or(other.segment_bytes_max),
            index_bytes_max: self.index_bytes_max.or(other.index_bytes_max),
            record_bytes_max: self.record_bytes_max.or(other.record_bytes_max),
            initial_offset: self.initial_offset.or(other.initial_offset),
        }
    }

    /// Returns the options for the core.
    #[must_use]
    pub fn options(self) -> Options {
        let mut options = Options::new().clock(Clock::NONE);
        if let Some(bytes) = self.segment_bytes_max {
            options = options.segment_bytes_max(bytes);
        }
        if let Some(bytes) = self.index_bytes_max {
            options = options.index_bytes_max(bytes);
        }
        if let Some(bytes) = self.record_bytes_max {
            options = options.record_bytes_max(bytes);
        }
        if let Some(offset) = self.initial_offset {
            options = options.initial_offset(offset.0);
        }
        options
    }
}

/// A record to append.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RecordToAppend {
    /// The value.
    pub value: Data,
    /// The key, which is empty if there is none.
    #[serde(skip_serializing_if = "Data::is_empty")]
    pub key: Data,
    /// The names and values of the headers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<(String, Data)>,
    /// The timestamp in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timestamp_ms: Option<Number>,
    /// The time of the append in milliseconds, if it differs from the timestamp.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub appended_ms: Option<Number>,
    /// The id of the producer and the sequence number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub producer: Option<(Data, Number)>,
}

impl RecordToAppend {
    /// Returns a record with a value and nothing else.
    pub fn new(value: impl Into<Vec<u8>>) -> Self {
        Self {
            value: Data(value.into()),
            ..Self::default()
        }
    }

    /// Returns the fields that the log stores if this record is appended alone. `latest_ms` is the latest timestamp of
    /// the earlier records.
    #[must_use]
    pub fn fields(&self, offset: u64, latest_ms: u64) -> Fields {
        let own_ms = self.timestamp_ms.map_or(0, |ms| ms.0);
        let appended_ms = self.appended_ms.map_or(0, |ms| ms.0);
        let fields = Fields {
            value: self.value.0.clone(),
            offset,
            key: self.key.0.clone(),
            headers: self
                .headers
                .iter()
                .map(|(name, value)| (name.clone(), value.0.clone()))
                .collect(),
            producer: self
                .producer
                .as_ref()
                // A sequence number without a producer id is not stored.
                .filter(|(id, _)| !id.is_empty())
                .map_or_else(Default::default, |(id, sequence)| {
                    (id.0.clone(), sequence.0)
                }),
            ..Fields::default()
        };
        let appended_ms = if appended_ms == 0 {
            own_ms
        } else {
            appended_ms
        };
        fields.at(own_ms, appended_ms, latest_ms)
    }

    /// Returns the headers in the form that the core takes.
    #[must_use]
    pub fn headers(&self) -> Vec<Header> {
        self.headers
            .iter()
            .map(|(name, value)| Header::new(name, value.0.clone()))
            .collect()
    }

    /// Returns the record in the form that the core takes.
    #[must_use]
    pub fn borrowed<'a>(&'a self, headers: &'a [Header]) -> NewRecord<'a> {
        let mut record = NewRecord::new(&self.value.0)
            .key(&self.key.0)
            .headers(headers);
        if let Some((id, sequence)) = &self.producer {
            record = record.producer(&id.0, sequence.0);
        }
        record.timestamp_ms = self.timestamp_ms.map(|ms| ms.0);
        record.appended_ms = self.appended_ms.map(|ms| ms.0);
        record
    }
}

/// A record that was read from a log.
#[derive(Debug, Serialize)]
pub struct RecordRead {
    offset: Number,
    value: Data,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Data>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    headers: Vec<(String, Data)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    timestamp_ms: Option<Number>,
    /// The time of the append, if it differs from the timestamp.
    #[serde(skip_serializing_if = "Option::is_none")]
    appended_ms: Option<Number>,
    #[serde(skip_serializing_if = "Option::is_none")]
    producer: Option<(Data, Number)>,
    #[serde(skip_serializing_if = "is_zero")]
    batch_remaining: u32,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    unchecked: bool,
}

impl RecordRead {
    /// Creates a record from these fields. `checked` says whether it has a checksum.
    #[must_use]
    pub fn new(fields: &Fields, checked: bool) -> Self {
        Self {
            offset: Number(fields.offset),
            value: Data(fields.value.clone()),
            key: (!fields.key.is_empty()).then(|| Data(fields.key.clone())),
            headers: fields
                .headers
                .iter()
                .map(|(name, value)| (name.clone(), Data(value.clone())))
                .collect(),
            timestamp_ms: (fields.own_ms() != 0).then_some(Number(fields.own_ms())),
            appended_ms: (fields.appended_ms() != fields.own_ms())
                .then_some(Number(fields.appended_ms())),
            producer: (!fields.producer.0.is_empty())
                .then(|| (Data(fields.producer.0.clone()), Number(fields.producer.1))),
            batch_remaining: fields.batch_remaining,
            unchecked: !checked,
        }
    }
}

impl From<&Record> for RecordRead {
    fn from(record: &Record) -> Self {
        Self {
            offset: record.offset().into(),
            value: Data(record.value().to_vec()),
            key: record.key().map(|key| Data(key.to_vec())),
            headers: record
                .headers()
                .map(|(name, value)| (name.to_owned(), Data(value.to_vec())))
                .collect(),
            timestamp_ms: record.timestamp_ms().map(Number),
            appended_ms: record
                .appended_ms()
                .filter(|&ms| record.timestamp_ms() != Some(ms))
                .map(Number),
            producer: record
                .producer()
                .map(|producer| (Data(producer.id.to_vec()), Number(producer.sequence))),
            batch_remaining: record.batch_remaining(),
            unchecked: !record.is_checked(),
        }
    }
}

/// A `u64`. In JSON, values below 2^53 are numbers. Larger ones are strings, because JavaScript would round them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Number(pub u64);

impl From<Offset> for Number {
    fn from(offset: Offset) -> Self {
        Self(offset.0)
    }
}

impl Serialize for Number {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.0 < 1 << 53 {
            serializer.serialize_u64(self.0)
        } else {
            serializer.collect_str(&self.0)
        }
    }
}

impl<'de> Deserialize<'de> for Number {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Form {
            Number(u64),
            Digits(String),
        }
        match Form::deserialize(deserializer)? {
            Form::Number(number) => Ok(Self(number)),
            Form::Digits(digits) => digits.parse().map(Self).map_err(D::Error::custom),
        }
    }
}

/// Some bytes. In JSON they are a string of printable text, or `{"hex": …}`, or `{"repeat": "a", "times": 4096}`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Data(pub Vec<u8>);

#[derive(Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
enum DataForm {
    Text(String),
    Hex { hex: String },
    Repeat { repeat: char, times: usize },
}

impl Data {
    #[must_use]
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Serialize for Data {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let printable = |text: &&str| !text.chars().any(char::is_control);
        let form = match (
            std::str::from_utf8(&self.0).ok().filter(printable),
            self.0.first(),
        ) {
            (Some(_), Some(&byte)) if self.0.len() > 64 && self.0.iter().all(|&b| b == byte) => {
                DataForm::Repeat {
                    repeat: char::from(byte),
                    times: self.0.len(),
                }
            }
            (Some(text), _) => DataForm::Text(text.to_owned()),
            (None, _) => DataForm::Hex {
                hex: hex::encode(&self.0),
            },
        };
        form.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Data {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(match DataForm::deserialize(deserializer)? {
            DataForm::Text(text) => text.into_bytes(),
            DataForm::Hex { hex } => hex::decode(hex).map_err(D::Error::custom)?,
            DataForm::Repeat { repeat, times } => repeat.to_string().repeat(times).into_bytes(),
        }))
    }
}

/// The content of a file or, for a large file, only its size and XXH3-64 hash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
pub enum FileBytes {
    /// A small file.
    Small {
        /// The bytes in hexadecimal.
        hex: String,
    },
    /// A large file.
    Large {
        /// The size of the file in bytes.
        bytes: usize,
        /// The XXH3-64 of the bytes with seed 0, in 16 hexadecimal digits.
        xxh3: String,
    },
}

impl FileBytes {
    /// Describes a file with these bytes.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        if bytes.len() <= 1024 {
            Self::Small {
                hex: hex::encode(bytes),
            }
        } else {
            let xxh3 = format!("{:016x}", twox_hash::XxHash3_64::oneshot(bytes));
            Self::Large {
                bytes: bytes.len(),
                xxh3,
            }
        }
    }
}

impl Vector {
    /// Returns the files in the directory before the script.
    ///
    /// # Panics
    ///
    /// Panics if their bytes are not given in hexadecimal.
    #[must_use]
    pub fn given(&self) -> Files {
        let bytes = |file: &FileBytes| match file {
            FileBytes::Small { hex } => hex::decode(hex).expect("hexadecimal digits"),
            FileBytes::Large { .. } => panic!("a given file must have its bytes in hexadecimal"),
        };
        self.given
            .iter()
            .map(|(name, file)| (name.clone(), bytes(file)))
            .collect()
    }

    /// Returns all vectors by name.
    #[must_use]
    pub fn all() -> BTreeMap<String, Self> {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("vectors");
        let files = crate::subject::files_in(&directory);
        let vectors = files
            .into_iter()
            .filter_map(|(file, bytes)| Some((file.strip_suffix(".json")?.to_owned(), bytes)));
        vectors
            .map(|(name, bytes)| {
                let vector = serde_json::from_slice(&bytes)
                    .unwrap_or_else(|error| panic!("vectors/{name}.json: {error}"));
                (name, vector)
            })
            .collect()
    }
}

/// Returns the name that a kind of error has in a vector.
pub use proglog_engine::wire::kind_name;

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
fn is_zero(number: &u32) -> bool {
    *number == 0
}
