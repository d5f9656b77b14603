//! Writes an export.

use std::io::{self, Write};

use proglog::{Gap, Offset, Record};
use proglog_engine::wire::RecordView;
use serde::Serialize;

use super::item::Format;
use crate::cli::offsets::Stretch;

/// A line that is not a record, as an object with one key.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Marker {
    Gap(Gap),
    Damaged(Stretch),
    ExportBegin(Offset),
}

/// Writes records and gaps in the chosen format.
///
/// In JSON, the first line has an additional key, `export_end`: the offset after the last one of the export. With it,
/// an import detects that an export is incomplete. The binary format has no such key. If a binary export fails, it ends
/// in the middle of a frame instead, which an import rejects.
pub(crate) struct Encoder {
    format: Format,
    /// The value of `export_end`, until the first line is written.
    end: Option<Offset>,
}

impl Encoder {
    /// Returns an encoder for an export that ends before the offset `end`.
    pub(crate) fn new(format: Format, end: Offset) -> Self {
        Self {
            format,
            end: Some(end),
        }
    }

    pub(crate) fn write_record(&mut self, out: &mut impl Write, record: &Record) -> io::Result<()> {
        match self.format {
            Format::Ndjson => self.write_line(out, &RecordView::exported(record)),
            Format::Binary => out.write_all(record.frame()),
        }
    }

    pub(crate) fn write_gap(&mut self, out: &mut impl Write, gap: Gap) -> io::Result<()> {
        match self.format {
            Format::Ndjson => self.write_line(out, &Marker::Gap(gap)),
            Format::Binary => out.write_all(&gap.to_frame()),
        }
    }

    /// Marks where damaged records were left out. The binary format has no mark: the offset of the next frame shows it.
    pub(crate) fn write_damaged(
        &mut self,
        out: &mut impl Write,
        damaged: Stretch,
    ) -> io::Result<()> {
        match self.format {
            Format::Ndjson => self.write_line(out, &Marker::Damaged(damaged)),
            Format::Binary => Ok(()),
        }
    }

    /// Writes the only line of the export of an empty log, whose next offset is `next`. The binary format has nothing
    /// for it.
    pub(crate) fn write_empty(&mut self, out: &mut impl Write, next: Offset) -> io::Result<()> {
        match self.format {
            Format::Ndjson => self.write_line(out, &Marker::ExportBegin(next)),
            Format::Binary => Ok(()),
        }
    }

    /// Ends a failed export so that an import detects the failure.
    pub(crate) fn break_off(&mut self, out: &mut impl Write) -> io::Result<()> {
        match self.format {
            Format::Ndjson if self.end.is_some() => self.write_line(out, &serde_json::Map::new()),
            // The first line already says where the export should end.
            Format::Ndjson => Ok(()),
            // Write the first byte of another frame. An import fails at this incomplete frame.
            Format::Binary => out.write_all(&[0]),
        }
    }

    fn write_line(&mut self, out: &mut impl Write, line: &impl Serialize) -> io::Result<()> {
        let Some(end) = self.end.take() else {
            serde_json::to_writer(&mut *out, line)?;
            return out.write_all(b"\n");
        };
        let mut first = serde_json::to_string(line)?;
        // Remove the closing brace, to add the key before it.
        first.pop();
        let comma = if first == "{" { "" } else { "," };
        writeln!(out, "{first}{comma}\"export_end\":{end}}}")
    }
}
