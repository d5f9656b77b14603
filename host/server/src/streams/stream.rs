//! One stream: its log while it is open, and its end.

mod appending;

use std::{
    mem,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use proglog::{Frame, Offset, Options, Record, Retention};
use tokio::sync::{Semaphore, watch};

use self::appending::Job;
use super::{
    Create, Refusal, StreamLimits,
    config::{Config, Fork, media_type},
    descriptors::Descriptors,
    readers::Readers,
    state::{State, is_marker},
};
use crate::{
    Engine, Error, ErrorKind, Home, Mode, Result, lock, metrics::METRICS, queue::Queue, random,
    read_on, shared_sync::Unsynced,
};

/// The smallest segment of a stream that keeps only a part of its messages. Whole segments are removed.
const SEGMENT_BYTES_MIN: u64 = 64 << 10;
/// How many calls may use the log at the same time. So a slow disk under one stream cannot take all threads.
const CALLS_MAX: usize = 16;

/// How the logs of streams are opened.
pub(super) struct Settings {
    pub(super) options: Options,
    pub(super) limits: StreamLimits,
    pub(super) descriptors: Descriptors,
}

impl Settings {
    pub(super) fn open(&self, home: &Home, config: &Config) -> Result<Box<dyn Engine>> {
        let mut options = self.options.clone();
        let kept = config.kept.retain_bytes.into_iter();
        if let Some(bytes) = kept.chain(self.limits.bytes_max).min() {
            let segment = (bytes / 8).max(SEGMENT_BYTES_MIN);
            options.segment_bytes_max = options.segment_bytes_max.min(segment);
        }
        let name = config.name.clone();
        let tell = move |what: &str| tracing::warn!("stream {name}: {what}");
        home.open_telling(Mode::Write, options, tell)
    }
}

pub(crate) struct Stream {
    pub(crate) config: Config,
    pub(super) home: Home,
    settings: Arc<Settings>,
    log: Mutex<LogState>,
    appends: Queue<Job>,
    pub(crate) unsynced: Unsynced,
    /// `None` until the log was opened once.
    tail: watch::Sender<Option<Tail>>,
    used: Mutex<Instant>,
    is_deleted: AtomicBool,
    pub(crate) readers: Arc<Readers>,
    pub(crate) calls: Arc<Semaphore>,
    /// A number that changes when messages are removed, and whenever the log is opened.
    pub(crate) revision: AtomicU64,
}

/// The end of a stream. Its messages before this are as durable as their senders wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tail {
    pub(crate) next: Offset,
    pub(crate) is_closed: bool,
    /// Whether the stream was removed.
    pub(crate) is_gone: bool,
}

enum LogState {
    Closed,
    Open(Arc<Open>),
    /// The stream was removed.
    Gone,
}

struct Open {
    engine: Box<dyn Engine>,
    held: Mutex<Held>,
}

impl Drop for Open {
    fn drop(&mut self) {
        METRICS.streams_open.dec();
    }
}

/// What is known of an open log.
#[derive(Default)]
struct Held {
    /// `None` after a failure: it is unknown then which appends are in the log, so it has to be read again.
    state: Option<State>,
    /// About how many bytes the stores have.
    bytes: u64,
    /// How many of them were appended since the state was written, and since old segments were removed.
    unkept_bytes: u64,
    unretained_bytes: u64,
}

/// Consecutive messages of a stream.
pub(crate) struct Chunk {
    pub(crate) messages: Vec<Record>,
    /// The offset after them.
    pub(crate) next: Offset,
    pub(crate) tail: Tail,
}

impl Stream {
    pub(super) fn new(config: Config, home: Home, settings: Arc<Settings>) -> Self {
        Self {
            is_deleted: AtomicBool::new(config.is_deleted),
            config,
            readers: Readers::new(home.clone()),
            home,
            settings,
            log: Mutex::new(LogState::Closed),
            appends: Queue::default(),
            unsynced: Unsynced::default(),
            tail: watch::Sender::new(None),
            used: Mutex::new(Instant::now()),
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
            revision: AtomicU64::new(random()),
        }
    }

    pub(super) fn is_deleted(&self) -> bool {
        self.is_deleted.load(Relaxed)
    }

    pub(super) fn is_gone(&self) -> bool {
        matches!(*self.log(), LogState::Gone)
    }

