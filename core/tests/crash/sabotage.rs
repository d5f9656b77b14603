//! The simulated disk that the workloads run on. It has several preallocation modes, and can inject a bug to test that
//! the crash search finds it.

use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use proglog::{
    Log,
    storage::{Access, Backend, BackendFile, Tail},
    testing::{FaultBackend, FaultFile},
};
use twox_hash::XxHash3_64;

/// A planted bug. The disk then behaves as if the log had a bug, for example as if it forgot to sync a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    None,
    /// Syncing a store does nothing.
    StoreSync,
    /// Every second sync of a store does nothing.
    EveryOtherStoreSync,
    /// Syncing an index does nothing.
    IndexSync,
    /// Index entries become durable before their records do.
    IndexLeads,
    /// Syncing the directory does nothing.
    DirectorySync,
    /// The records lack the fields that say which batch they belong to.
    BatchFields,
    /// The records lack the fields with their producer and sequence.
    ProducerFields,
    /// Syncing a store makes its bytes durable, but not its latest change of length.
    LengthSync,
    /// Cutting a store does nothing.
    Cut,
    /// Bytes that were cut off a store come back after a power cut, wherever the store then has a sector of zeros.
    CutBytes,
    /// Syncing a rewritten store does nothing, so the store replaces the old one before it is durable.
    RewrittenSync,
    /// Syncing the index of a segment that has only a gap does nothing.
    GapIndexSync,
    /// A rewritten segment keeps its old index.
    IndexNotReplaced,
    /// A rewritten segment gets its new store before its new index.
    StoreBeforeIndex,
    /// Recovery takes the bytes in the page cache for those on the disk.
    TrustsCache,
}

impl Bug {
    pub(crate) const ALL: [Self; 15] = [
        Self::StoreSync,
        Self::EveryOtherStoreSync,
        Self::IndexSync,
        Self::IndexLeads,
        Self::DirectorySync,
        Self::BatchFields,
        Self::ProducerFields,
        Self::LengthSync,
        Self::Cut,
        Self::CutBytes,
        Self::RewrittenSync,
        Self::GapIndexSync,
        Self::IndexNotReplaced,
        Self::StoreBeforeIndex,
        Self::TrustsCache,
    ];
}

#[derive(Clone, Debug)]
pub(crate) struct Disk {
    pub(crate) inner: FaultBackend,
    pub(crate) bug: Bug,
    prepares: Prepares,
    /// Whether the process was killed. Nothing that it does after that reaches the disk.
    dead: Arc<AtomicBool>,
    /// The number of operations after which the process is killed.
    last_operation: Arc<std::sync::OnceLock<u64>>,
    seen: Arc<Mutex<Seen>>,
}

/// How space for future records is preallocated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Prepares {
    Nothing,
    /// The active store is preallocated and written through mapped memory, as on a native file system.
    Mapped,
    /// The active store is preallocated but not mapped, and reads cannot bypass the cache, as in a browser.
    Unmapped,
}

/// The number of bytes to preallocate after the last record.
const PREPARED_BYTES: u64 = 5000;
/// The number of bytes of a file that are mapped at a time.
const MAPPED_BYTES: usize = 3000;

/// The history of file operations that is needed to simulate the bugs.
#[derive(Clone, Debug, Default)]
struct Seen {
    syncs: u64,
    /// The stores whose sync is delayed until the index is written.
    late: Vec<FaultFile>,
    /// For each store, its length in bytes at the last sync and at the one before.
    lengths: BTreeMap<String, (u64, u64)>,
    /// An index rename (from, to) that is delayed until the store has been renamed.
    index_to_come: Option<(String, String)>,
    /// For each store, the position of the last cut and the bytes that were cut off.
    cut: BTreeMap<String, (u64, Vec<u8>)>,
}

impl Disk {
    pub(crate) fn new(inner: FaultBackend, bug: Bug, prepares: Prepares) -> Self {
        Self {
            inner,
            bug,
            prepares,
            dead: Arc::default(),
            last_operation: Arc::default(),
            seen: Arc::default(),
        }
    }

    /// Returns the disk as it is after the process was killed.
    pub(crate) fn killed(&self) -> Self {
        Self {
            inner: self.inner.killed(),
            bug: self.bug,
            prepares: self.prepares,
            dead: Arc::default(),
            last_operation: Arc::default(),
            seen: Arc::new(Mutex::new(self.seen().clone())),
        }
    }

    /// Drops a log as if the process was killed: nothing that the log does while it is dropped reaches the disk.
    pub(crate) fn kill(&self, log: Log<Self>) {
        self.dead.store(true, Relaxed);
        drop(log);
        self.dead.store(false, Relaxed);
    }

    /// Kills the process before the operation with this number.
    pub(crate) fn kill_at(&self, operation: u64) {
        self.last_operation.get_or_init(|| operation);
    }

    pub(crate) fn is_dead(&self) -> bool {
        let is_reached = |&last| self.inner.operations() >= last;
        self.dead.load(Relaxed) || self.last_operation.get().is_some_and(is_reached)
    }

