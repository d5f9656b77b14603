//! Finds the older parts of a log file that was rotated: access.log.1, access.log-20261231.gz, access-2026-12-31.log.

use std::{
    borrow::Cow,
    fs::{self, File},
    io,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    str::FromStr,
    time::{Duration, SystemTime},
};

use crate::cli::{
    input::{coded::recognize, read_at},
    open::{Identity, identity},
};

/// Tolerance for modification times, which compression tools may round down.
const SLACK: Duration = Duration::from_secs(2);
/// File extensions of the supported and the unsupported compression formats.
const COMPRESSED: [&str; 3] = [".gz", ".zst", ".xz"];
const UNREADABLE: [&str; 8] = [".bz2", ".br", ".lz", ".lz4", ".lzma", ".zip", ".7z", ".Z"];

/// A log file, or one of the files that it was rotated to.
#[derive(Clone, Debug)]
pub(super) struct Part {
    pub(super) path: PathBuf,
    pub(super) identity: Identity,
    pub(super) bytes: u64,
    modified: SystemTime,
    created: Option<SystemTime>,
    /// Sort key derived from the file name; higher is newer. The current file has the highest rank.
    rank: i128,
}

/// The lines most recently appended from a part. They identify the part after a rotation renames it.
pub(super) struct Known {
    /// The position after the last line.
    pub(super) end: u64,
    /// Each line, with the byte position after it.
    pub(super) lines: Vec<(u64, Vec<u8>)>,
    pub(super) delimiter: u8,
    /// The time when the last line was appended.
    pub(super) time: SystemTime,
}