    /// Returns whether the log is open, and not being opened or closed.
    pub(super) fn is_open(&self) -> bool {
        let log = self.log.try_lock();
        log.is_ok_and(|log| matches!(*log, LogState::Open(_)))
    }

    pub(super) fn is_expired(&self) -> bool {
        self.config.expiry.is_over(self.unused())
    }

    /// Returns the time since the last read or append.
    pub(super) fn unused(&self) -> Duration {
        lock(&self.used).elapsed()
    }

    pub(crate) fn touch(&self) {
        *lock(&self.used) = Instant::now();
    }

    /// Returns whether the stream could have been created by this request.
    pub(super) fn is_like(&self, create: &Create) -> Result<bool, Refusal> {
        let own = self.config.fork.as_ref();
        let is_same_fork = match (own, &create.fork) {
            (None, None) => true,
            (Some(own), Some(wanted)) => {
                own.from == wanted.name
                    && wanted.offset.is_none_or(|offset| offset == own.offset)
                    && own.sub_offset == wanted.sub_offset
            }
            _ => false,
        };
        let content_type = match (&create.content_type, own) {
            (Some(given), _) => media_type(given),
            (None, Some(_)) => media_type(&self.config.content_type),
            (None, None) => "application/octet-stream".to_owned(),
        };
        let is_same_expiry = create.expiry == self.config.expiry
            || (own.is_some() && create.expiry == super::Expiry::default());
        Ok(is_same_fork
            && is_same_expiry
            && create.kept == self.config.kept
            && content_type == media_type(&self.config.content_type)
            && create.is_closed == self.tail()?.is_closed)
    }

    /// Removes the segments that the stream need not keep.
    fn retain(&self, open: &Open, held: &mut Held) -> Result<(), Refusal> {
        self.retain_as(&self.config.kept.retention(), open, held)
    }

    fn retain_as(
        &self,
        retention: &Retention,
        open: &Open,
        held: &mut Held,
    ) -> Result<(), Refusal> {
        let engine = &*open.engine;
        if *retention != Retention::new()
            && engine.retained_from(retention, None)? > engine.lowest_offset()?
        {
            self.keep(open, held)?;
            engine.enforce_retention_with(retention, None)?;
        }
        held.bytes = store_bytes(engine)?;
        held.unretained_bytes = 0;
        Ok(())
    }

    fn keep(&self, open: &Open, held: &mut Held) -> Result<(), Refusal> {
        let state = self.state(open, &mut held.state)?;
        state.keep(&*open.engine, &self.home)?;
        held.unkept_bytes = 0;
        Ok(())
    }

    /// Makes a call that removes records, but none from the end. Appends go on meanwhile. What the stream remembers of the
    /// removed records is kept.
    pub(crate) fn remove_records<T>(
        &self,
        remove: impl FnOnce(&dyn Engine) -> Result<T>,
    ) -> Result<T, Refusal> {
        self.touch();
        let open = self.open()?;
        self.keep(&open, &mut lock(&open.held))?;
        let removed = remove(&*open.engine);
        self.changed();
        let mut held = lock(&open.held);
        let state = self.state(&open, &mut held.state)?;
        // A gap in place of removed records may reach beyond the old end.
        if !state.is_closed() {
            state.next = open.engine.next_offset()?;
            self.publish(state);
        }
        held.bytes = store_bytes(&*open.engine)?;
        Ok(removed?)
    }

    /// Removes all messages above an offset.
    pub(crate) fn truncate_after(&self, offset: Offset) -> Result<(), Refusal> {
        self.touch();
        let open = self.open()?;
        let mut held = lock(&open.held);
        let state = self.state(&open, &mut held.state)?;
        // The record that closes the stream is no message.
        if offset.next() >= state.next {
            return Ok(());
        }
        state.keep(&*open.engine, &self.home)?;
        open.engine.truncate_after(offset)?;
        state.cut(&*open.engine, self.own())?;
        self.publish(state);
        self.changed();
        self.keep(&open, &mut held)?;
        held.bytes = store_bytes(&*open.engine)?;
        Ok(())
    }

    /// Lets caches know that messages which they may have are different now.
    fn changed(&self) {
        self.revision.fetch_add(1, Relaxed);
    }

    /// Returns the offset at which the stream's own records begin. A fork has those of its source before it.
    fn own(&self) -> Offset {
        let fork = self.config.fork.as_ref();
        fork.map_or(Offset(0), |fork| fork.offset)
    }

