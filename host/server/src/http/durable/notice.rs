//! Renders a *notice*: the `/v1/follow` event for one chunk of one stream.

use std::io::Write as _;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use proglog::{Gap, Record};

use super::{cursor_text, formats::Events};
use crate::{
    Outcome, ServerError,
    http::record_formats::Records,
    log::{Bounds, Chunk, Format, Read, Scope, Start},
};

/// The chunk size while catching up. After each chunk, the request's other streams get a turn.
pub(super) const CHUNK_BYTES: usize = 256 << 10;
/// The size limit for chunks that are prefetched before the connection is ready to send.
const EARLY_CHUNK_BYTES: usize = 4 << 10;

/// The content of a notice besides its offsets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Payload {
    Messages(Events),
    Frames,
    Nothing,
}

/// Renders an event's JSON members on one line, without the stream's name. All readers share the result.
#[derive(Clone, Copy)]
pub(super) struct Notice {
    pub(super) payload: Payload,
    /// Whether the read is a prefetch, which fails on a record larger than [`EARLY_CHUNK_BYTES`].
    pub(super) is_early: bool,
}

impl Notice {
    pub(super) fn read_from(self, start: Start) -> Read {
        Read {
            start,
            scope: match self.payload {
                Payload::Frames => Scope::Records,
                Payload::Messages(_) | Payload::Nothing => Scope::Messages,
            },
            bytes_max: match self.is_early {
                true => EARLY_CHUNK_BYTES,
                false => CHUNK_BYTES,
            },
            wait: Default::default(),
        }
    }
}

impl Payload {
    /// Returns whether nothing follows `chunk`. For `Frames`, an empty record that closes the stream must be read too.
    pub(super) fn is_at_end(self, chunk: &Chunk) -> bool {
        match self {
            Self::Frames => chunk.next.offset >= chunk.bounds.next,
            Self::Messages(_) | Self::Nothing => chunk.is_at_end(),
        }
    }

    pub(super) fn is_last(self, chunk: &Chunk) -> bool {
        self.is_at_end(chunk) && chunk.is_last()
    }
}

impl Format for Notice {
    /// Identifies the format for shared reads. Need not encode `is_early`, because such reads differ in `bytes_max`, or
    /// the `Events` variant, because a stream has only one.
    fn name(self) -> &'static str {
        match self.payload {
            Payload::Messages(_) => "notices of messages",
            Payload::Frames => "notices of frames",
            Payload::Nothing => "notices of offsets",
        }
    }

    fn is_early(self) -> bool {
        self.is_early
    }

    fn is_text(self) -> bool {
        self.payload == Payload::Messages(Events::Text)
    }

    fn add_record(
        self,
        record: &Record<&[u8]>,
        bounds: &Bounds,
        body: &mut Vec<u8>,
    ) -> Outcome<()> {
        match self.payload {
            _ if self.is_early && record.frame().len() > EARLY_CHUNK_BYTES => {
                Err(ServerError::Busy)
            }
            Payload::Messages(events) => events.add_record(record, bounds, body),
            Payload::Frames => Records::Frames.add_record(record, bounds, body),
            Payload::Nothing => Ok(()),
        }
    }

    fn add_gap(self, gap: Gap, body: &mut Vec<u8>) {
        if self.payload == Payload::Frames {
            Records::Frames.add_gap(gap, body);
        }
    }

    fn finish(self, chunk: &Chunk, body: Vec<u8>) -> Outcome<Vec<u8>> {
        let mut out = format!(
            r#""streamNextOffset":"{}","lowestOffset":{},"revision":"{:x}""#,
            cursor_text(chunk.next),
            chunk.bounds.lowest,
            chunk.bounds.revision,
        )
        .into_bytes();
        if self.payload.is_last(chunk) {
            out.extend_from_slice(br#","streamClosed":true"#);
        } else if self.payload.is_at_end(chunk) {
            out.extend_from_slice(br#","upToDate":true"#);
        }
        let mut add_base64 = |name| write!(out, r#","{name}":"{}""#, BASE64_STANDARD.encode(&body));
        let written = match self.payload {
            _ if body.is_empty() => Ok(()),
            Payload::Nothing => Ok(()),
            Payload::Frames => add_base64("frames"),
            Payload::Messages(Events::Text) if let Ok(text) = str::from_utf8(&body) => {
                out.extend_from_slice(br#","text":"#);
                serde_json::to_writer(&mut out, text).map_err(Into::into)
            }
            Payload::Messages(Events::Text | Events::Base64) => add_base64("base64"),
            Payload::Messages(Events::Json) => {
                out.extend_from_slice(br#","messages":"#);
                // Replace line breaks with spaces. This is safe, because in JSON they occur only between tokens.
                out.extend(body.iter().map(|&byte| match byte {
                    b'\n' | b'\r' => b' ',
                    byte => byte,
                }));
                out.write_all(b"]")
            }
        };
        written.map(|()| out).map_err(|_| ServerError::Bug)
    }
}
