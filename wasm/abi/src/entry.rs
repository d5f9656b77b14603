//! The encoding of records in an `append_batch` request.

use proglog::{
    Error, Header, NewRecord, Producer,
    embed::memory::{self, OutOfMemory},
};
use prost::{
    bytes::BufMut,
    encoding::{decode_varint, encode_varint, encoded_len_varint},
};

const LENGTH_BYTES: usize = 8;
/// A smaller batch is not to blame if there is no memory for its list of records.
const LARGE_BATCH_RECORDS: usize = 4096;
const TAG_VALUE: u64 = 1 << 3 | 2;
const TAG_TIMESTAMP_MS: u64 = 5 << 3;
const TAG_KEY: u64 = 6 << 3 | 2;
const TAG_HEADERS: u64 = 7 << 3 | 2;
const TAG_PRODUCER_ID: u64 = 10 << 3 | 2;
const TAG_PRODUCER_SEQUENCE: u64 = 11 << 3;
/// The tag of the repeated field `times`, in protobuf's unpacked encoding, because an entry has at most one value.
const TAG_TIMES: u64 = 14 << 3;
/// The same field as proto3's encoders write it.
const TAG_TIMES_PACKED: u64 = 14 << 3 | 2;
const TAG_HEADER_NAME: u64 = 1 << 3 | 2;
const TAG_HEADER_VALUE: u64 = 2 << 3 | 2;

/// Returns a record's timestamp and its arrival time. Each defaults to `now_ms` if it is unset. A timestamp of 0 means
/// none. The arrival time is 0 if it equals the timestamp or if there is no timestamp.
#[must_use]
pub fn times(record: &NewRecord<'_>, now_ms: u64) -> [u64; 2] {
    let timestamp_ms = record.timestamp_ms.unwrap_or(now_ms);
    let appended_ms = record.appended_ms.unwrap_or(now_ms);
    let is_another = timestamp_ms != 0 && appended_ms != timestamp_ms;
    [timestamp_ms, if is_another { appended_ms } else { 0 }]
}

/// Returns the number of bytes of a record's entry in the request of `append_batch`.
#[must_use]
pub fn entry_bytes(record: &NewRecord<'_>, now_ms: u64) -> u64 {
    LENGTH_BYTES as u64 + encoded_bytes(record, now_ms)
}

/// Appends a record's entry to the request of `append_batch`. An entry begins with the length of the rest in eight
/// bytes, big-endian. The rest is a protobuf message with the record's fields `value`, `timestamp_ms`, `key`,
/// `headers`, `producer_id` and `producer_sequence`. Its field `times` contains the time of arrival, if that differs
/// from the timestamp. Each time defaults to `now_ms` if it is unset, and a time of 0 means none.
///
/// # Panics
///
/// Panics if `out` has room for fewer than [`entry_bytes`] bytes.
pub fn put_entry(record: &NewRecord<'_>, now_ms: u64, out: &mut impl BufMut) {
    let NewRecord {
        value,
        key,
        headers,
        ..
    } = *record;
    let [timestamp_ms, appended_ms] = times(record, now_ms);
    out.put_u64(encoded_bytes(record, now_ms));
    put_bytes(TAG_VALUE, value, out);
    put_number(TAG_TIMESTAMP_MS, timestamp_ms, out);
    put_bytes(TAG_KEY, key, out);
    for header in headers {
        encode_varint(TAG_HEADERS, out);
        encode_varint(header_bytes(header), out);
        put_bytes(TAG_HEADER_NAME, header.name.as_bytes(), out);
        put_bytes(TAG_HEADER_VALUE, &header.value, out);
    }
    if let Some(Producer { id, sequence, .. }) = record.producer {
        put_bytes(TAG_PRODUCER_ID, id, out);
        put_number(TAG_PRODUCER_SEQUENCE, sequence, out);
    }
    put_number(TAG_TIMES, appended_ms, out);
}

fn encoded_bytes(record: &NewRecord<'_>, now_ms: u64) -> u64 {
    let NewRecord {
        value,
        key,
        headers,
        ..
    } = *record;
    let producer = record.producer.map_or(0, |producer| {
        field_bytes(producer.id) + number_bytes(producer.sequence)
    });
    let headers = headers.iter().map(|header| {
        let bytes = header_bytes(header);
        1 + encoded_len_varint(bytes) as u64 + bytes
    });
    field_bytes(value)
        + times(record, now_ms).map(number_bytes).iter().sum::<u64>()
        + field_bytes(key)
        + headers.sum::<u64>()
        + producer
}

fn header_bytes(header: &Header) -> u64 {
    field_bytes(header.name.as_bytes()) + field_bytes(&header.value)
}

fn field_bytes(part: &[u8]) -> u64 {
    let bytes = part.len() as u64;
    if bytes == 0 {
        0
    } else {
        1 + encoded_len_varint(bytes) as u64 + bytes
    }
}

fn number_bytes(number: u64) -> u64 {
    if number == 0 {
        0
    } else {
        1 + encoded_len_varint(number) as u64
    }
}

