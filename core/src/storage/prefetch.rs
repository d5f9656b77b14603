//! Software prefetching. The hardware prefetcher starts only after several cache misses, and stops at page boundaries.

/// The size of a cache line.
const LINE_BYTES: usize = 64;
/// The prefetch distance.
const AHEAD_BYTES: usize = 4 << 10;

/// Prefetches up to `AHEAD_BYTES` from the start of `bytes`.
#[inline(always)]
pub(crate) fn start_of(bytes: &[u8]) {
    let (lines, _) = bytes[..bytes.len().min(AHEAD_BYTES)].as_chunks::<LINE_BYTES>();
    for line in lines {
        load(&line[LINE_BYTES - 1]);
    }
}

/// Prefetches for a sequential reader: the range `read` of `bytes`, shifted forward by `AHEAD_BYTES`.
#[inline(always)]
pub(crate) fn after(bytes: &[u8], read: std::ops::Range<usize>) {
    let line = |at| at / LINE_BYTES * LINE_BYTES + AHEAD_BYTES;
    start_of(
        bytes
            .get(line(read.start)..line(read.end))
            .unwrap_or_default(),
    );
}

/// Prefetches for a writer that has just advanced by `written` bytes, to stay `AHEAD_BYTES` ahead of it. Otherwise each
/// append to a mapped file stalls on a cache miss, because releasing the lock waits for all pending writes.
#[inline(always)]
pub(crate) fn for_writing(bytes: &[u8], written: usize) {
    if let Some(ahead) = bytes.get(AHEAD_BYTES.saturating_sub(written)..AHEAD_BYTES) {
        ahead.iter().step_by(LINE_BYTES).for_each(load);
    }
}

#[cfg(target_arch = "x86_64")]
#[inline(always)]
#[allow(unsafe_code, reason = "the instruction has no safe function")]
fn load(byte: &u8) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: every x86-64 processor has this instruction, which changes no memory and cannot fail.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(std::ptr::from_ref(byte).cast()) };
}

/// Does nothing: stable Rust has no prefetch intrinsic for other architectures.
#[cfg(not(target_arch = "x86_64"))]
#[inline(always)]
fn load(_: &u8) {}
