//! Memory-mapped files.

use std::{
    fs::File,
    io,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use memmap2::{Advice, MmapOptions, MmapRaw};

use super::locality;
use crate::storage::{Tail, Views, fs::system::AddressShare, tail::Region};

/// With this many maps, no more files are mapped for reading. Linux allows a process 65,530 maps, and threads and the
/// allocator need some too. Further files are read by system calls.
const MAPS_MAX: usize = 40_000;
static MAPS: AtomicUsize = AtomicUsize::new(0);

/// The kernel reads a file of up to this size in one go anyway.
const SMALL_FILE_BYTES: u64 = 64 << 10;

/// A part of a file in memory. It counts towards the limit on the maps of a process.
#[derive(Debug)]
pub struct Map {
    /// The memory. Using it raises SIGBUS where the file has been shortened, or cannot be read.
    pub memory: MmapRaw,
    _share: AddressShare,
}

impl Map {
    pub(crate) fn new(memory: MmapRaw, _share: AddressShare) -> Self {
        MAPS.fetch_add(1, Relaxed);
        Self { memory, _share }
    }
}

impl Drop for Map {
    fn drop(&mut self) {
        MAPS.fetch_sub(1, Relaxed);
    }
}

/// Maps the first `bytes` bytes of the file for reading. This may be more than the file has.
pub(crate) fn map(file: &File, bytes: u64) -> Option<Views> {
    let views = |map: Map| {
        let length = map.memory.len();
        Views::of(Region::mapped(map, length).into())
    };
    let whole = views(map_to_read(file, bytes)?);
    // A second map only saves disk reads, so leave most maps, and a small address space, to other files.
    let is_spare = usize::BITS >= 64 && MAPS.load(Relaxed) < MAPS_MAX / 2;
    let random = (bytes > SMALL_FILE_BYTES && is_spare).then(|| map_for_random_reads(file, bytes));
    Some(whole.with_random(random.flatten().map(views)))
}

/// Maps the first `bytes` bytes of the file, so that a read fetches only its own pages from the disk. The kernel would
/// otherwise read around them. Returns `None` if the file must be read by system calls.
#[must_use]
pub fn map_for_random_reads(file: &File, bytes: u64) -> Option<Map> {
    map_to_read(file, bytes).filter(|map| map.memory.advise(Advice::Random).is_ok())
}

fn map_to_read(file: &File, bytes: u64) -> Option<Map> {
    let length = usize::try_from(bytes).ok().filter(|&length| length > 0)?;
    // If another machine removes a mapped file, reading it kills the process (SIGBUS).
    if MAPS.load(Relaxed) >= MAPS_MAX || !locality::is_local(file) || reads_need_space(file) {
        return None;
    }
    let share = AddressShare::take(bytes)?;
    let memory = MmapOptions::new().len(length).map_raw_read_only(file);
    Some(Map::new(memory.ok()?, share))
}

/// Returns whether the file has a hole on tmpfs, which may also be below an overlay. Reading a hole through a map allocates
/// memory there, and kills the process (SIGBUS) if the file system is full.
#[cfg(any(target_os = "linux", target_os = "android"))]
fn reads_need_space(file: &File) -> bool {
    use rustix::fs::{SeekFrom, seek};
    const OVERLAY: u32 = 0x794c_7630;
    // Ask for the length first, because the end of the file counts as a hole, and the file may grow.
    let has_hole = || match super::file_metadata(file).map(|it| it.len()) {
        Ok(0) => false,
        Ok(bytes) => !seek(file, SeekFrom::Hole(0)).is_ok_and(|hole| hole >= bytes),
        Err(_) => true,
    };
    matches!(locality::file_system(file), Some(TMPFS | OVERLAY)) && has_hole()
}

#[cfg(not(any(target_os = "linux", target_os = "android")))]
fn reads_need_space(_: &File) -> bool {
    false
}

/// Returns the memory of [`map_to_write`] as a tail.
#[cfg(any(target_os = "linux", target_os = "android"))]
pub(crate) fn map_tail(file: &File, position: u64, bytes: usize) -> io::Result<Option<Tail>> {
    Ok(map_to_write(file, position, bytes)?.map(|map| {
        let filled = map.memory.len() - bytes;
        Tail::mapped(map, filled, position)
    }))
}

/// Maps `bytes` bytes from `position` on for writing, and allocates their disk space first: a write to a mapped hole
/// would kill the process (SIGBUS) if the disk is full. The map may begin before `position`. Returns `None` if the
/// file system cannot guarantee the space, or the file may not be so long.
///
/// # Errors
///
/// The space cannot be allocated. The file then has its old length.
#[cfg(any(target_os = "linux", target_os = "android"))]
pub fn map_to_write(file: &File, position: u64, bytes: usize) -> io::Result<Option<Map>> {
    if !keeps_allocated_space(file) {
        return Ok(None);
    }
    // A map must start at a page boundary of the file.
    let start = position - position % PAGE_BYTES;
    let Some(end) = position
        .checked_add(bytes as u64)
        .filter(|&it| super::allows_length(it))
    else {
        return Ok(None);
    };
    let (Ok(length), Some(share)) = (
        usize::try_from(end - start),
        AddressShare::take(end - start),
    ) else {
        return Ok(None);
    };
    let old_bytes = super::file_metadata(file)?.len();
    if let Err(e) = fill_with_zeros(file, old_bytes, end) {
        // Free the space that was just allocated, because records need it.
        let _ = file.set_len(old_bytes);
        return Err(e);
    }
    let memory = MmapOptions::new().offset(start).len(length).map_raw(file);
    Ok(memory.ok().map(|memory| Map::new(memory, share)))
}

/// Writes zeros to `from..end`. Faster overall than only allocating the blocks, because it leaves large pages in the
/// page cache, so the mapping causes few page faults.
#[cfg(any(target_os = "linux", target_os = "android"))]
fn fill_with_zeros(file: &File, mut from: u64, end: u64) -> io::Result<()> {
    use std::os::unix::fs::FileExt;

    const ZEROS: &[u8] = &[0; 64 << 10];
    while from < end {
        // Write only up to the next multiple of 64 KiB, so that all later writes cover whole pages.
        let part = (ZEROS.len() as u64 - from % ZEROS.len() as u64).min(end - from);
        let part = usize::try_from(part).unwrap_or(ZEROS.len());
        file.write_all_at(&ZEROS[..part], from)?;
        from += part as u64;
    }
    Ok(())
}

/// Maps nothing. Other systems may report a full disk only when the memory is written, which is too late.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
pub(crate) fn map_tail(_: &File, _: u64, _: usize) -> io::Result<Option<Tail>> {
    Ok(None)
}

#[cfg(any(target_os = "linux", target_os = "android"))]
const TMPFS: u32 = 0x0102_1994;

/// The largest page size of any supported system. Aligning to it also aligns to the actual page size.
#[cfg(any(target_os = "linux", target_os = "android"))]
const PAGE_BYTES: u64 = 64 << 10;

/// Returns whether the file system overwrites blocks in place. A copy-on-write file system can run out of space even
/// when it overwrites allocated blocks.
#[cfg(any(target_os = "linux", target_os = "android"))]
fn keeps_allocated_space(file: &File) -> bool {
    const EXT: u32 = 0xef53;
    const XFS: u32 = 0x5846_5342;
    matches!(locality::file_system(file), Some(EXT | XFS | TMPFS))
}
