//! Compresses the answers to catch-up reads.
//!
//! Compression never makes a request wait: without a free thread or free memory, the answer is sent as it is.

use std::{io::Write as _, sync::LazyLock, thread::available_parallelism};

use axum::{
    body::Bytes,
    http::{HeaderMap, HeaderValue, header},
    response::{IntoResponse, Response},
};
use flate2::{Compression, write::GzEncoder};
use ruzstd::encoding::{CompressionLevel, compress_to_vec};
use tokio::sync::Semaphore;

use super::headers::{add_vary, elements};
pub(super) use super::unpack::Coding;
use crate::limits::{
    blocking,
    budget::{BUDGET, Charged},
    tenant::{self, Work},
};

/// Smaller bodies are not compressed: they fit into one packet anyway.
const BYTES_MIN: usize = 1 << 10;
/// A large body is compressed only if a prefix of this size shrinks.
const SAMPLE_BYTES: usize = 16 << 10;
/// The memory of an encoder, besides its output.
const ENCODER_BYTES: usize = 1 << 20;

static THREADS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(4 * available_parallelism().map_or(1, usize::from)));

/// Returns an answer, compressed if the client accepts that.
pub(super) async fn answer(
    request: &HeaderMap,
    mut headers: HeaderMap,
    mut body: Bytes,
) -> Response {
    if let Some(coding) = Coding::choose(request, &body, &mut headers) {
        body = coding.apply(body, &mut headers).await;
    }
    (headers, body).into_response()
}

impl Coding {
    /// Chooses the coding for a body, and adds `Vary` to the answer's headers.
    pub(super) fn choose(request: &HeaderMap, body: &[u8], answer: &mut HeaderMap) -> Option<Self> {
        if body.len() < BYTES_MIN {
            return None;
        }
        add_vary(answer, header::ACCEPT_ENCODING.into());
        Self::accepted(request)
    }

    /// Returns the coding with the highest weight in `Accept-Encoding`. Prefers gzip, whose encoder is faster.
    fn accepted(request: &HeaderMap) -> Option<Self> {
        let weight_of = |name: &str| {
            elements(request, header::ACCEPT_ENCODING).find_map(|item| {
                let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
                let weight = weight
                    .split_once('=')
                    .and_then(|it| it.1.trim().parse().ok());
                (coding.trim().eq_ignore_ascii_case(name)).then_some(weight.unwrap_or(0.0_f32))
            })
        };
        let others = weight_of("*").unwrap_or(0.0);
        let [gzip, zstd, identity] =
            ["gzip", "zstd", "identity"].map(|name| weight_of(name).unwrap_or(others));
        let (coding, weight) = match zstd > gzip {
            true => (Self::Zstd, zstd),
            false => (Self::Gzip, gzip),
        };
        (weight > 0.0 && weight >= identity).then_some(coding)
    }

    /// Returns the body to send. If it is compressed, adds `Content-Encoding` to the answer's headers.
    pub(super) async fn apply(self, body: Bytes, answer: &mut HeaderMap) -> Bytes {
        let Some(compressed) = self.compress(body.clone()).await else {
            return body;
        };
        let name = HeaderValue::from_static(self.name());
        answer.insert(header::CONTENT_ENCODING, name);
        compressed
    }

    async fn compress(self, body: Bytes) -> Option<Bytes> {
        let take = |bytes| BUDGET.responses(bytes).try_take(bytes);
        let turn = tenant::current().map(|it| it.turns(Work::Thread).try_acquire_owned());
        let turn = turn.transpose().ok()?;
        // Do not charge the encoder's memory to the tenant: it is far more than a small read needs by itself.
        let memory = tenant::sync_scope(None, || take(body.len() + ENCODER_BYTES))?;
        let held = (turn, THREADS.try_acquire().ok()?, memory);
        let encode = move || {
            if body.len() > 4 * SAMPLE_BYTES {
                self.encode(&body[..SAMPLE_BYTES], Compression::fast())?;
            }
            Some((self.encode(&body, Compression::fast())?, held))
        };
        let (bytes, _held) = blocking::spawn(encode).await.ok()??;
        let share = take(bytes.len())?;
        Some(Bytes::from_owner(Charged(bytes, Some(share))))
    }

    /// Compresses with gzip at `level`, or with zstd at its fastest. Returns `None` if that saves less than a sixteenth.
    pub(super) fn encode(self, plain: &[u8], level: Compression) -> Option<Vec<u8>> {
        let mut bytes = match self {
            Self::Gzip => {
                let mut encoder = GzEncoder::new(Vec::new(), level);
                encoder.write_all(plain).ok()?;
                encoder.finish().ok()?
            }
            Self::Zstd => compress_to_vec(plain, CompressionLevel::Fastest),
        };
        bytes.shrink_to_fit();
        (bytes.len() <= plain.len() - plain.len() / 16).then_some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::{Coding::*, *};

    #[test]
    fn the_coding_follows_the_clients_weights() {
        for (accepted, expected) in [
            ("", None),
            ("br", None),
            ("gzip, deflate, br, zstd", Some(Gzip)),
            ("ZSTD", Some(Zstd)),
            ("gzip;q=0.5, zstd ; q=0.6", Some(Zstd)),
            ("gzip;q=0", None),
            ("gzip;q=x", None),
            ("gzip;q=0, *", Some(Zstd)),
            ("gzip;q=0.5, identity", None),
            ("*", Some(Gzip)),
        ] {
            let header = (header::ACCEPT_ENCODING, accepted.parse().unwrap());
            let request = HeaderMap::from_iter([header]);
            assert_eq!(Coding::accepted(&request), expected, "{accepted}");
        }
    }
}
