//! Parses times.

use std::time::{Duration, SystemTime};

use jiff::{
    SignedDuration,
    civil::{DateTime, date},
    fmt::{friendly::SpanParser, temporal::Pieces},
};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// 30.44 and 365.25 days.
const MONTH: Duration = Duration::from_secs(2_630_016);
const YEAR: Duration = Duration::from_secs(31_557_600);
const EPOCH: DateTime = date(1970, 1, 1).at(0, 0, 0, 0);

/// Parses a time for the command line and the server, and returns milliseconds since 1970. It may be:
///
/// * a duration before now (`90m`, `7d`), `now`, or the start of `today` or `yesterday` in UTC;
/// * a date or a time in ISO 8601, in UTC unless it has an offset: `2026-12-31 23:59`, `2026-12-31T23:59:59+01:00`;
/// * a Unix time in milliseconds.
#[must_use]
pub fn parse_since(text: &str) -> Option<u64> {
    let now = SystemTime::now();
    let today = || now - Duration::from_millis(milliseconds(now) % 86_400_000);
    let time = match &*text.trim().to_ascii_lowercase() {
        digits if digits.bytes().all(|byte| byte.is_ascii_digit()) => return digits.parse().ok(),
        "now" => now,
        "today" => today(),
        "yesterday" => today() - DAY,
        _ => match parse_duration(text.trim_suffix(" ago")) {
            Some(ago) => now.checked_sub(ago)?,
            None => calendar_time(text.trim())?,
        },
    };
    Some(milliseconds(time))
}

/// Like [`parse_since`], for times typed by hand: also accepts a date such as `20261231`, and refuses numbers that are
/// unlikely to be meant as milliseconds.
///
/// # Errors
///
/// Returns a message that says why `text` is invalid, and suggests valid formats.
#[doc(hidden)]
pub fn parse_time(text: &str) -> Result<u64, String> {
    const ADVICE: &str = "give a duration such as 90m or 7d, or a time in UTC such as 2026-12-31 or 2026-12-31T23:59:59Z";
    let ms = parse_since(text).ok_or(ADVICE)?;
    let size = match ms {
        _ if text.parse::<u64>().is_err() => return Ok(ms),
        _ if let (8, Some(date)) = (text.len(), calendar_time(text)) => {
            return Ok(milliseconds(date));
        }
        // Reject numbers that, as milliseconds, fall before 1973 or after 2286.
        100_000_000..10_000_000_000 => "small: this looks like seconds; add 000",
        1..100_000_000_000 => "small",
        10_000_000_000_000.. => "large",
        _ => return Ok(ms),
    };
    Err(format!(
        "a bare number means milliseconds since 1970, and this value is too {size}; {ADVICE}"
    ))
}

/// Parses a duration such as `90s`, `7D` or `1h 30m`. Units ignore case, except for `m` (minutes) and `M` (months).
#[doc(hidden)]
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    // jiff would take the time `12:30:00` for a duration, and `1,000s` for one second.
    if text.contains([':', ',', '+', '-']) {
        return None;
    }
    let words = text.trim().as_bytes();
    let words = words.chunk_by(|a, b| a.is_ascii_alphabetic() == b.is_ascii_alphabetic());
    let lower = words.flat_map(|word| match word {
        b"M" => b"mo".to_vec(),
        _ => word.to_ascii_lowercase(),
    });
    let span = SpanParser::new().parse_span(Vec::from_iter(lower)).ok()?;
    let days = jiff::SpanRelativeTo::days_are_24_hours();
    let rest = Duration::try_from(span.years(0).months(0).to_duration(days).ok()?).ok()?;
    let years = YEAR * u32::try_from(span.get_years()).ok()?;
    Some(years + MONTH * u32::try_from(span.get_months()).ok()? + rest)
}

/// Formats a time in UTC, as in `2026-12-31T23:59:59.123Z`, with `digits` digits of a second. Returns `None` after
/// the year 9999, for which RFC 3339 has no notation.
#[doc(hidden)]
#[must_use]
pub fn format_time(since_1970: Duration, digits: usize) -> Option<String> {
    Some(format!("{:.digits$}Z", EPOCH.checked_add(since_1970).ok()?))
}

