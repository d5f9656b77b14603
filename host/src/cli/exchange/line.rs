//! Reads and writes records and gaps as lines of JSON.

use std::fmt;

use base64::{Engine as _, display::Base64Display, engine::general_purpose::STANDARD};
use proglog::{Gap, GapCause, Header, Offset, Producer, Record};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, Visitor},
    ser::SerializeMap,
};

use super::item::{Carried, Item};
use crate::cli::offsets::Stretch;

/// The key in the first line of an export that says where the export ends.
pub(super) const EXPORT_END: &str = "export_end";

/// Writes a record as a line of JSON. Bytes are standard base64, and fields that the record does not have are left out.
pub(super) struct RecordLine<'a>(pub(super) &'a Record);

impl Serialize for RecordLine<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let record = self.0;
        let mut line = serializer.serialize_map(None)?;
        line.serialize_entry("offset", &record.offset())?;
        if let Some(timestamp_ms) = record.timestamp_ms() {
            line.serialize_entry("timestamp_ms", &timestamp_ms)?;
        }
        if let Some(appended_ms) = record.appended_ms()
            && record.timestamp_ms() != Some(appended_ms)
        {
            line.serialize_entry("appended_ms", &appended_ms)?;
        }
        if let Some(key) = record.key() {
            line.serialize_entry("key", &AsBase64(key))?;
        }
        line.serialize_entry("value", &AsBase64(record.value()))?;
        let headers = record.headers().map(|(name, value)| WrittenHeader {
            name,
            value: AsBase64(value),
        });
        let headers: Vec<_> = headers.collect();
        if !headers.is_empty() {
            line.serialize_entry("headers", &headers)?;
        }
        if let Some(Producer { id, sequence, .. }) = record.producer() {
            let id = AsBase64(id);
            line.serialize_entry("producer", &WrittenProducer { id, sequence })?;
        }
        if record.batch_remaining() > 0 {
            line.serialize_entry("batch_remaining", &record.batch_remaining())?;
        }
        if record.batch_records() > 0 {
            line.serialize_entry("batch_records", &record.batch_records())?;
        }
        line.end()
    }
}

#[derive(Serialize)]
struct WrittenHeader<'a> {
    name: &'a str,
    value: AsBase64<'a>,
}

#[derive(Serialize)]
struct WrittenProducer<'a> {
    id: AsBase64<'a>,
    sequence: u64,
}

struct AsBase64<'a>(&'a [u8]);

impl Serialize for AsBase64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&Base64Display::new(self.0, &STANDARD))
    }
}

#[derive(Serialize)]
pub(super) struct GapLine {
    pub(super) gap: Gap,
}

#[derive(Serialize)]
pub(super) struct DamagedLine {
    pub(super) damaged: Stretch,
}

#[derive(Serialize)]
pub(super) struct EmptyLine {
    pub(super) export_begin: Offset,
}

/// A line as it is read: a record, a gap, the mark of damaged records, or that of an empty log.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReadLine {
    offset: Option<u64>,
    timestamp_ms: Option<u64>,
    appended_ms: Option<u64>,
    key: Option<FromBase64>,
    value: Option<FromBase64>,
    headers: Option<Vec<ReadHeader>>,
    producer: Option<ReadProducer>,
    batch_remaining: Option<u32>,
    batch_records: Option<u32>,
    gap: Option<ReadGap>,
    damaged: Option<ReadStretch>,
    export_begin: Option<Offset>,
    export_end: Option<Offset>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReadHeader {
    name: String,
    value: FromBase64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReadProducer {
    id: FromBase64,
    sequence: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReadGap {
    first: Offset,
    last: Offset,
    cause: GapCause,
}

#[derive(Deserialize)]
struct ReadStretch {
    first: Offset,
    last: Offset,
}

#[derive(Default)]
struct FromBase64(Vec<u8>);

impl<'de> Deserialize<'de> for FromBase64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Text;
        impl Visitor<'_> for Text {
            type Value = FromBase64;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string of base64")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<FromBase64, E> {
                let bytes = STANDARD.decode(text);
                let bytes = bytes.map_err(|error| {
                    E::custom(format_args!("not standard base64, padded with =: {error}"))
                })?;
                Ok(FromBase64(bytes))
            }
        }
        deserializer.deserialize_str(Text)
    }
}

