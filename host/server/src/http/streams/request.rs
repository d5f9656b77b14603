//! Reads the headers, the query and the body of requests to streams.

use std::fmt;

use axum::http::{HeaderMap, HeaderName, header};
use percent_encoding::percent_decode_str;
use proglog::{AppendOptions, Offset};
use serde::{
    Deserialize, Deserializer,
    de::{Error as _, SeqAccess, Visitor},
};
use serde_json::value::RawValue;

use super::{
    CLOSED, EXPIRES_AT, FORK_OFFSET, FORK_SUB_OFFSET, FORKED_FROM, PRODUCER_EPOCH, PRODUCER_ID,
    PRODUCER_SEQ, RETAIN_BYTES, RETAIN_SECONDS, SEQ, TTL, live::Live,
};
use crate::{
    http::{
        logs::{self, LINES},
        problem::Problem,
        query::since_ms,
    },
    posted::PostedRecord,
    streams::{Append, Create, Expiry, ForkFrom, Kept, ProducerSeq, media_type, time_of},
};

/// The path of streams, which `Stream-Forked-From` may have in front of the name.
const PATH: &str = "/v1/stream/";
/// An offset is written as two groups of this many digits, so that offsets compare as text.
const DIGITS: usize = 16;
const GROUP: u64 = 10_000_000_000_000_000;
/// The largest number of values in one request.
const VALUES_MAX: usize = 100_000;
/// A stream keeps the ids of many producers in memory.
const PRODUCER_ID_BYTES_MAX: usize = 255;
/// JavaScript has no higher whole numbers.
const SEQ_MAX: u64 = (1 << 53) - 1;

pub(super) struct ReadRequest {
    pub(super) start: Start,
    pub(super) live: Live,
    pub(super) cursor: Option<u64>,
}

pub(super) enum Start {
    Beginning,
    /// The end of the stream.
    Now,
    Of(logs::Start),
}

impl ReadRequest {
    pub(super) fn parse(query: &str) -> Result<Self, Problem> {
        let (mut start, mut live, mut cursor) = (None, Live::No, None);
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            match (&*name, &*value) {
                ("offset" | "since" | "last" | "reader", _) if start.is_some() => {
                    return Err(Problem::bad_request(
                        "the query says twice where to begin; give one offset, since, last or reader",
                    ));
                }
                ("offset", "-1") => start = Some(Start::Beginning),
                ("offset", "now") => start = Some(Start::Now),
                ("offset", text) => {
                    start = Some(Start::Of(logs::Start::At(parse_offset(text)?)));
                }
                ("since", text) => start = Some(Start::Of(logs::Start::Since(since_ms(text)?))),
                ("last", text) => {
                    let last = text.parse().map_err(|_| {
                        Problem::bad_request("last is invalid; give the number of messages")
                    })?;
                    start = Some(Start::Of(logs::Start::Last(last)));
                }
                ("reader", name) => {
                    start = Some(Start::Of(logs::Start::Reader(name.to_owned())));
                }
                ("live", "long-poll") => live = Live::LongPoll,
                ("live", "sse") => live = Live::Sse,
                ("live", _) => {
                    return Err(Problem::bad_request(
                        "live is invalid; give long-poll or sse",
                    ));
                }
                ("cursor", text) => cursor = text.parse().ok(),
                _ => {}
            }
        }
        if start.is_none() && live != Live::No {
            return Err(Problem::bad_request(
                "to follow a stream, say from where: offset=-1 for its beginning, offset=now for its end",
            ));
        }
        Ok(Self {
            start: start.unwrap_or(Start::Beginning),
            live,
            cursor,
        })
    }
}

pub(super) fn offset_text(Offset(offset): Offset) -> String {
    format!("{:0DIGITS$}_{:0DIGITS$}", offset / GROUP, offset % GROUP)
}

