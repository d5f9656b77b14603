//! The blocks that each thread has decoded last. So readers share no lock, and memory does not grow with the segments.

use std::{
    cell::RefCell,
    io,
    rc::Rc,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use super::Decoded;
use crate::memory;

const BLOCKS_MAX: usize = 4;

/// The number of a [`Cache`], and that of a block in its segment.
type Key = (u64, usize);

thread_local! {
    /// The most recently used block comes last.
    static BLOCKS: RefCell<Vec<(Key, Rc<Decoded>)>> = const { RefCell::new(Vec::new()) };
}

/// The share that one opening of a segment has in the cache.
#[derive(Debug)]
pub(super) struct Cache(u64);

impl Cache {
    pub(super) fn new() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Relaxed))
    }

    /// Returns a block. If it is not cached, calls `decode`, which may allocate `memory_bytes` bytes.
    pub(super) fn get(
        &self,
        number: usize,
        memory_bytes: usize,
        decode: &dyn Fn() -> io::Result<Decoded>,
    ) -> io::Result<Rc<Decoded>> {
        // Take the list out, because a backend may read another log. A thread that is ending has no list.
        let mut blocks = BLOCKS.try_with(RefCell::take).unwrap_or_default();
        let key = (self.0, number);
        let decoded = match blocks.iter().position(|it| it.0 == key) {
            Some(at) => blocks.remove(at).1,
            None => {
                blocks.drain(..blocks.len().saturating_sub(BLOCKS_MAX - 1));
                if memory::require_lasting(memory_bytes).is_err() {
                    blocks.clear();
                    memory::require_lasting(memory_bytes)?;
                }
                Rc::new(decode()?)
            }
        };
        // The disk may deliver the block next time.
        if !decoded.is_unreadable {
            blocks.push((key, Rc::clone(&decoded)));
        }
        let _ = BLOCKS.try_with(|it| it.replace(blocks));
        Ok(decoded)
    }
}
