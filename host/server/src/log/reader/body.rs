//! The buffers of response bodies: charges them to the memory budget, and reuses the large ones.
//!
//! The allocator returns large freed buffers to the system. Without reuse, a catch-up read would spend more time on
//! page faults than on verifying records.

use std::{mem, sync::Mutex};

use axum::body::Bytes;

use crate::{
    limits::budget::{BUDGET, Share},
    lock,
};

/// The size of a reusable buffer, which is also the usual size of a chunk.
pub(super) const LARGE_BYTES: usize = 1 << 20;
const SPARE_MAX: usize = 16;

static SPARE: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// A body with its share of the budget, which it holds until it has been sent.
struct Body {
    bytes: Vec<u8>,
    _share: Share,
}

impl AsRef<[u8]> for Body {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Body {
    fn drop(&mut self) {
        recycle(mem::take(&mut self.bytes));
    }
}

/// Moves `body` into a buffer with a capacity of at least `bytes`. Reuses a spare buffer if possible.
#[cold]
pub(super) fn enlarge(body: &mut Vec<u8>, bytes: usize) {
    let spare = (bytes <= LARGE_BYTES).then(|| lock(&SPARE).pop()).flatten();
    let mut large = spare.unwrap_or_else(|| Vec::with_capacity(bytes.max(LARGE_BYTES)));
    large.extend_from_slice(body);
    *body = large;
}

/// Charges a body to the `reserved` memory or to memory that is free now. If neither is enough, returns the number of
/// bytes that the caller must wait for.
pub(super) fn charge(mut bytes: Vec<u8>, reserved: Option<Share>) -> Result<Bytes, usize> {
    if bytes.capacity() != LARGE_BYTES {
        bytes.shrink_to_fit();
    } else if bytes.len() < LARGE_BYTES / 2 {
        let exact = bytes.clone();
        recycle(mem::replace(&mut bytes, exact));
    }
    let (size, pool) = (bytes.capacity(), BUDGET.responses(bytes.capacity()));
    let reserved = reserved.filter(|share| share.num_permits() >= size.min(pool.size));
    let _share = reserved.or_else(|| pool.try_take(size)).ok_or(size)?;
    Ok(Bytes::from_owner(Body { bytes, _share }))
}

/// Returns how many large buffers may be kept: at most a sixteenth of the budget for large responses.
fn spare_max() -> usize {
    SPARE_MAX.min(BUDGET.responses(LARGE_BYTES).size / 16 / LARGE_BYTES)
}

fn recycle(mut buffer: Vec<u8>) {
    if buffer.capacity() == LARGE_BYTES {
        let mut spare = lock(&SPARE);
        if spare.len() < spare_max() {
            buffer.clear();
            spare.push(buffer);
        }
    }
}
