//! Reads an export.

use bytes::Bytes;
use proglog::{
    Offset,
    format::{Frame, Frames},
};
use proglog_engine::wire::without_bom;
use proglog_follow::is_text;

use super::{
    item::{CopiedRecord, Format, Item},
    line::read_line,
};

/// The beginning of the only line that a binary export can have. No frame begins like that.
const EXPORT_BEGIN: &[u8] = b"{\"export_begin\":";
/// The position of the word `ustar` in a tar archive.
const TAR_MAGIC_POSITION: usize = 257;

/// Splits the bytes of an export into records and gaps.
#[derive(Default)]
pub(crate) struct Decoder {
    format: Format,
    record_bytes_max: u64,
    buffer: Vec<u8>,
    /// The position in `buffer` where the next item begins.
    start: usize,
    /// How many bytes after `start` were already searched for a newline.
    searched: usize,
    /// The number of the last line or frame that was read, counted from 1.
    pub(crate) number: u64,
    /// The `export_end` of each export that has begun since the caller last emptied this list.
    pub(crate) declared_ends: Vec<Offset>,
    ended: bool,
    /// The `removed_effects` entries read so far. They preserve the producer state and closed flag that a stream's
    /// removed records had set.
    pub(crate) effects: Vec<serde_json::Value>,
}

/// Why a line or frame is rejected.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    Malformed(String),
    TooLarge(String),
}

impl Decoder {
    pub(crate) fn new(format: Format, record_bytes_max: u64) -> Self {
        Self {
            format,
            record_bytes_max,
            ..Self::default()
        }
    }

    /// Buffers more input bytes. Call this when [`Decoder::next`] returns `None`.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..self.start);
        self.start = 0;
        self.buffer.extend_from_slice(bytes);
    }

    pub(crate) fn end(&mut self) {
        self.ended = true;
    }

    /// Returns the next item, or `None` if more input is needed or the input has ended.
    pub(crate) fn next(&mut self) -> Option<Result<Item, Rejection>> {
        let (rest, is_first) = (&self.buffer[self.start..], self.number == 0);
        let may_be_line = rest.starts_with(EXPORT_BEGIN) || EXPORT_BEGIN.starts_with(rest);
        let item = match self.format {
            Format::Binary if !may_be_line => self.next_frame(),
            _ => self.next_of_lines().transpose(),
        }?;
        let magic = self.buffer.get(TAR_MAGIC_POSITION..);
        if item.is_err() && is_first && magic.is_some_and(|it| it.starts_with(b"ustar")) {
            let what = "it begins a tar archive; `tar -xf` unpacks the npm package's export into a log's directory, and \
                        `proglog restore` reads the archive of a snapshot";
            return Some(Err(Rejection::Malformed(what.to_owned())));
        }
        Some(item)
    }

    fn next_of_lines(&mut self) -> Result<Option<Item>, Rejection> {
        while let Some(line) = self.next_line().transpose()? {
            if line.trim_ascii().is_empty() {
                continue;
            }
            let mut effects = Vec::new();
            let (item, end) = read_line(line, &mut effects).map_err(|what| {
                Rejection::Malformed(other_form(line).map_or(what, str::to_owned))
            })?;
            self.effects.append(&mut effects);
            self.declared_ends.extend(end);
            if item.is_some() {
                return Ok(item);
            }
        }
        Ok(None)
    }

    fn next_line(&mut self) -> Option<Result<&[u8], Rejection>> {
        let rest = &self.buffer[self.start..];
        let newline = memchr::memchr(b'\n', &rest[self.searched..]);
        let (bytes, taken) = match newline {
            Some(at) => (self.searched + at, self.searched + at + 1),
            None if self.ended && !rest.is_empty() => (rest.len(), rest.len()),
            None => (rest.len(), 0),
        };
        if bytes as u64 > line_bytes_max(self.record_bytes_max) {
            self.number += 1;
            return Some(Err(self.too_large("the line is too long for a record of")));
        }
        if taken == 0 {
            self.searched = rest.len();
            return None;
        }
        let line = self.start..self.start + bytes;
        self.start += taken;
        self.searched = 0;
        self.number += 1;
        let line = &self.buffer[line];
        // Some editors write a byte-order mark before the first line.
        let is_first = self.number == 1;
        Some(Ok(if is_first { without_bom(line) } else { line }))
    }

    fn next_frame(&mut self) -> Option<Result<Item, Rejection>> {
        let rest = &self.buffer[self.start..];
        if rest.is_empty() {
            return None;
        }
        let bytes = rest.first_chunk().map_or(0, |&it| u64::from_be_bytes(it));
        let frame_bytes = usize::try_from(bytes.saturating_add(8)).unwrap_or(usize::MAX);
        let item = match rest.get(..frame_bytes) {
            _ if bytes > self.record_bytes_max => {
                Err(self.too_large(&format!("its {bytes} bytes exceed")))
            }
            Some(frame) => {
                self.start += frame.len();
                match Frames::new(Bytes::copy_from_slice(frame)).next_frame()? {
                    Ok(Frame::Record(record)) => Ok(Item::Record(CopiedRecord::from(&record))),
                    Ok(Frame::Gap(gap)) => Ok(Item::Gap(gap)),
                    Err(reason) => Err(Rejection::Malformed(reason.to_string())),
                }
            }
            None if self.ended => Err(Rejection::Malformed("the frame is cut short".to_owned())),
            None => return None,
        };
        self.number += 1;
        Some(item)
    }

    fn too_large(&self, what: &str) -> Rejection {
        Rejection::TooLarge(format!(
            "{what} the {} bytes that --record-bytes-max allows",
            self.record_bytes_max
        ))
    }
}

