//! Lets readers share their reads. All readers that ask for the same records in the same format join one *round*. The
//! round's task waits for the records, reads and renders them once, and then wakes the readers.
//!
//! A round is owned by its readers, so its body is freed once the last reader has sent it. The newest rounds with a
//! full chunk *linger*: they stay cached briefly for readers that are slightly behind.
//!
//! Without rounds, the wasm engine has 0.46 of its rate in the `catch-up` benchmark of `make bench-server`.

use std::{
    collections::{HashMap, VecDeque},
    pin::{Pin, pin},
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    time::Duration,
};

use axum::body::Bytes;
use futures_util::{FutureExt, future::OptionFuture};
use proglog::Offset;
use tokio::{
    select,
    sync::{OwnedSemaphorePermit, SetOnce, watch},
    task::AbortHandle,
    time::sleep,
};

use super::{Chunk, Format, Read, Reader, Reading, Scope, Start};
use crate::{
    Outcome,
    limits::{blocking, budget::BUDGET, tenant::Work},
    lock,
    log::{Bounds, Cursor, ServedLog, view::View},
    metrics::{Counted, METRICS},
};

/// The most rounds per read. A reader's first round may predate the newest append, but its second cannot.
const ROUNDS_MAX: usize = 2;
/// The longest time that a round lingers. Its body holds a share of the budget meanwhile.
const LINGER: Duration = Duration::from_secs(1);
/// How long a body rendered ahead of time is kept. It is charged to no tenant until a reader fetches it.
const EARLY_WAIT: Duration = Duration::from_millis(100);

/// The tasks of the lingering rounds, oldest first, and the sizes of their bodies.
static LINGERING: Mutex<VecDeque<(AbortHandle, usize)>> = Mutex::new(VecDeque::new());

/// The rounds of one log.
#[derive(Default)]
pub(in crate::log) struct Audience {
    rounds: Mutex<HashMap<RoundKey, Weak<Round>>>,
    /// The number of [`Waiting`] guards.
    readers: AtomicU32,
}

impl Audience {
    pub(super) fn waiting(&self) -> usize {
        self.readers.load(SeqCst) as usize
    }

    pub(in crate::log) fn begin_waiting(&self) -> Waiting<'_> {
        self.readers.fetch_add(1, SeqCst);
        Waiting {
            readers: &self.readers,
            _counted: Counted::new(&METRICS.readers_waiting),
        }
    }
}

/// A guard that counts a request as waiting for new records.
pub(crate) struct Waiting<'a> {
    readers: &'a AtomicU32,
    _counted: Counted,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.readers.fetch_sub(1, SeqCst);
    }
}

/// Everything that decides the body of a read.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct RoundKey {
    from: Cursor,
    scope: Scope,
    bytes_max: usize,
    format: &'static str,
    is_live: bool,
}

impl RoundKey {
    /// Returns whether later appends leave the answer unchanged. Never true for record reads, which report the log's
    /// end.
    fn is_final(self, chunk: &Chunk) -> bool {
        self.scope == Scope::Messages && !chunk.is_at_end()
    }

    /// Returns whether a round's chunk is fresh enough for a reader that has seen the log reach `next_min`.
    fn accepts(self, reader: &Reader, chunk: &Chunk, next_min: Offset) -> bool {
        reader.is_current(chunk, Offset(0))
            && (self.is_final(chunk) || chunk.bounds.next >= next_min)
    }
}

struct Round {
    log: Arc<ServedLog>,
    key: RoundKey,
    /// `None` if the read failed or found nothing, or its body was not fetched in time. Each reader then reads by itself.
    result: SetOnce<Mutex<Option<(Chunk, Bytes)>>>,
    task: OnceLock<AbortHandle>,
}

impl Drop for Round {
    fn drop(&mut self) {
        self.task.get().inspect(|task| task.abort());
        let mut rounds = lock(&self.log.reader.audience().rounds);
        // A newer round may have taken the key.
        if (rounds.get(&self.key)).is_some_and(|it| it.strong_count() == 0) {
            rounds.remove(&self.key);
        }
        if rounds.is_empty() {
            rounds.shrink_to_fit();
        }
    }
}

