//! Appends messages to a stream, or closes it.

use std::{fmt, iter, ops::Range, sync::Arc};

use axum::{
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use proglog_engine::wire::{check_json_depth, without_bom};
use serde::{
    Deserialize, Deserializer,
    de::{Error as _, SeqAccess, Visitor},
};
use serde_json::value::RawValue;

use super::{
    CLOSED, PRODUCER_EPOCH, PRODUCER_ID, PRODUCER_SEQ, SEQ, add_next,
    cache::expected_ends,
    request::{is_true, text},
    stream_of,
};
use crate::{
    Outcome, ServerError,
    http::{
        LINES,
        call::{Call, check_record_count},
        clustered,
        query::{Query, whole_number},
    },
    limits::budget::Charged,
    log::{Messages, Need},
    metadata::{
        config::media_type,
        state::{Effect, ProducerSeq},
    },
    streams::{Clustered, Ownership, Stream},
};

/// The length limit for a producer id. It bounds memory, because a stream remembers many producers.
const PRODUCER_ID_BYTES_MAX: usize = 255;
/// JavaScript's highest safe integer.
const SEQ_MAX: u64 = (1 << 53) - 1;

pub(in crate::http) async fn append(mut call: Call) -> Outcome<Response> {
    // Read the body first: refusing a request with an unread body would close the connection.
    let body = call.records_body().await?;
    let streams = &call.server.streams;
    let standalone = match &streams.ownership {
        Ownership::Standalone(standalone) => standalone,
        Ownership::Clustered(joined) => {
            return Box::pin(append_joined(Arc::clone(joined), call, body)).await;
        }
    };
    // In a directory, the catalog need not store this use: after a kill, the stream's files show it.
    let is_use = streams.home().disk.is_none();
    let stream = match standalone.lookup.get_loaded(call.name(), is_use) {
        Some(stream) => stream,
        None => {
            let need = Need {
                is_use,
                ..Need::end()
            };
            Box::pin(clustered::confirm(&call.server, call.name(), need)).await?;
            stream_of(&call)?
        }
    };
    append_body(&mut call, stream, body).await
}

/// Appends on a joined server, optimistically using the cached stream. The storage itself rejects an append to a
/// deleted stream. If a refusal may be due to a stale cache, refreshes the cache and tries again.
async fn append_joined(
    streams: Arc<Clustered>,
    mut call: Call,
    body: Charged,
) -> Outcome<Response> {
    use ServerError::{Closed, ContentType, Deleted, Invalid, NoSuchStream};
    let need = Need {
        is_use: true,
        ..Need::end()
    };
    let _pin = streams.pin(call.name());
    if let Err(NoSuchStream) = call.stream() {
        streams.load(call.name(), &call.server.calls).await?;
    }
    if let Some(stream) = call
        .stream()
        .ok()
        .filter(|it| streams.is_far_from_expiry(it))
    {
        match append_body(&mut call, stream, Charged(body.0.clone(), None)).await {
            Err(NoSuchStream | Deleted | Closed { .. } | ContentType(_) | Invalid(_)) => {}
            answer => return answer,
        }
    }
    clustered::confirm(&call.server, call.name(), need).await?;
    let stream = stream_of(&call)?;
    append_body(&mut call, stream, body).await
}

async fn append_body(call: &mut Call, stream: Arc<Stream>, body: Charged) -> Outcome<Response> {
    let (headers, has_messages) = (&call.head.headers, !body.0.is_empty());
    call.check_stored_headers()?;
    let durability = match call.head.uri.query() {
        Some(query) => Query::parse_only(query, &["durability"])?.durability()?,
        None => None,
    };
    let expected_ends = expected_ends(headers)?;
    let effect = Effect {
        producer: producer(call)?,
        stream_seq: text(headers, &SEQ)?
            .filter(|_| has_messages)
            .map(str::to_owned),
        closes: is_true(headers, &CLOSED),
        ..Effect::default()
    };
    let (content_type, is_json) = (text(headers, &header::CONTENT_TYPE)?, stream.is_json);
    let is_identical = content_type == Some(&stream.config.content_type);
    let are_lines =
        is_json && !is_identical && content_type.is_some_and(|it| media_type(it) == LINES);
    match content_type {
        _ if !has_messages && effect.closes => {}
        _ if !has_messages => {
            return Err(ServerError::invalid(
                "the body is empty; send a message, or Stream-Closed: true to close the stream",
            ));
        }
        None => {
            return Err(ServerError::invalid(
                "the request has no Content-Type; send the stream's content type",
            ));
        }
        Some(_) if is_identical || are_lines => {}
        Some(given) if media_type(given) == media_type(&stream.config.content_type) => {}
        // The type is wrong. If the stream is also closed, the protocol requires reporting the closure instead.
        Some(_) => {
            let bounds = Box::pin(stream.log().bounds()).await?;
            let closed = bounds.closed_at.map(|end| ServerError::Closed {
                next: bounds.lives.cursor(end),
            });
            return Err(closed
                .unwrap_or_else(|| ServerError::ContentType(stream.config.content_type.clone())));
        }
    }
    let parse = move |body| {
        if are_lines {
            lines(body)
        } else {
            messages(body, is_json)
        }
    };
    call.review(&stream, body.0.len()).await?;
    let (mut messages, memory) = call.parse(body, is_json, parse).await?;
    if has_messages && messages.count() == 0 {
        return Err(ServerError::invalid(
            "the array is empty; send at least one value",
        ));
    }
    let epoch = effect.producer.as_ref().map(|producer| producer.epoch);
    let action = if effect.closes { "close" } else { "append" };
    messages.author = call.author()?;
    let mut request = messages.with_effect(effect);
    (request.options.durability, request.expected_ends) = (durability, expected_ends);
    let appended = match call.is_checked() {
        true => Box::pin(call.append_checked(&stream.log(), action, request, memory)).await?,
        false => stream.log().append(request, memory).await?,
    };
    // A producer gets 200 for new messages, and 204 for a duplicate.
    let is_new = epoch.is_some() && has_messages && appended.records > 0;
    let mut response = if is_new {
        StatusCode::OK
    } else {
        StatusCode::NO_CONTENT
    }
    .into_response();
    let headers = response.headers_mut();
    add_next(headers, appended.next, appended.is_closed);
    if let Some(epoch) = epoch {
        headers.insert(PRODUCER_EPOCH, epoch.into());
    }
    if let Some(seq) = appended.producer_seq {
        headers.insert(PRODUCER_SEQ, seq.into());
    }
    Ok(response)
}

/// Returns the messages in a body.
pub(super) fn messages(body: Vec<u8>, is_json: bool) -> Outcome<Messages> {
    let parts = match body.len() {
        0 => Vec::new(),
        _ if is_json => return values(&body).and_then(|parts| json_messages(body, parts)),
        bytes => Vec::from_iter(iter::once(0..bytes)),
    };
    Ok(Messages::new(body, parts))
}

/// Returns the messages of a body whose `parts` are valid JSON.
fn json_messages(body: Vec<u8>, parts: Vec<Range<usize>>) -> Outcome<Messages> {
    for part in &parts {
        check_json_depth(&body[part.clone()])
            .map_err(|why| ServerError::invalid(format!("a message is refused: {why}")))?;
    }
    Ok(Messages::new(body, parts))
}

/// Splits a JSON array into one message per element. Any other JSON value is a single message. Each message keeps its
/// original bytes.
fn values(body: &[u8]) -> Outcome<Vec<Range<usize>>> {
    let invalid = |error: &dyn fmt::Display| {
        ServerError::invalid(format!("the body is not valid JSON: {error}"))
    };
    let text = simdutf8::compat::from_utf8(without_bom(body)).map_err(|it| invalid(&it))?;
    let mut json = serde_json::Deserializer::from_str(text);
    let parts = match text.trim_ascii_start().starts_with('[') {
        true => json.deserialize_seq(Elements(body)),
        false => <&RawValue>::deserialize(&mut json).map(|it| vec![part_of(body, it)]),
    };
    (parts.and_then(|parts| json.end().map(|()| parts))).map_err(|error| match error.is_data() {
        true => ServerError::invalid(error.to_string()),
        false => invalid(&error),
    })
}

/// Parses the body as one JSON value per line.
fn lines(body: Vec<u8>) -> Outcome<Messages> {
    let mut parts = Vec::new();
    for value in serde_json::Deserializer::from_slice(without_bom(&body)).into_iter() {
        let value = value.map_err(|error| {
            ServerError::invalid(format!("a line of the body is not valid JSON: {error}"))
        })?;
        check_record_count(parts.len(), "body", "lines")?;
        parts.push(part_of(&body, value));
    }
    json_messages(body, parts)
}

/// Returns the byte range of `value` within `body`. `value` must borrow from `body`.
fn part_of(body: &[u8], value: &RawValue) -> Range<usize> {
    let start = value.get().as_ptr().addr() - body.as_ptr().addr();
    start..start + value.get().len()
}

/// Collects the byte ranges of a JSON array's elements. Fails beyond the record limit per request.
struct Elements<'a>(&'a [u8]);