fn put_number(tag: u64, number: u64, out: &mut impl BufMut) {
    if number != 0 {
        encode_varint(tag, out);
        encode_varint(number, out);
    }
}

fn put_bytes(tag: u64, part: &[u8], out: &mut impl BufMut) {
    if !part.is_empty() {
        encode_varint(tag, out);
        encode_varint(part.len() as u64, out);
        out.put_slice(part);
    }
}

/// An entry of a request. Everything but the headers is borrowed from the request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The record's value.
    pub value: &'a [u8],
    /// The record's key; empty if it has none.
    pub key: &'a [u8],
    /// The record's headers.
    pub headers: Vec<Header>,
    /// The record's timestamp; 0 if it has none.
    pub timestamp_ms: u64,
    /// The id of the record's producer; empty if it has none.
    pub producer_id: &'a [u8],
    /// The record's sequence, which its producer assigned.
    pub producer_sequence: u64,
    /// The time of arrival; 0 if it equals the timestamp.
    pub appended_ms: u64,
}

impl Entry<'_> {
    /// Returns the record to append.
    #[must_use]
    pub fn record(&self) -> NewRecord<'_> {
        // Set the fields in place. In the browser's module, each method of `NewRecord` would copy the whole record.
        let mut record = NewRecord::default();
        if !self.producer_id.is_empty() {
            record = record.producer(self.producer_id, self.producer_sequence);
        }
        (record.value, record.key, record.headers) = (self.value, self.key, &self.headers);
        record.timestamp_ms = Some(self.timestamp_ms);
        record.appended_ms = Some(self.appended_ms);
        record
    }
}

/// Decodes the request of `append_batch`.
///
/// # Errors
///
/// [`Error::InvalidArgument`] if an entry is not in the format of [`put_entry`], or if the batch has thousands of
/// records and there is not enough memory for so many. [`Error::Io`] for any other lack of memory.
pub fn decode_entries(mut request: &[u8]) -> Result<Vec<Entry<'_>>, Error> {
    const TOO_MANY: &str =
        "the batch has too many records for the module's memory; append fewer at a time";
    let refusal = |records, e: OutOfMemory| match records {
        LARGE_BATCH_RECORDS.. => Error::InvalidArgument(TOO_MANY.to_owned()),
        _ => e.into(),
    };
    let mut entries = Vec::new();
    while !request.is_empty() {
        let mut copied = Ok(());
        let Some(entry) = take_entry(&mut request, &mut copied) else {
            copied?;
            return Err(Error::InvalidArgument(format!(
                "entry {} of the batch is invalid; give its length in eight bytes, then the record's \
                 fields",
                entries.len()
            )));
        };
        memory::reserve(&mut entries, 1).map_err(|e| refusal(entries.len(), e))?;
        entries.push(entry);
    }
    // The log builds a list of records from the entries.
    memory::require(entries.len() * size_of::<NewRecord<'_>>())
        .map_err(|e| refusal(entries.len(), e))?;
    Ok(entries)
}

/// Returns `None` if the entry is invalid, or if its headers cannot be `copied`.
fn take_entry<'a>(
    request: &mut &'a [u8],
    copied: &mut Result<(), OutOfMemory>,
) -> Option<Entry<'a>> {
    let (length, rest) = request.split_first_chunk::<LENGTH_BYTES>()?;
    let (mut fields, rest) = rest.split_at_checked(u64::from_be_bytes(*length).try_into().ok()?)?;
    *request = rest;
    let mut entry = Entry::default();
    while !fields.is_empty() {
        match take_number(&mut fields)? {
            TAG_VALUE => entry.value = take_bytes(&mut fields)?,
            TAG_TIMESTAMP_MS => entry.timestamp_ms = take_number(&mut fields)?,
            TAG_KEY => entry.key = take_bytes(&mut fields)?,
            TAG_PRODUCER_ID => entry.producer_id = take_bytes(&mut fields)?,
            TAG_PRODUCER_SEQUENCE => entry.producer_sequence = take_number(&mut fields)?,
            TAG_TIMES => entry.appended_ms = take_number(&mut fields)?,
            TAG_TIMES_PACKED => entry.appended_ms = decode_time(take_bytes(&mut fields)?)?,
            TAG_HEADERS => {
                let (name, value) = decode_header(take_bytes(&mut fields)?)?;
                *copied = memory::reserve(&mut entry.headers, 1)
                    .and_then(|()| memory::require(name.len() + value.len()));
                copied.as_ref().ok()?;
                entry.headers.push(Header::new(name, value));
            }
            _ => return None,
        }
    }
    Some(entry)
}

/// Decodes a packed list of at most one time.
fn decode_time(mut times: &[u8]) -> Option<u64> {
    match times {
        [] => Some(0),
        _ => take_number(&mut times).filter(|_| times.is_empty()),
    }
}

