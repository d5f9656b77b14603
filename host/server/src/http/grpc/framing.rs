//! Receives gRPC messages within the limits of an [`Upload`], and frames streamed records. tonic's own framing has no
//! timeouts, bypasses the memory budget, and keeps a buffer as large as the largest message until the call ends.

use std::convert::Infallible;

use axum::{
    body::{Body, Bytes},
    http::HeaderMap,
};
use futures_util::{
    Stream, StreamExt,
    stream::{self, try_unfold, unfold},
};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use prost::Message;
use tokio::time::Instant;
use tonic::Status;

use crate::{
    Outcome,
    http::upload::{SMALL_BYTES, Upload},
    limits::budget::{BUDGET, Charged, Share},
};

/// The size of a message's prefix: a compression flag byte, then the length as a big-endian `u32`.
const PREFIX_BYTES: usize = 5;

/// The messages that a client sends.
pub(super) struct Incoming {
    body: Body,
    /// Bytes that have arrived and are not yet decoded.
    rest: Bytes,
    /// The limits of each message, including its prefix.
    upload: Upload,
    /// When the server first had to wait for a part of the current message.
    began: Option<Instant>,
}

impl Incoming {
    /// Receives messages with records, of up to `bytes_max` bytes each.
    pub(super) fn new(body: Body, bytes_max: usize) -> Self {
        Self {
            body,
            rest: Bytes::new(),
            upload: Upload {
                bytes_max: bytes_max.saturating_add(PREFIX_BYTES),
                advice: "raise the limit with `proglog serve --body-bytes-max`",
                pool: &BUDGET.bodies,
            },
            began: None,
        }
    }

    /// Receives messages without records.
    pub(super) fn small(body: Body) -> Self {
        let mut this = Self::new(body, SMALL_BYTES - PREFIX_BYTES);
        this.upload.advice = "this method needs only a small message";
        this
    }

    /// Returns the next message and its memory, or `None` after the last.
    pub(super) async fn next<M: Message + Default>(
        &mut self,
    ) -> Result<Option<(M, Option<Share>)>, Status> {
        let Some(Charged(bytes, memory)) = self.receive_after_pause().await? else {
            return Ok(None);
        };
        let message = M::decode(&bytes[PREFIX_BYTES..])
            .map_err(|error| Status::internal(error.to_string()))?;
        Ok(Some((message, memory)))
    }

    /// Waits for the end of a request with one message. Returns a body that gives tonic that message or the error, and
    /// the message's memory.
    pub(super) async fn into_unary(mut self) -> (Body, Option<Share>) {
        let only = async {
            let mut message = self.receive().await?.unwrap_or(Charged(Vec::new(), None));
            let bytes = message.0.len();
            self.fill(&mut message, bytes + 1).await?;
            match message.0.len() == bytes {
                true => Ok(message),
                false => Err(Status::internal("this method takes only one message")),
            }
        };
        match only.await {
            Ok(Charged(bytes, memory)) => (bytes.into(), memory),
            Err(status) => (
                Body::from_stream(stream::iter([Err::<Bytes, _>(status)])),
                None,
            ),
        }
    }

    /// Returns a body that gives tonic each message once it is complete.
    pub(super) fn into_streaming(self) -> Body {
        Body::from_stream(try_unfold(self, async |mut this| {
            let message = this.receive_after_pause().await?;
            Ok::<_, Status>(message.map(|it| (it.0, this)))
        }))
    }

    /// Like [`Incoming::receive`], for a stream, which may be idle between its messages for any time.
    async fn receive_after_pause(&mut self) -> Result<Option<Charged>, Status> {
        while self.rest.is_empty() {
            // Even an empty slice can keep its buffer alive.
            self.rest = Bytes::new();
            let Some(frame) = self.body.frame().await else {
                return Ok(None);
            };
            let frame = frame.map_err(|error| Status::from_error(error.into()))?;
            self.rest = frame.into_data().unwrap_or_default();
        }
        self.began = None;
        self.receive().await
    }

