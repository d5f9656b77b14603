//! Reads the next batch of records from a part. Accepts any content: long lines are split, holes are skipped, and text
//! for a JSON stream is quoted.

use std::{fmt::Write, io, ops::Range};

use proglog_engine::wire::{check_json, without_bom};

use crate::{coded::has_cr_line_ends, part::OpenPart};

/// The header of each piece of a long line.
pub(crate) const PIECE_HEADER: &str = "line-piece";
/// The size of the pieces of a long line, in bytes.
const PIECE_BYTES_MAX: usize = 1 << 20;
/// At the start of a line, this many zero bytes count as a hole. Shorter runs occur in UTF-16 and UTF-32 text.
const HOLE_BYTES_MIN: usize = 16;
/// The minimum size of a hole within a line, or at the start of a file whose delimiter is zero.
const LONG_HOLE_BYTES_MIN: usize = 512;

/// How lines become records.
#[derive(Clone, Copy)]
pub(crate) struct Format {
    pub(crate) delimiter: u8,
    pub(crate) keeps_delimiter: bool,
    pub(crate) is_json: bool,
    /// Whether records have a key. If so, an empty record in a JSON stream is a tombstone.
    pub(crate) has_key: bool,
    /// The stored size of a record without its value, in bytes.
    pub(crate) overhead_bytes: usize,
    pub(crate) line_bytes_max: usize,
    pub(crate) batch_bytes_max: usize,
    pub(crate) batch_records_max: usize,
}

/// Where reading begins.
#[derive(Clone, Copy)]
pub(crate) struct Start {
    pub(crate) position: u64,
    /// Whether `position` is in the middle of a line whose earlier pieces were already appended.
    pub(crate) is_in_line: bool,
    /// Whether the part is complete, so that its last line needs no delimiter.
    pub(crate) is_final: bool,
}

#[derive(Default)]
pub(crate) struct Lines {
    /// The part's bytes from `position` on, followed by any values that had to be rewritten.
    bytes: Vec<u8>,
    position: u64,
    pub(crate) records: Vec<Line>,
    /// Whether the part has no further line.
    pub(crate) are_last: bool,
    /// Whether an unfinished line follows. Set only if there are no records.
    pub(crate) has_rest: bool,
    /// Whether the part ends with a hole, which is typical of files written through a memory map.
    pub(crate) ends_in_hole: bool,
    pub(crate) changes: Vec<Change>,
}

pub(crate) struct Line {
    value: Range<usize>,
    /// The position after the line and its delimiter.
    pub(crate) end: u64,
    /// `first`, `middle` or `last` for a piece of a line.
    pub(crate) piece: Option<&'static str>,
}

/// A way in which the records differ from the lines of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// The part has no newline, and its lines end with CR alone.
    Joined,
    Skipped(Range<u64>),
    Split {
        position: u64,
    },
    Quoted {
        position: u64,
        lines: u64,
    },
}

impl Lines {
    pub(crate) fn read(part: &OpenPart, mut start: Start, format: Format) -> io::Result<Self> {
        // If an unfinished line was appended whole, its delimiter makes no further record.
        if start.is_in_line && !format.keeps_delimiter {
            let bytes = match (format.delimiter, &part.read(start.position, 2)?[..]) {
                (b'\n', b"\r") => return Ok(Self::default()),
                (b'\n', b"\r\n") => 2,
                (delimiter, rest) => u64::from(rest.first() == Some(&delimiter)),
            };
            (start.position, start.is_in_line) = (start.position + bytes, bytes == 0);
        }
        loop {
            let mut this = Self::read_block(part, start, format)?;
            let end = this.records.last().map(|it| it.end);
            if format.is_json {
                this.quote_text();
                this.records
                    .retain(|it| format.has_key || !it.value.is_empty());
            }
            match end {
                Some(end) if this.records.is_empty() => start.position = end,
                _ => return Ok(this),
            }
        }
    }

