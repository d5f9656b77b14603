//! Reads a block from the disk, bypassing the page cache.
//!
//! Linux caches a file in groups of up to 512 pages. If one sector is bad, no page of its group can be read through the
//! cache.

use std::{
    fs::{File, OpenOptions},
    os::{
        fd::AsRawFd,
        unix::fs::{FileExt, OpenOptionsExt},
    },
};

use crate::storage::unreadable::BLOCK_BYTES;

/// A buffer that is aligned for `O_DIRECT`.
#[repr(C, align(4096))]
struct Block([u8; 4096]);

/// Reads bytes within one block, and returns the byte count. Returns `None` if the range spans several blocks, or if
/// the direct read fails too.
#[cold]
pub(super) fn read_at(file: &File, buffer: &mut [u8], position: u64) -> Option<usize> {
    let mut block = Block([0; _]);
    let skipped = usize::try_from(position % BLOCK_BYTES).ok()?;
    if skipped + buffer.len() > block.0.len() {
        return None;
    }
    // Reopen through the descriptor, because the file's path may refer to another file by now.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let direct = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_DIRECT)
        .open(path)
        .ok()?;
    let read = direct
        .read_at(&mut block.0, position - skipped as u64)
        .ok()?;
    let bytes = read.saturating_sub(skipped).min(buffer.len());
    buffer[..bytes].copy_from_slice(&block.0[skipped..][..bytes]);
    Some(bytes)
}