    /// Returns the next message with its prefix, or `None` after the last.
    async fn receive(&mut self) -> Result<Option<Charged>, Status> {
        let cut_short = || Status::internal("the call ended within a message");
        let mut message = Charged(Vec::new(), None);
        self.fill(&mut message, PREFIX_BYTES).await?;
        let bytes = match *message.0 {
            [] => return Ok(None),
            [0, a, b, c, d] => u32::from_be_bytes([a, b, c, d]) as usize,
            [_, _, _, _, _] => {
                return Err(Status::internal(
                    "a message is compressed; send it uncompressed",
                ));
            }
            _ => return Err(cut_short()),
        };
        let (bytes_max, advice) = (self.upload.bytes_max - PREFIX_BYTES, self.upload.advice);
        if bytes > bytes_max {
            return Err(Status::out_of_range(format!(
                "a message of {bytes} bytes is larger than the {bytes_max} that this server accepts; {advice}"
            )));
        }
        self.fill(&mut message, PREFIX_BYTES + bytes).await?;
        match message.0.len() == PREFIX_BYTES + bytes {
            true => Ok(Some(message)),
            false => Err(cut_short()),
        }
    }

    /// Extends `message` to `bytes` bytes, or to fewer if the body ends.
    async fn fill(&mut self, message: &mut Charged, bytes: usize) -> Outcome<()> {
        while let missing @ 1.. = bytes - message.0.len() {
            if self.rest.is_empty() {
                let next = self
                    .upload
                    .next_data(&mut self.body, message.0.len(), &mut self.began);
                let Some(data) = next.await? else { break };
                self.rest = data;
            }
            let part = self.rest.split_to(missing.min(self.rest.len()));
            self.upload.add(message, &part, true)?;
        }
        Ok(())
    }
}

/// Returns a response body that streams `messages`. The first error ends the body and becomes its gRPC status.
pub(super) fn outgoing<M: Message + 'static>(
    messages: impl Stream<Item = Result<M, Status>> + Send + 'static,
) -> Body {
    let frames = unfold(Some(messages.boxed()), async |messages| {
        let mut messages = messages?;
        let status = match messages.next().await.map(|it| framed(&it?)) {
            Some(Ok(bytes)) => return Some((Ok(Frame::data(bytes)), Some(messages))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        let mut trailers = HeaderMap::new();
        // Ignore errors: the message is escaped, so it is a valid header.
        let _ = status.add_header(&mut trailers);
        Some((Ok::<_, Infallible>(Frame::trailers(trailers)), None))
    });
    Body::new(StreamBody::new(frames))
}

fn framed(message: &impl Message) -> Result<Bytes, Status> {
    let length = message.encoded_len();
    let too_large = || Status::resource_exhausted("a record is too large for gRPC");
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.push(0);
    bytes.extend(
        u32::try_from(length)
            .map_err(|_| too_large())?
            .to_be_bytes(),
    );
    message.encode(&mut bytes).map_err(|_| too_large())?;
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::{super::messages::Record, *};

    async fn received(bytes: &[u8], piece_bytes: usize) -> Result<Vec<Record>, Code> {
        let pieces = bytes
            .chunks(piece_bytes)
            .map(|it| Ok::<_, Infallible>(it.to_vec()));
        let body = Body::from_stream(stream::iter(Vec::from_iter(pieces)));
        let (mut incoming, mut records) = (Incoming::new(body, 20), Vec::new());
        while let Some((record, _)) = incoming.next().await.map_err(|it| it.code())? {
            records.push(record);
        }
        Ok(records)
    }

    #[tokio::test]
    async fn messages_arrive_in_pieces_of_any_size_and_bad_ones_are_refused() {
        let records = [18, 0, 3].map(|bytes| Record {
            value: vec![7; bytes],
            ..Record::default()
        });
        let bytes = records.each_ref().map(|it| framed(it).unwrap()).concat();
        for piece_bytes in 1..=bytes.len() {
            assert_eq!(received(&bytes, piece_bytes).await, Ok(records.to_vec()));
        }
        for bad in [
            &bytes[..3],
            &bytes[..9],
            &[1, 0, 0, 0, 0],
            &[0, 0, 0, 0, 1, 0xff],
        ] {
            assert_eq!(received(bad, 2).await, Err(Code::Internal), "{bad:?}");
        }
        assert_eq!(received(&[0, 0, 0, 0, 21], 2).await, Err(Code::OutOfRange));
    }
}