    fn alive(&self) -> io::Result<()> {
        if self.is_dead() {
            return Err(io::Error::other("killed"));
        }
        Ok(())
    }

    pub(crate) fn power_cut(&self, seed: u64) -> Self {
        self.spoilt(self.inner.power_cut(seed))
    }

    pub(crate) fn power_cuts(&self, states_max: usize, seed: u64) -> impl Iterator<Item = Self> {
        self.inner
            .power_cuts(states_max, seed)
            .map(|state| self.spoilt(state))
    }

    /// Returns the name and content of each file.
    pub(crate) fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let names = self.inner.list().expect("a list");
        let bytes = |name: String| {
            let bytes = self.inner.get(&name).unwrap_or_default();
            (name, bytes)
        };
        names.into_iter().map(bytes).collect()
    }

    /// Applies the planted bug's effects to `state`, the files left by a power cut.
    fn spoilt(&self, state: FaultBackend) -> Self {
        let seen = self.seen();
        for (name, &(_, before)) in &seen.lengths {
            if self.bug == Bug::LengthSync
                && let Ok(file) = state.open(name, Access::Write)
                && file.len().expect("a length") > before
            {
                file.set_len(before).expect("a cut");
                file.sync().expect("a sync");
            }
        }
        for (name, (position, bytes)) in &seen.cut {
            let Some(now) = state.get(name).filter(|_| self.bug == Bug::CutBytes) else {
                continue;
            };
            let file = state.open(name, Access::Write).expect("a store");
            let end = now.len().min(*position as usize + bytes.len());
            let mut at = *position as usize;
            while at < end {
                let sector_end = (at - at % 512 + 512).min(end);
                if now[at..sector_end].iter().all(|&byte| byte == 0) {
                    let old = &bytes[at - *position as usize..sector_end - *position as usize];
                    file.write_at(old, at as u64).expect("a write");
                }
                at = sector_end;
            }
            file.sync().expect("a sync");
        }
        Self::new(state, self.bug, self.prepares)
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().expect("no thread panicked")
    }
}

impl Backend for Disk {
    type File = DiskFile;

    fn name(&self) -> String {
        "sabotaged".to_owned()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.inner.list()
    }

