//! Implements [`Subscription`] for a log on NATS.

use std::{
    sync::mpsc::{Receiver, SyncSender, sync_channel},
    time::{Duration, Instant},
};

use proglog::{Frames, Next, Offset};

use super::NatsLog;
use crate::{
    Engine, ErrorKind, Mode, Result, Subscription,
    notices::{Notices, Watch},
    scan::READ_BYTES,
};

/// How often the leader is asked without a notice, because notices can be lost.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval after a failure, and for a writer's own buffered records, which no notice announces.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Asks for the log's end when a notice announces a change. It waits while NATS is unavailable.
pub(super) struct Following<'a> {
    log: &'a NatsLog,
    next: Offset,
    /// `None` after an error.
    frames: Option<Frames>,
    watch: Option<Watch>,
    wake: SyncSender<()>,
    woken: Receiver<()>,
    /// When to ask the leader next.
    due: Instant,
}

impl<'a> Following<'a> {
    pub(super) fn new(log: &'a NatsLog, next: Offset) -> Self {
        let (wake, woken) = sync_channel(1);
        Self {
            log,
            next,
            frames: Some(Frames::default()),
            watch: None,
            wake,
            woken,
            due: Instant::now(),
        }
    }

    fn read(&mut self, must_ask: bool) -> Result<Frames> {
        let (log, reader) = (self.log, &self.log.reader);
        if self.watch.is_none() {
            let wake = self.wake.clone();
            // Ignore errors: one waiting signal is enough.
            let receive = move |_: &str, _, _| wake.try_send(()).unwrap_or(());
            self.watch = Notices::of_stream(&reader.stream).watch(false, receive);
        }
        let is_due = self.woken.try_recv().is_ok() || Instant::now() >= self.due;
        if is_due || must_ask {
            self.due = Instant::now() + POLL_INTERVAL;
            if log.mode == Mode::Read {
                let cluster = &reader.stream.cluster;
                cluster.retry_for(Duration::ZERO, || reader.refresh())?;
                self.due = Instant::now() + ASK_INTERVAL;
            }
        }
        log.read_batch(self.next, READ_BYTES)
    }
}

impl Subscription for Following<'_> {
    fn next_timeout(&mut self, timeout: Duration) -> Result<Next> {
        // A caller that does not wait must get a record that was acknowledged just before, whose notice may be under way.
        let (began, mut must_ask) = (Instant::now(), timeout.is_zero());
        while let Some(frames) = &mut self.frames {
            if let Some(Ok(record)) = frames.next() {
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
        (self.next, self.frames, self.due) = (to, Some(Frames::default()), Instant::now());
    }
}