pub(in crate::http) fn parse_offset(text: &str) -> Result<Offset, Problem> {
    let number = |digits: &str| -> Option<u64> {
        let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        digits
            .parse()
            .ok()
            .filter(|number| is_number && *number < GROUP)
    };
    text.split_once('_')
        .and_then(|(high, low)| number(high)?.checked_mul(GROUP)?.checked_add(number(low)?))
        .map(Offset)
        .ok_or_else(|| {
            Problem::bad_request(
                "the offset is invalid; give -1 for the beginning, now for the end, or the Stream-Next-Offset of an \
                 earlier answer",
            )
        })
}

/// Reads a request to create a stream. `is_json` says whether the stream of a name has JSON; a fork inherits that.
pub(super) fn create_request(
    headers: &HeaderMap,
    body: &[u8],
    is_json: impl Fn(&str) -> bool,
) -> Result<Create, Problem> {
    let fork = match text(headers, &FORKED_FROM)? {
        None if headers.contains_key(FORK_SUB_OFFSET) => {
            return Err(Problem::bad_request(
                "Stream-Fork-Sub-Offset needs Stream-Forked-From; send both or neither",
            ));
        }
        None => None,
        Some(from) => Some(ForkFrom {
            name: match from.strip_prefix(PATH) {
                // A path is encoded as in the request to create the source.
                Some(name) => percent_decode_str(name).decode_utf8_lossy().into_owned(),
                None => from.to_owned(),
            },
            offset: text(headers, &FORK_OFFSET)?.map(parse_offset).transpose()?,
            sub_offset: number(headers, &FORK_SUB_OFFSET)?.unwrap_or(0),
        }),
    };
    let content_type = text(headers, &header::CONTENT_TYPE)?
        .filter(|given| media_type(given).contains('/'))
        .map(str::to_owned);
    let expiry = Expiry {
        ttl_seconds: number(headers, &TTL)?,
        expires_at: text(headers, &EXPIRES_AT)?.map(str::to_owned),
    };
    if expiry.ttl_seconds.is_some() && expiry.expires_at.is_some() {
        return Err(Problem::bad_request(
            "give Stream-TTL or Stream-Expires-At, not both",
        ));
    }
    if expiry
        .expires_at
        .as_deref()
        .is_some_and(|at| time_of(at).is_none())
    {
        return Err(Problem::bad_request(
            "Stream-Expires-At is invalid; give a time such as 2026-12-31T23:59:59Z",
        ));
    }
    let is_json = match &content_type {
        Some(given) => media_type(given) == "application/json",
        None => fork.as_ref().is_some_and(|source| is_json(&source.name)),
    };
    Ok(Create {
        messages: match body {
            [] => Vec::new(),
            body if is_json => values(body)?,
            body => vec![body.to_vec()],
        },
        content_type,
        expiry,
        kept: Kept {
            retain_bytes: limit(headers, &RETAIN_BYTES)?,
            retain_seconds: limit(headers, &RETAIN_SECONDS)?,
        },
        fork,
        is_closed: is_true(headers, &CLOSED),
    })
}

