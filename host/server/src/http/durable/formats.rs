//! Renders the messages of a stream: as one body, or as server-sent events.

use axum::body::Bytes;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use memchr::memmem;
use proglog::Record;
use serde::Serialize;

use super::{
    cache::cache_cursor,
    request::{CLOSED_MARK, cursor_bytes, cursor_text},
};
use crate::{
    Outcome, ServerError,
    log::{Bounds, Chunk, Format},
    metadata::config::media_type,
    streams::Stream,
};

/// Buffer space to reserve per chunk for event names, event ids and the `control` event.
const FRAMING_BYTES: usize = 288;

/// How the messages of an answer are joined.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Concatenated {
    /// With nothing between them.
    Bytes,
    /// As a JSON array.
    Array,
    /// With a newline after each.
    Lines,
}

impl Format for Concatenated {
    fn name(self) -> &'static str {
        match self {
            Self::Bytes => "messages",
            Self::Array => "array",
            Self::Lines => "lines of messages",
        }
    }

    #[inline(always)]
    fn add_record(self, record: &Record<&[u8]>, _: &Bounds, body: &mut Vec<u8>) -> Outcome<()> {
        let value = record.value();
        match self {
            // Skip tombstones: a record without a value is not a message.
            _ if value.is_empty() => {}
            Self::Bytes => body.extend_from_slice(value),
            Self::Array => {
                body.push(if body.is_empty() { b'[' } else { b',' });
                body.extend_from_slice(value);
            }
            Self::Lines => {
                // Replace line breaks with spaces. This is safe, because in JSON they occur only between tokens.
                body.extend(value.iter().map(|&byte| match byte {
                    b'\n' | b'\r' => b' ',
                    byte => byte,
                }));
                body.push(b'\n');
            }
        }
        Ok(())
    }

    fn finish(self, _: &Chunk, mut body: Vec<u8>) -> Outcome<Vec<u8>> {
        if self == Self::Array {
            body.extend_from_slice(if body.is_empty() { b"[]" } else { b"]" });
        }
        Ok(body)
    }
}

/// How the messages of a `data` event are written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Events {
    Json,
    Text,
    Base64,
}

impl Events {
    pub(super) fn of(stream: &Stream) -> Self {
        match stream.is_json {
            true => Self::Json,
            false if media_type(&stream.config.content_type).starts_with("text/") => Self::Text,
            false => Self::Base64,
        }
    }

    pub(super) fn join(self) -> Concatenated {
        match self {
            Self::Json => Concatenated::Array,
            Self::Text | Self::Base64 => Concatenated::Bytes,
        }
    }
}

impl Format for Events {
    fn name(self) -> &'static str {
        match self {
            Self::Json => "JSON events",
            Self::Text => "text events",
            Self::Base64 => "base64 events",
        }
    }

    fn is_text(self) -> bool {
        self == Self::Text
    }

    fn add_record(
        self,
        record: &Record<&[u8]>,
        bounds: &Bounds,
        body: &mut Vec<u8>,
    ) -> Outcome<()> {
        self.join().add_record(record, bounds, body)
    }

    fn finish(self, chunk: &Chunk, messages: Vec<u8>) -> Outcome<Vec<u8>> {
        let mut events = Vec::new();
        if !messages.is_empty() {
            let messages = self.join().finish(chunk, messages)?;
            let data = match self {
                Self::Json | Self::Text => {
                    String::from_utf8(messages).map_err(|_| not_text(chunk))?
                }
                Self::Base64 => BASE64_STANDARD.encode(&messages),
            };
            events.reserve(data.len() + FRAMING_BYTES);
            event("data", &data, &[&cursor_bytes(chunk.next)], &mut events);
        }
        control(chunk, None, &mut events)?;
        Ok(events)
    }
}

fn not_text(chunk: &Chunk) -> ServerError {
    ServerError::invalid(format!(
        "the text at offset {} is not UTF-8, so server-sent events cannot carry it; read it with live=long-poll",
        cursor_text(chunk.bounds.lives.cursor(chunk.from))
    ))
}

/// Returns the event that ends a response after an error.
pub(super) fn error_event(error: &ServerError) -> Bytes {
    let (mut out, json) = (Vec::new(), error.to_json());
    let json = String::from_utf8_lossy(&json);
    event("error", json.trim_end(), &[], &mut out);
    out.into()
}

/// Returns the shared `data` event and a client-specific `control` event, if `client_cursor` has reached the current
/// cache cursor. Returns `None` if the client can use `events` unchanged.
pub(super) fn for_cursor(
    chunk: &Chunk,
    events: &Bytes,
    client_cursor: Option<u64>,
) -> Option<(Bytes, Vec<u8>)> {
    client_cursor.filter(|&it| it >= cache_cursor(None))?;
    let mut own = Vec::new();
    control(chunk, client_cursor, &mut own).ok()?;
    let data_bytes = memmem::rfind(events, b"event: control\n")?;
    Some((events.slice(..data_bytes), own))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Control {
    stream_next_offset: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    stream_cursor: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    up_to_date: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stream_closed: bool,
}

/// Writes the `control` event that follows a chunk.
fn control(chunk: &Chunk, client_cursor: Option<u64>, out: &mut Vec<u8>) -> Outcome<()> {
    let control = Control {
        stream_next_offset: cursor_text(chunk.next),
        stream_cursor: (!chunk.is_last()).then(|| cache_cursor(client_cursor).to_string()),
        up_to_date: chunk.is_at_end() && !chunk.is_last(),
        stream_closed: chunk.is_last(),
    };
    let json = serde_json::to_string(&control).map_err(|_| ServerError::Bug)?;
    // Mark only this event's id as closed: a client that resumes from an earlier id has not seen the closure yet.
    let mark = if chunk.is_last() { CLOSED_MARK } else { "" };
    let id = [control.stream_next_offset.as_bytes(), mark.as_bytes()];
    event("control", &json, &id, out);
    Ok(())
}

/// Writes an event. Splits the data at every CR, LF or CRLF into separate `data:` fields, so that a message cannot end
/// the event or inject another. The id comes last, because some clients expect the data right after the kind.
fn event(kind: &str, data: &str, id_parts: &[&[u8]], out: &mut Vec<u8>) {
    out.extend_from_slice(b"event: ");
    out.extend_from_slice(kind.as_bytes());
    let data = data.replace("\r\n", "\n");
    for line in data.split(['\n', '\r']) {
        out.extend_from_slice(b"\ndata:");
        // Double a leading space, because clients remove one space after the colon.
        if line.starts_with(' ') {
            out.push(b' ');
        }
        out.extend_from_slice(line.as_bytes());
    }
    if !id_parts.is_empty() {
        out.extend_from_slice(b"\nid: ");
        id_parts.iter().for_each(|it| out.extend_from_slice(it));
    }
    out.extend_from_slice(b"\n\n");
}

#[cfg(test)]
mod tests {
    use super::{cache_cursor as cursor, event};

    #[test]
    fn no_message_can_begin_another_event() {
        let mut out = Vec::new();
        event("data", " a\r\nevent: x\rid: 1\n\nb", &[b"7"], &mut out);
        let expected = "event: data\ndata:  a\ndata:event: x\ndata:id: 1\ndata:\ndata:b\nid: 7\n\n";
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    #[test]
    fn a_cursor_is_always_higher_than_the_clients() {
        let now = cursor(None);
        assert!(cursor(Some(now + 1)) > now + 1);
        assert!(cursor(Some(5)) >= now);
    }
}
