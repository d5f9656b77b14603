//! Parses times.

use std::time::{Duration, SystemTime};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Parses a time for the command line and the server, and returns milliseconds since 1970. It may be:
///
/// * a duration before now (`90m`, `7d`), `now`, or the start of `today` or `yesterday` in UTC;
/// * a date or a time, in UTC unless it has a zone: `2026-12-31`, `2026-12-31 23:59`, `2026-12-31T23:59:59+0100`,
///   `20261231235959`;
/// * a Unix time in milliseconds, microseconds (16 digits) or nanoseconds (19 digits).
#[must_use]
pub fn parse_since(text: &str) -> Option<u64> {
    let now = SystemTime::now();
    let today = || now - Duration::from_millis(milliseconds(now) % 86_400_000);
    let time = match &*text.trim().to_ascii_lowercase() {
        digits if digits.bytes().all(|byte| byte.is_ascii_digit()) => {
            let (number, date) = (digits.parse::<u64>().ok()?, calendar_time(digits));
            match (digits.len(), date) {
                // Prefer a date: as milliseconds, the number would mean 1976 (12 digits) or after 2500 (14 digits).
                (12 | 14, Some(date)) if digits.starts_with("20") => date,
                (16, _) => return Some(number / 1000),
                (19, _) => return Some(number / 1_000_000),
                _ => return Some(number),
            }
        }
        "now" => now,
        "today" => today(),
        "yesterday" => today() - DAY,
        _ => match parse_duration(text.strip_suffix(" ago").unwrap_or(text)) {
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
    let words = text.as_bytes();
    let words = words.chunk_by(|a, b| a.is_ascii_alphabetic() == b.is_ascii_alphabetic());
    let lower = words.flat_map(|word| match word {
        b"M" => word.to_vec(),
        _ => word.to_ascii_lowercase(),
    });
    let lower = Vec::from_iter(lower);
    let parse = |text: &[u8]| humantime::parse_duration(str::from_utf8(text).ok()?).ok();
    // Check the sum first, because humantime panics if a carry of nanoseconds overflows the seconds.
    let terms = lower.chunk_by(|a, b| !a.is_ascii_alphabetic() || b.is_ascii_alphabetic());
    terms
        .filter_map(parse)
        .try_fold(Duration::ZERO, Duration::checked_add)?;
    parse(&lower)
}

/// Converts `time` to milliseconds since 1970. Returns 0 for times before 1970.
#[doc(hidden)]
pub fn milliseconds(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH);
    u64::try_from(since.unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

/// Parses a date, with an optional time and zone, in the extended or the basic form of ISO 8601.
fn calendar_time(text: &str) -> Option<SystemTime> {
    let text = text.to_ascii_uppercase();
    let date_bytes = if text.get(4..5)? == "-" { 10 } else { 8 };
    let (date, rest) = text.split_at_checked(date_bytes)?;
    let rest = rest.strip_prefix(['T', ' ']).unwrap_or(rest);
    let rest = rest.trim_end_matches("UTC").trim_end_matches('Z');
    let (clock, zone) = rest.split_at(rest.find(['+', '-']).unwrap_or(rest.len()));
    let clock = clock.trim_end();
    let (clock, fraction) = clock.split_once(['.', ',']).unwrap_or((clock, "0"));
    // Only seconds may have a fraction: `12.30` could mean 12:30 or 12:18.
    if clock.replace(':', "").len() < 6 && fraction.bytes().any(|it| it != b'0') {
        return None;
    }
    // Returns `count` pairs of digits with `separator` between them. Missing pairs are zeros.
    let pairs = |text: &str, separator: &str, count: usize| {
        let mut pairs = Vec::new();
        let mut rest = text;
        while !rest.is_empty() {
            let (pair, after) = rest.split_at_checked(2)?;
            pairs.push(pair.to_owned());
            rest = after.strip_prefix(separator).unwrap_or(after);
        }
        pairs.resize(count.max(pairs.len()), "00".to_owned());
        (pairs.len() == count).then(|| pairs.join(separator))
    };
    let (year, month_and_day) = date.split_at_checked(4)?;
    let month_and_day = pairs(month_and_day.trim_start_matches('-'), "-", 2)?;
    let (sign, zone) = zone.split_at_checked(1).unwrap_or(("+", "00"));
    let (clock, zone) = (pairs(clock, ":", 3)?, pairs(zone, ":", 2)?);
    let is_number = !fraction.is_empty() && fraction.bytes().all(|it| it.is_ascii_digit());
    let whole = format!("{year}-{month_and_day}T{clock}.{fraction}{sign}{zone}");
    time_of(&whole).filter(|_| is_number)
}

/// Parses a time in RFC 3339, such as `2026-12-31T23:59:59Z` or `2026-12-31T23:59:59+01:00`.
#[doc(hidden)]
pub fn time_of(text: &str) -> Option<SystemTime> {
    if let Ok(time) = humantime::parse_rfc3339(text) {
        return Some(time);
    }
    let (local, zone) = text.split_at_checked(text.len().checked_sub(6)?)?;
    let (sign, hours_minutes) = zone.split_at_checked(1)?;
    let (hours, minutes) = hours_minutes.split_once(':')?;
    let is_number = |text: &str| text.len() == 2 && text.bytes().all(|b| b.is_ascii_digit());
    if !is_number(hours) || !is_number(minutes) {
        return None;
    }
    let ahead = hours.parse::<u64>().ok()? * 3600 + minutes.parse::<u64>().ok()? * 60;
    let local = humantime::parse_rfc3339(&format!("{local}Z")).ok()?;
    match sign {
        "+" => local.checked_sub(Duration::from_secs(ahead)),
        "-" => local.checked_add(Duration::from_secs(ahead)),
        _ => None,
    }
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
            "2020-01-01 12.00",
            "20200101T120000.0001Z",
            "2020-01-01 12:00:00 UTC",
            "2020-01-01T13:00:00+0100",
            "2020-01-01 13:00:00 +0100",
            "2020-01-01T13:00+01",
            "2020-01-01t10:30:00,000-01:30",
            "20200101120000",
            "202001011200",
            "20200101T120000Z",
            "1577880000000",
            "1577880000000000",
            "1577880000000000000",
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
        assert_eq!(parse_duration("7D 1H 1MIN"), parse_duration("169h 1m"));
        assert_eq!(parse_duration("1M"), parse_duration("1 Month"));
    }

    #[test]
    fn times_may_have_a_zone() {
        let utc = time_of("2026-12-23T10:00:00.5Z").unwrap();
        assert_eq!(time_of("2026-12-23T10:00:00.5+00:00"), Some(utc));
        assert_eq!(time_of("2026-12-23T11:30:00.5+01:30"), Some(utc));
        let hour = Duration::from_secs(3600);
        assert_eq!(time_of("2026-12-23T10:00:00.5-01:00"), Some(utc + hour));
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
