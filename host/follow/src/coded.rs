//! Recognizes compressed input and UTF-16 text by its first bytes, and decodes it.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs::{Decoder, DecoderResult, UTF_16LE};
use flate2::read::MultiGzDecoder;
use lzma_rust2::XzReader;
use ruzstd::decoding::{
    BlockDecodingStrategy, FrameDecoder,
    errors::{FrameDecoderError, ReadFrameHeaderError},
};

/// The compression or text encoding of an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coding {
    /// gzip, with any number of members.
    Gzip,
    /// Zstandard, with any number of frames.
    Zstd,
    /// xz, with any number of streams.
    Xz,
    /// UTF-16 with a byte-order mark.
    Utf16,
    /// An unsupported encoding. Holds a shell command that can decode it.
    Other(&'static str),
}

const UTF_32: &str = "iconv -f UTF-32 -t UTF-8";

/// The magic bytes of each encoding. The first match wins, and `?` matches any byte.
const SIGNATURES: [(&[u8], Coding); 10] = [
    (b"\xff\xfe\0\0", Coding::Other(UTF_32)),
    (b"\0\0\xfe\xff", Coding::Other(UTF_32)),
    (b"BZh?1AY&SY", Coding::Other("bunzip2 -c")),
    (b"PK\x03\x04", Coding::Other("unzip -p")),
    (b"\x1f\x8b\x08", Coding::Gzip),
    (b"\x28\xb5\x2f\xfd", Coding::Zstd),
    // Files written by pzstd begin with a skippable zstd frame.
    (b"\x50\x2a\x4d\x18", Coding::Zstd),
    (b"\xfd7zXZ\0", Coding::Xz),
    (b"\xff\xfe", Coding::Utf16),
    (b"\xfe\xff", Coding::Utf16),
];

impl Coding {
    /// Describes the encoding in messages.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Gzip => "compressed with gzip",
            Self::Zstd => "compressed with zstd",
            Self::Xz => "compressed with xz",
            Self::Utf16 => "UTF-16 text",
            Self::Other(UTF_32) => "UTF-32 text",
            Self::Other(_) => "compressed",
        }
    }

    pub(crate) fn is_compressed(self) -> bool {
        matches!(self, Self::Gzip | Self::Zstd | Self::Xz)
    }

    /// Returns a reader that decompresses `source`, or converts it from UTF-16 to UTF-8.
    pub fn decode(self, source: impl Read + Send + 'static) -> io::Result<Box<dyn Read + Send>> {
        Ok(match self {
            Self::Gzip => Box::new(MultiGzDecoder::new(source)),
            Self::Zstd => Box::new(Zstd {
                source: BufReader::new(source),
                decoder: FrameDecoder::new(),
            }),
            Self::Xz => Box::new(XzReader::new(source, true)),
            Self::Other(program) => {
                let advice = format!("decode it first with `{program} FILE`");
                return Err(io::Error::other(format!("unsupported encoding; {advice}")));
            }
            Self::Utf16 => Box::new(Utf16 {
                source: BufReader::new(source),
                // The byte-order mark selects the decoder's byte order.
                decoder: Some(UTF_16LE.new_decoder()),
                text: Cursor::default(),
                is_invalid: false,
            }),
        })
    }
}

/// Returns whether `input` matches `pattern`, an entry of [`SIGNATURES`]. Compares only as many bytes as both have.
fn matches_signature(pattern: &[u8], input: &[u8]) -> bool {
    let mut pairs = pattern.iter().zip(input);
    pairs.all(|(wanted, byte)| wanted == byte || *wanted == b'?')
}

/// A reader that replays the bytes read to detect the encoding, then continues with the rest of the input.
type Whole<R> = io::Chain<Cursor<Vec<u8>>, R>;

/// Detects the encoding of an input, reading as few bytes as possible. Also returns a reader of the whole input.
pub fn recognize<R: Read>(mut source: R) -> io::Result<(Option<Coding>, Whole<R>)> {
    let mut beginning = Vec::new();
    let may_be_coded = |read: &[u8]| {
        SIGNATURES
            .iter()
            .any(|(bytes, _)| bytes.len() > read.len() && matches_signature(bytes, read))
    };
    while may_be_coded(&beginning) {
        if (&mut source).take(1).read_to_end(&mut beginning)? == 0 {
            break;
        }
    }
    let is_match =
        |bytes: &[u8]| beginning.len() >= bytes.len() && matches_signature(bytes, &beginning);
    let found = SIGNATURES.into_iter().find(|(bytes, _)| is_match(bytes));
    let coding = found.map(|(_, coding)| coding);
    Ok((coding, Cursor::new(beginning).chain(source)))
}

