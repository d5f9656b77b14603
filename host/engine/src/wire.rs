//! The formats that the server, its client and the command line exchange: records, errors and times.

mod error;
#[doc(hidden)]
pub mod fields;
#[doc(hidden)]
pub mod posted;
mod record;
mod time;

pub use error::{ConflictJson, kind_name};
pub use record::RecordJson;
pub(crate) use record::write_posted;
#[doc(hidden)]
pub use record::{CLOSED_HEADER, RecordView, USER_HEADER, user_of};
pub use time::{milliseconds, parse_duration, parse_since, parse_time, time_of};

/// Removes UTF-8's byte-order mark, which Windows programs write before JSON.
#[doc(hidden)]
pub fn without_bom(text: &[u8]) -> &[u8] {
    text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text)
}

/// Checks that a value is valid in a JSON stream. An empty value is allowed, because it is a tombstone.
#[doc(hidden)]
pub fn check_json(value: &[u8]) -> Result<(), String> {
    match str::from_utf8(value).map_err(|error| error.to_string())? {
        "" => Ok(()),
        text => serde_json::from_str(text)
            .map(|serde::de::IgnoredAny| ())
            .map_err(|error| error.to_string()),
    }
}

/// Returns the cryptography provider for all TLS connections.
#[cfg(feature = "tls")]
#[doc(hidden)]
#[expect(
    deprecated,
    reason = "the successor takes a minute to compile, and a C compiler for each target"
)]
pub fn crypto() -> std::sync::Arc<rustls::crypto::CryptoProvider> {
    std::sync::Arc::new(rustls::crypto::ring::default_provider())
}