    fn read_block(part: &OpenPart, start: Start, format: Format) -> io::Result<Self> {
        let mut this = Self {
            position: start.position,
            ..Self::default()
        };
        let block_bytes = format.batch_bytes_max.max(LONG_HOLE_BYTES_MIN) as u64;
        this.bytes = part.read(this.position, block_bytes)?;
        if format.begins_with_hole(&this.bytes, this.position) {
            let Some(text) = part.after_zeros(this.position)? else {
                this.ends_in_hole = true;
                return Ok(this);
            };
            if part.read(this.position, 1)? != [0] {
                // The writer is filling the hole, so retry instead of skipping it.
                return Err(io::ErrorKind::Interrupted.into());
            }
            this.changes.push(Change::Skipped(this.position..text));
            (this.position, this.bytes) = (text, part.read(text, block_bytes)?);
        }
        let piece_bytes = format.line_bytes_max.min(PIECE_BYTES_MAX);
        let first_bytes_max = if start.is_in_line {
            piece_bytes
        } else {
            format.line_bytes_max
        };
        let (line_bytes, is_before_hole) = this.read_first_line(part, format, first_bytes_max)?;
        let has_delimiter = this.bytes.get(line_bytes) == Some(&format.delimiter);
        let line = &this.bytes[..line_bytes];
        if (this.position, format.delimiter, has_delimiter) == (0, b'\n', false)
            && has_cr_line_ends(line)
            && !(format.is_json && check_json(without_bom(line).trim_ascii()).is_ok())
        {
            this.changes.push(Change::Joined);
        }
        let goes_on = if start.is_in_line { "middle" } else { "first" };
        let ends = start.is_in_line.then_some("last");
        if line_bytes > first_bytes_max {
            // Split at a UTF-8 character boundary, and not before a CR, which may be all that is left of the line.
            let is_inside = |at: &usize| this.bytes[*at] & 0xc0 == 0x80 || this.bytes[*at] == b'\r';
            let mut ends = (piece_bytes.saturating_sub(3).max(1)..=piece_bytes).rev();
            let end = ends.find(|at| !is_inside(at)).unwrap_or(piece_bytes);
            this.push(0..end, 0, Some(goes_on));
        } else if has_delimiter {
            this.push(0..line_bytes, 1, ends);
            this.push_whole_lines(line_bytes + 1, format);
        } else if is_before_hole {
            this.push(0..line_bytes, 0, Some(goes_on));
        } else if line_bytes > 0 && start.is_final {
            this.push(0..line_bytes, 0, ends);
        } else {
            this.has_rest = line_bytes > 0;
        }
        let rest = &this.bytes[this.bytes()..];
        this.are_last = this.position + this.bytes.len() as u64 == part.part.bytes
            && rest.len() <= if start.is_final { 0 } else { piece_bytes }
            && !rest.contains(&format.delimiter);
        this.bytes.truncate(this.bytes());
        if format.keeps_delimiter && !format.is_json {
            for line in &mut this.records {
                line.value.end =
                    usize::try_from(line.end - this.position).unwrap_or(line.value.end);
            }
        }
        Ok(this)
    }

    /// Reads until the first line ends or exceeds `bytes_max`. Returns its length so far, and whether it ends at a hole
    /// that is followed by text.
    fn read_first_line(
        &mut self,
        part: &OpenPart,
        format: Format,
        bytes_max: usize,
    ) -> io::Result<(usize, bool)> {
        loop {
            if let Some(end) = memchr::memchr(format.delimiter, &self.bytes) {
                return Ok((end, false));
            }
            let text_bytes = self
                .bytes
                .iter()
                .rposition(|&it| it != 0)
                .map_or(0, |at| at + 1);
            let end = self.position + self.bytes.len() as u64;
            if text_bytes > 0 && self.bytes.len() - text_bytes >= LONG_HOLE_BYTES_MIN {
                self.ends_in_hole = part.after_zeros(end)?.is_none();
                return Ok((text_bytes, !self.ends_in_hole));
            }
            let wanted = self
                .bytes
                .len()
                .min((bytes_max + 1).saturating_sub(self.bytes.len()));
            let more = part.read(end, wanted as u64)?;
            if more.is_empty() {
                return Ok((self.bytes.len(), false));
            }
            self.bytes.extend(more);
        }
    }

