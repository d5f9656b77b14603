//! Parses the names that rotation gives to the parts of a file. A matching name does not prove that a file is a part.

use std::{cmp::Ordering, net::Ipv4Addr, str::FromStr};

use sha2::{Digest, Sha256};

/// File extensions of the supported and the unsupported compression formats.
const COMPRESSED: [&str; 3] = [".gz", ".zst", ".xz"];
const UNREADABLE: [&str; 8] = [".bz2", ".br", ".lz", ".lz4", ".lzma", ".zip", ".7z", ".Z"];
pub(crate) const TEMPORARY: &str = ".tmp";
pub(crate) const SEPARATORS: [char; 3] = ['.', '-', '_'];
/// The highest rotation counter. A higher number is more likely a port or a process id.
const COUNTER_MAX: u64 = 999;

/// The text that rotation has added to a file's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rotation {
    pub(crate) style: Style,
    kind: Kind,
    /// The added text, with `0` in place of each number.
    shape: String,
    numbers: Vec<String>,
}

/// Where the name has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Style {
    /// `app.log.1`
    Suffix,
    /// `app.1.log`
    Infix,
    /// `app-7.log`, beside a link that leads to `app-8.log`.
    Sibling,
    /// The name is unchanged: this file is a former target of the followed link.
    Former,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// No number, as in `app.log.gz`.
    Plain,
    Counter,
    /// A date that begins with the year, or seconds since 1970. Such names sort by time.
    Sortable,
    /// Another form of a date, such as `29-11-26`.
    Date,
    Unknown,
}

impl Rotation {
    pub(crate) const FORMER: Self = Self {
        style: Style::Former,
        kind: Kind::Plain,
        shape: String::new(),
        numbers: Vec::new(),
    };

    /// Returns `None` unless the file name `part` could be a rotation of `name`.
    pub(crate) fn of(part: &str, name: &str) -> Option<Self> {
        let plain = without_compression(part);
        let infix = || {
            let (stem, extension) = name.rsplit_once('.')?;
            let rest = plain.strip_prefix(stem)?;
            let added = rest
                .strip_suffix(extension)
                .and_then(|it| it.strip_suffix('.'));
            // Compression may replace the extension, as in app.2026-12-25.gz.
            let added = added.or((plain != part).then_some(rest))?;
            let is_address = Ipv4Addr::from_str(added.trim_start_matches(SEPARATORS)).is_ok();
            (!is_address).then_some((Style::Infix, added))
        };
        let suffix = plain.strip_prefix(name).map(|it| (Style::Suffix, it));
        let (style, added) = suffix.or_else(infix).filter(|_| part != name)?;
        let rotation = Self::new(style, added);
        let is_of_time = |c: char| c.is_ascii_digit() || "-_.:+TZ ".contains(c);
        let is_valid = match rotation.kind {
            Kind::Plain => style == Style::Suffix && matches!(added, "" | ".old" | TEMPORARY),
            Kind::Sortable => added.chars().all(is_of_time),
            _ => added.chars().all(is_of_time) && added.starts_with(SEPARATORS),
        };
        is_valid.then_some(rotation)
    }

    /// Parses `part` as an earlier sibling of `name`, a symlink's target: the same name, but with lower numbers.
    pub(crate) fn beside(part: &str, name: &str) -> Option<Self> {
        let [part, name] =
            [without_compression(part), name].map(|it| Self::new(Style::Sibling, it));
        let is_earlier = part.kind == Kind::Date || part.by_numbers(&name).is_lt();
        (part.shape == name.shape && part != name && is_earlier).then_some(part)
    }

    fn new(style: Style, added: &str) -> Self {
        let numbers = added.split(|c: char| !c.is_ascii_digit());
        let numbers: Vec<_> = numbers.filter(|it| !it.is_empty()).collect();
        let digits = numbers.concat();
        let has_month = digits
            .get(4..6)
            .is_some_and(|it| ("01"..="12").contains(&it));
        let has_year = digits.starts_with("19") || digits.starts_with("20");
        let kind = match *numbers.iter().map(|it| it.len()).collect::<Vec<_>>() {
            [] => Kind::Plain,
            [4, _, ..] if has_year => Kind::Sortable,
            [6 | 8 | 10 | 12 | 14, ..] if has_year && has_month => Kind::Sortable,
            [10 | 13, ..] if digits.starts_with('1') => Kind::Sortable,
            [2, 2, 2 | 4, ..] | [(6..), ..] => Kind::Date,
            [_] => Kind::Counter,
            _ => Kind::Unknown,
        };
        Self {
            style,
            kind,
            shape: shape(added),
            numbers: numbers.into_iter().map(str::to_owned).collect(),
        }
    }