/// Converts `time` to milliseconds since 1970. Returns 0 for times before 1970.
#[doc(hidden)]
pub fn milliseconds(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH);
    u64::try_from(since.unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

/// Parses a date in ISO 8601, with an optional time and offset.
fn calendar_time(text: &str) -> Option<SystemTime> {
    system_time(&Pieces::parse(text).ok()?)
}

/// Parses a time with an offset, such as `2026-12-31T23:59:59Z` or `2026-12-31T23:59:59+01:00`.
#[doc(hidden)]
pub fn time_of(text: &str) -> Option<SystemTime> {
    // RFC 3339 allows any precision, and streams store the text as it was given. jiff takes only nanoseconds.
    let (whole, rest) = text.split_at(text.find('.').map_or(text.len(), |at| at + 1));
    let (fraction, offset) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
    let text = format!("{whole}{fraction:.9}{offset}");
    system_time(
        &Pieces::parse(&text)
            .ok()
            .filter(|it| it.offset().is_some())?,
    )
}

/// Avoids jiff's `Timestamp`, which ends before `9999-12-31T23:59:59Z`, a common way to say "never".
fn system_time(pieces: &Pieces<'_>) -> Option<SystemTime> {
    // A zone's name would need a database of zones.
    if pieces.time_zone_annotation().is_some() && pieces.offset().is_none() {
        return None;
    }
    let local = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    let ahead = pieces.to_numeric_offset().map_or(0, |it| it.seconds());
    let since = local.duration_since(EPOCH) - SignedDuration::from_secs(ahead.into());
    SystemTime::UNIX_EPOCH.checked_add(since.try_into().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typed_times_are_understood_or_refused() {
        const NOON: u64 = 1_577_880_000_000;
        for text in [
            "2020-01-01T12:00:00Z",
            "2020-01-01 12:00",
            "20200101T120000.0001Z",
            "2020-01-01T13:00:00+0100",
            "2020-01-01T13:00+01",
            "2020-01-01t10:30:00,000-01:30",
            "20200101T120000Z",
            "1577880000000",
        ] {
            assert_eq!(parse_time(text), Ok(NOON), "{text}");
        }
        for text in ["20200101", "2020-01-01"] {
            assert_eq!(parse_time(text), Ok(NOON - 12 * 3_600_000), "{text}");
        }
        for (text, cause) in [
            ("1577880000", "too small: this looks like seconds; add 000"),
            ("1577", "too small"),
            ("20201301120000", "too large"),
            ("157788000000000", "too large"),
            ("", "give a"),
            ("18446744073709551615s 1000000000ns", "give a"),
            ("2020-02-30", "give a"),
            ("2020-01-01T12:00[Europe/Paris]", "give a"),
            ("2020-01-01 12.30", "give a"),
            ("2020-01-01 12:30.5", "give a"),
            ("2020-01-01T12:00:00+1", "give a"),
            ("2020-01-01T12:00:00:00", "give a"),
            ("2020é1-01", "give a"),
        ] {
            assert!(parse_time(text).unwrap_err().contains(cause), "{text}");
        }
        let yesterday = parse_time("Yesterday").unwrap();
        assert_eq!(yesterday % 86_400_000, 0);
        assert!((1..=2).contains(&((parse_time("now").unwrap() - yesterday) / 86_400_000)));
    }

    #[test]
    fn durations_have_fixed_lengths() {
        for (text, seconds) in [
            ("7D 1H 1MIN", 169 * 3600 + 60),
            ("0", 0),
            (" 1h30m ", 5400),
            ("1.5h", 5400),
            ("2 weeks", 14 * 86_400),
            ("1M", 2_630_016),
            ("1 Month", 2_630_016),
            ("1y 1s", 31_557_601),
        ] {
            assert_eq!(
                parse_duration(text),
                Some(Duration::from_secs(seconds)),
                "{text}"
            );
        }
        for text in [
            "12:30:00", "1,000s", "+1h", "-1h", "1h ago", "1y ago", "PT1H",
        ] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn times_are_formatted_up_to_the_year_9999() {
        let format = |ms, digits| format_time(Duration::from_millis(ms), digits);
        assert_eq!(format(0, 3).unwrap(), "1970-01-01T00:00:00.000Z");
        assert_eq!(format(1, 6).unwrap(), "1970-01-01T00:00:00.001000Z");
        assert_eq!(
            format(253_402_300_799_999, 3).unwrap(),
            "9999-12-31T23:59:59.999Z"
        );
        assert_eq!(format(253_402_300_800_000, 3), None);
    }

    #[test]
    fn times_may_have_a_zone() {
        let utc = time_of("2026-12-23T10:00:00.5Z").unwrap();
        assert_eq!(time_of("2026-12-23T10:00:00.5+00:00"), Some(utc));
        assert_eq!(time_of("2026-12-23T11:30:00.5+01:30"), Some(utc));
        let hour = Duration::from_secs(3600);
        assert_eq!(time_of("2026-12-23T10:00:00.5-01:00"), Some(utc + hour));
        assert_eq!(time_of("2026-12-23T10:00:00.500000000001Z"), Some(utc));
        assert!(time_of("9999-12-31T23:59:59Z").is_some());
        for wrong in [
            "",
            "tomorrow",
            "2026-12-23",
            "2026-12-23T10:00:00+1:00",
            "é+00:00",
        ] {
            assert_eq!(time_of(wrong), None, "{wrong}");
        }
    }
}
