//! Subscribes to a remote log by long polling. Retries after server restarts and lost connections.

use std::{
    mem,
    sync::{
        Arc, Weak,
        mpsc::{Receiver, RecvTimeoutError, sync_channel},
    },
    thread,
    time::{Duration, Instant},
};

use proglog::{
    Next, Offset,
    format::{Frame, Frames},
};

use super::connection::Connection;
use crate::{
    Result, Subscription,
    scan::{READ_BYTES, next_frame},
};

/// How long a request waits for new records.
const WAIT_MS: u64 = 5000;
/// How long a long poll's connection may be silent before the client reconnects.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// How long requests may keep failing before the subscription gives up.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
/// The time between two attempts, unless the server asks for more.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The frames received, and the offset to continue at if the response had no frames.
type Polled = Result<(Frames, Offset)>;

pub(super) struct RemoteSubscription {
    connection: Connection,
    next: Offset,
    frames: Frames,
    /// Receives the result of the pending request, which runs on its own thread. The thread stops retrying once the
    /// `Arc` is dropped.
    pending: Option<(Receiver<Polled>, Arc<()>)>,
    /// How long the next request waits. The first does not, because a cut is only detected after an answer.
    wait_ms: u64,
    ended: bool,
}

impl RemoteSubscription {
    pub(super) fn new(connection: Connection, from: Offset) -> Self {
        Self {
            connection,
            next: from,
            frames: Frames::default(),
            pending: None,
            wait_ms: 0,
            ended: false,
        }
    }
}

impl Subscription for RemoteSubscription {
    fn next_timeout(&mut self, timeout: Duration) -> Result<Next> {
        let start = Instant::now();
        while !self.ended {
            let frame = next_frame(&mut self.frames, self.next);
            if let Some(frame) = frame.inspect_err(|_| self.ended = true)? {
                self.next = frame.offsets().end;
                match frame {
                    Frame::Record(record) => return Ok(Next::Record(record)),
                    Frame::Gap(_) => continue,
                }
            }
            let (pending, _) = self.pending.get_or_insert_with(|| {
                let ((answer, answered), wanted) = (sync_channel(1), Arc::new(()));
                let (connection, from) = (self.connection.clone(), self.next);
                let is_wanted = Arc::downgrade(&wanted);
                let wait_ms = mem::replace(&mut self.wait_ms, WAIT_MS);
                // Ignore a send error: it means that the subscription no longer needs the result.
                thread::spawn(move || {
                    drop(answer.send(poll(&connection, from, wait_ms, &is_wanted)))
                });
                (answered, wanted)
            });
            let left = timeout.saturating_sub(start.elapsed());
            match pending.recv_timeout(left) {
                Err(RecvTimeoutError::Timeout) => return Ok(Next::NotYet),
                Err(RecvTimeoutError::Disconnected) => self.pending = None,
                Ok(frames) => {
                    self.pending = None;
                    self.ended = frames.is_err();
                    let (frames, end) = frames?;
                    // Frames advance the offset one by one, so that it stays at a damaged one.
                    if frames.is_empty() {
                        self.next = end;
                    }
                    self.frames = frames;
                }
            }
        }
        Ok(Next::Ended)
    }

    fn offset(&self) -> Offset {
        self.next
    }

    fn seek(&mut self, to: Offset) {
        // Starting again would hide a truncation below the same offset.
        if to != self.next || self.ended {
            self.connection.forget_end();
            *self = Self::new(self.connection.clone(), to);
        }
    }
}

fn poll(connection: &Connection, from: Offset, wait_ms: u64, wanted: &Weak<()>) -> Polled {
    let ask = || connection.frames(from, READ_BYTES, wait_ms, SILENCE_MAX);
    let (frames, next) = through_outage(ask, || wanted.strong_count() > 0)?;
    Ok((Frames::new(frames), Offset(next)))
}

/// Repeats a request while its error may pass and its answer `is_wanted`, for up to [`OUTAGE_MAX`].
pub(super) fn through_outage<T>(
    ask: impl Fn() -> Result<T>,
    is_wanted: impl Fn() -> bool,
) -> Result<T> {
    let mut failing_since = None;
    loop {
        let error = match ask() {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        // Status 429 does not count as an outage, so keep retrying for as long as the server sends it.
        if error.status() == Some(429) {
            failing_since = None;
        }
        let outage = failing_since.get_or_insert_with(Instant::now).elapsed();
        if !error.may_pass() || outage > OUTAGE_MAX || !is_wanted() {
            return Err(error);
        }
        let wait = error.retry_after().unwrap_or_default();
        thread::sleep(wait.clamp(RETRY_AFTER, OUTAGE_MAX));
    }
}