fn decode_header(mut fields: &[u8]) -> Option<(&str, &[u8])> {
    let (mut name, mut value) = ("", &[][..]);
    while !fields.is_empty() {
        match take_number(&mut fields)? {
            TAG_HEADER_NAME => name = std::str::from_utf8(take_bytes(&mut fields)?).ok()?,
            TAG_HEADER_VALUE => value = take_bytes(&mut fields)?,
            _ => return None,
        }
    }
    Some((name, value))
}

fn take_bytes<'a>(fields: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_number(fields)?;
    let (part, rest) = fields.split_at_checked(length.try_into().ok()?)?;
    *fields = rest;
    Some(part)
}

/// Takes a varint from the start of `fields`, with a fast path for one-byte values.
#[inline(always)]
fn take_number(fields: &mut &[u8]) -> Option<u64> {
    match **fields {
        [byte @ ..0x80, ref rest @ ..] => {
            *fields = rest;
            Some(byte.into())
        }
        _ => decode_varint(fields).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(records: &[NewRecord<'_>]) -> Vec<u8> {
        let mut out = Vec::new();
        for record in records {
            let before = out.len();
            put_entry(record, 0, &mut out);
            assert_eq!((out.len() - before) as u64, entry_bytes(record, 0));
        }
        out
    }

    #[test]
    fn entries_come_back_as_they_were_put() {
        let headers = [Header::new("trace", "4bf9"), Header::new("", "")];
        let request = request(&[
            NewRecord::new(b"value")
                .key(b"key")
                .headers(&headers)
                .timestamp_ms(1_700_000_000_000)
                .appended_ms(1_800_000_000_000)
                .producer("outbox", 300),
            NewRecord::new(b""),
            NewRecord::new(&[7; 300]),
        ]);
        let entries = decode_entries(&request).unwrap();
        assert_eq!(entries.len(), 3);
        assert_eq!(
            entries[0],
            Entry {
                value: b"value",
                key: b"key",
                headers: headers.to_vec(),
                timestamp_ms: 1_700_000_000_000,
                producer_id: b"outbox",
                producer_sequence: 300,
                appended_ms: 1_800_000_000_000,
            }
        );
        assert_eq!(entries[1], Entry::default());
        assert_eq!(entries[2].value, [7; 300]);
    }

    #[test]
    fn times_that_a_record_does_not_have_are_now() {
        let record = NewRecord::new("");
        for (record, expected) in [
            (record, [7, 0]),
            (record.timestamp_ms(7), [7, 0]),
            (record.timestamp_ms(5), [5, 7]),
            (record.timestamp_ms(5).appended_ms(6), [5, 6]),
            (record.timestamp_ms(5).appended_ms(0), [5, 0]),
            (record.appended_ms(6), [7, 6]),
            (record.timestamp_ms(0), [0, 0]),
            (record.timestamp_ms(0).appended_ms(6), [0, 0]),
        ] {
            assert_eq!(times(&record, 7), expected, "{record:?}");
        }
    }

    #[test]
    fn the_time_of_arrival_may_be_packed() {
        for (fields, expected) in [
            (&[0x72, 1, 7][..], Some(7)),
            (&[0x72, 2, 0xac, 2], Some(300)),
            (&[0x72, 0], Some(0)),
            (&[0x72, 1, 0xac], None),
            (&[0x72, 2, 7, 8], None),
        ] {
            let request = [&(fields.len() as u64).to_be_bytes(), fields].concat();
            let decoded = decode_entries(&request).ok().map(|it| it[0].appended_ms);
            assert_eq!(decoded, expected, "{fields:?}");
        }
    }

    #[test]
    fn every_prefix_of_a_request_is_refused_or_whole_entries() {
        let whole = request(&[
            NewRecord::new(b"value").key(b"k"),
            NewRecord::new(b"v").timestamp_ms(9),
        ]);
        let first_bytes = whole.len() - request(&[NewRecord::new(b"v").timestamp_ms(9)]).len();
        for end in 0..whole.len() {
            let read = decode_entries(&whole[..end]);
            match end {
                0 => assert_eq!(read.unwrap().len(), 0),
                end if end == first_bytes => assert_eq!(read.unwrap().len(), 1),
                _ => assert!(read.is_err(), "{end} bytes"),
            }
        }
    }

    #[test]
    fn fields_that_only_the_log_gives_are_refused() {
        for fields in [
            &[0x10, 1][..],
            &[0x40, 1],
            &[0x79, 0, 0, 0, 0, 0, 0, 0, 0],
            &[0x0a, 5, 1],
        ] {
            let mut request = (fields.len() as u64).to_be_bytes().to_vec();
            request.extend_from_slice(fields);
            assert!(decode_entries(&request).is_err(), "{fields:?}");
        }
        let mut not_text = 5u64.to_be_bytes().to_vec();
        not_text.extend_from_slice(&[0x3a, 3, 0x0a, 1, 0xff]);
        assert!(decode_entries(&not_text).is_err());
        assert!(decode_entries(&u64::MAX.to_be_bytes()).is_err());
    }
}
