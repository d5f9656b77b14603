//! Formats numbers, times and bytes for people.

use std::{fmt::Write as _, time::Duration};

use indicatif::HumanBytes;
use proglog::Offset;
use proglog_engine::wire::format_time;

/// Escapes invalid UTF-8 and control characters, except tabs and newlines. Unescaped, they could move a terminal's
/// cursor or set the clipboard.
pub(crate) fn visible(bytes: &[u8]) -> String {
    let mut shown = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            if character.is_control() && !matches!(character, '\t' | '\n') {
                shown.extend(character.escape_default());
            } else {
                shown.push(character);
            }
        }
        for byte in chunk.invalid() {
            let _ = write!(shown, "\\x{byte:02x}");
        }
    }
    shown
}

/// Like [`visible`], for text that must stay on one line.
pub(crate) fn visible_line(text: &str) -> String {
    visible(text.as_bytes()).replace('\n', "\\n")
}

/// Removes credentials and query strings from the URLs in `text`, because they may contain passwords and tokens.
pub(crate) fn without_secrets(text: &str) -> String {
    let mut parts = text.split("://");
    let mut shown = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (url, rest) = part.split_at(part.find(char::is_whitespace).unwrap_or(part.len()));
        // Credentials end at the last `@` before `/v1/stream/`: a password may contain `/`, and a stream name `@`. Keep
        // the placeholder `USER`, which error messages use in example URLs.
        let server = url.split("/v1/stream/").next().unwrap_or_default();
        let login = server
            .rfind('@')
            .filter(|_| !url.starts_with("USER:") && !url.starts_with("USER@"));
        let url = &url[login.map_or(0, |at| at + 1)..];
        let quotes = &url[url.trim_end_matches(['\'', '"', '`', ';', ',', ':']).len()..];
        let _ = match url.split_once('?') {
            Some((url, _)) => write!(shown, "://{url}?…{quotes}{rest}"),
            None => write!(shown, "://{url}{rest}"),
        };
    }
    shown
}

/// Formats a number with its noun: `1 record`, `2 records`.
pub(crate) fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats a number of bytes: `93 bytes`, `93184 bytes (91.00 KiB)`.
pub(crate) fn bytes(number: u64) -> String {
    let mut text = count(number, "byte");
    if number >= 10 << 10 {
        let _ = write!(text, " ({})", HumanBytes(number));
    }
    text
}

/// Formats the offsets of a log or segment: `0..=41`, or `none` with the next offset.
pub(crate) fn offsets(lowest: Offset, next: Offset) -> String {
    if next <= lowest {
        return format!("none; the next record will be {next}");
    }
    format!("{lowest}..={}", next.0 - 1)
}

/// Formats a timestamp: `2025-11-22T11:25:01.123Z`, or `-` for none.
pub(crate) fn time(timestamp_ms: Option<u64>) -> String {
    let format =
        |ms| format_time(Duration::from_millis(ms), 3).unwrap_or_else(|| format!("{ms} ms"));
    timestamp_ms.map_or_else(|| "-".to_owned(), format)
}

/// Quotes the first `chars_max` characters of `bytes`, and escapes control characters for the terminal. Bytes that are
/// not UTF-8 are shown as a byte string.
pub(crate) fn preview(bytes: &[u8], chars_max: usize) -> String {
    let (mut shown, shown_bytes) = match text_prefix(bytes, chars_max) {
        Some(text) => (format!("{text:?}"), text.len()),
        None => {
            let start = &bytes[..bytes.len().min(chars_max)];
            (format!("b\"{}\"", start.escape_ascii()), start.len())
        }
    };
    if shown_bytes < bytes.len() {
        let _ = write!(shown, "… ({})", count(bytes.len() as u64, "byte"));
    }
    shown
}

fn text_prefix(bytes: &[u8], chars_max: usize) -> Option<&str> {
    let start = &bytes[..bytes.len().min(4 * chars_max)];
    let text = match std::str::from_utf8(start) {
        Ok(text) => text,
        // `start` ends in the middle of a character.
        Err(error) if error.error_len().is_none() && start.len() < bytes.len() => {
            std::str::from_utf8(&start[..error.valid_up_to()]).ok()?
        }
        Err(_) => return None,
    };
    let after = text.char_indices().nth(chars_max);
    Some(after.map_or(text, |(at, _)| &text[..at]))
}

#[cfg(test)]
mod tests {
    use super::{bytes, count, preview, time, visible};

    #[test]
    fn shows_control_characters_as_text() {
        assert_eq!(visible("grün\tb\n".as_bytes()), "grün\tb\n");
        assert_eq!(
            visible(b"a\x1b]52;c;x\x07\xffb\xc2\x9b1m"),
            r"a\u{1b}]52;c;x\u{7}\xffb\u{9b}1m"
        );
    }

    #[test]
    fn shows_the_beginning_of_bytes() {
        assert_eq!(preview(b"hello", 10), r#""hello""#);
        assert_eq!(
            preview("héllo\u{1b}[0m".as_bytes(), 20),
            r#""héllo\u{1b}[0m""#
        );
        assert_eq!(preview(b"\xff\x00a", 20), r#"b"\xff\x00a""#);
        assert_eq!(preview(&[b'a'; 100], 3), r#""aaa"… (100 bytes)"#);
        assert_eq!(preview("é".repeat(9).as_bytes(), 1), r#""é"… (18 bytes)"#);
        assert_eq!(
            preview(&[0xff; 100], 4),
            r#"b"\xff\xff\xff\xff"… (100 bytes)"#
        );
    }

    #[test]
    fn shows_numbers() {
        assert_eq!(count(1, "record"), "1 record");
        assert_eq!(bytes(93), "93 bytes");
        assert_eq!(bytes(93_184), "93184 bytes (91.00 KiB)");
    }

    #[test]
    fn shows_times() {
        assert_eq!(time(None), "-");
        assert_eq!(time(Some(1_700_000_000_123)), "2023-11-14T22:13:20.123Z");
        assert_eq!(time(Some(u64::MAX)), "18446744073709551615 ms");
    }
}