/// Returns conversion advice for a line in a common format that is not an export.
fn other_form(line: &[u8]) -> Option<&'static str> {
    match line.trim_ascii() {
        [b'[', ..] => Some(
            "it begins a JSON array, but each record needs a line of its own; `jq -c '.[]' FILE` converts it",
        ),
        b"{" => Some("its record spans several lines; `jq -c . FILE` puts each record on one line"),
        [0, ..] => Some(
            "it is not text; if it was exported with --format binary, import it with that option too",
        ),
        line if !is_text(line) => {
            Some("it is not text in UTF-8; give a file that `proglog export` wrote")
        }
        // Require the closing brace: a truncated line may be invalid UTF-8 only because it ends mid-character.
        line @ [b'{', .., b'}'] if str::from_utf8(line).is_err() => Some(
            "it is not UTF-8; if the whole file uses a Windows code page, `iconv -f cp1252 -t utf-8` converts it",
        ),
        line @ [b'{', ..] => line
            .windows(3)
            .any(|it| it == b"}\r{")
            .then_some("its lines end with CR alone; `tr '\\r' '\\n'` converts them"),
        _ => Some(
            "it is not a JSON object; to add plain text lines, use `proglog append --decompress`",
        ),
    }
}

/// Returns the maximum length of the JSON line for a record of `record_bytes_max` bytes. The worst case is a record of
/// empty headers: each takes 2 bytes in the record and 23 in JSON.
fn line_bytes_max(record_bytes_max: u64) -> u64 {
    record_bytes_max.saturating_mul(12).saturating_add(512)
}

#[cfg(test)]
mod tests {
    use proglog::{Clock, Header, Log, NewRecord, Offset, Options, storage::MemoryBackend};

    use super::{super::Encoder, Decoder, Format, Item, Rejection};

    const FORMATS: [Format; 2] = [Format::Ndjson, Format::Binary];

    #[test]
    fn a_line_in_a_code_page_differs_from_one_that_was_cut_off() {
        let advice = super::other_form(b"{\"a\":\"\xe9\"}\r");
        assert!(advice.is_some_and(|text| text.contains("cp1252")));
        assert_eq!(super::other_form(b"{\"a\":\"\xc3"), None);
    }

    /// Returns a log with records of every kind.
    fn log() -> Log<MemoryBackend> {
        let options = Options::new().clock(Clock::NONE);
        let log = Log::open_on(MemoryBackend::new(), options).unwrap();
        let headers = [
            Header::new("a\n\u{1}\"é", b"\xff"),
            Header::new("", ""),
            Header::new("", "again"),
        ];
        log.append(NewRecord::new("").timestamp_ms(0)).unwrap();
        let key: Vec<u8> = (0..=255).collect();
        log.append_batch([
            NewRecord::new("b").key(&key).timestamp_ms(1),
            NewRecord::new(&[0xff; 3000]).headers(&headers),
        ])
        .unwrap();
        log
    }