    /// Returns whether other programs are unlikely to give their own files such a name.
    pub(crate) fn is_typical(&self) -> bool {
        match (self.style, self.kind) {
            (Style::Sibling, _) | (_, Kind::Unknown) => false,
            (style, Kind::Counter) => style == Style::Suffix && self.is_likely(),
            _ => true,
        }
    }

    /// Like [`Rotation::is_typical`], but also accepts `app.1.log`, although worker processes use such names too.
    pub(crate) fn is_likely(&self) -> bool {
        match self.kind {
            Kind::Counter => self.shape == ".0" && !self.is_too_high(),
            _ => self.is_typical(),
        }
    }

    /// Returns whether the name has a single number, and that number exceeds [`COUNTER_MAX`].
    pub(crate) fn is_too_high(&self) -> bool {
        self.kind == Kind::Counter && self.counter().is_none_or(|it| it > COUNTER_MAX)
    }

    pub(crate) fn is_sortable(&self) -> bool {
        self.kind == Kind::Sortable
    }

    pub(crate) fn is_dated(&self) -> bool {
        matches!(self.kind, Kind::Sortable | Kind::Date)
    }

    /// Hashes the naming scheme. Marks store the hash, so add new `Style` and `Kind` variants only at the end.
    pub(crate) fn scheme(&self) -> u64 {
        hash(format!("{}{}{}", self.style as u8, self.kind as u8, self.shape).as_bytes())
    }

    pub(crate) fn has_scheme_of(&self, other: &Self) -> bool {
        (self.style, self.kind, &self.shape) == (other.style, other.kind, &other.shape)
    }

    /// Returns the counter: the only number, or the one after a date.
    pub(crate) fn counter(&self) -> Option<u64> {
        let (last, before) = self.numbers.split_last()?;
        let follows_date = match self.kind {
            Kind::Sortable => before.concat().len() >= 8,
            Kind::Date => before.len() == 3,
            _ => false,
        };
        // A time of day or a timestamp is not a counter.
        let is_counter = self.kind == Kind::Counter || follows_date && last.len() <= 3;
        last.parse().ok().filter(|_| is_counter)
    }

    /// Returns whether the names differ only in their counters.
    pub(crate) fn is_in_series_with(&self, other: &Self) -> bool {
        let [one, two] = [self, other].map(|it| it.numbers.split_last().map(|it| it.1));
        self.has_scheme_of(other) && one == two && self.counter().and(other.counter()).is_some()
    }

    /// Returns whether a higher counter usually means a newer part in this scheme, as with log4j.
    pub(crate) fn usually_counts_up(&self) -> bool {
        self.shape != ".0"
    }

    /// Orders two names by their dates. Returns `Equal` if the names do not decide.
    pub(crate) fn by_date(&self, other: &Self) -> Ordering {
        let day = |it: &Self| it.numbers.concat().get(..8).map(str::to_owned);
        match (day(self), day(other)) {
            _ if !self.is_sortable() || !other.is_sortable() => Ordering::Equal,
            _ if self.has_scheme_of(other) => self.by_numbers(other),
            (Some(one), Some(two)) if one[..2] == two[..2] => one.cmp(&two),
            _ => Ordering::Equal,
        }
    }

    pub(crate) fn by_numbers(&self, other: &Self) -> Ordering {
        let value = |it: &String| it.parse().unwrap_or(u128::MAX);
        let [one, two] = [self, other].map(|it| it.numbers.iter().map(value));
        one.cmp(two)
    }
}

