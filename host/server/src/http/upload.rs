//! Receives the body of a request, within limits on its size, its time and its memory.

use std::time::Duration;

use axum::{
    body::{Body, Bytes, HttpBody},
    http::{header, request::Parts},
};
use futures_util::FutureExt;
use http_body_util::BodyExt;
use tokio::time::{Instant, timeout};

use super::{headers::ascii, unpack::Coding};
use crate::{
    Outcome, ServerError,
    limits::budget::{Charged, Pool},
};

/// A body up to this size is accepted even if its pool is exhausted. The connection's buffer is about as large.
pub(super) const SMALL_BYTES: usize = 16 << 10;
/// How long a client may pause while it sends a body, and how long the whole body may take.
const PATIENT: (Duration, Duration) = (Duration::from_secs(90), Duration::from_secs(60 * 60));
/// Replaces [`PATIENT`] for a body above [`SMALL_BYTES`] while more than half of the pool is in use.
const IMPATIENT: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(120));
/// How long to keep reading and discarding the body of a refused request. Closing the connection at once would lose the
/// answer for a client that sends its whole body before reading.
const DISCARD_WAIT: Duration = Duration::from_secs(2);

/// The limits on a body. They apply both before and after decompression.
#[derive(Clone, Copy)]
pub(super) struct Upload {
    pub(super) bytes_max: usize,
    /// What to do about a body that is too large.
    pub(super) advice: &'static str,
    pub(super) pool: &'static Pool,
}

impl Upload {
    /// Receives the whole body, and unpacks it. Reserves memory only for bytes that have arrived, regardless of the
    /// length that the client announced.
    pub(super) async fn receive(self, head: &Parts, mut body: Body) -> Outcome<Charged> {
        let headers = &head.headers;
        let announced =
            ascii(headers, header::CONTENT_LENGTH).and_then(|it| it.parse::<u64>().ok());
        let coding = match announced.is_some_and(|bytes| bytes > self.bytes_max as u64) {
            true => Err(self.too_large()),
            false => Coding::of(headers),
        };
        let refusal = match coding {
            // Refuse without draining the body, because reading it would send "100 Continue".
            Err(error) if headers.contains_key(header::EXPECT) => return Err(error),
            Err(error) => error,
            Ok(coding) => {
                let (mut received, mut began) = (Charged(Vec::new(), None), None);
                loop {
                    let bytes = received.0.len();
                    let Some(data) = self.next_data(&mut body, bytes, &mut began).await? else {
                        let extend = move |body: &mut _, part: &_| self.add(body, part, true);
                        return match coding.filter(|_| bytes > 0) {
                            Some(coding) => Box::pin(coding.unpack(received, extend)).await,
                            None => Ok(received),
                        };
                    };
                    let may_be_small = announced.is_none_or(|it| it <= SMALL_BYTES as u64);
                    if let Err(error) = self.add(&mut received, &data, may_be_small) {
                        break error;
                    }
                }
            }
        };
        discard(body).await;
        Err(refusal)
    }

    /// Adds a part to a body, and reserves its memory. Does not wait for memory: that could deadlock with other partly
    /// received bodies.
    pub(super) fn add(self, body: &mut Charged, data: &[u8], may_be_small: bool) -> Outcome<()> {
        let Charged(bytes, memory) = body;
        if data.len() > self.bytes_max - bytes.len() {
            return Err(self.too_large());
        }
        let total = bytes.len() + data.len();
        match self.pool.try_grow(memory, total) {
            Err(_) if may_be_small && total <= SMALL_BYTES => {}
            grown => grown?,
        }
        bytes.extend_from_slice(data);
        Ok(())
    }

    fn too_large(self) -> ServerError {
        let Self {
            bytes_max, advice, ..
        } = self;
        let message = format!(
            "the body is larger than the {bytes_max} bytes that this server accepts; {advice}"
        );
        ServerError::protocol(413, "too_large", message)
    }

