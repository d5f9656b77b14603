//! Turns a lack of memory into an error of one call. In a wasm module, a failed allocation would otherwise trap.
//!
//! Every allocation that grows with a request or with the log goes through this module. In wasm it succeeds only if
//! some memory stays free, so that small allocations of a fixed size, such as an error's message, need no check.
//! Memory that outlasts its call must leave more free, so that a log that refuses appends can still be read, synced and
//! closed.
//!
//! A module has one thread, so memory that was just found free stays free. Other programs only get the errors of
//! `try_reserve`.

use std::{
    collections::{HashMap, TryReserveError},
    hash::Hash,
    hint::black_box,
    io,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::{Error, error::BoxedError};

const IS_LIMITED: bool = cfg!(target_family = "wasm");

/// The memory that every allocation leaves free.
const FREE_BYTES_MIN: usize = 32 << 10;
/// The memory that an allocation leaves free if it outlasts its call.
const FREE_BYTES_BETWEEN_CALLS: usize = 128 << 10;
/// Small allocations are only counted, until they add up to this size.
const UNCHECKED_BYTES_MAX: usize = FREE_BYTES_MIN / 4;
/// An estimate of what the allocator adds to an allocation.
const OVERHEAD_BYTES: usize = 32;

static UNCHECKED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The memory was refused, and nothing was allocated.
#[derive(Debug)]
pub struct OutOfMemory;

/// Checks that the caller can now allocate `bytes` bytes in ways that cannot report a failure.
///
/// # Errors
///
/// There is not enough memory.
#[inline]
pub fn require(bytes: usize) -> Result<(), OutOfMemory> {
    require_leaving(FREE_BYTES_MIN, bytes)
}

/// Like [`require`], for memory that outlasts the call.
///
/// # Errors
///
/// There is not enough memory.
#[inline]
pub fn require_lasting(bytes: usize) -> Result<(), OutOfMemory> {
    require_leaving(FREE_BYTES_BETWEEN_CALLS, bytes)
}

/// Like [`Vec::reserve`].
///
/// # Errors
///
/// There is not enough memory.
#[inline]
pub fn reserve<T>(list: &mut Vec<T>, more: usize) -> Result<(), OutOfMemory> {
    if list.capacity() - list.len() >= more {
        return Ok(());
    }
    let bytes = grown_bytes::<T>(list.capacity(), more);
    allocate(FREE_BYTES_MIN, bytes, &mut || list.try_reserve(more))
}

/// Like [`HashMap::reserve`].
#[inline]
pub(crate) fn reserve_in_map<K: Eq + Hash, V>(
    map: &mut HashMap<K, V>,
    more: usize,
) -> Result<(), OutOfMemory> {
    if map.capacity() - map.len() >= more {
        return Ok(());
    }
    let bytes = grown_bytes::<(K, V)>(map.capacity(), more);
    allocate(FREE_BYTES_MIN, bytes, &mut || map.try_reserve(more))
}

/// Extends `bytes` with zeros to `length`. Allocates no more than that.
#[inline]
pub(crate) fn extend_to(bytes: &mut Vec<u8>, length: usize) -> Result<(), OutOfMemory> {
    if let Some(more @ 1..) = length.checked_sub(bytes.len()) {
        if length > bytes.capacity() {
            let _free = hold(FREE_BYTES_MIN, length)?;
            bytes.try_reserve_exact(more)?;
        }
        bytes.resize(length, 0);
    }
    Ok(())
}

/// Returns `length` zeros.
#[inline]
pub(crate) fn zeroed(length: usize) -> Result<Vec<u8>, OutOfMemory> {
    let mut bytes = Vec::new();
    extend_to(&mut bytes, length).map(|()| bytes)
}

/// Runs `reserve`, which allocates at most `bytes` bytes that outlast the call.
pub(crate) fn reserve_lasting(bytes: usize, reserve: Reserve<'_>) -> Result<(), OutOfMemory> {
    allocate(FREE_BYTES_BETWEEN_CALLS, bytes, reserve)
}

/// Estimates the size of a collection that has grown to take `more` elements.
fn grown_bytes<T>(capacity: usize, more: usize) -> usize {
    (capacity.saturating_add(more.max(capacity).max(4))).saturating_mul(size_of::<T>())
}

type Reserve<'a> = &'a mut dyn FnMut() -> Result<(), TryReserveError>;

fn allocate(free_bytes: usize, bytes: usize, reserve: Reserve<'_>) -> Result<(), OutOfMemory> {
    let _free = hold(free_bytes, bytes)?;
    Ok(reserve()?)
}

#[inline]
fn require_leaving(free_bytes: usize, bytes: usize) -> Result<(), OutOfMemory> {
    match hold(free_bytes, bytes)? {
        Some(_free) => block(bytes).map(drop),
        None => Ok(()),
    }
}

/// Takes `free_bytes` bytes, so that an allocation of `bytes` bytes cannot use them. Returns `None` if that allocation
/// needs no check.
#[inline]
fn hold(free_bytes: usize, bytes: usize) -> Result<Option<Vec<u8>>, OutOfMemory> {
    if !IS_LIMITED {
        return Ok(None);
    }
    let unchecked = bytes.saturating_add(UNCHECKED_BYTES.load(Relaxed) + OVERHEAD_BYTES);
    if unchecked <= UNCHECKED_BYTES_MAX {
        UNCHECKED_BYTES.store(unchecked, Relaxed);
        return Ok(None);
    }
    let free = block(free_bytes)?;
    UNCHECKED_BYTES.store(0, Relaxed);
    Ok(Some(free))
}

#[cold]
#[inline(never)]
fn block(bytes: usize) -> Result<Vec<u8>, OutOfMemory> {
    let mut block = Vec::new();
    block.try_reserve_exact(bytes)?;
    // The compiler may otherwise remove the unused allocation.
    Ok(black_box(block))
}

#[doc(hidden)]
impl From<TryReserveError> for OutOfMemory {
    fn from(_: TryReserveError) -> Self {
        Self
    }
}

#[doc(hidden)]
impl From<OutOfMemory> for io::Error {
    fn from(_: OutOfMemory) -> Self {
        io::ErrorKind::OutOfMemory.into()
    }
}

impl From<OutOfMemory> for BoxedError {
    #[cold]
    fn from(e: OutOfMemory) -> Self {
        Error::io("allocate memory for", "the operation", e.into()).unchanged()
    }
}

#[doc(hidden)]
impl From<OutOfMemory> for Error {
    fn from(e: OutOfMemory) -> Self {
        BoxedError::from(e).into()
    }
}
