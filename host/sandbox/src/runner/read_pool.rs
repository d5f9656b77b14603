//! Extra, read-only guests, so that several threads can read at once.
//!
//! A log starts such a *reader* only after reads have spent a noticeable time waiting for its main guest. A reader
//! returns only records that the main guest had already published, and only until something is removed. Everything
//! else, including every error, is left to the main guest. Only a writable log learns of all removals, so no other has
//! readers.

use std::{
    cell::Cell,
    num::NonZero,
    ops::Range,
    sync::{
        LazyLock, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use proglog::{Offset, Record, Result, embed::system::MOVES_OPEN_FILES};
use proglog_engine::{ErrorKind, lock};

use super::{
    Runner,
    descriptors::{DescriptorBudget, Descriptors},
};
use crate::guest::Guest;

/// A log has at most this many readers, and at most one for each CPU.
const READERS_MAX: usize = 8;
/// A reader starts after this many reads have waited, and for this long in all.
const WAITS_MIN: u32 = 100;
const WAITED_MIN: Duration = Duration::from_millis(10);
/// Waits are forgotten unless they take at least this fraction of the time.
const WAITED_PART_MIN: u32 = 20;

/// The file descriptors for the readers of all logs.
static DESCRIPTORS: LazyLock<DescriptorBudget> = LazyLock::new(|| match cfg!(test) {
    // Unit tests share a process, and must not compete for readers.
    true => DescriptorBudget::new(u64::MAX),
    false => DescriptorBudget::fraction(6),
});

static IS_DISABLED: AtomicBool = AtomicBool::new(false);

/// Keeps all logs of the process from starting readers, for a server that has given all its descriptors to other work.
pub fn disable_read_pools() {
    IS_DISABLED.store(true, SeqCst);
}

thread_local! {
    /// The reader that this thread used last, or `None` for the main guest. Keeping to it keeps the CPU's cache warm.
    static PREFERRED: Cell<Option<usize>> = const { Cell::new(None) };
}

/// The readers of one log. A thread that has locked one of them never waits for the main guest.
#[derive(Default)]
pub(crate) struct ReadPool {
    slots: OnceLock<Box<[Slot]>>,
    /// The value of [`Runner::version`] when outdated readers were last discarded.
    discarded_at: AtomicU64,
    contention: Mutex<Contention>,
}

/// Has its own cache lines, because each is used by another thread.
#[derive(Default)]
#[repr(align(128))]
struct Slot(Mutex<Option<Box<Reader>>>);

struct Reader {
    guest: Guest,
    /// The offsets that the main guest had published before this guest last read the directory.
    offsets: Range<Offset>,
    /// The value of [`Runner::version`] for which the guest's files are valid.
    version: u64,
    _descriptors: Descriptors,
}

impl ReadPool {
    /// Discards all readers if files were removed, so that their disk space becomes free.
    #[inline]
    pub(super) fn discard_outdated(&self, version: u64) {
        if self.discarded_at.load(SeqCst) != version {
            self.discard_all();
            self.discarded_at.store(version, SeqCst);
        }
    }

    pub(super) fn discard_all(&self) {
        for slot in self.slots.get().into_iter().flatten() {
            *lock(&slot.0) = None;
        }
    }

    #[cfg(all(test, unix))]
    pub(crate) fn len(&self) -> usize {
        let slots = self.slots.get().into_iter().flatten();
        slots.filter(|slot| lock(&slot.0).is_some()).count()
    }
}

impl Runner {
    /// Reads a record with whichever guest is free.
    #[inline]
    pub(crate) fn read(&self, offset: Offset) -> Result<Record> {
        let preferred = PREFERRED.take();
        if let Some(record) = preferred.and_then(|first| self.read_pooled(first, offset)) {
            return Ok(record);
        }
        if let Ok(slot) = self.guest.try_lock() {
            return self.call_locked(slot, |guest| guest.read(offset));
        }
        self.read_while_busy(offset)
    }

    #[cold]
    fn read_while_busy(&self, offset: Offset) -> Result<Record> {
        if let Some(record) = self.read_pooled(0, offset) {
            return Ok(record);
        }
        let began = Instant::now();
        let (record, end) = self.call(|guest| Ok((guest.read(offset)?, guest.end()?)))?;
        // Do not wait for the lock: its holder may be starting a reader.
        if let Ok(mut contention) = self.read_pool.contention.try_lock()
            && contention.add(offset, end, began..Instant::now())
        {
            let began = Instant::now();
            self.start_reader(offset);
            *contention = Contention::after(began.elapsed());
        }
        Ok(record)
    }

    /// Reads a record with any free reader that has it, trying the one in slot `first` first.
    pub(crate) fn read_pooled(&self, first: usize, offset: Offset) -> Option<Record> {
        let slots = self.read_pool.slots.get()?;
        for at in (first..slots.len()).chain(0..first.min(slots.len())) {
            if let Ok(mut slot) = slots[at].0.try_lock()
                && let Some(reader) = slot.as_mut().filter(|it| it.offsets.contains(&offset))
            {
                PREFERRED.set(Some(at));
                self.note_use();
                match reader.guest.read(offset) {
                    // Check after the read, because a new record may have taken the offset during it.
                    Ok(record) if reader.version == self.version() => return Some(record),
                    Err(e) if e.is(ErrorKind::Gap) || e.is(ErrorKind::Corrupt) => {}
                    _ => *slot = None,
                }
                break;
            }
        }
        None
    }

    /// Refreshes a reader that lacks `offset`, or starts a new one. Returns `None` if neither is possible.
    pub(crate) fn start_reader(&self, offset: Offset) -> Option<()> {
        // On Windows, a reader's open files would delay removals.
        if !MOVES_OPEN_FILES || IS_DISABLED.load(SeqCst) {
            return None;
        }
        let version = self.version();
        // Unless this log holds the lock, a reader could find newer files than the main guest.
        self.check_open().ok()?;
        let offsets = self.call(|guest| Ok(guest.lowest_offset()?..guest.end()?));
        let offsets = offsets.ok()?;
        let slots = self.read_pool.slots.get_or_init(|| {
            let cpus = thread::available_parallelism().map_or(1, NonZero::get);
            (0..cpus.min(READERS_MAX))
                .map(|_| Slot::default())
                .collect()
        });
        let mut locked = slots.iter().map(|slot| lock(&slot.0));
        let mut slot =
            locked.find(|slot| slot.as_ref().is_none_or(|it| offset >= it.offsets.end))?;
        let mut reader = match slot.take().filter(|it| it.version == version) {
            Some(mut reader) => reader.guest.refresh().ok().map(|()| reader)?,
            None => Box::new(Reader {
                _descriptors: DESCRIPTORS.take(Guest::descriptors_max(&self.options))?,
                guest: self
                    .start(&self.read_only_directory().ok()?, None, None)
                    .ok()?,
                offsets: offsets.clone(),
                version,
            }),
        };
        // Buffered records are published before they are in the files.
        reader.offsets = offsets.start..offsets.end.min(reader.guest.end().ok()?);
        self.note_use();
        (version == self.version()).then(|| *slot = Some(reader))
    }
}

/// The recent waits of reads for the main guest.
#[derive(Default)]
struct Contention {
    /// When counting began, and the log's end at that time.
    since: Option<(Instant, Offset)>,
    waits: u32,
    waited: Duration,
    /// How long the last start of a reader took. The next one is worthwhile once reads have waited as long.
    start_time: Duration,
}

impl Contention {
    fn after(start_time: Duration) -> Self {
        Self {
            start_time,
            ..Self::default()
        }
    }

    /// Counts the wait of a read of `offset`, in a log that ends at `end`. Returns whether to start a reader.
    fn add(&mut self, offset: Offset, end: Offset, wait: Range<Instant>) -> bool {
        let needed = self.start_time.max(WAITED_MIN);
        let (since, end_then) = *self.since.get_or_insert((wait.start, end));
        // A reader would not help a thread that follows the log's end.
        if offset < end_then {
            self.waits += 1;
            self.waited += wait.end - wait.start;
        }
        if wait.end - since > needed * WAITED_PART_MIN {
            *self = Self::after(self.start_time);
        }
        self.waits >= WAITS_MIN && self.waited >= needed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_waits_for_older_records_start_a_reader() {
        let first_start = |mut contention: Contention, period_us: u64, is_following: bool| {
            let began = Instant::now();
            (1..10_000).find(|&n| {
                let at = began + Duration::from_micros(n * period_us);
                let offset = Offset(if is_following { n - 1 } else { 0 });
                contention.add(offset, Offset(n), at..at + Duration::from_micros(20))
            })
        };
        assert_eq!(first_start(Contention::default(), 100, false), Some(500));
        assert_eq!(first_start(Contention::default(), 1000, false), None);
        assert_eq!(first_start(Contention::default(), 100, true), None);
        let after_slow_start = Contention::after(Duration::from_millis(50));
        assert_eq!(first_start(after_slow_start, 100, false), Some(2500));
    }
}