impl<'de> Visitor<'de> for Elements<'de> {
    type Value = Vec<Range<usize>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Self::Value, A::Error> {
        let mut parts = Vec::new();
        while let Some(value) = array.next_element()? {
            check_record_count(parts.len(), "array", "values").map_err(A::Error::custom)?;
            parts.push(part_of(self.0, value));
        }
        Ok(parts)
    }
}

fn producer(call: &Call) -> Outcome<Option<ProducerSeq>> {
    let headers = &call.head.headers;
    let id = text(headers, &PRODUCER_ID)?;
    match (
        id,
        text(headers, &PRODUCER_EPOCH)?,
        text(headers, &PRODUCER_SEQ)?,
    ) {
        (None, None, None) => Ok(None),
        (Some(id), ..) if id.len() > PRODUCER_ID_BYTES_MAX => Err(ServerError::invalid(format!(
            "Producer-Id has more than {PRODUCER_ID_BYTES_MAX} bytes; give the producer a shorter name"
        ))),
        (Some(""), ..) => Err(ServerError::invalid(
            "Producer-Id is empty; give the producer a name",
        )),
        (Some(id), Some(epoch), Some(seq)) => {
            let number = |name: &str, text: &str| -> Outcome<u64> {
                let number = whole_number(text).filter(|&it| it <= SEQ_MAX);
                number.ok_or_else(|| {
                    ServerError::invalid(format!(
                        "{name} is invalid; give a whole number from 0 to {SEQ_MAX}"
                    ))
                })
            };
            Ok(Some(ProducerSeq {
                id: call.owner().producer_name(id)?,
                epoch: number("Producer-Epoch", epoch)?,
                seq: number("Producer-Seq", seq)?,
            }))
        }
        _ => Err(ServerError::invalid(
            "Producer-Id, Producer-Epoch and Producer-Seq belong together; send all of them or none",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::values;
    use crate::limits::budget::BUDGET;

    #[test]
    fn an_array_is_taken_apart_once_and_values_keep_their_bytes() {
        let split = |body: &str| {
            let parts = values(body.as_bytes()).ok()?.into_iter();
            Some(Vec::from_iter(parts.map(|it| body[it].to_owned())))
        };
        assert_eq!(split(" 1.0 "), Some(vec!["1.0".to_owned()]));
        let expected = vec!["[1, 2]".to_owned(), "{\"a\" : 1e2}".to_owned()];
        assert_eq!(split("[[1, 2], {\"a\" : 1e2}]"), Some(expected));
        assert_eq!(split("\u{feff}1"), Some(vec!["1".to_owned()]));
        assert_eq!(split("[]"), Some(vec![]));
        let array = |values: usize| format!("[{}0]", "0,".repeat(values - 1));
        assert_eq!(
            split(&array(BUDGET.records_max)).unwrap().len(),
            BUDGET.records_max
        );
        assert_eq!(split(&array(BUDGET.records_max + 1)), None);
        for wrong in ["", "[1,]", "1 2", "{", "1\u{feff}"] {
            assert_eq!(split(wrong), None, "{wrong}");
        }
    }
}