/// Returns whether `bytes` may be text in an ASCII-based encoding: it has no control character that text does not use.
pub fn is_text(bytes: &[u8]) -> bool {
    // Allow backspace to CR, and the end-of-file mark of DOS to the ASCII separators, which include ESC.
    !bytes.iter().any(|byte| matches!(byte, 0..=7 | 0x0e..=0x19))
}

/// Returns whether `content`, a file without a newline, is text with several lines that end with CR alone.
pub fn has_cr_line_ends(content: &[u8]) -> bool {
    content.split_last().is_some_and(|it| it.1.contains(&b'\r')) && is_text(content)
}

/// Decompresses all frames of a zstd file, one after the other.
struct Zstd<R> {
    source: BufReader<R>,
    decoder: FrameDecoder,
}

impl<R: Read> Zstd<R> {
    /// Reads the header of the next frame. Skips a skippable frame.
    fn begin_frame(&mut self) -> io::Result<()> {
        match self.decoder.init(&mut self.source) {
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                length,
                ..
            })) => {
                let mut skipped = (&mut self.source).take(length.into());
                match io::copy(&mut skipped, &mut io::sink())? == u64::from(length) {
                    true => Ok(()),
                    false => Err(io::Error::other("the zstd data is cut short")),
                }
            }
            begun => begun.map_err(io::Error::other),
        }
    }

    fn check_frame(&self) -> io::Result<()> {
        let stored = self.decoder.get_checksum_from_data();
        match stored.is_none() || stored == self.decoder.get_calculated_checksum() {
            true => Ok(()),
            false => Err(io::Error::other("the zstd checksum does not match")),
        }
    }
}

impl<R: Read> Read for Zstd<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            while self.decoder.can_collect() == 0 && !self.decoder.is_finished() {
                let one = BlockDecodingStrategy::UptoBlocks(1);
                let decoded = self.decoder.decode_blocks(&mut self.source, one);
                decoded.map_err(|_| io::Error::other("the zstd data is damaged or cut short"))?;
            }
            let read = self.decoder.read(buffer)?;
            if read > 0 || buffer.is_empty() {
                return Ok(read);
            }
            self.check_frame()?;
            if self.source.fill_buf()?.is_empty() {
                return Ok(0);
            }
            self.begin_frame()?;
        }
    }
}

/// Converts UTF-16 to UTF-8. Fails at an invalid sequence, after the text before it.
struct Utf16<R> {
    source: BufReader<R>,
    /// `None` at the end of the input.
    decoder: Option<Decoder>,
    text: Cursor<Vec<u8>>,
    /// Whether an invalid sequence follows `text`.
    is_invalid: bool,
}