/// Reads a line. Returns its item, if it has one, and the value of `export_end`. The error says what is wrong.
pub(super) fn read_line(line: &[u8]) -> Result<(Option<Item>, Option<Offset>), String> {
    let line = serde_json::from_slice::<ReadLine>(line).map_err(|error| {
        let text = error.to_string();
        match text.rsplit_once(" at line ") {
            Some((what, _)) => format!("{what}, at column {}", error.column()),
            None => text,
        }
    })?;
    let end = line.export_end;
    let is_end_alone = end.is_some()
        && line.offset.is_none()
        && line.value.is_none()
        && line.gap.is_none()
        && line.damaged.is_none();
    let item = if is_end_alone {
        // Without `export_begin`, the export failed before its first record.
        let begin = line.export_begin.filter(|&begin| begin > Offset(0));
        begin.map(Item::Empty)
    } else {
        Some(read_item(line)?)
    };
    Ok((item, end))
}

fn read_item(line: ReadLine) -> Result<Item, String> {
    match line {
        ReadLine {
            gap: Some(ReadGap { first, last, cause }),
            offset: None,
            timestamp_ms: None,
            appended_ms: None,
            key: None,
            value: None,
            headers: None,
            producer: None,
            batch_remaining: None,
            batch_records: None,
            damaged: None,
            export_begin: None,
            export_end: _,
        } => Gap::of(first..=last, cause).map(Item::Gap).ok_or_else(|| {
            "the `last` offset of a `gap` must be at least `first` and below 2^64-1".to_owned()
        }),
        ReadLine { gap: Some(_), .. } => Err("a line with `gap` has no other keys".to_owned()),
        ReadLine {
            damaged: Some(ReadStretch { first, last }),
            offset: None,
            timestamp_ms: None,
            appended_ms: None,
            key: None,
            value: None,
            headers: None,
            producer: None,
            batch_remaining: None,
            batch_records: None,
            gap: None,
            export_begin: None,
            export_end: _,
        } if first <= last => Ok(Item::Damaged(Stretch { first, last })),
        ReadLine {
            damaged: Some(_), ..
        } => Err(
            "a line with `damaged` has no other keys, and `last` is not below `first`".to_owned(),
        ),
        ReadLine {
            export_begin: Some(_),
            ..
        } => Err("a line with `export_begin` has only `export_end` besides".to_owned()),
        ReadLine { offset: None, .. } => Err("it has no `offset`".to_owned()),
        ReadLine { value: None, .. } => Err("it has no `value`".to_owned()),
        ReadLine {
            producer: Some(ReadProducer { id, .. }),
            ..
        } if !(1..=Producer::ID_BYTES_MAX).contains(&id.0.len()) => Err(format!(
            "the `id` of a `producer` has {} bytes; give 1 to {}",
            id.0.len(),
            Producer::ID_BYTES_MAX
        )),
        ReadLine {
            offset: Some(offset),
            value: Some(value),
            ..
        } => {
            let headers = line.headers.unwrap_or_default().into_iter();
            Ok(Item::Record(Carried {
                offset: Offset(offset),
                timestamp_ms: line.timestamp_ms.unwrap_or_default(),
                appended_ms: line.appended_ms.unwrap_or_default(),
                key: line.key.unwrap_or_default().0,
                value: value.0,
                headers: headers.map(|h| Header::new(h.name, h.value.0)).collect(),
                producer: line.producer.map(|p| (p.id.0, p.sequence)),
                batch_remaining: line.batch_remaining.unwrap_or_default(),
                batch_records: line.batch_records.unwrap_or_default(),
            }))
        }
    }
}

#[cfg(test)]
mod tests {
    use proglog::Offset;

    use super::{Item, read_line};

