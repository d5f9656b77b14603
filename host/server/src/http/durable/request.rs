//! Parses the offsets and headers of requests to streams.

use axum::http::{HeaderMap, HeaderName, header};
use percent_encoding::percent_decode_str;
use proglog::Offset;
use proglog_engine::{numbers::Life, wire::time_of};

use super::{
    CLOSED, COMPACT, EXPIRES_AT, FORK_OFFSET, FORK_SUB_OFFSET, FORKED_FROM, RETAIN_BYTES,
    RETAIN_SECONDS, TOMBSTONE_SECONDS, TTL,
};
use crate::{
    Outcome, ServerError,
    http::{call::STREAM_PATH, forwarded, headers::rare, query::whole_number},
    log::{Cursor, Messages, Start},
    metadata::config::{Expiry, StreamRetention, media_type},
    streams::{Create, ForkFrom},
};

/// An offset is written as two groups of this many digits, so that offsets compare as text.
const DIGITS: usize = 16;
const GROUP: u64 = 10_000_000_000_000_000;
/// An offset's first group of digits is `life * LIFE_FACTOR + offset / GROUP`.
const LIFE_FACTOR: u64 = 10_000;
/// The suffix on the id of the event that reports a stream's closure.
pub(super) const CLOSED_MARK: &str = ".closed";

pub(in crate::http) fn cursor_text(cursor: Cursor) -> String {
    cursor_bytes(cursor).map(char::from).iter().collect()
}

/// Formats a cursor. Avoids `format!`, which is several times slower, because every response has a cursor.
pub(super) fn cursor_bytes(Cursor { life, offset }: Cursor) -> [u8; 2 * DIGITS + 1] {
    let high = life
        .0
        .saturating_mul(LIFE_FACTOR)
        .saturating_add(offset.0 / GROUP);
    let mut text = [b'0'; 2 * DIGITS + 1];
    text[DIGITS] = b'_';
    for (digits, number) in text.chunks_mut(DIGITS + 1).zip([high, offset.0]) {
        let mut buffer = std::fmt::NumBuffer::new();
        let number = (number % GROUP).format_into(&mut buffer).as_bytes();
        digits[DIGITS - number.len()..DIGITS].copy_from_slice(number);
    }
    text
}

/// Parses the start of a read: an offset, `-1` or `now`.
pub(super) fn parse_start(text: &str) -> Outcome<Start> {
    match text {
        "-1" => Ok(Start::Beginning),
        "now" => Ok(Start::End),
        text => parse_cursor(text).map(Start::At),
    }
}

/// Parses an offset, or the id of an event.
pub(in crate::http) fn parse_cursor(text: &str) -> Outcome<Cursor> {
    let text = text.trim_suffix(CLOSED_MARK);
    let number = |digits| whole_number(digits).filter(|&it| it < GROUP);
    let cursor = text.split_once('_').and_then(|(high, low)| {
        let (high, low) = (number(high)?, number(low)?);
        let offset = Offset((high % LIFE_FACTOR).checked_mul(GROUP)?.checked_add(low)?);
        Some(Cursor {
            life: Life(high / LIFE_FACTOR),
            offset,
        })
    });
    cursor.ok_or_else(|| {
        ServerError::invalid(
            "the offset is invalid; give `-1` for the beginning, `now` for the end, or the \
             Stream-Next-Offset of an earlier answer",
        )
    })
}