    fn push(&mut self, value: Range<usize>, delimiter_bytes: usize, piece: Option<&'static str>) {
        let end = self.position + (value.end + delimiter_bytes) as u64;
        self.records.push(Line { value, end, piece });
        if piece == Some("first") {
            let position = self.position;
            self.changes.push(Change::Split { position });
        }
    }

    /// Adds the lines in `bytes[from..]` until the batch is full, or a line is too long or begins with a hole.
    fn push_whole_lines(&mut self, mut from: usize, format: Format) {
        while let Some(bytes) = memchr::memchr(format.delimiter, &self.bytes[from..])
            && bytes <= format.line_bytes_max
            && self.records.len() < format.batch_records_max
            && from + bytes + (self.records.len() + 1) * format.overhead_bytes
                <= format.batch_bytes_max
            && !format.begins_with_hole(&self.bytes[from..], self.position + from as u64)
        {
            self.push(from..from + bytes, 1, None);
            from += bytes + 1;
        }
    }

    /// Trims each value that is JSON or blank, and turns any other into a JSON string.
    fn quote_text(&mut self) {
        let (mut quoted, mut first, mut lines) = (String::new(), None, 0);
        for line in &mut self.records {
            let (position, whole) = (
                self.position + line.value.start as u64,
                &self.bytes[line.value.clone()],
            );
            let value = if position == 0 {
                without_bom(whole)
            } else {
                whole
            };
            if line.piece.is_none() && check_json(value.trim_ascii()).is_ok() {
                let start = line.value.end - value.trim_ascii_start().len();
                line.value = start..start + value.trim_ascii().len();
                continue;
            }
            let start = self.bytes.len() + quoted.len();
            // Decode invalid UTF-8 bytes as Latin-1.
            let mut text = String::new();
            for chunk in value.utf8_chunks() {
                text.push_str(chunk.valid());
                text.extend(chunk.invalid().iter().copied().map(char::from));
            }
            let _ = write!(quoted, "{}", serde_json::Value::String(text));
            line.value = start..self.bytes.len() + quoted.len();
            if line.piece.is_none_or(|it| it == "first") {
                (first, lines) = (first.or(Some(position)), lines + 1);
            }
        }
        self.bytes.extend(quoted.into_bytes());
        self.changes
            .extend(first.map(|position| Change::Quoted { position, lines }));
    }

    /// Returns the position after the last record.
    pub(crate) fn end(&self) -> u64 {
        self.records.last().map_or(self.position, |it| it.end)
    }

    pub(crate) fn value(&self, line: &Line) -> &[u8] {
        &self.bytes[line.value.clone()]
    }

    /// Returns how many bytes of the part the records cover.
    pub(crate) fn bytes(&self) -> usize {
        usize::try_from(self.end() - self.position).unwrap_or(usize::MAX)
    }

    /// Returns whether `tail`, read from the part just before [`Lines::end`], agrees with the lines.
    pub(crate) fn agree_with(&self, tail: &[u8]) -> bool {
        let read = &self.bytes[..self.bytes()];
        !tail.is_empty() && (read.ends_with(tail) || tail.ends_with(read))
    }
}

impl Format {
    /// A hole is a run of zero bytes, left when a file is truncated and its writer continues at the old position.
    fn begins_with_hole(&self, bytes: &[u8], position: u64) -> bool {
        let zeros_min = match (self.delimiter, position) {
            (0, 0) => LONG_HOLE_BYTES_MIN,
            (0, _) => return false,
            (_, 0) if !bytes.starts_with(b"\0\0\xfe\xff") => 2,
            _ => HOLE_BYTES_MIN,
        };
        bytes
            .get(..zeros_min)
            .is_some_and(|it| it.iter().all(|&byte| byte == 0))
    }
}
