//! Reads from the disk, bypassing the page cache.

use std::{
    fs::{File, OpenOptions},
    io,
    ops::Range,
    os::{
        fd::AsRawFd,
        unix::fs::{FileExt, OpenOptionsExt},
    },
};

use rustix::fs::{AtFlags, StatxFlags, fstatfs, statx};

use crate::storage::unreadable::BLOCK_BYTES;

/// How many bytes are compared at a time. Direct reads have no read-ahead, so small ones are slow.
const COMPARED_BYTES_MAX: u64 = 2 << 20;

/// A buffer that is aligned for `O_DIRECT`.
#[repr(C, align(4096))]
struct Block([u8; 4096]);

/// Reads bytes within one block, and returns the byte count. Returns `None` if the range spans several blocks, or if
/// the direct read fails too.
///
/// Linux caches a file in groups of up to 512 pages. If one sector is bad, no page of its group can be read through the
/// cache.
#[cold]
pub(super) fn read_at(file: &File, buffer: &mut [u8], position: u64) -> Option<usize> {
    let mut block = Block([0; _]);
    let skipped = usize::try_from(position % BLOCK_BYTES).ok()?;
    if skipped + buffer.len() > block.0.len() {
        return None;
    }
    let direct = open_direct(file)?;
    let read = direct
        .read_at(&mut block.0, position - skipped as u64)
        .ok()?;
    let bytes = read.saturating_sub(skipped).min(buffer.len());
    buffer[..bytes].copy_from_slice(&block.0[skipped..][..bytes]);
    Some(bytes)
}

/// See [`BackendFile::sync_and_compare`](crate::BackendFile::sync_and_compare).
///
/// Many file systems accept `O_DIRECT` and still serve the cache, so only known ones are trusted. These exclude
/// overlayfs, which hides the file system below it.
pub(super) fn sync_and_compare(file: &File, bytes: Range<u64>) -> io::Result<bool> {
    const EXT: u32 = 0xef53;
    const XFS: u32 = 0x5846_5342;
    const TMPFS: u32 = 0x0102_1994;
    #[allow(
        clippy::cast_possible_truncation,
        clippy::unnecessary_cast,
        reason = "its type differs between platforms, and the number has 32 bits"
    )]
    let direct = match fstatfs(file).map(|found| found.f_type as u32) {
        // The cache is the storage.
        Ok(TMPFS) => return Ok(true),
        Ok(XFS) => open_direct(file),
        Ok(EXT) if reports_direct_reads(file) => open_direct(file),
        _ => None,
    };
    let Some(direct) = direct else {
        return Ok(false);
    };
    // Store the length again, because no read shows the disk's. XFS keeps the old one after a failed write, even if the
    // bytes have arrived.
    if (file.metadata().and_then(|found| file.set_len(found.len()))).is_err() {
        return Ok(false);
    }
    super::sync::all(file)?;
    Ok(compare(file, &direct, bytes) == Some(true))
}

/// Returns whether ext4 honours `O_DIRECT` for this file. It does not with `data=journal`, inline data or software
/// encryption. Linux reports this since version 6.1.
fn reports_direct_reads(file: &File) -> bool {
    statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).is_ok_and(|found| {
        found.stx_mask & StatxFlags::DIOALIGN.bits() != 0 && found.stx_dio_offset_align != 0
    })
}

/// Returns whether both descriptors read the same in all blocks that `bytes` touches, or `None` if a read fails.
fn compare(cached: &File, direct: &File, bytes: Range<u64>) -> Option<bool> {
    let mut position = bytes.start - bytes.start % BLOCK_BYTES;
    let end = bytes.end.checked_next_multiple_of(BLOCK_BYTES)?;
    let chunk_bytes = usize::try_from(end.checked_sub(position)?.min(COMPARED_BYTES_MAX)).ok()?;
    let end = end.min(cached.metadata().ok()?.len());
    let mut of_cache = vec![0; chunk_bytes];
    let mut unaligned = vec![0_u8; chunk_bytes + align_of::<Block>()];
    let skipped = unaligned.as_ptr().align_offset(align_of::<Block>());
    let of_disk = &mut unaligned[skipped..][..chunk_bytes];
    while position < end {
        let part = usize::try_from(end - position).map_or(chunk_bytes, |it| it.min(chunk_bytes));
        let blocks = part.next_multiple_of(size_of::<Block>());
        let read = direct.read_at(&mut of_disk[..blocks], position).ok()?;
        cached.read_exact_at(&mut of_cache[..part], position).ok()?;
        if of_disk[..read] != of_cache[..part] {
            return Some(false);
        }
        position += part as u64;
    }
    Some(true)
}

fn open_direct(file: &File) -> Option<File> {
    // Reopen through the descriptor, because the file's path may refer to another file by now.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let mut options = OpenOptions::new();
    options.read(true).custom_flags(libc::O_DIRECT);
    options.open(path).ok()
}