impl Round {
    /// Returns the round with this key, and whether it is new. The caller must start the task of a new round.
    fn join(log: &Arc<ServedLog>, key: RoundKey, next_min: Offset) -> (Arc<Self>, bool) {
        // Declare `found` before the guard, so that it is dropped last: dropping a round locks `rounds`.
        let found;
        let mut rounds = lock(&log.reader.audience().rounds);
        found = rounds.get(&key).and_then(Weak::upgrade);
        let is_usable = |round: &Self| match round.result.get().map(lock).as_deref() {
            None => true,
            // The engine of the log at `/` may have reopened it since the read.
            Some(Some((chunk, _))) => {
                !log.view().is_shared && key.accepts(&log.reader, chunk, next_min)
            }
            Some(None) => false,
        };
        if found.as_deref().is_some_and(is_usable)
            && let Some(round) = found
        {
            return (round, false);
        }
        let round = Arc::new(Self {
            log: Arc::clone(log),
            key,
            result: SetOnce::new(),
            task: OnceLock::new(),
        });
        rounds.insert(key, Arc::downgrade(&round));
        (round, true)
    }

    /// Caches the round for up to [`LINGER`]. Evicts the oldest rounds beyond a sixth of the response budget.
    async fn linger(self: Arc<Self>, bytes: usize, mut stopping: watch::Receiver<bool>) {
        let displaced = {
            let (mut tasks, mut room) = (lock(&LINGERING), BUDGET.responses(bytes).size / 6);
            tasks.extend(self.task.get().map(|it| (it.clone(), bytes)));
            let fits =
                |(_, bytes): &&(_, usize)| room.checked_sub(*bytes).map(|it| room = it).is_some();
            let count = tasks.len() - tasks.iter().rev().take_while(fits).count();
            Vec::from_iter(tasks.drain(..count))
        };
        displaced.iter().for_each(|(task, _)| task.abort());
        select! {
            () = sleep(LINGER) => {}
            Ok(_) = stopping.wait_for(|stopping| *stopping) => {}
        }
    }
}

/// A guard that ends a round with `None` if the round's task stops early, for example by a panic.
struct Ending(Weak<Round>);

impl Ending {
    /// Sets the round's result and returns the round. Returns `None` if it has already ended or has no readers.
    fn end(&self, result: Option<(Chunk, Bytes)>) -> Option<Arc<Round>> {
        (self.0.upgrade()).filter(|round| round.result.set(Mutex::new(result)).is_ok())
    }

    /// Frees the body of a round that has ended.
    fn discard(&self) {
        if let Some(round) = self.0.upgrade() {
            drop(round.result.get().map(|it| lock(it).take()));
        }
    }
}

impl Drop for Ending {
    fn drop(&mut self) {
        self.end(None);
    }
}

