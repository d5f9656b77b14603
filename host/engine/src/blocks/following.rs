//! Implements [`Subscription`] for a log whose storage sends a notice after each change.

use std::{
    sync::mpsc::{Receiver, SyncSender, sync_channel},
    time::{Duration, Instant},
};

use proglog::{Next, Offset, Record, format::Frames};

use crate::{
    Engine, ErrorKind, Result, Subscription,
    home::{HomeBackend, Watching},
    scan::READ_BYTES,
};

/// How often to poll the storage even without a change notice, because notices can be lost.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// The poll interval after a failure, and for a writer's own buffered records, which no notice announces.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A subscription that refreshes the log on each change notice. Keeps waiting while the storage is unavailable.
pub struct Following<'a, F> {
    log: &'a dyn Engine,
    home: &'a dyn HomeBackend,
    /// Tries once to refresh the log. Returns `false` if records can arrive without a notice, and so need fast polling.
    ask: F,
    next: Offset,
    /// `None` after an error.
    frames: Option<Frames>,
    /// The last record returned. This record and `frames` were last validated in `generation`.
    last: Option<Record>,
    generation: u64,
    watch: Option<Watching>,
    wake: SyncSender<()>,
    woken: Receiver<()>,
    /// When to poll the storage next.
    due: Instant,
}

impl<'a, F: Fn() -> Result<bool>> Following<'a, F> {
    pub fn new(log: &'a dyn Engine, home: &'a dyn HomeBackend, ask: F, next: Offset) -> Self {
        let (wake, woken) = sync_channel(1);
        Self {
            log,
            home,
            ask,
            next,
            frames: Some(Frames::default()),
            last: None,
            generation: log.generation(),
            watch: None,
            wake,
            woken,
            due: Instant::now(),
        }
    }

    fn read(&mut self, must_ask: bool) -> Result<Frames> {
        if self.watch.is_none() {
            let wake = self.wake.clone();
            // Ignore a full channel: one pending wake-up is enough.
            let receive = move |_: &str, _| wake.try_send(()).unwrap_or(());
            self.watch = self.home.watch(false, Box::new(receive));
        }
        let is_due = self.woken.try_recv().is_ok() || Instant::now() >= self.due;
        if is_due || must_ask {
            self.due = Instant::now() + POLL_INTERVAL;
            if (self.ask)()? {
                self.due = Instant::now() + ASK_INTERVAL;
            }
        }
        let frames = self.log.read_batch(self.next, READ_BYTES)?;
        if self.generation == self.log.generation() {
            return Ok(frames);
        }
        // The log may have been cut and then grown again, so check that the last returned record is unchanged.
        let generation = self.log.generation();
        if let Some(last) = &self.last {
            match self.log.read(last.offset()) {
                Ok(now) if now.frame() != last.frame() => {
                    let (offset, next) = (self.next, last.offset());
                    self.last = None;
                    return Err(proglog::Error::Truncated { offset, next }.into());
                }
                Err(error) if error.kind() == ErrorKind::Unavailable => return Err(error),
                _ => {}
            }
        }
        self.generation = generation;
        self.log.read_batch(self.next, READ_BYTES)
    }
}

impl<F: Fn() -> Result<bool>> Subscription for Following<'_, F> {
    fn next_timeout(&mut self, timeout: Duration) -> Result<Next> {
        // With a zero timeout, always refresh: a record may be acknowledged before its notice arrives.
        let (began, mut must_ask) = (Instant::now(), timeout.is_zero());
        while let Some(frames) = &mut self.frames {
            if self.generation != self.log.generation() {
                *frames = Frames::default();
            }
            if let Some(Ok(record)) = frames.next() {
                self.last = Some(record.clone());
                self.next = record.offset().next();
                return Ok(Next::Record(record));
            }
            match self.read(must_ask) {
                Ok(frames) if !frames.is_empty() => self.frames = Some(frames),
                Err(error) if error.kind() != ErrorKind::Unavailable => {
                    self.frames = None;
                    return Err(error);
                }
                _ => {
                    let Some(left) = timeout.checked_sub(began.elapsed()) else {
                        return Ok(Next::NotYet);
                    };
                    let pause = self.due.saturating_duration_since(Instant::now());
                    must_ask =
                        (self.woken.recv_timeout(left.min(pause.max(POLL_INTERVAL)))).is_ok();
                }
            }
        }
        Ok(Next::Ended)
    }

    fn offset(&self) -> Offset {
        self.next
    }

    fn seek(&mut self, to: Offset) {
        // The last record shows a truncation, which still matters if the offset stays.
        self.last.take_if(|_| to != self.next);
        (self.next, self.frames, self.due) = (to, Some(Frames::default()), Instant::now());
    }
}