    /// Removes the segments that are too old, whether or not something is appended.
    pub(super) fn retain_by_age(&self) -> Result<(), Refusal> {
        if self.config.kept.retain_seconds.is_none() {
            return Ok(());
        }
        let open = self.open()?;
        self.retain(&open, &mut lock(&open.held))
    }

    /// Returns what the stream remembers, which is read again from the log after a failure.
    fn state<'a>(
        &self,
        open: &Open,
        state: &'a mut Option<State>,
    ) -> Result<&'a mut State, Refusal> {
        if state
            .as_ref()
            .is_none_or(|state| state.is_outdated(&*open.engine))
        {
            *state = None;
            let read = State::read(&*open.engine, self.own(), &self.home)?;
            return Ok(state.insert(read));
        }
        state.as_mut().ok_or(Refusal::NoSuchStream)
    }

    fn publish(&self, state: &State) {
        self.tail.send_if_modified(|tail| {
            let new = Some(Tail {
                next: state.next,
                is_closed: state.is_closed(),
                // The stream may have been removed during an append.
                is_gone: tail.is_some_and(|tail| tail.is_gone),
            });
            mem::replace(tail, new) != new
        });
    }

    /// Opens the log unless it is open.
    fn open(&self) -> Result<Arc<Open>, Refusal> {
        let mut log = self.log();
        if matches!(*log, LogState::Closed) {
            drop(log);
            self.settings.descriptors.make_room();
            log = self.log();
        }
        match &*log {
            LogState::Open(open) => return Ok(Arc::clone(open)),
            LogState::Gone => return Err(Refusal::NoSuchStream),
            LogState::Closed => {}
        }
        let engine = self.settings.open(&self.home, &self.config)?;
        METRICS.streams_open.inc();
        // Another program may have redacted a record while the log was closed.
        self.changed();
        let open = Open {
            engine,
            held: Mutex::default(),
        };
        let mut held = lock(&open.held);
        held.bytes = store_bytes(&*open.engine)?;
        // Look for old segments at the next append, however little was appended each time the log was open.
        held.unretained_bytes = held.bytes;
        self.publish(self.state(&open, &mut held.state)?);
        drop(held);
        let open = Arc::new(open);
        *log = LogState::Open(Arc::clone(&open));
        Ok(open)
    }

    /// Makes a call that changes nothing.
    pub(crate) fn with<T>(
        &self,
        call: impl FnOnce(&dyn Engine) -> Result<T>,
    ) -> Result<T, Refusal> {
        self.touch();
        self.with_untouched(call)
    }

    /// Makes a call like [`Stream::with`], which does not put off the stream's expiry.
    pub(super) fn with_untouched<T>(
        &self,
        call: impl FnOnce(&dyn Engine) -> Result<T>,
    ) -> Result<T, Refusal> {
        Ok(call(&*self.open()?.engine)?)
    }

    /// Returns the end of the stream. Opens the log if that is not known yet.
    pub(crate) fn tail(&self) -> Result<Tail, Refusal> {
        if let Some(tail) = *self.tail.borrow() {
            return Ok(tail);
        }
        self.open()?;
        self.tail.borrow().ok_or(Refusal::NoSuchStream)
    }

    /// Returns the end of the stream like [`Stream::tail`]. Fails if a reader cannot begin at this offset.
    pub(crate) fn tail_from(&self, offset: Option<Offset>) -> Result<Tail, Refusal> {
        let tail = self.tail()?;
        if let Some(offset) = offset.filter(|&offset| offset != tail.next) {
            let offsets = self.with(|log| log.lowest_offset())?..tail.next;
            if !offsets.contains(&offset) {
                return Err(Refusal::Outside { offset, offsets });
            }
        }
        Ok(tail)
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<Tail>> {
        self.tail.subscribe()
    }

    /// Returns how many requests wait for messages.
    pub(crate) fn waiting(&self) -> usize {
        self.tail.receiver_count()
    }

    /// Returns messages from an offset on: about `bytes_max` bytes, but at least one unless the stream ends there.
    pub(crate) fn read(&self, from: Offset, bytes_max: usize) -> Result<Chunk, Refusal> {
        self.touch();
        let tail = self.tail()?;
        let mut chunk = Chunk {
            messages: Vec::new(),
            next: from.min(tail.next),
            tail,
        };
        if chunk.next == tail.next {
            return Ok(chunk);
        }
        let open = self.open()?;
        let mut frames = read_on(&*open.engine, from, bytes_max)?;
        if frames.as_bytes().is_empty() {
            // All messages up to the end were removed.
            chunk.next = tail.next;
        }
        while let Some(frame) = frames.next_frame() {
            let frame = frame.map_err(|reason| {
                Error::new(
                    ErrorKind::Corrupt,
                    format!("a record after {from} is damaged: {reason}"),
                )
            })?;
            match frame {
                Frame::Gap(gap) => chunk.next = gap.next().min(tail.next),
                Frame::Record(record) if record.offset() >= tail.next => break,
                Frame::Record(record) => {
                    chunk.next = record.offset().next();
                    if !is_marker(&record) {
                        chunk.messages.push(record);
                    }
                }
            }
        }
        Ok(chunk)
    }

    /// Returns the messages that a fork has beyond its fork offset: the beginning of the next one, or of a JSON stream
    /// the first values of the next request.
    pub(super) fn beginning_of_next(&self, fork: &Fork) -> Result<Vec<Vec<u8>>, Refusal> {
        let Ok(wanted) = usize::try_from(fork.sub_offset) else {
            return Err(Refusal::Invalid(
                "Stream-Fork-Sub-Offset is too high".to_owned(),
            ));
        };
        if wanted == 0 {
            return Ok(Vec::new());
        }
        let too_high = || {
            Refusal::Invalid(
                "Stream-Fork-Sub-Offset is beyond the end of the message at the fork offset; give a lower one"
                    .to_owned(),
            )
        };
        let first = self
            .read(fork.offset, 1)?
            .messages
            .into_iter()
            .next()
            .ok_or_else(too_high)?;
        if !self.config.is_json() {
            let beginning = first.value().get(..wanted).ok_or_else(too_high)?;
            return Ok(vec![beginning.to_vec()]);
        }
        if wanted as u64 > u64::from(first.batch_remaining()) + 1 {
            return Err(too_high());
        }
        let mut values = vec![first.value().to_vec()];
        while values.len() < wanted {
            let next = fork.offset.plus(values.len() as u64);
            let read = self.read(next, 1)?.messages;
            values.push(read.first().ok_or_else(too_high)?.value().to_vec());
        }
        Ok(values)
    }

    /// Keeps the stream for its forks, but nobody else.
    pub(super) fn mark_deleted(&self) -> Result<()> {
        let mut config = self.config.clone();
        config.is_deleted = true;
        config.write(&self.home)?;
        self.is_deleted.store(true, Relaxed);
        self.tell_gone();
        self.close()
    }

    /// Closes the stream for good, because it is removed.
    pub(super) fn leave(&self) -> Result<()> {
        let before = mem::replace(&mut *self.log(), LogState::Gone);
        self.tell_gone();
        match before {
            LogState::Open(open) => open.engine.close_anyway(),
            _ => Ok(()),
        }
    }

    fn tell_gone(&self) {
        self.tail.send_modify(|tail| {
            let known = tail.get_or_insert(Tail {
                next: Offset(0),
                is_closed: false,
                is_gone: true,
            });
            known.is_gone = true;
        });
    }

    /// Closes the log if no call is using it.
    pub(super) fn close_if_unused(&self) -> Result<()> {
        let mut log = self.log();
        match &*log {
            LogState::Open(open) if Arc::strong_count(open) == 1 => {}
            _ => return Ok(()),
        }
        match mem::replace(&mut *log, LogState::Closed) {
            // Keep the lock while the log is closed, so that nobody opens it meanwhile.
            LogState::Open(open) => self.close_log(&open),
            _ => Ok(()),
        }
    }

    /// Closes the log. Calls that are running finish first.
    pub(super) fn close(&self) -> Result<()> {
        let mut log = self.log();
        match &*log {
            LogState::Open(open) => self.close_log(open)?,
            _ => return Ok(()),
        }
        *log = LogState::Closed;
        Ok(())
    }

    fn close_log(&self, open: &Open) -> Result<()> {
        let mut held = lock(&open.held);
        if held.unkept_bytes > 0 {
            // Without the file, the next opening only takes longer.
            let _ = self.keep(open, &mut held);
        }
        drop(held);
        open.engine.close_anyway()
    }

    fn log(&self) -> MutexGuard<'_, LogState> {
        lock(&self.log)
    }
}

fn store_bytes(engine: &dyn Engine) -> Result<u64> {
    let segments = engine.segments()?;
    Ok(segments.iter().map(|segment| segment.store_bytes).sum())
}
