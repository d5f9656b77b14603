//! Writes an export.

use std::io::{self, Write};

use proglog::{Gap, Offset, Record};
use proglog_engine::wire::RecordView;
use serde::Serialize;

use super::item::Format;
use crate::cli::{offsets::Stretch, output::write_json};

/// An export line that is not a record, written as a JSON object with one key. The binary format has a frame for
/// `Gap`, the same line for `ExportBegin`, and nothing for `Damaged`.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Marker {
    Gap(Gap),
    /// Damaged records were skipped here.
    Damaged(Stretch),
    /// Marks an export without offsets. Holds the offset where it begins and ends.
    ExportBegin(Offset),
}

/// Writes records and gaps in the chosen format.
///
/// In JSON, the first line has an additional key, `export_end`: the offset after the last exported offset. An import uses
/// this key to detect an incomplete export. The binary format has no such key. Instead, every write except the last ends
/// inside a frame, so an import rejects an export that has failed or was killed.
pub(crate) struct Encoder {
    format: Format,
    /// The value of `export_end`. `None` once the first line is written.
    end: Option<Offset>,
    /// JSON for the first line's `removed_effects` key, which preserves the producer state and closed flag that a
    /// stream's removed records had set.
    effects: Option<String>,
    /// The last byte of the latest frame. It is held back so that an interrupted export never ends between frames.
    held: Option<u8>,
}

impl Encoder {
    /// Returns an encoder for an export that ends before the offset `end`.
    pub(crate) fn new(format: Format, end: Offset, effects: Option<String>) -> Self {
        Self {
            format,
            end: Some(end),
            effects: effects.filter(|_| format == Format::Ndjson),
            held: None,
        }
    }

    pub(crate) fn write_record(&mut self, out: &mut impl Write, record: &Record) -> io::Result<()> {
        match self.format {
            Format::Ndjson => self.write_line(out, &RecordView::exported(record)),
            Format::Binary => self.write_frame(out, record.frame()),
        }
    }

    pub(crate) fn write_marker(&mut self, out: &mut impl Write, marker: Marker) -> io::Result<()> {
        match (self.format, marker) {
            (Format::Ndjson, _) | (_, Marker::ExportBegin(_)) => self.write_line(out, &marker),
            (Format::Binary, Marker::Gap(gap)) => self.write_frame(out, &gap.to_frame()),
            (Format::Binary, Marker::Damaged(_)) => Ok(()),
        }
    }

    /// Ends a failed export so that an import detects the failure.
    pub(crate) fn break_off(&mut self, out: &mut impl Write) -> io::Result<()> {
        match self.format {
            Format::Ndjson if self.end.is_some() => self.write_line(out, &serde_json::Map::new()),
            // Nothing to write: an import will notice that the records stop before `export_end`.
            Format::Ndjson => Ok(()),
            // Write the first byte of another frame. An import fails at this incomplete frame.
            Format::Binary => self.begin_frame(out, 0),
        }
    }

    /// Ends a complete export.
    pub(crate) fn finish(&mut self, out: &mut impl Write) -> io::Result<()> {
        out.write_all(self.held.take().as_slice())
    }

    fn begin_frame(&mut self, out: &mut impl Write, first: u8) -> io::Result<()> {
        match self.held.take() {
            Some(last) => out.write_all(&[last, first]),
            None => out.write_all(&[first]),
        }
    }

    fn write_frame(&mut self, out: &mut impl Write, frame: &[u8]) -> io::Result<()> {
        if let [first, middle @ .., last] = frame {
            self.begin_frame(out, *first)?;
            out.write_all(middle)?;
            self.held = Some(*last);
        }
        Ok(())
    }

    fn write_line(&mut self, out: &mut impl Write, line: &impl Serialize) -> io::Result<()> {
        let Some(end) = self.end.take() else {
            return write_json(out, line);
        };
        let mut first = serde_json::to_string(line)?;
        // Remove the closing brace, so that more keys can be added to the object.
        first.pop();
        let comma = if first == "{" { "" } else { "," };
        let effects = self
            .effects
            .take()
            .map(|it| format!(",\"removed_effects\":{it}"))
            .unwrap_or_default();
        writeln!(out, "{first}{comma}\"export_end\":{end}{effects}}}")
    }
}
