//! Reads a file on a disk with bad sectors.

use std::io;

use super::BackendFile;

/// The size of the block that is treated as lost if one byte is unreadable. The operating system reads whole pages.
pub(crate) const BLOCK_BYTES: u64 = 4096;
/// The value that replaces an unreadable byte. It is not zero, because recovery would take zeros for space that was
/// never written, and cut them off.
pub(crate) const STAND_IN: u8 = 0xff;

/// The operating system's number for an input/output error: a sector is bad, or the disk is missing.
#[cfg(any(unix, target_os = "wasi"))]
const NUMBER: i32 = rustix::io::Errno::IO.raw_os_error();
#[cfg(windows)]
const NUMBER: i32 = 23;
#[cfg(not(any(unix, windows, target_os = "wasi")))]
const NUMBER: i32 = 5;

/// Returns the error of reading a bad sector.
pub(crate) fn unreadable() -> io::Error {
    io::Error::from_raw_os_error(NUMBER)
}

/// Returns whether `e` is the error of reading a bad sector.
pub(crate) fn is_bad_sector(e: &io::Error) -> bool {
    e.raw_os_error() == Some(NUMBER)
}

/// Returns the error for bytes that the cache has, and the disk lacks.
pub(crate) fn unwritten() -> io::Error {
    io::Error::other("an earlier write did not reach the disk; restart the machine")
}

/// Reads from `position` on until `buffer` is full or the file ends, and returns the number of bytes. If the disk
/// cannot read a block, its bytes are `0xff` in `buffer`, and `bad` is called with the position of the first of them.
///
/// # Errors
///
/// Any error except that of a bad sector.
pub(crate) fn read_around(
    file: &impl BackendFile,
    buffer: &mut [u8],
    position: u64,
    mut bad: impl FnMut(u64),
) -> io::Result<usize> {
    let mut read = 0;
    // Read block by block up to this index, because one of these blocks cannot be read.
    let mut slowly_to = 0;
    while read < buffer.len() {
        let at = position.saturating_add(read as u64);
        let block = usize::try_from(BLOCK_BYTES - at % BLOCK_BYTES).unwrap_or(usize::MAX);
        let end = if read < slowly_to {
            read.saturating_add(block).min(buffer.len())
        } else {
            buffer.len()
        };
        match file.read_at(&mut buffer[read..end], at) {
            Ok(0) => break,
            Ok(part) => read += part,
            Err(e) if !is_bad_sector(&e) => return Err(e),
            Err(_) if end - read > block => slowly_to = end,
            Err(_) => {
                let room = file.len()?.saturating_sub(at);
                let room = usize::try_from(room).unwrap_or(usize::MAX);
                let end = end.min(read.saturating_add(room));
                if end == read {
                    break;
                }
                buffer[read..end].fill(STAND_IN);
                bad(at);
                read = end;
            }
        }
    }
    Ok(read)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::{Access, Backend, fault::FaultBackend};

    #[test]
    fn only_the_blocks_that_cannot_be_read_are_given_up() {
        let disk = FaultBackend::new();
        let file = disk.open("f", Access::Create).unwrap();
        file.write_at(&[7; 20_000], 0).unwrap();
        disk.fail_reads("f", 5000..5001);
        disk.fail_reads("f", 19_999..20_000);
        for position in [0, 1, 4095, 4096, 5000, 8191, 8192, 17_000, 20_000, 30_000] {
            let mut buffer = vec![1; 30_000];
            let mut bad = Vec::new();
            let read = read_around(&file, &mut buffer, position, |at| bad.push(at)).unwrap();
            assert_eq!(read as u64, 20_000_u64.saturating_sub(position));
            let blocks = [4096..8192, 16_384..20_000];
            for (at, &byte) in (position..).zip(&buffer[..read]) {
                let is_bad = blocks.iter().any(|block| block.contains(&at));
                assert_eq!(byte, if is_bad { 0xff } else { 7 }, "{at} from {position}");
            }
            let expected = blocks.into_iter().filter(|block| block.end > position);
            let expected: Vec<u64> = expected.map(|block| block.start.max(position)).collect();
            assert_eq!(
                bad,
                expected
                    .into_iter()
                    .filter(|&at| at < 20_000)
                    .collect::<Vec<_>>()
            );
        }
    }
}