pub(super) fn append_request(
    headers: &HeaderMap,
    query: &str,
    body: &[u8],
    is_json: bool,
) -> Result<Append, Problem> {
    let mut options = AppendOptions::new();
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        if name == "durability" {
            options.durability = Some(logs::durability(&value)?);
        }
    }
    let closes = is_true(headers, &CLOSED);
    let content_type = text(headers, &header::CONTENT_TYPE)?;
    let producer = producer(headers)?;
    let if_match = text(headers, &header::IF_MATCH)?;
    options.expected_next_offset = if_match
        .map(|tag| parse_offset(tag.trim_matches('"')))
        .transpose()?;
    if body.is_empty() {
        if !closes {
            return Err(Problem::bad_request(
                "the body is empty; send a message, or Stream-Closed: true to close the stream",
            ));
        }
        return Ok(Append {
            producer,
            closes,
            options,
            ..Append::default()
        });
    }
    let Some(mut content_type) = content_type else {
        return Err(Problem::bad_request(
            "the request has no Content-Type; give that of the stream",
        ));
    };
    // If the type is wrong, the stream refuses the request, and the body need not be JSON.
    let messages = match &*media_type(content_type) {
        "application/json" if is_json => values(body)?,
        LINES if is_json => {
            content_type = "application/json";
            lines(body)?
        }
        _ => vec![body.to_vec()],
    };
    if messages.is_empty() {
        return Err(Problem::bad_request(
            "the array is empty; send at least one value",
        ));
    }
    Ok(Append {
        messages: messages.into_iter().map(PostedRecord::from).collect(),
        content_type: Some(content_type.to_owned()),
        producer,
        stream_seq: text(headers, &SEQ)?.map(str::to_owned),
        closes,
        options,
    })
}

/// Splits an array into its values. Any other value stands for itself. Each keeps its bytes.
fn values(body: &[u8]) -> Result<Vec<Vec<u8>>, Problem> {
    let invalid = |error: serde_json::Error| {
        Problem::bad_request(format!("the body is not valid JSON: {error}"))
    };
    let value: &RawValue = serde_json::from_slice(body).map_err(invalid)?;
    if !value.get().starts_with('[') {
        return Ok(vec![value.get().as_bytes().to_vec()]);
    }
    let values: Values = serde_json::from_str(value.get()).map_err(invalid)?;
    Ok(values.0)
}

/// Returns the value in each line.
fn lines(body: &[u8]) -> Result<Vec<Vec<u8>>, Problem> {
    let lines = serde_json::Deserializer::from_slice(body).into_iter::<&RawValue>();
    let mut values = Vec::new();
    for value in lines {
        let value = value.map_err(|error| {
            Problem::bad_request(format!("the body is not valid JSON in each line: {error}"))
        })?;
        if values.len() == VALUES_MAX {
            return Err(Problem::bad_request(format!(
                "the body has more than {VALUES_MAX} lines; send them in several requests"
            )));
        }
        values.push(value.get().as_bytes().to_vec());
    }
    Ok(values)
}

/// The values of an array, up to [`VALUES_MAX`]. Each takes much more memory than the two bytes that it may have.
struct Values(Vec<Vec<u8>>);

impl<'de> Deserialize<'de> for Values {
    fn deserialize<D: Deserializer<'de>>(array: D) -> Result<Self, D::Error> {
        struct OfArray;
        impl<'de> Visitor<'de> for OfArray {
            type Value = Values;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an array")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Values, A::Error> {
                let mut values = Vec::new();
                while let Some(value) = array.next_element::<&RawValue>()? {
                    if values.len() == VALUES_MAX {
                        return Err(A::Error::custom(format_args!(
                            "the array has more than {VALUES_MAX} values; send them in several requests"
                        )));
                    }
                    values.push(value.get().as_bytes().to_vec());
                }
                Ok(Values(values))
            }
        }
        array.deserialize_seq(OfArray)
    }
}

fn producer(headers: &HeaderMap) -> Result<Option<ProducerSeq>, Problem> {
    let id = text(headers, &PRODUCER_ID)?;
    match (
        id,
        text(headers, &PRODUCER_EPOCH)?,
        text(headers, &PRODUCER_SEQ)?,
    ) {
        (None, None, None) => Ok(None),
        (Some(id), ..) if id.len() > PRODUCER_ID_BYTES_MAX => Err(Problem::bad_request(format!(
            "Producer-Id has more than {PRODUCER_ID_BYTES_MAX} bytes; give the producer a shorter name"
        ))),
        (Some(""), ..) => Err(Problem::bad_request(
            "Producer-Id is empty; give the producer a name",
        )),
        (Some(id), Some(epoch), Some(seq)) => {
            let number = |name: &str, text: &str| -> Result<u64, Problem> {
                let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
                let number = text.parse().ok().filter(|&n| is_number && n <= SEQ_MAX);
                number.ok_or_else(|| {
                    Problem::bad_request(format!(
                        "{name} is invalid; give a whole number from 0 to {SEQ_MAX}"
                    ))
                })
            };
            Ok(Some(ProducerSeq {
                id: id.to_owned(),
                epoch: number("Producer-Epoch", epoch)?,
                seq: number("Producer-Seq", seq)?,
            }))
        }
        _ => Err(Problem::bad_request(
            "Producer-Id, Producer-Epoch and Producer-Seq belong together; send all of them or none",
        )),
    }
}

