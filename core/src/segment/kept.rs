//! Writes, searches and removes the files in which a repair keeps the bytes that it removed from a store.

use std::ops::Range;

use super::{
    files::{open_file, remove_file, sync_directory},
    rewrite::{copy_store, write_copy},
};
use crate::{
    Error, Offset, Record,
    error::BoxedError,
    file_names::{STORE_MAGIC, damaged_base, is_set_aside, store_name},
    memory,
    steps::pause,
    storage::{Access, Backend, compressed::Compressed, list_log, unreadable::read_around, zeros},
};

/// How many bytes are searched in one step.
const CHUNK_BYTES: usize = 256 << 10;
/// A search looks for this many bytes from each end of a value, which bounds the cost of a comparison.
const PATTERN_BYTES_MAX: usize = 64;

/// Durably copies ascending `ranges` of a segment's store to the same positions of the file `name`, which has zeros
/// elsewhere. Even after a crash, the file is either complete or missing. Unreadable bytes are replaced by `0xff`.
///
/// A damaged block of a compressed store is kept as it is, after the store's first bytes.
pub(crate) fn keep_ranges<B: Backend>(
    backend: &B,
    base: Offset,
    name: &str,
    ranges: &[Range<u64>],
) -> Result<(), BoxedError> {
    let Some(compressed) = Compressed::open(backend, base)? else {
        return copy_store(backend, base, name, ranges, |file, buffer, at| {
            read_around(file, buffer, at, |_| ())
        });
    };
    let (table, failed) = (compressed.table(), |e| {
        Error::io("read", store_name(base), e)
    });
    write_copy(backend, base, name, &mut |out| {
        for range in ranges {
            out.skip_to(range.start.max(out.end()))?;
            let blocks = (table.block_at(range.start)..).map_while(|n| Some((n, table.block(n)?)));
            for (number, [from, to]) in blocks.take_while(|it| it.1[0].plain < range.end) {
                let decoded = compressed.decoded(number, [from, to]).map_err(failed)?;
                if decoded.is_damaged {
                    out.put(&STORE_MAGIC)?;
                    out.put(&compressed.stored([from, to]).map_err(failed)?)?;
                    continue;
                }
                let [start, end] = [range.start, range.end].map(|at| {
                    usize::try_from(at.clamp(from.plain, to.plain) - from.plain).unwrap_or(0)
                });
                out.put(&decoded.bytes[start..end])?;
            }
        }
        Ok(())
    })
}

/// Durably removes the kept files of the segments whose base `is_removed` accepts.
pub(crate) fn remove_kept<B: Backend>(
    backend: &B,
    is_removed: &dyn Fn(Offset) -> bool,
) -> Result<(), BoxedError> {
    for name in list_log(backend).map_err(BoxedError::unchanged)? {
        if damaged_base(&name).is_some_and(is_removed) {
            remove_file(backend, &name).map_err(BoxedError::unchanged)?;
        }
    }
    sync_directory(backend)
}

/// Returns whether a file that a repair or a server has set aside may hold a copy of `record`. So may any file that
/// cannot be read.
pub(crate) async fn may_be_set_aside<B: Backend>(backend: &B, record: &Record) -> bool {
    let Ok(names) = list_log(backend) else {
        return true;
    };
    // A restore that was killed leaves its copy in this directory, which no listing shows.
    if cfg!(not(target_os = "unknown"))
        && (backend.open("streams.restoring", crate::storage::Access::Read))
            .is_err_and(|e| e.kind() == std::io::ErrorKind::InvalidInput)
    {
        return true;
    }
    for name in &names {
        // A summary may hold the record's data in any form.
        if name.starts_with("summary.damaged-")
            || is_set_aside(name) && !matches!(has_copy(backend, name, record).await, Ok(false))
        {
            return true;
        }
    }
    false
}

/// Returns whether a file has the record's checksum, or both ends of its value. One of the two is left even in a copy
/// with a damaged byte. The key stands for an empty value. A compressed block may hold any record.
async fn has_copy<B: Backend>(
    backend: &B,
    name: &str,
    record: &Record,
) -> Result<bool, BoxedError> {
    let data = match record.value() {
        [] => record.key().unwrap_or_default(),
        value => value,
    };
    // Leave out zeros at both ends, because most of a kept file is zeros.
    let data = &data[zeros::head(data)..];
    let data = &data[..data.len() - zeros::tail(data)];
    let (frame, bytes) = (record.frame(), data.len().min(PATTERN_BYTES_MAX));
    let patterns = [
        &frame[frame.len().saturating_sub(size_of::<u64>())..],
        &data[..bytes],
        &data[data.len() - bytes..],
        &STORE_MAGIC,
    ];
    let file = open_file(backend, name, Access::Read)?;
    let mut chunk = memory::zeroed(CHUNK_BYTES)?;
    let (mut position, mut found) = (0, [false; 4]);
    loop {
        let mut is_unreadable = false;
        let read = read_around(&file, &mut chunk, position, |_| is_unreadable = true);
        let read = read.map_err(|e| Error::io("read", name, e))?;
        for (is_found, pattern) in found.iter_mut().zip(patterns) {
            *is_found = *is_found || contains(&chunk[..read], pattern);
        }
        let [has_checksum, has_start, has_end, has_block] = found;
        let may_have_copy = is_unreadable || has_block || has_checksum || has_start && has_end;
        if may_have_copy || read < CHUNK_BYTES {
            return Ok(may_have_copy);
        }
        // Overlap the chunks, because a pattern may span two of them.
        position += (CHUNK_BYTES - PATTERN_BYTES_MAX) as u64;
        pause().await;
    }
}

/// Returns `false` for an empty pattern.
fn contains(bytes: &[u8], pattern: &[u8]) -> bool {
    pattern.first().is_some_and(|&first| {
        let mut windows = bytes.windows(pattern.len());
        windows.any(|window| window[0] == first && window == pattern)
    })
}