impl Part {
    /// Reads the metadata of the file at `path`. Returns `None` if the file does not exist.
    pub(super) fn at(path: &Path) -> io::Result<Option<Self>> {
        match fs::metadata(path) {
            Ok(found) if found.is_file() => Ok(Some(Self {
                path: path.to_owned(),
                identity: identity(&found),
                bytes: found.len(),
                modified: found.modified()?,
                created: found.created().ok(),
                rank: i128::MAX,
            })),
            Ok(_) => Err(io::Error::other("it is not a regular file")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns whether this is the log file itself, not an older part.
    pub(super) fn is_current(&self) -> bool {
        self.rank == i128::MAX
    }

    /// Returns whether this part was written after another. Prefers modification times when they are reliable, because
    /// names can mislead: counters run up or down, and a date may begin with the day.
    fn follows(&self, other: &Self) -> bool {
        let (by_name, by_time) = (self.rank > other.rank, self.modified > other.modified);
        let apart = self.modified.duration_since(other.modified);
        let apart = apart.unwrap_or_else(|it| it.duration());
        let trusts_time = if self.is_current() || other.is_current() {
            false
        } else if self.is_compressed() || other.is_compressed() {
            // Trust a compressed file's modification time only if it predates the file's creation: such a timestamp
            // must have been copied from the original.
            let is_kept = |it: &Self| !it.is_compressed() || Some(it.modified) < it.created;
            apart > SLACK && is_kept(self) && is_kept(other)
        } else {
            // A late write can change an older part's modification time, so order by name if the creation times agree
            // with that order.
            let are_named_alike = self.rank.signum() == other.rank.signum();
            let confirms_name = self.created.cmp(&other.created) == self.rank.cmp(&other.rank);
            !(apart.is_zero() || are_named_alike && confirms_name)
        };
        if trusts_time { by_time } else { by_name }
    }

    fn name(&self) -> Cow<'_, str> {
        self.path.to_string_lossy()
    }

    fn is_compressed(&self) -> bool {
        without_compression(&self.name()) != self.name()
    }

    fn is_readable(&self) -> bool {
        self.is_current() || !UNREADABLE.iter().any(|end| self.name().ends_with(end))
    }

    /// Returns whether the names of two parts differ only in their numbers and their compression.
    fn is_named_like(&self, other: &Self) -> bool {
        let names = [self.name(), other.name()];
        let [one, two] = names.each_ref().map(|name| without_compression(name));
        // Names with a counter have negative ranks; names with a timestamp have positive ranks.
        self.rank.signum() == other.rank.signum() && differ_in_numbers(one, two)
    }

    /// Opens the part. A compressed one is decompressed into a temporary file. Returns `None` if the part was renamed
    /// or removed meanwhile.
    pub(super) fn open(&self) -> io::Result<Option<File>> {
        let file = match File::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        if identity(&file.metadata()?) != self.identity {
            return Ok(None);
        }
        let (coding, reader) = recognize(file.try_clone()?)?;
        let Some(coding) = coding.filter(|coding| coding.is_compressed()) else {
            return Ok(Some(file));
        };
        let mut plain = tempfile::tempfile()?;
        io::copy(&mut coding.decode(reader)?, &mut plain).map_err(|error| {
            let name = self.path.display();
            let advice = "restore it, or move it away to continue without it";
            io::Error::other(format!("{name} is damaged: {error}; {advice}"))
        })?;
        plain.set_modified(self.modified)?;
        Ok(Some(plain))
    }
}

/// Finds the part with the lines that were appended last.
pub(super) fn find(file: &Path, known: &Known) -> io::Result<Option<(Part, File)>> {
    loop {
        match find_in(&all(file)?, known) {
            // Retry: a part was renamed or removed during the search.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            found => return found,
        }
    }
}

/// Finds the part that contains the `known` lines. Creation times break ties.
fn find_in(parts: &[Part], known: &Known) -> io::Result<Option<(Part, File)>> {
    let with_lines = |part: &Part| -> io::Result<Option<(Part, File)>> {
        let opened = part.open()?.ok_or(io::ErrorKind::Interrupted)?;
        Ok(known.is_in(&opened)?.then(|| (part.clone(), opened)))
    };
    let is_new = |part: &&Part| part.created.is_some_and(|created| created > known.time);
    let readable = parts.iter().filter(|part| part.is_readable());
    let (new, old): (Vec<&Part>, Vec<&Part>) = readable.partition(is_new);
    let (copies, old) = match old.split_first() {
        Some((current, older)) if current.is_current() => {
            if let Some(found) = with_lines(current)? {
                // Prefer a recent copy that has the known lines but then differs from the current file. In that case
                // the current file was copied, truncated and rewritten with the same first lines.
                for copy in new.iter().rev() {
                    if let Some(copy) = with_lines(copy)?
                        && !begins_with(&found.1, &copy.1)?
                    {
                        return Ok(Some(copy));
                    }
                }
                return Ok(Some(found));
            }
            (new, older.to_vec())
        }
        _ => (new, old),
    };
    for part in old.into_iter().chain(copies.into_iter().rev()) {
        if let Some(found) = with_lines(part)? {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Returns whether `file` starts with the contents of `copy`. Compares only the last 64 KiB of `copy`.
fn begins_with(file: &File, copy: &File) -> io::Result<bool> {
    let end = copy.metadata()?.len();
    let bytes = end.min(64 << 10);
    Ok(read_at(file, end - bytes, bytes)? == read_at(copy, end - bytes, bytes)?)
}

/// Returns whether `part` is named like a rotated part of `file`.
pub(super) fn is_part_of(part: &Path, file: &Path) -> bool {
    rank(&part.to_string_lossy(), &file.to_string_lossy()).is_some()
}

fn earliest(parts: impl Iterator<Item = Part>) -> Option<Part> {
    parts.reduce(|first, part| if first.follows(&part) { part } else { first })
}

/// Returns the earliest part that was modified after `time` or has the given `identity`. Falls back to `file` itself.
pub(super) fn first_after(
    file: &Path,
    time: SystemTime,
    identity: Option<Identity>,
) -> io::Result<Option<Part>> {
    let parts = all(file)?.into_iter().filter(Part::is_readable);
    let is_wanted =
        |it: &Part| it.is_current() || it.modified > time || Some(it.identity) == identity;
    Ok(earliest(parts.filter(is_wanted)))
}

/// Returns the latest non-empty part before `part`.
pub(super) fn before(file: &Path, part: &Part) -> io::Result<Option<Part>> {
    let mut parts = all(file)?.into_iter();
    Ok(parts.find(|it| it.bytes > 0 && part.follows(it)))
}

/// Returns the part after `part`, and any files skipped on the way. A file is skipped if it is unreadable or merely has
/// a name that looks like a part's. `end` is the length of `part`, and `last` holds its final bytes.
pub(super) fn after(
    file: &Path,
    part: &Part,
    opened: &File,
    end: u64,
    last: &[u8],
) -> io::Result<(Option<Part>, Vec<Part>)> {
    let parts = all(file)?;
    let modified = opened.metadata()?.modified()?;
    let mut same = parts.iter().find(|it| it.identity == part.identity);
    // Also look for a compressed copy of the part. Compression may have rounded the modification time.
    let may_be_copy = |it: &&Part| !it.is_current() && it.modified + SLACK >= modified;
    for copy in parts.iter().filter(may_be_copy) {
        if same.is_none()
            && let Some(opened) = copy.open()?
            && opened.metadata()?.len() == end
            && read_at(&opened, end - last.len() as u64, end)? == last
        {
            same = Some(copy);
        }
    }
    let is_next = |it: &&Part| match same {
        Some(same) => it.follows(same),
        None => it.is_current() || it.modified > modified,
    };
    let (mut later, mut skipped) = (Vec::new(), Vec::new());
    for it in parts.iter().filter(is_next) {
        let is_part = match same {
            Some(same) if !it.is_current() && !it.is_named_like(same) => {
                // Accept a changed naming scheme, unless the number moved across the extension (access.log.1 to
                // access.1.log) or the file is a backup.
                let is_added = |part: &Part| part.name().starts_with(&*file.to_string_lossy());
                is_added(it) == is_added(same) && !is_copy(it, &parts)?
            }
            _ => true,
        };
        match is_part && it.is_readable() {
            true => later.push(it.clone()),
            false => skipped.push(it.clone()),
        }
    }
    let next = earliest(later.into_iter());
    skipped.retain(|it| next.as_ref().is_some_and(|next| next.follows(it)));
    Ok((next, skipped))
}

/// Returns whether `part` is a backup copy: its contents are a prefix of another file that uses a different naming
/// scheme.
fn is_copy(part: &Part, parts: &[Part]) -> io::Result<bool> {
    let Some(copy) = part.open()?.filter(|_| part.bytes > 0) else {
        return Ok(false);
    };
    let may_be_original =
        |it: &&Part| !it.is_named_like(part) && it.modified + SLACK >= part.modified;
    for other in parts.iter().filter(may_be_original) {
        if let Some(other) = other.open()?
            && begins_with(&other, &copy)?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the file itself, if it exists, and its older parts, the latest first.
fn all(file: &Path) -> io::Result<Vec<Part>> {
    // Listing the directory during a rotation can miss a part, so repeat until the result stops changing.
    let key = |part: &Part| (part.path.clone(), part.identity);
    let mut parts = list(file)?;
    loop {
        let again = list(file)?;
        if again.iter().map(key).eq(parts.iter().map(key)) {
            return Ok(again);
        }
        parts = again;
    }
}

fn list(file: &Path) -> io::Result<Vec<Part>> {
    // If `file` is a symlink, rotation may change its target. Look for older parts in the target's directory.
    let is_link = fs::symlink_metadata(file).is_ok_and(|found| found.is_symlink());
    let target = match is_link {
        true => fs::canonicalize(file)?,
        false => file.to_owned(),
    };
    let mut parts: Vec<Part> = Part::at(file)?.into_iter().collect();
    if let (Some(directory), Some(name)) = (target.parent(), target.file_name()) {
        let name = name.to_string_lossy();
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let other = entry.file_name();
            let other = other.to_string_lossy();
            let rank =
                rank(&other, &name).or_else(|| rank_beside(&other, &name).filter(|_| is_link));
            // The part may have been renamed or removed meanwhile, or be a directory.
            if let (Some(rank), Ok(Some(part))) = (rank, Part::at(&entry.path())) {
                parts.push(Part { rank, ..part });
            }
        }
    }
    // A part exists twice while it is being compressed. Keep the uncompressed one, whose name sorts first.
    parts.sort_by(|a, b| (b.rank, &a.path).cmp(&(a.rank, &b.path)));
    let plain = |part: &Part| without_compression(&part.path.to_string_lossy()).to_owned();
    parts.dedup_by(|next, part| plain(next) == plain(part));
    Ok(parts)
}

/// Returns the rank of the file name `part`, or `None` if it is not a rotation of `name`. A rotation adds a counter or
/// timestamp at the end of `name` or before its extension.
fn rank(part: &str, name: &str) -> Option<i128> {
    let part = without_compression(part);
    let before_extension = || {
        let (stem, extension) = name.rsplit_once('.')?;
        part.strip_prefix(stem)?
            .strip_suffix(extension)?
            .strip_suffix('.')
            // An IP address, as in access-10.0.0.12.log, is not a rotation suffix.
            .filter(|it| Ipv4Addr::from_str(it.trim_start_matches(['-', '_', '.'])).is_err())
    };
    let added = part.strip_prefix(name).or_else(before_extension)?;
    if added == ".old" {
        return Some(0);
    }
    let is_of_time = |c: char| c.is_ascii_digit() || "-_.:+TZ".contains(c);
    let number = number(added).filter(|_| added.chars().all(is_of_time))?;
    // A higher timestamp is newer, but a higher counter is older. A counter must follow a dot: worker2.log and
    // worker-2.log are not rotations of worker.log.
    match number {
        100_000.. => Some(number),
        _ => added.starts_with('.').then_some(-number - 1),
    }
}

/// Returns the rank of `part` if it differs from `name` only by a lower number or timestamp.
fn rank_beside(part: &str, name: &str) -> Option<i128> {
    let part = without_compression(part);
    let is_same = differ_in_numbers(part, name);
    number(part).filter(|&rank| is_same && Some(rank) < number(name))
}

/// Returns whether two names are the same apart from their digits.
fn differ_in_numbers(one: &str, other: &str) -> bool {
    let words = |name| str::split(name, is_digit).filter(|it| !it.is_empty());
    words(one).eq(words(other))
}

fn without_compression(name: &str) -> &str {
    let mut ends = COMPRESSED.iter().chain(&UNREADABLE);
    ends.find_map(|end| name.strip_suffix(end)).unwrap_or(name)
}

fn is_digit(character: char) -> bool {
    character.is_ascii_digit()
}

/// Concatenates the digits in `text` and parses them as one number.
fn number(text: &str) -> Option<i128> {
    text.replace(|c| !is_digit(c), "").parse().ok()
}

impl Known {
    /// Returns whether a file has these lines at their positions.
    fn is_in(&self, file: &File) -> io::Result<bool> {
        let bytes = file.metadata()?.len();
        // The last line may have ended without a newline.
        if self.end > bytes + 1 {
            return Ok(false);
        }
        for (end, line) in &self.lines {
            let Some(start) = end.checked_sub(line.len() as u64 + 1) else {
                return Ok(false);
            };
            let found = read_at(file, start, line.len() as u64 + 1)?;
            let rest = found.strip_prefix(&line[..]);
            if !rest.is_some_and(|rest| rest.is_empty() || rest == [self.delimiter]) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::{rank, rank_beside};

    #[test]
    fn knows_the_names_of_older_parts() {
        for (earlier, later) in [
            ("access.log.12.gz", "access.log.2"),
            ("access.log-20261130", "access.log-20261201.zst"),
            (
                "access.log-20261231-1798700000",
                "access.log-20261231-1798700001",
            ),
            (
                "access.log.2026-12-31T23:00:00Z",
                "access.log.2027-01-01T00:00:00Z",
            ),
            ("access-2026-12-30.log", "access-2026-12-31.log"),
            ("access-26-12-30.log", "access-26-12-31.log"),
            ("access.2.log.xz", "access.1.log"),
        ] {
            let ranks = [earlier, later].map(|part| rank(part, "access.log").unwrap());
            assert!(ranks[0] < ranks[1], "{earlier} {later}");
        }
        assert!(rank("access.log.old", "access.log").is_some());
        for other in [
            "access.log",
            "access.log.gz",
            "access-ssl.log",
            "access2.log",
            "access-2.log",
            "access-10.0.0.12.log",
            "access.log.swp",
            "access.log.1.tmp",
            "error.log.1",
            "access.log.-",
            "accesslog.1",
        ] {
            assert_eq!(rank(other, "access.log"), None, "{other}");
        }
        assert!(rank("syslog.1", "syslog").is_some());
        let (today, yesterday) = ("app-2026-12-31.log", "app-2026-12-30.log.gz");
        assert!(rank_beside(yesterday, today).is_some());
        assert_eq!(rank_beside(today, today), None);
        assert_eq!(rank_beside("other-2026-12-30.log", today), None);
        assert_eq!(rank("syslog-ng.1", "syslog"), None);
    }
}
