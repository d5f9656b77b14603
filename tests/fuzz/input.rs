//! The form that all inputs share: a byte of flags, then parts with a separator between them.

use std::io::Write;

use memchr::memmem;
use proglog::{
    Clock, GapCause, Header, Log, NewRecord, Offset, Options,
    storage::{Backend, MemoryBackend},
};
use xxhash_rust::xxh3::xxh3_64;

const SEPARATOR: &[u8] = b"\n====\n";
/// More parts would slow the fuzzer without adding coverage.
const PARTS_MAX: usize = 24;
/// The flag that makes [`sealed`] correct checksums.
pub(crate) const SEAL: u8 = 1;

pub(crate) fn join(flags: u8, parts: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let parts: Vec<_> = parts.iter().map(AsRef::as_ref).collect();
    [vec![flags], parts.join(SEPARATOR)].concat()
}

/// Returns the flags, and at least one part.
pub(crate) fn split(input: &[u8]) -> (u8, Vec<&[u8]>) {
    let (&flags, rest) = input.split_first().unwrap_or((&0, &[]));
    let mut start = 0;
    let ends = memmem::find_iter(rest, SEPARATOR).chain([rest.len()]);
    let parts = ends.map(|end| &rest[std::mem::replace(&mut start, end + SEPARATOR.len())..end]);
    (flags, parts.take(PARTS_MAX).collect())
}

/// Splits at the first `separator`. Without one, the second half is empty.
pub(crate) fn halves<'a>(bytes: &'a [u8], separator: &str) -> (&'a [u8], &'a [u8]) {
    memmem::find(bytes, separator.as_bytes()).map_or((bytes, &[]), |at| {
        (&bytes[..at], &bytes[at + separator.len()..])
    })
}

pub(crate) fn has_any(bytes: &[u8], words: &[&str]) -> bool {
    let bytes = bytes.to_ascii_lowercase();
    (words.iter()).any(|word| memmem::find(&bytes, word.as_bytes()).is_some())
}

/// With the flag [`SEAL`], corrects the frames' checksums, which random mutation would never get right.
pub(crate) fn sealed(flags: u8, frames: &[u8]) -> Vec<u8> {
    let mut sealed = frames.to_vec();
    let mut rest = &mut sealed[..];
    while flags & SEAL != 0
        && let Some(bytes) = rest.first_chunk().map(|&it| u64::from_be_bytes(it))
        && let Ok(bytes) = usize::try_from(bytes.saturating_add(8))
        && let Some(frame) = rest.split_off_mut(..bytes)
    {
        if let Some(([covered @ .., 0x79], checksum)) = frame.split_last_chunk_mut() {
            *checksum = xxh3_64(covered).to_le_bytes();
        }
    }
    sealed
}

/// Compresses `bytes` with gzip and with zstd. Returns each encoding's name and output.
pub(crate) fn compressed(bytes: &[u8]) -> [(&'static str, Vec<u8>); 2] {
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), Default::default());
    gzip.write_all(bytes).unwrap();
    let level = ruzstd::encoding::CompressionLevel::Fastest;
    [
        ("gzip", gzip.finish().unwrap()),
        ("zstd", ruzstd::encoding::compress_to_vec(bytes, level)),
    ]
}

pub(crate) fn options() -> Options {
    Options::new().clock(Clock::NONE).segment_bytes_max(300)
}

/// Returns the files of a closed log that has frames of every kind, in several segments.
pub(crate) fn sample_log() -> MemoryBackend {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), options()).unwrap();
    let headers = [Header::new("by", "me"), Header::new("", b"\xff")];
    log.append("one").unwrap();
    log.append(NewRecord::new("two").key("k").timestamp_ms(2000))
        .unwrap();
    log.append_batch(["a", "batch", "of four", ""]).unwrap();
    log.skip_to_because(Offset(9), GapCause::Skipped).unwrap();
    log.append(NewRecord::new(&[7; 130]).headers(&headers))
        .unwrap();
    log.append(NewRecord::new("late").timestamp_ms(1000).appended_ms(3000))
        .unwrap();
    log.append_batch([1, 2].map(|it| NewRecord::new("sent").producer("p", it)))
        .unwrap();
    log.append(NewRecord::new("").key("k")).unwrap();
    log.redact(Offset(3)).unwrap();
    log.close().unwrap();
    files
}

/// Returns the frames of [`sample_log`].
pub(crate) fn sample_frames() -> Vec<u8> {
    let files = sample_log();
    let log = Log::open_read_only_on(files.clone(), options()).unwrap();
    let store = |it: proglog::report::SegmentSummary| format!("{}.store", it.base);
    let stores = log.segments().into_iter().map(store);
    stores.flat_map(|name| files.get(&name).unwrap()).collect()
}

pub(crate) fn contents(files: &MemoryBackend) -> Vec<(String, Vec<u8>)> {
    let content = |name: String| (name.clone(), files.get(&name).unwrap());
    files.list().unwrap().into_iter().map(content).collect()
}
