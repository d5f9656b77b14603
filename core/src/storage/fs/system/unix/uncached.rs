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

use memmap2::{Advice, MmapMut};
use rustix::fs::{AtFlags, StatxFlags, statx};

use super::{file_metadata, uninterrupted};
use crate::storage::unreadable::{BLOCK_BYTES, unwritten};

/// The size of a direct read: one huge page. Direct reads have no read-ahead, so small ones are slow.
const DIRECT_BYTES_MAX: usize = 2 << 20;
/// The size of a read from the page cache: small enough to stay in the processor's cache until it is compared.
const CACHED_BYTES_MAX: usize = 64 << 10;

/// A buffer that is aligned for `O_DIRECT`.
#[repr(C, align(4096))]
struct Block([u8; 4096]);

/// Reads bytes within one block, and returns the byte count. Returns `None` if the range spans several blocks, or if
/// the direct read fails too.
///
/// Linux caches a file in groups of up to 512 pages. If one sector is bad, no page of its group can be read through the
/// cache.
#[cold]
pub(crate) fn read_at(file: &File, buffer: &mut [u8], position: u64) -> Option<usize> {
    let mut block = Block([0; _]);
    let skipped = usize::try_from(position % BLOCK_BYTES).ok()?;
    if skipped + buffer.len() > block.0.len() {
        return None;
    }
    let direct = open_direct(file)?;
    let read = uninterrupted(|| direct.read_at(&mut block.0, position - skipped as u64)).ok()?;
    let bytes = read.saturating_sub(skipped).min(buffer.len());
    buffer[..bytes].copy_from_slice(&block.0[skipped..][..bytes]);
    Some(bytes)
}

/// See [`BackendFile::sync_and_compare`](crate::storage::BackendFile::sync_and_compare).
///
/// Many file systems accept `O_DIRECT` and still serve the cache, so only known ones are trusted. These exclude
/// overlayfs, which hides the file system below it. A difference counts on all of them.
pub(crate) fn sync_and_compare(file: &File, bytes: Range<u64>) -> io::Result<bool> {
    const EXT: u32 = 0xef53;
    const XFS: u32 = 0x5846_5342;
    const TMPFS: u32 = 0x0102_1994;
    let is_trusted = match super::locality::file_system(file) {
        // The cache is the storage.
        Some(TMPFS) => return Ok(true),
        Some(XFS) => true,
        Some(EXT) => reports_direct_reads(file),
        _ => false,
    };
    let Some(direct) = open_direct(file) else {
        return Ok(false);
    };
    // Store the length again, because no read shows the disk's. XFS keeps the old one after a failed write, even if the
    // bytes have arrived.
    let stored_length = file_metadata(file).and_then(|found| file.set_len(found.len()));
    super::sync::all(file)?;
    match compare(file, &direct, bytes) {
        Some(false) => Err(unwritten()),
        same => Ok(same.is_some() && is_trusted && stored_length.is_ok()),
    }
}

/// Returns whether ext4 honours `O_DIRECT` for this file. It does not with `data=journal`, inline data or software
/// encryption. Linux reports this since version 6.1.
fn reports_direct_reads(file: &File) -> bool {
    uninterrupted(|| statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN)).is_ok_and(
        |found| {
            found.stx_mask & StatxFlags::DIOALIGN.bits() != 0 && found.stx_dio_offset_align != 0
        },
    )
}

/// Returns whether both descriptors read the same in all blocks that `bytes` touches, or `None` if that is unknown.
fn compare(cached: &File, direct: &File, bytes: Range<u64>) -> Option<bool> {
    let mut position = bytes.start - bytes.start % BLOCK_BYTES;
    let end = bytes.end.checked_next_multiple_of(BLOCK_BYTES)?;
    let chunk_bytes =
        usize::try_from(end.checked_sub(position)?.min(DIRECT_BYTES_MAX as u64)).ok()?;
    let end = end.min(file_metadata(cached).ok()?.len());
    let mut of_cache = vec![0; chunk_bytes.min(CACHED_BYTES_MAX)];
    let mut unaligned = MmapMut::map_anon(chunk_bytes + DIRECT_BYTES_MAX).ok()?;
    if chunk_bytes == DIRECT_BYTES_MAX {
        // A virtual disk can fill contiguous memory several times faster than scattered pages.
        let _ = unaligned.advise(Advice::HugePage);
    }
    let skipped = unaligned.as_ptr().align_offset(DIRECT_BYTES_MAX);
    let of_disk = &mut unaligned[skipped..][..chunk_bytes];
    while position < end {
        let part = usize::try_from(end - position).map_or(chunk_bytes, |it| it.min(chunk_bytes));
        let blocks = part.next_multiple_of(size_of::<Block>());
        let read = match uninterrupted(|| direct.read_at(&mut of_disk[..blocks], position)) {
            // On ext4, direct reads keep failing after a failed write. A bad sector fails the cached read too.
            Err(e) if matches!(e.raw_os_error(), Some(libc::EIO | libc::ENOSPC)) => {
                cached.read_exact_at(&mut of_disk[..part], position).ok()?;
                return Some(false);
            }
            read => read.ok()?,
        };
        if read != part {
            // FUSE may return less than the file has.
            let rest = uninterrupted(|| direct.read_at(of_disk, position + read as u64));
            return (!matches!(rest, Ok(1..))).then_some(false);
        }
        for of_disk in of_disk[..read].chunks(CACHED_BYTES_MAX) {
            let of_cache = &mut of_cache[..of_disk.len()];
            cached.read_exact_at(of_cache, position).ok()?;
            if of_disk != of_cache {
                return Some(false);
            }
            position += of_disk.len() as u64;
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_is_found_in_any_chunk() {
        let bytes: Vec<u8> = (0..251).cycle().take(DIRECT_BYTES_MAX + 70_000).collect();
        let file_of = |bytes: &[u8]| {
            let file = tempfile::tempfile().unwrap();
            file.write_all_at(bytes, 0).unwrap();
            file
        };
        let (cached, last) = (file_of(&bytes), bytes.len() - 1);
        let agrees = |other: &[u8]| compare(&cached, &file_of(other), 1..bytes.len() as u64);
        assert_eq!(agrees(&bytes), Some(true));
        assert_eq!(agrees(&bytes[..last]), Some(false));
        for at in [
            0,
            CACHED_BYTES_MAX,
            DIRECT_BYTES_MAX - 1,
            DIRECT_BYTES_MAX,
            last,
        ] {
            let mut other = bytes.clone();
            other[at] ^= 1;
            assert_eq!(agrees(&other), Some(false), "{at}");
        }
    }
}
