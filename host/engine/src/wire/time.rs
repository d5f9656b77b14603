//! Parses times.

use std::time::{Duration, SystemTime};

/// Parses a time for the command line and the server: a duration before now (`90m`, `7d`), a time in RFC 3339
/// (`2026-12-31T23:59:59Z`), a date or a time in UTC (`2026-12-31`, `2026-12-31 23:59:59`), or milliseconds since 1970.
/// Returns milliseconds since 1970.
#[must_use]
pub fn parse_since(text: &str) -> Option<u64> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        return text.parse().ok();
    }
    let time = match humantime::parse_duration(text.strip_suffix(" ago").unwrap_or(text)) {
        Ok(ago) => SystemTime::now().checked_sub(ago)?,
        Err(_) => time_of(text).or_else(|| time_in_utc(text))?,
    };
    let since = time.duration_since(SystemTime::UNIX_EPOCH);
    let since = since.unwrap_or(Duration::ZERO).as_millis();
    u64::try_from(since).ok()
}

fn time_in_utc(text: &str) -> Option<SystemTime> {
    let parse = |rest| humantime::parse_rfc3339_weak(&format!("{text}{rest}")).ok();
    ["", ":00", " 00:00:00"].into_iter().find_map(parse)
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