    #[test]
    fn says_what_is_wrong_with_a_line() {
        for (line, what) in [
            (r#"{"offset":1}"#, "it has no `value`"),
            (r#"{"value":""}"#, "it has no `offset`"),
            ("{}", "it has no `offset`"),
            ("[]", "invalid"),
            ("7", "invalid type: integer `7`"),
            ("x", "expected value, at column 1"),
            (r#"{"offset":1,"value":""#, "EOF while parsing"),
            (r#"{"offset":1,"value":""}}"#, "trailing characters"),
            (r#"{"offset":-1,"value":""}"#, "invalid value: integer `-1`"),
            (r#"{"offset":1.5,"value":""}"#, "invalid type"),
            (r#"{"offset":18446744073709551616,"value":""}"#, "invalid"),
            (r#"{"offset":"1","value":""}"#, "invalid type: string"),
            (r#"{"offset":1,"value":7}"#, "expected a string of base64"),
            (r#"{"offset":1,"value":"a"}"#, "not standard base64"),
            (r#"{"offset":1,"value":"YQ"}"#, "not standard base64"),
            (r#"{"offset":1,"value":"YR=="}"#, "not standard base64"),
            (r#"{"offset":1,"value":"_w=="}"#, "not standard base64"),
            (r#"{"offset":1,"value":"","value":""}"#, "duplicate field"),
            (
                r#"{"offset":1,"value":"","more":1}"#,
                "unknown field `more`",
            ),
            (
                r#"{"offset":1,"value":"","timestamp_ms":-1}"#,
                "invalid value",
            ),
            (
                r#"{"offset":1,"value":"","batch_remaining":4294967296}"#,
                "invalid value",
            ),
            (
                r#"{"offset":1,"value":"","headers":[{"name":"a"}]}"#,
                "missing field `value`",
            ),
            (
                r#"{"offset":1,"value":"","headers":{}}"#,
                "invalid type: map",
            ),
            (
                r#"{"damaged":{"first":2,"last":1}}"#,
                "a line with `damaged` has no other keys",
            ),
            (
                r#"{"offset":1,"value":"","damaged":{"first":1,"last":1}}"#,
                "a line with `damaged` has no other keys",
            ),
            (
                r#"{"damaged":{"first":1,"last":1},"key":""}"#,
                "a line with `damaged` has no other keys",
            ),
            (
                r#"{"gap":{"first":1,"last":1,"cause":"lost"},"headers":[]}"#,
                "a line with `gap` has no other keys",
            ),
            (
                r#"{"export_begin":1,"offset":1,"value":""}"#,
                "a line with `export_begin` has only `export_end`",
            ),
            (
                r#"{"offset":1,"value":"","producer":{"id":"","sequence":1}}"#,
                "the `id` of a `producer` has 0 bytes; give 1 to 32",
            ),
            ("\u{feff}{}", "expected value"),
        ] {
            let wrong = read_line(line.as_bytes()).unwrap_err();
            assert!(wrong.contains(what), "{line}: {wrong}");
            assert!(!wrong.contains("line 1"), "{wrong}");
        }
        let wrong = read_line(b"{\"offset\":1,\"value\":\"\xff\"}").unwrap_err();
        assert!(wrong.contains("invalid unicode"), "{wrong}");
        let plain = r#" {"value":"aGk=","key":null,"offset":3,"headers":[]} "#;
        let (Some(Item::Record(record)), None) = read_line(plain.as_bytes()).unwrap() else {
            panic!("no record");
        };
        assert_eq!((record.offset, &*record.value), (Offset(3), &b"hi"[..]));
        assert_eq!((record.timestamp_ms, &*record.key), (0, &b""[..]));
        let (item, end) = read_line(br#"{"export_end":7}"#).unwrap();
        assert_eq!((item, end), (None, Some(Offset(7))));
        let (item, end) = read_line(br#"{"export_begin":7,"export_end":7}"#).unwrap();
        assert_eq!((item, end), (Some(Item::Empty(Offset(7))), Some(Offset(7))));
    }
}
