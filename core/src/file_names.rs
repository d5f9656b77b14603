//! The names of a log's files, and of their temporary copies.

use std::io;

use crate::{Error, Offset, error::BoxedError};

/// The end of a store's file name, after the segment's base offset.
pub const STORE_SUFFIX: &str = ".store";
/// The end of an index's file name, after the segment's base offset.
pub const INDEX_SUFFIX: &str = ".index";
/// The file that marks a log with compressed segments, or with a newer format, which this version refuses.
pub const FORMAT_FILE: &str = "proglog.format";
/// The content of the [`FORMAT_FILE`] of a log that may have compressed segments.
pub const COMPRESSED_FORMAT: &[u8] = b"compressed segments\n";
/// The file with the cursors of the named consumers.
pub(crate) const CONSUMERS_FILE: &str = "proglog.consumers";
/// The file with the cursor of shipping. That consumer has the file's name.
pub(crate) const OUTBOX_FILE: &str = "proglog.outbox";
/// The first bytes of a compressed store. No frame has this length.
pub(crate) const STORE_MAGIC: [u8; 8] = *b"proglog\x03";

/// The manifest of a snapshot, and the empty file that shows that it should have one.
pub(crate) const SNAPSHOT_FILES: [&str; 2] = [".in-snapshot", "streams.manifest"];

/// Returns whether a directory with these files is the snapshot of a single log, and not a part of a server's.
pub(crate) fn is_snapshot(names: &[String]) -> bool {
    let [sign, manifest] = SNAPSHOT_FILES;
    let has = |file: &str| names.iter().any(|name| name == file);
    let of_servers = [
        "clock.json",
        "streams.catalog",
        "streams.spare",
        "proglog.unfinished",
    ];
    (has(manifest) || has(sign) && !has("stream.json")) && !of_servers.into_iter().any(has)
}

/// Returns whether a file that begins with these bytes may be an index: it is empty, or begins with relative offset 0.
/// Without a store beside it, any other file with an index's name belongs to another program.
#[must_use]
pub fn may_be_index(start: &[u8]) -> bool {
    start.iter().take(size_of::<u32>()).all(|&byte| byte == 0)
}

/// Returns whether a file that begins with these bytes may be a store. The first four bytes of a frame's length are zeros.
#[must_use]
pub fn may_be_store(start: &[u8]) -> bool {
    may_be_index(start) || start.starts_with(&STORE_MAGIC[..4])
}

/// Fails unless `bytes`, the length of the [`FORMAT_FILE`] in `directory`, is that of the known content. Every later
/// content has another length, so damage does not lock the log. The error is [`Error::Io`], because callers take
/// [`Error::InvalidArgument`] for a missing log, and [`Error::Corrupt`] for a reason to repair or replace it.
pub(crate) fn check_format(directory: String, bytes: u64) -> Result<(), BoxedError> {
    if bytes != COMPRESSED_FORMAT.len() as u64 {
        let why = "it has a newer format, as its file proglog.format shows; upgrade proglog";
        let refusal = io::Error::new(io::ErrorKind::Unsupported, why);
        return Err(Error::io("open", directory, refusal));
    }
    Ok(())
}

pub(crate) fn store_name(base: Offset) -> String {
    format!("{base}{STORE_SUFFIX}")
}

pub(crate) fn index_name(base: Offset) -> String {
    format!("{base}{INDEX_SUFFIX}")
}

/// Returns the base offset in the name of a store file. Returns `None` for any other name.
pub(crate) fn store_base(name: &str) -> Option<Offset> {
    base_in_name(name, STORE_SUFFIX)
}

/// Returns the base offset in the name of an index file. Returns `None` for any other name.
pub(crate) fn index_base(name: &str) -> Option<Offset> {
    base_in_name(name, INDEX_SUFFIX)
}

/// Returns the base offset in a file name that ends in `suffix`. Returns `None` unless the rest of the name is a decimal
/// number without a sign or leading zeros.
///
/// ```
/// use proglog::{Offset, format::{STORE_SUFFIX, base_in_name}};
/// assert_eq!(base_in_name("16.store", STORE_SUFFIX), Some(Offset(16)));
/// assert_eq!(base_in_name("016.store", STORE_SUFFIX), None);
/// ```
#[must_use]
pub fn base_in_name(name: &str, suffix: &str) -> Option<Offset> {
    let base = name.strip_suffix(suffix)?.parse().ok().map(Offset);
    base.filter(|base| base.0.to_string().len() + suffix.len() == name.len())
}

/// The suffix of the shorter copy while a file is being cut.
pub(crate) const CUT_SUFFIX: &str = ".cut";

/// If `name` is the temporary copy (`*.cut`) made by a truncation, returns the name of the original file.
pub(crate) fn cut_name(name: &str) -> Option<&str> {
    segment_file_before(name, CUT_SUFFIX)
}

/// Whether the storage may have Windows' rules. A browser's never has, so its module can leave out the code.
pub(crate) const MAY_BE_WINDOWS: bool = cfg!(not(target_os = "unknown"));

/// The suffix of the new file while a file is being replaced in steps, as on Windows.
pub(crate) const NEXT_SUFFIX: &str = ".next";

/// If `name` is the new file of an unfinished replacement, returns the name that it was to get.
pub(crate) fn replacement_target(name: &str) -> Option<&str> {
    MAY_BE_WINDOWS.then(|| segment_file_before(name, NEXT_SUFFIX))?
}

fn segment_file_before<'a>(name: &'a str, suffix: &str) -> Option<&'a str> {
    let file = name.strip_suffix(suffix)?;
    (store_base(file).is_some() || index_base(file).is_some()).then_some(file)
}

/// Returns the temporary name of a new file that will be renamed to `name`.
pub(crate) fn rewritten_name(name: &str) -> String {
    format!("{name}.rewritten")
}

/// The inverse of `rewritten_name`. Returns `None` unless `name` is the temporary name of a store or index.
pub(crate) fn rewritten_to(name: &str) -> Option<&str> {
    segment_file_before(name, ".rewritten")
}

/// Returns whether `name` is that of a file that nothing needs: a store that version 0.1.0 preallocated, or a file that
/// was being removed on Windows.
pub(crate) fn is_garbage(name: &str) -> bool {
    base_in_name(name, ".prepared").is_some() || base_in_name(name, ".proglog.deleted").is_some()
}

/// Follows the name of a store in the names of files with bytes that were set aside.
const DAMAGED_INFIX: &str = ".damaged-";

/// Returns the name of the `n`th file in which a repair keeps bytes of a segment's store.
pub(crate) fn damaged_name(base: Offset, n: u64) -> String {
    format!("{}{DAMAGED_INFIX}{n}", store_name(base))
}

/// The inverse of `damaged_name`: returns the segment's base, or `None` for any other name.
pub(crate) fn damaged_base(name: &str) -> Option<Offset> {
    let store = name.trim_end_matches(|it: char| it.is_ascii_digit());
    store_base(store.strip_suffix(DAMAGED_INFIX)?).filter(|_| store.len() < name.len())
}

/// Returns whether `name` is that of a file with frames that a repair, or the replay of a server's journal, set aside.
pub(crate) fn is_set_aside(name: &str) -> bool {
    damaged_base(name).is_some() || name.ends_with(".store.damaged-journal")
}