    /// Returns the next part of `body`. `bytes` is the size received so far. Sets `began` only at the first wait,
    /// because most bodies arrive with their headers and need no timer.
    pub(super) async fn next_data(
        self,
        body: &mut Body,
        bytes: usize,
        began: &mut Option<Instant>,
    ) -> Outcome<Option<Bytes>> {
        if body.is_end_stream() {
            return Ok(None);
        }
        let (mut frame, mut paused) = (body.frame().now_or_never(), None);
        while frame.is_none() {
            let now = Instant::now();
            let is_short = bytes > SMALL_BYTES && self.pool.free() < self.pool.size / 2;
            let (pause_max, time_max) = if is_short { IMPATIENT } else { PATIENT };
            if now - *paused.get_or_insert(now) >= pause_max
                || now - *began.get_or_insert(now) >= time_max
            {
                let message =
                    "the body took too long to arrive; send it again, faster or in smaller parts";
                return Err(ServerError::protocol(408, "timeout", message));
            }
            // Boxed, like other rare waits, so that the future of every request stays small.
            frame = Box::pin(timeout(IMPATIENT.0, body.frame())).await.ok();
        }
        match frame.flatten() {
            Some(Ok(frame)) => Ok(Some(frame.into_data().unwrap_or_default())),
            Some(Err(error)) => Err(ServerError::invalid(format!(
                "the body did not arrive completely: {error}"
            ))),
            None => Ok(None),
        }
    }
}

/// Reads and drops the rest of a refused request's body, for a short time.
pub(super) async fn discard(mut body: Body) {
    let discard = async { while let Some(Ok(_)) = body.frame().await {} };
    let _ = Box::pin(timeout(DISCARD_WAIT, discard)).await;
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::extract::Request;
    use futures_util::{StreamExt, stream};
    use tokio::time::sleep;

    use super::*;

    const K: usize = 1 << 10;

    fn pool(size: usize) -> &'static Pool {
        Box::leak(Box::new(Pool::new(size, None)))
    }

    /// Receives a body of `parts` parts with `bytes` bytes each. A pause follows each part.
    async fn received(
        (parts, bytes, pause_seconds): (usize, usize, u64),
        bytes_max: usize,
        pool: &'static Pool,
    ) -> Result<Charged, u16> {
        let parts = stream::iter(0..=parts).then(move |part| async move {
            sleep(Duration::from_secs(pause_seconds.min(part as u64 * 1000))).await;
            Ok::<_, Infallible>(vec![b'x'; if part < parts { bytes } else { 0 }])
        });
        let (head, body) = Request::new(Body::from_stream(parts)).into_parts();
        let upload = Upload {
            bytes_max,
            advice: "",
            pool,
        };
        let received = upload.receive(&head, body).await;
        received.map_err(|error| error.status_and_kind().0)
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_keeps_to_its_limit_and_holds_its_memory_until_it_is_dropped() {
        let pool = pool(50 * K);
        assert_eq!(received((5, 1, 0), 4, pool).await.err(), Some(413));
        assert!(received((0, 0, 0), 0, pool).await.is_ok());
        let first = received((3, 10 * K, 0), 30 * K, pool).await.unwrap();
        assert_eq!(first.0, [b'x'; 30 * K]);
        let second = received((3, 10 * K, 0), 30 * K, pool).await;
        assert_eq!(second.err(), Some(503));
        drop(first);
        let large = received((7, 10 * K, 0), 70 * K, pool).await;
        assert!(large.is_ok(), "a large body is received alone");
        let small = received((2, 8 * K, 0), 70 * K, pool).await;
        assert!(small.is_ok(), "a small body passes");
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_may_be_slow_while_memory_is_plenty() {
        let pool = pool(1000 * K);
        let status = async |parts| received(parts, usize::MAX, pool).await.err();
        assert_eq!(status((20, 20 * K, 85)).await, None);
        assert_eq!(status((1, 1, 95)).await, Some(408));
        assert_eq!(status((4000, 1, 1)).await, Some(408));
        let _others = pool.try_take(600 * K);
        assert_eq!(status((20, 100, 85)).await, None);
        assert_eq!(status((2, 20 * K, 9)).await, None);
        assert_eq!(status((2, 20 * K, 12)).await, Some(408));
        assert_eq!(status((16, 20 * K, 9)).await, Some(408));
    }
}
