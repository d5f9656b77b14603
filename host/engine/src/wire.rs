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
pub use time::{format_time, milliseconds, parse_duration, parse_since, parse_time, time_of};

/// Removes UTF-8's byte-order mark, which Windows programs write before JSON.
#[doc(hidden)]
pub fn without_bom(text: &[u8]) -> &[u8] {
    text.trim_prefix(b"\xef\xbb\xbf")
}

/// Checks that a value is valid in a JSON stream. An empty value is allowed, because it is a tombstone.
#[doc(hidden)]
pub fn check_json(value: &[u8]) -> Result<(), String> {
    match str::from_utf8(value).map_err(|error| error.to_string())? {
        "" => Ok(()),
        text => serde_json::from_str(text)
            .map_err(|error| error.to_string())
            .and_then(|serde::de::IgnoredAny| check_json_depth(value)),
    }
}

/// How deeply a message of a JSON stream may be nested. Python's parser gives up at about twice this depth, and could
/// never read past such a message.
const JSON_DEPTH_MAX: usize = 500;

/// Checks that valid JSON is not nested too deeply.
#[doc(hidden)]
#[inline]
pub fn check_json_depth(json: &[u8]) -> Result<(), String> {
    let may_be_deep = json.len() > 2 * JSON_DEPTH_MAX && count_brackets(json) > JSON_DEPTH_MAX;
    match may_be_deep && depth_of(json) > JSON_DEPTH_MAX {
        true => Err(format!(
            "it is nested more than {JSON_DEPTH_MAX} levels deep"
        )),
        false => Ok(()),
    }
}

/// Counts opening brackets and braces, also in strings. Sums of eight bits let the compiler check many bytes at once.
fn count_brackets(json: &[u8]) -> usize {
    let count = |chunk: &[u8]| -> u8 {
        chunk
            .iter()
            .map(|it| u8::from(matches!(it, b'[' | b'{')))
            .sum()
    };
    json.chunks(128).map(|it| usize::from(count(it))).sum()
}

fn depth_of(json: &[u8]) -> usize {
    let (mut bytes, mut depth, mut deepest) = (json.iter(), 0_usize, 0);
    while let Some(byte) = bytes.next() {
        match byte {
            b'[' | b'{' => {
                depth += 1;
                deepest = deepest.max(depth);
            }
            b']' | b'}' => depth = depth.saturating_sub(1),
            b'"' => {
                while bytes.find(|it| matches!(it, b'"' | b'\\')) == Some(&b'\\') {
                    bytes.next();
                }
            }
            _ => {}
        }
    }
    deepest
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