fn is_true(headers: &HeaderMap, name: &HeaderName) -> bool {
    headers
        .get(name)
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true"))
}

/// Returns a header that says how much to keep.
fn limit(headers: &HeaderMap, name: &HeaderName) -> Result<Option<u64>, Problem> {
    match number(headers, name)? {
        Some(0) => Err(Problem::bad_request(format!(
            "{name} is 0; leave it out to keep everything"
        ))),
        limit => Ok(limit),
    }
}

/// Returns a header that holds a whole number in its shortest form.
fn number(headers: &HeaderMap, name: &HeaderName) -> Result<Option<u64>, Problem> {
    let Some(text) = text(headers, name)? else {
        return Ok(None);
    };
    match text.parse::<u64>() {
        Ok(number) if number.to_string() == text => Ok(Some(number)),
        _ => Err(Problem::bad_request(format!(
            "{name} is invalid; give a whole number without leading zeros"
        ))),
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a str>, Problem> {
    let text = headers
        .get(name)
        .map(|value| std::str::from_utf8(value.as_bytes()));
    text.transpose()
        .map_err(|_| Problem::bad_request(format!("{name} is not valid UTF-8")))
}

#[cfg(test)]
mod tests {
    use proglog::Offset;

    use super::{VALUES_MAX, offset_text, parse_offset, values};

    #[test]
    fn offsets_come_back_and_compare_as_text() {
        let offsets = [0, 1, 9, 10, 10_u64.pow(16) - 1, 10_u64.pow(16), u64::MAX];
        let texts: Vec<_> = offsets
            .iter()
            .map(|&offset| offset_text(Offset(offset)))
            .collect();
        assert!(texts.is_sorted());
        assert_eq!(texts[0], "0000000000000000_0000000000000000");
        for (text, offset) in texts.iter().zip(offsets) {
            assert_eq!(parse_offset(text).ok(), Some(Offset(offset)));
        }
        for wrong in [
            "",
            "_",
            "1",
            "1_",
            "_1",
            "+1_1",
            "1_1_1",
            "9999999999999999_0",
            "1 _1",
            "-1_0",
        ] {
            assert!(parse_offset(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_array_is_taken_apart_once_and_values_keep_their_bytes() {
        let split = |body: &str| {
            let values = values(body.as_bytes()).ok()?;
            Some(
                values
                    .into_iter()
                    .map(|v| String::from_utf8(v).unwrap())
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(split(" 1.0 "), Some(vec!["1.0".to_owned()]));
        let expected = vec!["[1, 2]".to_owned(), "{\"a\" : 1e2}".to_owned()];
        assert_eq!(split("[[1, 2], {\"a\" : 1e2}]"), Some(expected));
        assert_eq!(split("[]"), Some(vec![]));
        let array = |values: usize| format!("[{}0]", "0,".repeat(values - 1));
        assert_eq!(split(&array(VALUES_MAX)).unwrap().len(), VALUES_MAX);
        assert_eq!(split(&array(VALUES_MAX + 1)), None);
        for wrong in ["", "[1,]", "1 2", "{", "\u{feff}1"] {
            assert_eq!(split(wrong), None, "{wrong}");
        }
    }
}
