//! Reassembles multi-part uploads, which carry batches that are too large for one request.
//!
//! The parts stay in memory, and count toward the budget for bodies. They are not durable: if they are lost, the
//! response tells the sender to start over.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use tokio::time::{Instant, sleep_until};

use super::{Source, fields};
use crate::{
    Outcome, ServerError,
    http::call::Call,
    limits::{
        budget::{BUDGET, Charged, Share},
        tenant,
    },
    lock,
};

/// Parts are dropped if the next one does not arrive within this time.
const PAUSE_MAX: Duration = Duration::from_secs(120);
/// The minimum size of each part but the last. Bounds the per-part overhead, which the budget does not count.
const PART_BYTES_MIN: usize = 1024;

/// The incomplete uploads of a server: at most one for each log, tenant and source.
#[derive(Default)]
pub(in crate::http) struct Uploads(Arc<Mutex<HashMap<UploadKey, Assembly>>>);

type UploadKey = (String, Option<Arc<str>>, Source);

/// The position of one request's body within a multi-part upload.
#[derive(Clone, Copy)]
pub(super) struct Part {
    /// The sequence of the upload's last record. `last` and the total size `bytes` identify the upload.
    last: u64,
    position: usize,
    bytes: usize,
}

pub(super) enum Assembled {
    Complete(Vec<Charged>),
    /// Holds the position of the next part.
    Incomplete(usize),
}

struct Assembly {
    next: Part,
    bodies: Vec<Charged>,
    /// One reservation for all of `bodies`, because a small body may have none of its own.
    memory: Option<Share>,
    expires: Instant,
    /// The task that drops the parts when they expire.
    expiry: tokio::task::AbortHandle,
}

impl Drop for Assembly {
    fn drop(&mut self) {
        self.expiry.abort();
    }
}

impl Part {
    pub(super) fn parse(text: &str) -> Outcome<Self> {
        let (last, position, bytes) = fields(text, "part=LAST.POSITION.BYTES")?;
        Ok(Self {
            last,
            position,
            bytes,
        })
    }

    /// Validates the part's size, and returns the byte position of its end.
    fn end(self, body: &Charged) -> Outcome<usize> {
        // Cap an upload at half the pool, to leave memory for others, and at its tenant's share, so that it can finish.
        let (bytes, size) = (self.bytes, BUDGET.bodies.size);
        let share = tenant::current().map(|it| it.share_max(size));
        let (bytes_max, advice) = (share.filter(|it| it.0 < size / 2))
            .unwrap_or_else(|| (size / 2, "raise `proglog serve --memory-max`".to_owned()));
        if bytes > bytes_max {
            let message = format!(
                "the batch has {bytes} bytes, more than the {bytes_max} that this server accepts in parts; {advice}"
            );
            return Err(ServerError::protocol(413, "too_large", message));
        }
        let end = self.position.saturating_add(body.0.len());
        match end == bytes || end < bytes && body.0.len() >= PART_BYTES_MIN {
            true => Ok(end),
            false => Err(ServerError::invalid(format!(
                "invalid part; send at least {PART_BYTES_MIN} bytes in each but the last, and {bytes} in all"
            ))),
        }
    }
}

impl Uploads {
    /// Adds a part if it is next in order. The first part of a different upload replaces the current upload.
    pub(super) fn add(
        &self,
        call: &Call,
        source: &Source,
        part: Part,
        mut body: Charged,
    ) -> Outcome<Assembled> {
        let (end, tenant) = (part.end(&body)?, call.caller.as_ref().map(|it| &it.tenant));
        let key = (call.name().into(), tenant.cloned(), source.clone());
        body.0.shrink_to_fit();
        let (mut uploads, expires) = (lock(&self.0), Instant::now() + PAUSE_MAX);
        let is_same = |it: &Assembly| (it.next.last, it.next.bytes) == (part.last, part.bytes);
        if part.position == 0 && !uploads.get(&key).is_some_and(is_same) {
            let expiry = tokio::spawn(expire(Arc::downgrade(&self.0), key.clone(), expires));
            let parts = Assembly {
                next: part,
                bodies: Vec::new(),
                memory: None,
                expires,
                expiry: expiry.abort_handle(),
            };
            uploads.insert(key.clone(), parts);
        }
        let Some(parts) = uploads.get_mut(&key).filter(|it| is_same(it)) else {
            return Ok(Assembled::Incomplete(0));
        };
        if part.position == parts.next.position {
            body.1 = None;
            if let Err(error) = BUDGET.bodies.try_grow(&mut parts.memory, end) {
                if parts.bodies.is_empty() {
                    uploads.remove(&key);
                }
                return Err(error);
            }
            parts.bodies.push(body);
            (parts.next.position, parts.expires) = (end, expires);
        }
        if parts.next.position < part.bytes {
            return Ok(Assembled::Incomplete(parts.next.position));
        }
        let mut bodies = std::mem::take(&mut parts.bodies);
        // Pass the reservation on in an empty body, so that it lasts until the bodies are concatenated.
        bodies.push(Charged(Vec::new(), parts.memory.take()));
        uploads.remove(&key);
        Ok(Assembled::Complete(bodies))
    }
}

async fn expire(
    uploads: Weak<Mutex<HashMap<UploadKey, Assembly>>>,
    key: UploadKey,
    mut expires: Instant,
) {
    loop {
        sleep_until(expires).await;
        let Some(uploads) = uploads.upgrade() else {
            return;
        };
        let mut uploads = lock(&uploads);
        match uploads.get(&key).filter(|it| it.expires > expires) {
            Some(parts) => expires = parts.expires,
            None => return drop(uploads.remove(&key)),
        }
    }
}
