//! Frames the messages of streaming calls that carry records. Replaces tonic's framing, which keeps a buffer as large
//! as the largest message until the call ends.

use std::{convert::Infallible, mem};

use axum::{
    body::{Body, Bytes},
    http::HeaderMap,
};
use futures_util::stream::unfold;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use prost::Message;
use tokio::sync::mpsc::Receiver;
use tonic::Status;

/// The size of a message's prefix: a compression flag byte, then the length as a big-endian `u32`.
const PREFIX_BYTES: usize = 5;

/// The messages that a client sends.
pub(super) struct Incoming {
    body: Body,
    /// Bytes that have arrived and are not yet decoded.
    rest: Bytes,
    bytes_max: usize,
}

impl Incoming {
    pub(super) fn new(body: Body, bytes_max: usize) -> Self {
        let rest = Bytes::new();
        Self {
            body,
            rest,
            bytes_max,
        }
    }

    /// Returns the next message, or `None` after the last.
    pub(super) async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        let cut_short = || Status::internal("the call ended within a message");
        let bytes = match *self.take(PREFIX_BYTES).await? {
            [] => return Ok(None),
            [0, a, b, c, d] => u32::from_be_bytes([a, b, c, d]) as usize,
            [_, _, _, _, _] => {
                return Err(Status::internal(
                    "a message is compressed; send it uncompressed",
                ));
            }
            _ => return Err(cut_short()),
        };
        if bytes > self.bytes_max {
            return Err(Status::out_of_range(format!(
                "a message of {bytes} bytes is larger than the {} that this server accepts; raise the limit with `proglog serve --body-bytes-max`",
                self.bytes_max
            )));
        }
        let message = Some(self.take(bytes).await?).filter(|it| it.len() == bytes);
        let message = M::decode(&*message.ok_or_else(cut_short)?);
        message
            .map(Some)
            .map_err(|error| Status::internal(error.to_string()))
    }

    /// Reads exactly `bytes` bytes, or fewer if the body ends.
    async fn take(&mut self, bytes: usize) -> Result<Vec<u8>, Status> {
        let mut taken = Vec::new();
        while self.rest.len() < bytes - taken.len() {
            taken.extend_from_slice(&mem::take(&mut self.rest));
            let Some(frame) = self.body.frame().await else {
                return Ok(taken);
            };
            let frame = frame.map_err(|error| Status::from_error(error.into()))?;
            self.rest = frame.into_data().unwrap_or_default();
        }
        taken.extend_from_slice(&self.rest.split_to(bytes - taken.len()));
        Ok(taken)
    }
}

/// Returns a response body that streams `messages`. The first error ends the body and becomes its gRPC status.
pub(super) fn outgoing<M: Message + 'static>(messages: Receiver<Result<M, Status>>) -> Body {
    let frames = unfold(Some(messages), async |messages| {
        let mut messages = messages?;
        let status = match messages.recv().await.map(|it| framed(&it?)) {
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
    use futures_util::stream;
    use tonic::Code;

    use super::{super::messages::Record, *};

    async fn received(bytes: &[u8], piece_bytes: usize) -> Result<Vec<Record>, Code> {
        let pieces = bytes
            .chunks(piece_bytes)
            .map(|it| Ok::<_, Infallible>(it.to_vec()));
        let body = Body::from_stream(stream::iter(Vec::from_iter(pieces)));
        let (mut incoming, mut records) = (Incoming::new(body, 20), Vec::new());
        while let Some(record) = incoming.next().await.map_err(|it| it.code())? {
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