impl<F: Format> Reading<'_, F> {
    /// Waits for the records after `seen`, sharing one read with all readers at the log's end. Returns `None` if
    /// records are removed first, or the caller must do its own read. The caller may stop polling the future without
    /// blocking other requests.
    pub(crate) async fn read_after(&self, seen: &Chunk, read: &Read) -> Option<(Chunk, Bytes)> {
        let mut view = self.log.view().subscribe();
        let revised = pin!(async {
            let mark = |it: &Bounds| (it.lowest, it.truncations, it.revision);
            drop((view.wait_for(|it| mark(&it.bounds) != mark(&seen.bounds))).await);
        });
        let (from, next_min) = (seen.next, seen.bounds.next);
        self.read_shared(read, from, next_min, Some(revised)).await
    }

    /// Reads the records at `from`, sharing one read with all readers at that cursor. With a `timer`, waits for
    /// records. Returns `None` on timeout, or if the caller must do its own read. `next_min` is the log's end as the
    /// caller last saw it; a chunk that reports an earlier end is stale, and is not returned.
    pub(super) async fn read_shared(
        &self,
        read: &Read,
        from: Cursor,
        next_min: Offset,
        mut timer: Option<Pin<&mut impl Future<Output = ()>>>,
    ) -> Option<(Chunk, Bytes)> {
        let key = RoundKey {
            from,
            scope: read.scope,
            bytes_max: read.bytes_max,
            format: self.format.name(),
            is_live: timer.is_some(),
        };
        for _ in 0..ROUNDS_MAX {
            // A round has no tenant. If it will read without waiting, charge its thread to the reader that starts it.
            let turn = match from.offset < next_min {
                true => Box::pin(blocking::turn(Work::Thread)).await.ok()?,
                false => None,
            };
            let (round, is_new) = Round::join(self.log, key, next_min);
            let mut turn = turn.filter(|_| is_new);
            if is_new {
                let (log, format) = (Arc::clone(self.log), self.format);
                let stopping = self.stopping.clone();
                let ending = Ending(Arc::downgrade(&round));
                let read = Read {
                    start: Start::At(from),
                    ..*read
                };
                let work = async move {
                    let reading = log.reading(&stopping, format);
                    let result = match key.is_live {
                        true => reading.read_next(read, turn.take()).await,
                        false => reading.read_now(&read).await.map(Some),
                    };
                    drop(turn);
                    let result = result.ok().flatten();
                    // A read of a whole stream can be reused until the next append.
                    let is_whole = !key.is_live && key.bytes_max > Read::BYTES_MAX;
                    let is_final =
                        is_whole || result.as_ref().is_some_and(|it| key.is_final(&it.0));
                    let bytes = result.as_ref().map_or(0, |it| it.1.len());
                    let is_full = is_final && bytes >= Read::BYTES_MAX / 4;
                    if let Some(round) = ending.end(result).filter(|_| is_full) {
                        round.linger(bytes.max(Read::BYTES_MAX), stopping).await;
                    } else if format.is_early() {
                        sleep(EARLY_WAIT).await;
                        ending.discard();
                    }
                };
                // Box the future, so that tokio's task code is not compiled for each format.
                let task = tokio::spawn(work.boxed());
                round.task.get_or_init(|| task.abort_handle());
            }
            let (chunk, body) = select! {
                biased;
                result = round.result.wait() => lock(result).clone()?,
                Some(()) = OptionFuture::from(timer.as_mut()) => return None,
            };
            if key.accepts(&self.log.reader, &chunk, next_min) {
                return Some((chunk, BUDGET.adopt(&body)?));
            }
        }
        None
    }

    /// Reads a chunk, after waiting for the log to change if necessary. Returns `None` if there is still nothing new.
    /// Gives up `turn` before waiting: a read from below the end also waits if only a gap follows.
    async fn read_next(
        &self,
        read: Read,
        turn: Option<OwnedSemaphorePermit>,
    ) -> Outcome<Option<(Chunk, Bytes)>> {
        let (mut chunk, mut body) = self.read_now(&read).await?;
        if read.must_wait_after(&chunk) {
            drop((body, turn));
            self.wait(&chunk.bounds).await;
            (chunk, body) = self.read_now(&read).await?;
        }
        Ok((!read.must_wait_after(&chunk)).then_some((chunk, body)))
    }

    /// Waits until the log grows beyond `seen`, is truncated or is deleted, or the server stops.
    async fn wait(&self, seen: &Bounds) {
        let (mut view, mut stopping) = (self.log.view().subscribe(), self.stopping.clone());
        let has_changed = |View { bounds, .. }: &View| {
            bounds.next > seen.next || bounds.truncations != seen.truncations || bounds.is_deleted
        };
        select! {
            biased;
            _ = view.wait_for(has_changed) => {}
            Ok(_) = stopping.wait_for(|stopping| *stopping) => {}
        }
    }
}
