//! Unpacks a request's body that was compressed with gzip or zstd.

use std::{
    io::{self, Read},
    sync::{Arc, LazyLock},
};

use axum::http::{HeaderMap, header};
use flate2::bufread::MultiGzDecoder;
use ruzstd::decoding::{
    FrameDecoder, StreamingDecoder,
    errors::{FrameDecoderError, ReadFrameHeaderError},
};
use tokio::sync::Semaphore;

use crate::{
    Outcome, ServerError,
    limits::{
        blocking::{self, Abandoned},
        budget::Charged,
        tenant::Work,
    },
};

/// The codings of bodies, for the header `Accept-Encoding`.
pub(super) const CODINGS: &str = "gzip, zstd";
/// The largest window of zstd that HTTP allows (RFC 9659). The decoder needs that much memory.
const WINDOW_BYTES_MAX: u64 = 8 << 20;
const PART_BYTES: usize = 64 << 10;

/// Limits concurrent decompressions. The limit is low because decoder memory is outside the budget.
static THREADS: LazyLock<Arc<Semaphore>> = LazyLock::new(|| Arc::new(Semaphore::new(4)));

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Coding {
    Gzip,
    Zstd,
}

impl Coding {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Zstd => "zstd",
        }
    }

    /// Returns the coding of a request's body, or `None` if the body is plain.
    pub(super) fn of(headers: &HeaderMap) -> Outcome<Option<Self>> {
        let lists = headers.get_all(header::CONTENT_ENCODING).iter();
        let mut names = lists
            .flat_map(|it| it.as_bytes().split(|&byte| byte == b','))
            .map(|it| it.trim_ascii().to_ascii_lowercase())
            .filter(|it| !it.is_empty() && it != b"identity");
        match (names.next().as_deref(), names.next()) {
            (None, _) => Ok(None),
            (Some(b"gzip" | b"x-gzip"), None) => Ok(Some(Self::Gzip)),
            (Some(b"zstd"), None) => Ok(Some(Self::Zstd)),
            _ => Err(ServerError::protocol(
                415,
                "content_encoding",
                "this Content-Encoding is not supported; compress the body once with gzip or zstd, or not at all",
            )),
        }
    }

    /// Decompresses a body. Stops as soon as `extend` refuses a part, or the request is dropped.
    pub(super) async fn unpack(
        self,
        packed: Charged,
        extend: impl Fn(&mut Charged, &[u8]) -> Outcome<()> + Send + 'static,
    ) -> Outcome<Charged> {
        let unpack = move |abandoned: &Abandoned| {
            // Use one reservation for the packed and the unpacked body, so that they count as one request.
            let Charged(packed, memory) = packed;
            let (mut body, mut part) = (Charged(Vec::new(), memory), vec![0; PART_BYTES]);
            let mut add = |decoder: &mut dyn Read| loop {
                abandoned.check()?;
                match decoder.read(&mut part).map_err(|it| self.damaged(&it))? {
                    0 => return Ok(()),
                    bytes => extend(&mut body, &part[..bytes])?,
                }
            };
            match self {
                Self::Gzip => add(&mut MultiGzDecoder::new(&*packed))?,
                Self::Zstd => zstd_frames(&packed, add)?,
            }
            Ok(body)
        };
        blocking::run_long(Work::Unpacking, &THREADS, unpack).await
    }

    fn damaged(self, why: &dyn std::fmt::Display) -> ServerError {
        let name = self.name();
        ServerError::invalid(format!(
            "the body is not valid {name}: {why}; compress it as Content-Encoding says"
        ))
    }
}

/// Calls `add` with a decoder for each zstd frame. `add` must read the whole frame.
fn zstd_frames(
    mut packed: &[u8],
    mut add: impl FnMut(&mut dyn Read) -> Outcome<()>,
) -> Outcome<()> {
    let mut decoder = FrameDecoder::new();
    decoder.set_max_window_size(WINDOW_BYTES_MAX);
    while !packed.is_empty() {
        match StreamingDecoder::new_with_decoder(&mut packed, &mut decoder) {
            Ok(mut frame) => add(&mut frame)?,
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                length,
                ..
            })) => {
                let cut_short = || Coding::Zstd.damaged(&io::ErrorKind::UnexpectedEof);
                packed = packed.get(length as usize..).ok_or_else(cut_short)?;
                continue;
            }
            Err(FrameDecoderError::WindowSizeTooBig { .. }) => {
                let message = format!(
                    "the body needs a zstd window of more than {WINDOW_BYTES_MAX} bytes; compress it with a level of at \
                     most 19, and without `--long`"
                );
                return Err(ServerError::protocol(413, "too_large", message));
            }
            Err(error) => return Err(Coding::Zstd.damaged(&error)),
        }
        let stored = decoder.get_checksum_from_data();
        if stored.is_some() && stored != decoder.get_calculated_checksum() {
            return Err(Coding::Zstd.damaged(&"its checksum does not match"));
        }
    }
    Ok(())
}