/// Parses a request to create a stream, except for its messages.
pub(super) fn create_request(headers: &HeaderMap) -> Outcome<Create> {
    let fork = match text(headers, &FORKED_FROM)? {
        None if headers.contains_key(FORK_SUB_OFFSET) => {
            return Err(ServerError::invalid(
                "Stream-Fork-Sub-Offset needs Stream-Forked-From; send both or neither",
            ));
        }
        None => None,
        Some(from) => Some(ForkFrom {
            name: match (from.strip_prefix(forwarded::prefix(headers)))
                .and_then(|path| path.strip_prefix(STREAM_PATH))
                .or(from.strip_prefix(STREAM_PATH))
            {
                // In a path, the name is percent-encoded, as in the source's URL.
                Some(name) => percent_decode_str(name)
                    .decode_utf8()
                    .map_err(|_| {
                        ServerError::invalid("the name of the fork's source is not valid UTF-8")
                    })?
                    .into_owned(),
                None => from.to_owned(),
            },
            cursor: text(headers, &FORK_OFFSET)?.map(parse_cursor).transpose()?,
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
        return Err(ServerError::invalid(
            "give Stream-TTL or Stream-Expires-At, not both",
        ));
    }
    if expiry
        .expires_at
        .as_deref()
        .is_some_and(|at| time_of(at).is_none())
    {
        return Err(ServerError::invalid(
            "Stream-Expires-At is invalid; give a time such as 2026-12-31T23:59:59Z",
        ));
    }
    let compact_tombstone_seconds = match (
        text(headers, &COMPACT)?,
        number(headers, &TOMBSTONE_SECONDS)?,
    ) {
        (None, None) => None,
        (Some("key"), seconds) => {
            Some(seconds.unwrap_or(StreamRetention::TOMBSTONE_SECONDS_DEFAULT))
        }
        _ => {
            return Err(ServerError::invalid(
                "Stream-Compact is invalid, or missing beside Stream-Tombstone-Seconds; give `Stream-Compact: key`",
            ));
        }
    };
    Ok(Create {
        messages: Messages::default(),
        content_type,
        expiry,
        retention: StreamRetention {
            retain_bytes: limit(headers, &RETAIN_BYTES)?,
            retain_seconds: limit(headers, &RETAIN_SECONDS)?,
            compact_tombstone_seconds,
        },
        fork,
        is_closed: is_true(headers, &CLOSED),
        owner: None,
        objection: None,
        default_retention: (None, None),
    })
}

pub(super) fn is_true(headers: &HeaderMap, name: &HeaderName) -> bool {
    rare(headers, name).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true"))
}

/// Parses a header that holds a retention limit, which must not be 0.
fn limit(headers: &HeaderMap, name: &HeaderName) -> Outcome<Option<u64>> {
    match number(headers, name)? {
        Some(0) => Err(ServerError::invalid(format!(
            "{name} is 0; leave it out to keep everything"
        ))),
        limit => Ok(limit),
    }
}

/// Parses a header that holds a whole number, without a sign or leading zeros.
fn number(headers: &HeaderMap, name: &HeaderName) -> Outcome<Option<u64>> {
    let Some(text) = text(headers, name)? else {
        return Ok(None);
    };
    match text.parse::<u64>() {
        Ok(number) if number.to_string() == text => Ok(Some(number)),
        _ => Err(ServerError::invalid(format!(
            "{name} is invalid; give a whole number without leading zeros"
        ))),
    }
}

pub(super) fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Outcome<Option<&'a str>> {
    let text = rare(headers, name).map(|value| std::str::from_utf8(value.as_bytes()));
    text.transpose()
        .map_err(|_| ServerError::invalid(format!("{name} is not valid UTF-8")))
}

#[cfg(test)]
mod tests {
    use proglog::Offset;

    use super::{Cursor, cursor_text, parse_cursor};

    #[test]
    fn offsets_come_back_and_compare_as_text() {
        let offsets = [0, 1, 9, 10, 10_u64.pow(16) - 1, 10_u64.pow(16), u64::MAX];
        let texts: Vec<_> = offsets
            .iter()
            .map(|&offset| cursor_text(Offset(offset).into()))
            .collect();
        assert!(texts.is_sorted());
        assert_eq!(texts[0], "0000000000000000_0000000000000000");
        for (text, offset) in texts.iter().zip(offsets) {
            assert_eq!(parse_cursor(text).ok(), Some(Offset(offset).into()));
        }
        let latest = Cursor {
            life: super::Life(999_999_999_999),
            offset: Offset(u64::MAX),
        };
        assert_eq!(parse_cursor(&cursor_text(latest)).ok(), Some(latest));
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
            assert!(parse_cursor(wrong).is_err(), "{wrong}");
        }
    }
}