impl<R: Read> Read for Utf16<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let (Some(decoder), [], false) =
            (&mut self.decoder, self.text.fill_buf()?, self.is_invalid)
        {
            let bytes = self.source.fill_buf()?;
            let (mut text, is_last) = (String::with_capacity(16 << 10), bytes.is_empty());
            let (result, read) =
                decoder.decode_to_string_without_replacement(bytes, &mut text, is_last);
            self.source.consume(read);
            self.text = Cursor::new(text.into_bytes());
            self.is_invalid = matches!(result, DecoderResult::Malformed(..));
            self.decoder.take_if(|_| is_last);
        }
        match self.is_invalid && self.text.fill_buf()?.is_empty() {
            true => Err(io::Error::other(
                "the UTF-16 text has half a character, so it is damaged or cut short",
            )),
            false => self.text.read(buffer),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use flate2::{Compression, write::GzEncoder};

    use super::{Coding, recognize};

    /// A reader that returns one byte per call.
    struct Slow(std::io::Cursor<Vec<u8>>);

    impl Read for Slow {
        fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
            let one = buffer.len().min(1);
            self.0.read(&mut buffer[..one])
        }
    }

    fn decoded(bytes: &[u8]) -> (Option<Coding>, Vec<u8>) {
        let (coding, mut source) = recognize(Slow(std::io::Cursor::new(bytes.to_vec()))).unwrap();
        let mut plain = Vec::new();
        match coding {
            Some(coding) => coding.decode(source).unwrap().read_to_end(&mut plain),
            None => source.read_to_end(&mut plain),
        }
        .unwrap();
        (coding, plain)
    }

    #[test]
    fn text_stays_as_it_is() {
        for text in [
            &b""[..],
            b"a",
            b"(",
            b"\x1f\x8b",
            b"\xff",
            b"\xef\xbb\xbfa\r\n",
            b"\0\0\0",
        ] {
            assert_eq!(decoded(text), (None, text.to_vec()));
        }
    }

    #[test]
    fn parts_of_a_compressed_file_follow_each_other() {
        let gzip = |text: &[u8]| {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(text).unwrap();
            encoder.finish().unwrap()
        };
        let gzip = [gzip(b"one\n"), gzip(b"two\n")].concat();
        assert_eq!(decoded(&gzip), (Some(Coding::Gzip), b"one\ntwo\n".to_vec()));
        // Made with `zstd` and `xz`. A skippable frame lies between the two zstd frames.
        let zstd = hex(
            "28b52ffd04582100006f6e650adf166809502a4d1802000000616228b52ffd045821000074776f0a0f2d04f9",
        );
        assert_eq!(decoded(&zstd), (Some(Coding::Zstd), b"one\ntwo\n".to_vec()));
        let xz = hex(
            "fd377a585a000004e6d6b4460200210116000000742fe5a30100036f6e650a00f55cbb561fc6fd8600011c046f2c9cc11fb6f37d010000000004595afd377a585a000004e6d6b4460200210116000000742fe5a301000374776f0a006506d6ffc4c0f93a00011c046f2c9cc11fb6f37d010000000004595a",
        );
        assert_eq!(decoded(&xz), (Some(Coding::Xz), b"one\ntwo\n".to_vec()));
    }

    #[test]
    fn a_damaged_file_is_an_error() {
        let mut zstd = hex("28b52ffd04582100006f6e650adf166809");
        *zstd.last_mut().unwrap() ^= 1;
        let (coding, source) = recognize(std::io::Cursor::new(zstd)).unwrap();
        let read = coding
            .unwrap()
            .decode(source)
            .unwrap()
            .read_to_end(&mut Vec::new());
        assert!(read.unwrap_err().to_string().contains("checksum"));
    }

    /// pzstd writes a skippable frame before each frame.
    #[test]
    fn a_file_that_ends_within_a_skippable_frame_is_an_error() {
        let zstd = hex("28b52ffd04582100006f6e650adf166809502a4d180200000061");
        let mut decoded = Coding::Zstd.decode(std::io::Cursor::new(zstd)).unwrap();
        let read = decoded.read_to_end(&mut Vec::new());
        assert!(read.unwrap_err().to_string().contains("cut short"));
    }

    #[test]
    fn utf_16_becomes_utf_8() {
        let text = "grün 🦀\r\n";
        let units = |text: &str| text.encode_utf16().collect::<Vec<_>>();
        let little = units(&format!("\u{feff}{text}"));
        let little: Vec<u8> = little.into_iter().flat_map(u16::to_le_bytes).collect();

        assert_eq!(decoded(&little), (Some(Coding::Utf16), text.into()));
        let big = units(&format!("\u{feff}{text}"));
        let big: Vec<u8> = big.into_iter().flat_map(u16::to_be_bytes).collect();
        assert_eq!(decoded(&big), (Some(Coding::Utf16), text.into()));
        assert_eq!(decoded(b"\xff\xfe"), (Some(Coding::Utf16), Vec::new()));
    }

    #[test]
    fn invalid_utf_16_is_an_error_after_the_valid_text() {
        for rest in [&b"b"[..], b"\x3e\xd8", b"\x3e\xd8b\0", b"\0\xdcb\0"] {
            let source = std::io::Cursor::new([b"\xff\xfea\0", rest].concat());
            let (mut decoded, mut text) = (Coding::Utf16.decode(source).unwrap(), Vec::new());
            let error = decoded.read_to_end(&mut text).unwrap_err();
            assert!(
                error.to_string().contains("UTF-16") && text == b"a",
                "{rest:?}"
            );
        }
    }

    fn hex(text: &str) -> Vec<u8> {
        let digits = text.as_bytes().chunks(2);
        let byte = |two| u8::from_str_radix(std::str::from_utf8(two).unwrap(), 16).unwrap();
        digits.map(byte).collect()
    }
}
