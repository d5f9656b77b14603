//! Finds a position by matching the log's last lines, when no mark is usable. This happens in logs written by proglog's
//! first release, and when the last line was both redacted and removed from the file.

use std::io;

use proglog::Offset;
use proglog_engine::{Engine, Result};
use proglog_server::sound_records;

use crate::{
    family::Family,
    mark::{Mark, Window, split_sequence},
    part::{OpenPart, Part},
};

/// How many offsets before a file's last record are searched for its lines.
const SEARCHED: u64 = 1000;
const SPACE_BYTES_MAX: u64 = 256;

/// The lines that were last appended from a part.
pub(crate) struct LastLines {
    /// Each line, with the position after it.
    lines: Vec<(u64, Vec<u8>)>,
    /// When the last line was appended, in nanoseconds since 1970.
    pub(crate) appended_ns: Option<u64>,
}

impl LastLines {
    pub(crate) fn read(log: &dyn Engine, id: &str, part_number: u64, last: Offset) -> Result<Self> {
        let (mut lines, mut appended_ns) = (Vec::new(), None);
        let id = log.stored_producer_id(id.as_bytes())?;
        let first = Offset(last.0.saturating_sub(SEARCHED));
        sound_records(log, first..last.next(), |record| {
            let producer = record.producer().filter(|it| it.id == id);
            if let Some((number, end)) = producer.map(|it| split_sequence(it.sequence))
                && number == part_number
            {
                lines.push((end, record.value().to_vec()));
                appended_ns = record.appended_ms().map(|ms| ms.saturating_mul(1_000_000));
            }
        })?;
        Ok(Self { lines, appended_ns })
    }

    /// Searches `family` for a part that contains these lines. Returns a mark for the position after the last line.
    pub(crate) fn find(&self, family: &Family, delimiter: u8) -> io::Result<Option<Mark>> {
        let Some(&(end, _)) = self.lines.last() else {
            return Ok(None);
        };
        // Prefer the newest file that existed when the lines were appended, then the oldest copy.
        let appended_ns = self.appended_ns.unwrap_or_default();
        let is_copy = |it: &Part| it.created_ns > appended_ns + 1_000_000;
        let mut parts: Vec<_> = family.parts.iter().chain(&family.current).collect();
        parts.sort_by_key(|it| match is_copy(it) {
            false => (0, it.rotation.is_some(), !it.modified_ns),
            true => (1, it.rotation.is_none(), it.modified_ns),
        });
        for part in parts {
            let opened = match part.open() {
                Err(error)
                    if error.kind() != io::ErrorKind::Interrupted && part.rotation.is_some() =>
                {
                    continue;
                }
                opened => opened?,
            };
            if self.are_in(&opened, delimiter)? {
                let window = Window::read(&opened, end, delimiter)?;
                let mut mark = Mark::default().advanced((part, end), &window, None);
                mark.modified_ns = mark.modified_ns.min(appended_ns);
                mark.current_ns = if is_copy(part) || part.is_compressed() {
                    0
                } else {
                    part.created_ns
                };
                return Ok(Some(mark));
            }
        }
        Ok(None)
    }

    fn are_in(&self, part: &OpenPart, delimiter: u8) -> io::Result<bool> {
        for (end, line) in self.lines.iter().rev() {
            let line = line.trim_suffix(&[delimiter]);
            let bytes = line.len() as u64 + 1;
            // The last line may have ended without a delimiter.
            if !(bytes..=part.part.bytes + 1).contains(end) {
                return Ok(false);
            }
            let start = end - bytes;
            let found = part.read(start, bytes)?;
            let rest = found.strip_prefix(line);
            if rest.is_some_and(|rest| rest.is_empty() || rest == [delimiter]) {
                continue;
            }
            // Compare again without trailing whitespace, which a JSON stream trims from values.
            let start = start.saturating_sub(SPACE_BYTES_MAX);
            let spaced = part.read(start, end - start)?;
            if line.is_empty() || !spaced.trim_ascii_end().ends_with(line) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