/// Returns the names of which `part` could be a rotation, each with that rotation.
pub(crate) fn originals(part: &str) -> impl Iterator<Item = (String, Rotation)> {
    let plain = without_compression(part);
    let extension = plain.rfind('.').map_or("", |at| &plain[at..]);
    let ends = plain.match_indices(|c: char| SEPARATORS.contains(&c) || c.is_ascii_digit());
    let stems = ends.map(|(at, _)| &plain[..at]).chain([plain]);
    let names = stems.flat_map(move |stem| [stem.to_owned(), format!("{stem}{extension}")]);
    names.filter_map(move |name| Rotation::of(part, &name).map(|it| (name, it)))
}

/// Replaces each number by `0`.
pub(crate) fn shape(text: &str) -> String {
    let mut shape = String::new();
    for character in text.chars() {
        match character.is_ascii_digit() {
            true if shape.ends_with('0') => {}
            true => shape.push('0'),
            false => shape.push(character),
        }
    }
    shape
}

pub(crate) fn without_compression(name: &str) -> &str {
    let mut ends = COMPRESSED.iter().chain(&UNREADABLE);
    ends.find_map(|end| name.strip_suffix(end)).unwrap_or(name)
}

pub(crate) fn is_readable(name: &str) -> bool {
    !UNREADABLE.iter().any(|end| name.ends_with(end))
}

/// Returns the first eight bytes of the SHA-256. Marks and positions store such hashes.
pub(crate) fn hash(bytes: &[u8]) -> u64 {
    let digest = Sha256::digest(bytes);
    u64::from_be_bytes(digest.first_chunk().copied().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::{Rotation, originals};

    fn of(part: &str) -> Option<Rotation> {
        Rotation::of(part, "app.log")
    }

    #[test]
    fn dates_order_names() {
        for (earlier, later) in [
            ("app.log-20261130", "app.log-20261201.zst"),
            ("app.log-20261231-1798700000", "app.log-20261231-1798700001"),
            (
                "app.log.2026-12-31T23:00:00Z",
                "app.log.2027-01-01T00:00:00Z",
            ),
            ("app.log.2026-12-31_23", "app.log.2027-01-01_00"),
            ("app.log.20261231-235959.gz", "app.log.20270101-000000"),
            ("app.2026-12-25.10.log.gz", "app.2026-12-26.0.log.gz"),
            ("app.log.2026-11-30.1", "app.log.2026-12-01"),
            ("app.2026-12-30.gz", "app.2026-12-31.gz"),
            ("app20261230.log", "app20261231.log"),
        ] {
            let [one, two] = [earlier, later].map(|part| of(part).unwrap());
            assert!(one.by_date(&two).is_lt() && one.is_typical(), "{earlier}");
        }
        let [one, two] = ["app.log-30-11-2026", "app.log-01-12-2026"].map(|it| of(it).unwrap());
        assert!(one.by_date(&two).is_eq() && !one.is_in_series_with(&two));
    }

    #[test]
    fn names_of_other_programs_are_not_typical() {
        for part in [
            "app.log.12.gz",
            "app.log.old",
            "app.log.gz",
            "app-26-12-30.log",
        ] {
            assert!(of(part).unwrap().is_typical(), "{part}");
            assert!(originals(part).any(|it| it.0 == "app.log"), "{part}");
        }
        for part in [
            "app.1.log",
            "app-2.log",
            "app.8080.log",
            "app.log.8080",
            "app-2-2026-12-25.log",
        ] {
            assert!(!of(part).unwrap().is_typical(), "{part}");
        }
        for other in [
            "app.log",
            "app-ssl.log",
            "app2.log",
            "app-10.0.0.12.log",
            "app.log.swp",
            "app.log.1.tmp",
            "error.log.1",
            "app.log.-",
            "applog.1",
        ] {
            assert_eq!(of(other), None, "{other}");
        }
        assert!(Rotation::of("syslog.1", "syslog").is_some());
        assert_eq!(Rotation::of("syslog-ng.1", "syslog"), None);
        let (today, yesterday) = ("app-2026-12-31.log", "app-2026-12-30.log.gz");
        assert!(Rotation::beside(yesterday, today).is_some());
        assert_eq!(Rotation::beside(today, today), None);
        assert_eq!(Rotation::beside("other-2026-12-30.log", today), None);
    }
}
