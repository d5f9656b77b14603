//! Writes records as JSON: in responses, in exports and in append requests.

use base64::{Engine as _, display::Base64Display, engine::general_purpose::STANDARD};
use proglog::{NewRecord, Offset, Producer, Record};
use serde::{Serialize, Serializer};

/// The header with the name of a record's author.
pub const USER_HEADER: &str = ":user";
/// The header of the record that closes a stream.
pub const CLOSED_HEADER: &str = ":closed";

/// Returns the name of a record's author.
pub fn user_of(record: &Record) -> Option<&[u8]> {
    record
        .headers()
        .find(|it| it.0 == USER_HEADER)
        .map(|it| it.1)
}

/// A record in the JSON form used by the REST server and `proglog read --json`. `value` and `offset` come first, as in
/// the book *Distributed Services with Go*, followed by any other fields that are set. Bytes are in standard base64.
#[derive(Clone, Debug)]
pub struct RecordJson(Box<Record>);

impl From<&Record> for RecordJson {
    fn from(record: &Record) -> Self {
        Self(Box::new(record.clone()))
    }
}

impl Serialize for RecordJson {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        RecordView::served(&self.0).serialize(serializer)
    }
}

/// The JSON form of a borrowed record. Fields that are not set are omitted.
#[derive(Default, Serialize)]
pub struct RecordView<'a> {
    /// Serialized first, as in the book *Distributed Services with Go*. Exports use `exported_value` instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Base64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    offset: Option<Offset>,
    #[serde(skip_serializing_if = "Option::is_none")]
    timestamp_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    appended_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Base64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none", rename = "value")]
    exported_value: Option<Base64<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    headers: Vec<HeaderView<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    producer: Option<ProducerView<'a>>,
    /// The value of the `:user` header, as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    batch_remaining: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    batch_records: Option<u32>,
}

impl<'a> RecordView<'a> {
    /// Returns the view that [`RecordJson`] serializes. `appended_ms` is omitted if it equals the timestamp.
    pub fn served(record: &'a Record) -> Self {
        let timestamp_ms = record.timestamp_ms();
        let headers = Vec::from_iter(record.headers().map(header));
        let user = headers.iter().find(|it| it.name == USER_HEADER);
        Self {
            value: Some(Base64(record.value())),
            offset: Some(record.offset()),
            timestamp_ms,
            appended_ms: record.appended_ms().filter(|&ms| Some(ms) != timestamp_ms),
            key: record.key().map(Base64),
            user: user.and_then(|it| str::from_utf8(it.value.0).ok()),
            headers,
            producer: record.producer().map(producer),
            ..Self::default()
        }
    }

    /// Returns the view for a line of `proglog export`, which includes the record's place in its batch.
    pub fn exported(record: &'a Record) -> Self {
        Self {
            value: None,
            user: None,
            exported_value: Some(Base64(record.value())),
            batch_remaining: Some(record.batch_remaining()).filter(|&count| count > 0),
            batch_records: Some(record.batch_records()).filter(|&count| count > 0),
            ..Self::served(record)
        }
    }

    /// Returns the view for an append request.
    pub fn posted(record: &NewRecord<'a>) -> Self {
        let headers = record.headers.iter();
        Self {
            value: Some(Base64(record.value)),
            timestamp_ms: record.timestamp_ms,
            appended_ms: record.appended_ms,
            key: (!record.key.is_empty()).then_some(Base64(record.key)),
            headers: headers.map(|it| header((&it.name, &it.value))).collect(),
            producer: record.producer.map(producer),
            ..Self::default()
        }
    }
}

/// Appends `record` to `lines`, the body of an append request, as one line of JSON.
pub(crate) fn write_posted(record: &NewRecord<'_>, lines: &mut Vec<u8>) -> serde_json::Result<()> {
    // Write the value without serde, which would needlessly scan the base64 for characters to escape.
    lines.extend_from_slice(b"{\"value\":\"");
    let start = lines.len();
    lines.resize(start + record.value.len().div_ceil(3) * 4, 0);
    let encoded = STANDARD.encode_slice(record.value, &mut lines[start..]);
    encoded.map_err(serde::ser::Error::custom)?;
    lines.push(b'"');
    let (brace, mut others) = (lines.len(), RecordView::posted(record));
    others.value = None;
    serde_json::to_writer(&mut *lines, &others)?;
    match &lines[brace..] {
        b"{}" => drop(lines.remove(brace)),
        _ => lines[brace] = b',',
    }
    lines.push(b'\n');
    Ok(())
}

#[derive(Serialize)]
struct HeaderView<'a> {
    name: &'a str,
    value: Base64<'a>,
}

fn header<'a>((name, value): (&'a str, &'a [u8])) -> HeaderView<'a> {
    let value = Base64(value);
    HeaderView { name, value }
}

#[derive(Serialize)]
struct ProducerView<'a> {
    id: Base64<'a>,
    sequence: u64,
}

fn producer(Producer { id, sequence, .. }: Producer<'_>) -> ProducerView<'_> {
    let id = Base64(id);
    ProducerView { id, sequence }
}

struct Base64<'a>(&'a [u8]);

impl Serialize for Base64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&Base64Display::new(self.0, &STANDARD))
    }
}