    fn open(&self, name: &str, access: Access) -> io::Result<DiskFile> {
        self.alive()?;
        let inner = self.inner.open(name, access)?;
        Ok(DiskFile {
            inner,
            disk: self.clone(),
            name: name.to_owned(),
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.alive()?;
        self.inner.remove(name)?;
        self.seen().lengths.remove(name);
        self.seen().cut.remove(name);
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.alive()?;
        let is_index = from.ends_with(".index.rewritten");
        match self.bug {
            Bug::IndexNotReplaced if is_index => self.inner.remove(from),
            Bug::StoreBeforeIndex if is_index => {
                self.seen().index_to_come = Some((from.to_owned(), to.to_owned()));
                Ok(())
            }
            _ => {
                self.inner.rename(from, to)?;
                // Make the store's new name durable before the index gets its new name.
                let index = self.seen().index_to_come.take();
                index.map_or(Ok(()), |(from, to)| {
                    self.inner.sync_directory()?;
                    self.inner.rename(&from, &to)
                })
            }
        }
    }

    fn copy_for_cut(&self, name: &str, bytes: u64) -> io::Result<bool> {
        self.alive()?;
        self.inner.copy_for_cut(name, bytes)
    }

    fn prepare_bytes(&self) -> u64 {
        match self.prepares {
            Prepares::Nothing => 0,
            Prepares::Mapped | Prepares::Unmapped => PREPARED_BYTES,
        }
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.alive()?;
        if self.bug == Bug::DirectorySync {
            return Ok(());
        }
        self.inner.sync_directory()
    }
}

#[derive(Debug)]
pub(crate) struct DiskFile {
    inner: FaultFile,
    disk: Disk,
    name: String,
}

impl DiskFile {
    fn is_store(&self) -> bool {
        self.name.ends_with(".store")
    }

    /// Returns whether this is an index that has entries but no store yet.
    fn is_of_no_store_yet(&self) -> io::Result<bool> {
        let Some(base) = self.name.strip_suffix(".index") else {
            return Ok(false);
        };
        let store = format!("{base}.store");
        Ok(self.inner.len()? > 0 && !self.disk.inner.list()?.contains(&store))
    }

    fn sync_late_stores(&self) -> io::Result<()> {
        let late = std::mem::take(&mut self.disk.seen().late);
        late.iter().try_for_each(BackendFile::sync)
    }
}

impl BackendFile for DiskFile {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.inner.read_at(buffer, position)
    }

    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        self.disk.alive()?;
        match (self.disk.bug, self.is_store()) {
            (Bug::BatchFields | Bug::ProducerFields, true) => {
                let bytes = without_fields(bytes, self.disk.bug);
                self.inner.write_at(&bytes, position)
            }
            (Bug::IndexLeads, false) => {
                self.inner.write_at(bytes, position)?;
                self.inner.sync()?;
                self.sync_late_stores()
            }
            (Bug::IndexLeads, true) => {
                self.sync_late_stores()?;
                self.inner.write_at(bytes, position)
            }
            _ => self.inner.write_at(bytes, position),
        }
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.disk.alive()?;
        let length = self.inner.len()?;
        if self.is_store() && bytes < length {
            if self.disk.bug == Bug::Cut {
                return Ok(());
            }
            let mut tail = vec![0; (length - bytes) as usize];
            self.inner.read_at(&mut tail, bytes)?;
            self.disk
                .seen()
                .cut
                .insert(self.name.clone(), (bytes, tail));
            self.disk.seen().lengths.remove(&self.name);
        }
        self.inner.set_len(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.alive()?;
        let mut seen = self.disk.seen();
        match (self.disk.bug, self.is_store()) {
            (Bug::StoreSync, true) | (Bug::IndexSync, false) => Ok(()),
            (Bug::RewrittenSync, _) if self.name.ends_with(".store.rewritten") => Ok(()),
            (Bug::GapIndexSync, false) if self.is_of_no_store_yet()? => Ok(()),
            (Bug::EveryOtherStoreSync, true) => {
                seen.syncs += 1;
                if seen.syncs.is_multiple_of(2) {
                    return Ok(());
                }
                self.inner.sync()
            }
            (Bug::IndexLeads, true) => {
                seen.late.push(self.inner.clone());
                Ok(())
            }
            (Bug::LengthSync, true) => {
                let length = self.inner.len()?;
                let lengths = seen.lengths.entry(self.name.clone()).or_insert((0, 0));
                *lengths = (length, lengths.0.min(length));
                self.inner.sync()
            }
            _ => self.inner.sync(),
        }
    }

    fn sync_and_compare(&self, bytes: Range<u64>) -> io::Result<bool> {
        self.disk.alive()?;
        if self.disk.prepares == Prepares::Unmapped {
            return Ok(false);
        }
        match self.disk.bug {
            Bug::TrustsCache => self.inner.sync().map(|()| true),
            _ => self.inner.sync_and_compare(bytes),
        }
    }

    /// Maps at most `MAPPED_BYTES` of the file, even if `bytes` is larger.
    fn map_tail(&self, position: u64, bytes: usize) -> io::Result<Option<Tail>> {
        if self.disk.prepares != Prepares::Mapped {
            return Ok(None);
        }
        let bytes = bytes.min(MAPPED_BYTES);
        let end = position + bytes as u64;
        if self.len()? < end {
            self.set_len(end)?;
        }
        let (disk, file) = (self.disk.clone(), self.inner.clone());
        let bug = Some(self.disk.bug)
            .filter(|bug| self.is_store() && matches!(bug, Bug::BatchFields | Bug::ProducerFields));
        let on_fill = move |at: usize, bytes: &[u8]| {
            if disk.alive().is_ok() {
                let bytes = match bug {
                    Some(bug) => without_fields(bytes, bug),
                    None => bytes.to_vec(),
                };
                if file.write_at(&bytes, position + at as u64).is_err() {
                    // If the write fails, continue as if the process was killed while it wrote to mapped memory.
                    disk.dead.store(true, Relaxed);
                }
            }
        };
        Tail::standing_for(bytes, on_fill).map(Some)
    }
}

/// Returns `frames` without their batch fields or producer fields, depending on `bug`. Replaces each such field with
/// one that readers ignore, and recomputes the checksums.
fn without_fields(frames: &[u8], bug: Bug) -> Vec<u8> {
    let mut frames = frames.to_vec();
    let mut rest = &mut frames[..];
    while let Some(length) = rest.first_chunk() {
        let whole = 8 + u64::from_be_bytes(*length) as usize;
        if whole > rest.len() {
            break;
        }
        let (frame, after) = std::mem::take(&mut rest).split_at_mut(whole);
        let checksum = whole - 8;
        let mut at = 8;
        while at < checksum - 1 {
            let tag = frame[at];
            let fields = if bug == Bug::BatchFields {
                8..10
            } else {
                10..12
            };
            if fields.contains(&(tag >> 3)) {
                frame[at] = 4 << 3 | tag & 7;
            }
            at += 1;
            let number = varint(frame, &mut at);
            // In a length-delimited field, `number` is the payload's length. Skip the payload.
            at += if tag & 7 == 2 { number } else { 0 };
        }
        let sum = XxHash3_64::oneshot(&frame[..checksum - 1]);
        frame[checksum..].copy_from_slice(&sum.to_le_bytes());
        rest = after;
    }
    frames
}

fn varint(bytes: &[u8], at: &mut usize) -> usize {
    let mut number = 0;
    for shift in (0..).step_by(7) {
        let byte = bytes[*at];
        *at += 1;
        number |= usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            break;
        }
    }
    number
}