    fn exported(format: Format) -> Vec<u8> {
        let (mut out, mut encoder) = (Vec::new(), Encoder::new(format, Offset(3), None));
        for record in log().scan(..) {
            encoder.write_record(&mut out, &record.unwrap()).unwrap();
        }
        encoder.finish(&mut out).unwrap();
        out
    }

    fn items(format: Format, input: &[u8], piece_bytes: usize) -> Result<Vec<Item>, Rejection> {
        let mut decoder = Decoder::new(format, 1 << 20);
        let mut items = Vec::new();
        for piece in input.chunks(piece_bytes) {
            decoder.push(piece);
            while let Some(item) = decoder.next() {
                items.push(item?);
            }
        }
        decoder.end();
        while let Some(item) = decoder.next() {
            items.push(item?);
        }
        Ok(items)
    }

    #[test]
    fn reads_what_was_written_however_it_comes() {
        let records: Vec<_> = log().scan(..).map(Result::unwrap).collect();
        for format in FORMATS {
            let input = exported(format);
            for piece_bytes in [1, 7, 100, input.len()] {
                let items = items(format, &input, piece_bytes).unwrap();
                assert_eq!(items.len(), records.len());
                for (item, record) in items.iter().zip(&records) {
                    let Item::Record(carried) = item else {
                        panic!("{item:?}");
                    };
                    assert_eq!(carried.difference(record), None);
                    assert_eq!(carried.batch_remaining, record.batch_remaining());
                    assert_eq!(carried.batch_records, record.batch_records());
                }
            }
        }
    }

    /// In the binary format, every flipped bit must also be detected, because checksums cover all bytes.
    #[test]
    fn no_bytes_make_it_panic() {
        for format in FORMATS {
            let input = exported(format);
            for cut in 0..input.len() {
                let read = items(format, &input[..cut], 64);
                if format == Format::Binary {
                    let is_whole = read.as_ref().is_ok_and(|items| !items.is_empty());
                    assert_eq!(read.is_err(), cut > 0 && !is_whole, "{cut}");
                }
            }
            for bit in 0..input.len() * 8 {
                let mut flipped = input.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                let read = items(format, &flipped, 1 << 20);
                if format == Format::Binary {
                    assert!(read.is_err(), "bit {bit}: {read:?}");
                }
            }
        }
    }

    #[test]
    fn nothing_is_taken_that_is_too_long() {
        let mut decoder = Decoder::new(Format::Ndjson, 100);
        let mut taken = 0;
        while decoder.next().is_none() {
            decoder.push(&[b' '; 100]);
            taken += 100;
            assert!(taken < 2000);
        }
        let mut decoder = Decoder::new(Format::Binary, 100);
        decoder.push(&101_u64.to_be_bytes());
        assert!(matches!(decoder.next(), Some(Err(Rejection::TooLarge(_)))));
        let mut decoder = Decoder::new(Format::Binary, u64::MAX);
        decoder.push(&u64::MAX.to_be_bytes());
        assert_eq!(decoder.next(), None);
        decoder.end();
        assert!(matches!(decoder.next(), Some(Err(Rejection::Malformed(_)))));
    }

    /// A record with nothing but empty headers has the longest line.
    #[test]
    fn the_longest_line_of_a_record_is_taken() {
        let log = Log::open_on(MemoryBackend::new(), Options::new()).unwrap();
        for (header, count) in [
            (Header::new("", ""), 20_000),
            (Header::new("\u{1}".repeat(1000), ""), 200),
            (Header::new("", "a"), 20_000),
        ] {
            let headers = vec![header; count];
            let offset = log.append(NewRecord::new("").headers(&headers)).unwrap();
            let record = log.read(offset).unwrap();
            let mut out = Vec::new();
            let mut encoder = Encoder::new(Format::Ndjson, Offset(1), None);
            encoder.write_record(&mut out, &record).unwrap();
            let mut decoder = Decoder::new(Format::Ndjson, record.frame().len() as u64 - 8);
            decoder.push(&out);
            let item = decoder.next();
            assert!(matches!(item, Some(Ok(Item::Record(_)))), "{item:?}");
        }
    }
}
