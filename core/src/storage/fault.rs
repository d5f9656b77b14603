//! Storage in memory that simulates failures, full disks and power cuts, for tests.

mod power;

use std::{
    collections::{BTreeMap, BTreeSet},
    io, mem,
    ops::Range,
    sync::{Arc, PoisonError},
};

pub use self::power::PowerCuts;
use super::{
    Access, Backend, BackendFile,
    replace::write_cut_copy,
    unreadable::{unreadable, unwritten},
};
use crate::{
    error::held,
    sync::{Mutex, MutexGuard},
};

/// The default size of a sector, which a disk writes completely or not at all.
const SECTOR_BYTES: usize = 512;
/// The number of bytes that the operating system reads at a time.
const PAGE_BYTES: usize = 4096;

/// A [`Backend`] in memory that simulates failing disks. Use it to test programs that are built on a log; the log's own
/// tests use it too. Clones share the files.
///
/// Each change of a file or of the directory is an *operation*, counted from 0. [`FaultBackend::fail`] makes an
/// operation fail. At any time you can get a copy of what is left after the process is killed
/// ([`FaultBackend::killed`]) or after a power cut ([`FaultBackend::power_cut`], [`FaultBackend::power_cuts`]).
///
/// The simulated disk has sectors, and the operating system has a page cache. After a power cut:
///
/// * Everything that was synced is there.
/// * Each sector of a file has the bytes that it had before or after any one of the writes since the last sync. Sectors
///   are independent of each other, so a later append may survive while an earlier one is lost. Within a sector, a
///   write survives only together with the earlier writes.
/// * Each file has one of the lengths that it had since its last sync, independently of which bytes survived. Lost
///   bytes within that length have their old value, or are zeros if they were never written before.
/// * Each file that was created, removed or renamed since the directory's last sync has its new name or its old one.
///
/// As on Linux, a failed sync drops the pending writes. Their bytes stay readable until a power cut, but later syncs
/// succeed without writing them. Only a later write to the same sector puts them on the disk.
///
/// ```
/// use proglog::{Error, Log, Options, testing::{Fault, FaultBackend}};
/// let disk = FaultBackend::new();
/// let log = Log::open_on(disk.clone(), Options::new())?;
/// log.append("durable")?;
/// disk.fail(disk.operations(), Fault::Error);
/// assert!(matches!(log.append("lost"), Err(Error::Io { .. })));
/// assert!(matches!(log.append("refused"), Err(Error::Poisoned { .. })));
///
/// let log = Log::open_on(disk.power_cut(7), Options::new())?;
/// assert_eq!(log.next_offset().0, 1);
/// # Ok::<(), Error>(())
/// ```
#[derive(Clone, Default)]
pub struct FaultBackend {
    disk: Arc<Mutex<Disk>>,
    /// Has a weak reference for each file that is open for writing.
    writers: Arc<()>,
}

impl std::fmt::Debug for FaultBackend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FaultBackend").finish_non_exhaustive()
    }
}

/// The way in which an operation fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// The operation returns an I/O error and changes nothing.
    Error,
    /// A write or sync does half of its work and then returns an I/O error. Any other operation fails as with
    /// [`Fault::Error`].
    Half,
    /// The disk is full: this operation and all later ones that need space fail.
    Full,
    /// The same as [`Fault::Full`], but a quota is used up instead of the disk.
    Quota,
    /// The operation takes effect and then returns an I/O error. A rename instead fails as with [`Fault::Error`].
    After,
}

#[derive(Clone, Debug)]
struct Disk {
    sector_bytes: usize,
    /// The directory as the running process sees it.
    names: BTreeMap<String, usize>,
    /// The directory on stable storage.
    names_durable: BTreeMap<String, usize>,
    /// The changes to the directory since its last sync, in order.
    names_unsynced: Vec<NameChange>,
    files: Vec<Content>,
    operations: u64,
    fault: Option<(u64, Fault)>,
    /// `Fault::Full` or `Fault::Quota` while the disk is out of space.
    full: Option<Fault>,
    has_windows_rules: bool,
    /// The names of the files that another program holds.
    held: BTreeSet<String>,
    burst: Burst,
}

/// Consecutive reads that fail, as when a disk is missing for a moment.
#[derive(Clone, Debug, Default)]
struct Burst {
    after: u64,
    reads: u64,
    prefix: String,
    includes_metadata: bool,
}

impl Burst {
    fn read(&mut self, name: &str) -> io::Result<()> {
        if self.reads == 0 || !name.starts_with(&self.prefix) {
            return Ok(());
        } else if self.after > 0 {
            self.after -= 1;
            return Ok(());
        }
        self.reads -= 1;
        Err(unreadable())
    }

    fn read_metadata(&mut self, name: &str) -> io::Result<()> {
        match self.includes_metadata {
            true => self.read(name),
            false => Ok(()),
        }
    }
}

impl Default for Disk {
    fn default() -> Self {
        Self {
            sector_bytes: SECTOR_BYTES,
            names: BTreeMap::new(),
            names_durable: BTreeMap::new(),
            names_unsynced: Vec::new(),
            files: Vec::new(),
            operations: 0,
            fault: None,
            full: None,
            has_windows_rules: false,
            held: BTreeSet::new(),
            burst: Burst::default(),
        }
    }
}

#[derive(Clone, Debug)]
enum NameChange {
    Made {
        name: String,
        file: usize,
    },
    Removed {
        name: String,
    },
    Renamed {
        from: String,
        to: String,
        file: usize,
    },
}

#[derive(Clone, Debug, Default)]
struct Content {
    now: Vec<u8>,
    durable: Vec<u8>,
    /// The changes since the last sync, in order.
    unsynced: Vec<Change>,
    /// The sectors that a failed sync did not write. A later write to a sector removes it from this set.
    lost: BTreeSet<usize>,
    /// The ranges of bytes that cannot be read.
    unreadable: Vec<Range<usize>>,
    /// Each open handle has a clone.
    handles: Arc<()>,
}

#[derive(Clone, Debug)]
enum Change {
    Write { position: usize, bytes: Vec<u8> },
    Length(usize),
}

impl FaultBackend {
    /// Creates an empty directory on a disk without faults, with sectors of 512 bytes.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty directory on a disk with sectors of `bytes` bytes. A sector is written completely or not at
    /// all.
    ///
    /// # Panics
    ///
    /// If `bytes` is 0.
    #[must_use]
    pub fn with_sector_bytes(bytes: usize) -> Self {
        assert!(bytes > 0, "a sector must have bytes");
        Self::of(Disk {
            sector_bytes: bytes,
            ..Disk::default()
        })
    }

    /// Gives the disk the rule of Windows that no rename replaces an open file. A cut then replaces its file by a copy,
    /// as in a real directory.
    #[must_use]
    pub fn with_windows_rules(self) -> Self {
        self.disk().has_windows_rules = true;
        self
    }

    /// Keeps a file from being renamed, replaced or removed until [`FaultBackend::heal`], as a virus scanner can.
    pub fn hold(&self, name: &str) {
        self.disk().held.insert(name.to_owned());
    }

    fn of(disk: Disk) -> Self {
        Self {
            disk: Arc::new(Mutex::new(disk)),
            writers: Arc::default(),
        }
    }

    /// Returns the number of operations so far.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.disk().operations
    }

    /// Makes the operation with this number fail. Cancels the fault that an earlier call planned.
    pub fn fail(&self, operation: u64, fault: Fault) {
        self.disk().fault = Some((operation, fault));
    }

    /// Makes bytes of a file unreadable, together with the rest of their 4,096-byte blocks, as a bad sector does. They
    /// stay unreadable after the process is killed.
    ///
    /// ```
    /// use proglog::{Damaged, Error, Log, Offset, Options, testing::FaultBackend};
    /// let disk = FaultBackend::new();
    /// let log = Log::open_on(disk.clone(), Options::new())?;
    /// log.append_batch([&[1; 9000], &[2; 9000], &[3; 9000]])?;
    /// disk.fail_reads("0.store", 14_000..14_001);
    /// let reader = Log::open_read_only_on(disk, Options::new())?;
    /// let read = reader.read(Offset(1));
    /// assert!(matches!(read, Err(Error::Corrupt { reason: Damaged::Unreadable, .. })));
    /// assert_eq!(reader.read(Offset(2))?.value(), [3; 9000]);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn fail_reads(&self, name: &str, bytes: Range<usize>) {
        let mut disk = self.disk();
        if let Some(&file) = disk.names.get(name) {
            let start = bytes.start - bytes.start % PAGE_BYTES;
            let end = bytes.end.div_ceil(PAGE_BYTES).saturating_mul(PAGE_BYTES);
            disk.files[file].unreadable.push(start..end);
        }
    }

    internal! {
        /// Lets `after` reads of the files whose names begin with `prefix` succeed, and the next `reads` fail. With
        /// `includes_metadata`, opening a file for reading, asking for its length and listing the files count as reads.
        pub fn fail_burst(&self, after: u64, reads: u64, prefix: &str, includes_metadata: bool) {
            let prefix = prefix.to_owned();
            self.disk().burst = Burst { after, reads, prefix, includes_metadata };
        }
    }

    /// Cancels a planned fault, releases held files, and gives a full disk free space again.
    pub fn heal(&self) {
        let mut disk = self.disk();
        disk.fault = None;
        disk.full = None;
        disk.held.clear();
        disk.burst = Burst::default();
    }

    /// Returns what is left if the process is killed now: everything that was written, synced or not.
    #[must_use]
    pub fn killed(&self) -> Self {
        let mut disk = self.disk().clone();
        (disk.fault, disk.full) = (None, None);
        for file in &mut disk.files {
            file.handles = Arc::default();
        }
        Self::of(disk)
    }

    /// Returns what is left if power is cut now: everything that was synced, and a part of the rest that depends on
    /// `seed`.
    #[must_use]
    pub fn power_cut(&self, seed: u64) -> Self {
        PowerCuts::new(&self.disk(), 0, 0).sample(seed)
    }

    /// Iterates over the states that a power cut could leave now. If there are more than `states_max`, returns a sample
    /// of that size. The sample starts with the extremes: no unsynced change survives, all do, or only names, only
    /// lengths or only bytes do. Next come states that lose or keep a single sector, then random ones based on `seed`.
    ///
    /// ```
    /// use proglog::{Log, Options, testing::FaultBackend};
    /// let disk = FaultBackend::new();
    /// let log = Log::open_on(disk.clone(), Options::new())?;
    /// log.append("durable")?;
    /// let states = disk.power_cuts(64, 0);
    /// assert!(states.are_all());
    /// for state in states {
    ///     let log = Log::open_on(state, Options::new())?;
    ///     assert_eq!(log.next_offset().0, 1);
    /// }
    /// # Ok::<(), proglog::Error>(())
    /// ```
    #[must_use]
    pub fn power_cuts(&self, states_max: usize, seed: u64) -> PowerCuts {
        PowerCuts::new(&self.disk(), states_max, seed)
    }

    /// Returns the bytes of a file, as the running process sees them.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<Vec<u8>> {
        let disk = self.disk();
        disk.names
            .get(name)
            .map(|&file| disk.files[file].now.clone())
    }

    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Disk {
    /// Counts an operation, and returns an error if it should fail.
    fn operation(&mut self, needs_space: bool) -> Result<(), Fault> {
        let number = self.operations;
        self.operations += 1;
        match self.fault {
            Some((at, fault)) if at == number => {
                if matches!(fault, Fault::Full | Fault::Quota) {
                    self.full = Some(fault);
                }
                Err(fault)
            }
            _ => match self.full.filter(|_| needs_space) {
                Some(full) => Err(full),
                None => Ok(()),
            },
        }
    }

    /// Counts an operation that cannot be half done, and performs it unless a fault prevents that.
    fn perform(&mut self, needs_space: bool, change: impl FnOnce(&mut Self)) -> io::Result<()> {
        let done = self.operation(needs_space);
        if matches!(done, Ok(()) | Err(Fault::After)) {
            change(self);
        }
        done.map_err(Fault::error)
    }

    fn change_name(&mut self, change: NameChange) {
        change.apply_to(&mut self.names);
        self.names_unsynced.push(change);
    }
}

impl NameChange {
    fn apply_to(&self, names: &mut BTreeMap<String, usize>) {
        match self {
            Self::Made { name, file } => {
                names.insert(name.clone(), *file);
            }
            Self::Removed { name } => {
                names.remove(name);
            }
            Self::Renamed { from, to, file } => {
                names.remove(from);
                names.insert(to.clone(), *file);
            }
        }
    }

    /// Returns the file that gets a name through this change, if any.
    fn file(&self) -> Option<usize> {
        match self {
            Self::Made { file, .. } | Self::Renamed { file, .. } => Some(*file),
            Self::Removed { .. } => None,
        }
    }
}

impl Fault {
    fn error(self) -> io::Error {
        match self {
            Self::Full => io::ErrorKind::StorageFull.into(),
            Self::Quota => io::ErrorKind::QuotaExceeded.into(),
            Self::Error | Self::Half | Self::After => io::Error::other("injected fault"),
        }
    }
}

impl Content {
    fn write(&mut self, position: usize, bytes: &[u8], sector_bytes: usize) {
        let end = position + bytes.len();
        let mut written = position..end;
        let change = Change::Write {
            position,
            bytes: bytes.to_vec(),
        };
        change.apply_to(&mut self.now);
        if !bytes.is_empty() {
            // The disk writes whole sectors, so the write also restores any bytes of its sectors that a failed sync
            // lost.
            let (first, last) = (position / sector_bytes, (end - 1) / sector_bytes);
            if self.lost.contains(&first) {
                written.start = first * sector_bytes;
            }
            if self.lost.contains(&last) {
                written.end = ((last + 1) * sector_bytes).min(self.now.len());
            }
            self.lost.retain(|sector| !(first..=last).contains(sector));
        }
        self.unsynced.push(Change::Write {
            position: written.start,
            bytes: self.now[written].to_vec(),
        });
    }

    fn set_len(&mut self, length: usize, sector_bytes: usize) {
        let change = Change::Length(length);
        change.apply_to(&mut self.now);
        self.unsynced.push(change);
        self.lost.retain(|sector| sector * sector_bytes < length);
    }

    /// Returns whether a write needs disk space that the file does not have yet.
    fn needs_space(&self, position: usize, bytes: usize, sector_bytes: usize) -> bool {
        let end = position.saturating_add(bytes);
        let mut sectors = position / sector_bytes..end.div_ceil(sector_bytes);
        end > self.now.len() || sectors.any(|sector| self.lost.contains(&sector))
    }

    fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            change.apply_to(&mut self.durable);
        }
    }

    /// Simulates a failed sync: the first `written` changes become durable, and the remaining writes are lost. Length
    /// changes stay pending, because real file systems retry them.
    fn fail_sync(&mut self, written: usize, sector_bytes: usize) {
        for (n, change) in mem::take(&mut self.unsynced).into_iter().enumerate() {
            match change {
                change if n < written => change.apply_to(&mut self.durable),
                Change::Write { position, bytes } => {
                    let end = position + bytes.len();
                    self.lost
                        .extend(position / sector_bytes..end.div_ceil(sector_bytes));
                }
                Change::Length(_) => self.unsynced.push(change),
            }
        }
    }
}

impl Change {
    fn apply_to(&self, to: &mut Vec<u8>) {
        match self {
            Self::Write { position, bytes } => {
                let end = position + bytes.len();
                if to.len() < end {
                    to.resize(end, 0);
                }
                to[*position..end].copy_from_slice(bytes);
            }
            Self::Length(length) => to.resize(*length, 0),
        }
    }
}

impl Backend for FaultBackend {
    type File = FaultFile;

    fn name(&self) -> String {
        "fault".to_owned()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.disk().burst.read_metadata("")?;
        Ok(self.disk().names.keys().cloned().collect())
    }

    fn open(&self, name: &str, access: Access) -> io::Result<FaultFile> {
        let mut disk = self.disk();
        if access == Access::Read {
            disk.burst.read_metadata(name)?;
        }
        let file = match disk.names.get(name) {
            Some(&file) => file,
            None if access == Access::Create => {
                let (name, file) = (name.to_owned(), disk.files.len());
                disk.perform(true, |disk| {
                    disk.files.push(Content::default());
                    disk.change_name(NameChange::Made { name, file });
                })?;
                file
            }
            None => return Err(io::ErrorKind::NotFound.into()),
        };
        Ok(FaultFile {
            disk: self.clone(),
            file,
            name: name.to_owned(),
            _handle: Arc::clone(&disk.files[file].handles),
            _writer: (access != Access::Read).then(|| Arc::downgrade(&self.writers)),
        })
    }

    fn may_have_writer(&self) -> bool {
        Arc::weak_count(&self.writers) > 0
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut disk = self.disk();
        if !disk.names.contains_key(name) {
            return Err(io::ErrorKind::NotFound.into());
        }
        if disk.held.contains(name) {
            return Err(held());
        }
        let name = name.to_owned();
        disk.perform(false, |disk| disk.change_name(NameChange::Removed { name }))
    }

    /// Replaces a file that has the new name. The rename is atomic, even across a power cut.
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut disk = self.disk();
        let Some(&file) = disk.names.get(from) else {
            return Err(io::ErrorKind::NotFound.into());
        };
        if disk.held.contains(from) {
            return Err(held());
        }
        let is_open = |&file: &usize| Arc::strong_count(&disk.files[file].handles) > 1;
        if disk.held.contains(to)
            || disk.has_windows_rules && disk.names.get(to).is_some_and(is_open)
        {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        disk.operation(false).map_err(Fault::error)?;
        disk.change_name(NameChange::Renamed {
            from: from.to_owned(),
            to: to.to_owned(),
            file,
        });
        Ok(())
    }

    fn is_held(&self, name: &str) -> bool {
        self.disk().held.contains(name)
    }

    fn copy_for_cut(&self, name: &str, bytes: u64) -> io::Result<bool> {
        if !self.disk().has_windows_rules {
            return Ok(false);
        }
        let mut kept = self.get(name).ok_or(io::ErrorKind::NotFound)?;
        kept.truncate(usize::try_from(bytes).unwrap_or(usize::MAX));
        write_cut_copy(self, name, |copy| {
            copy.set_len(0)?;
            copy.write_at(&kept, 0)?;
            copy.sync()
        })
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.disk().perform(false, |disk| {
            disk.names_durable = disk.names.clone();
            disk.names_unsynced.clear();
        })
    }
}

/// A file of a [`FaultBackend`].
#[derive(Clone, Debug)]
pub struct FaultFile {
    disk: FaultBackend,
    file: usize,
    /// The name by which it was opened.
    name: String,
    _handle: Arc<()>,
    _writer: Option<std::sync::Weak<()>>,
}

impl BackendFile for FaultFile {
    fn len(&self) -> io::Result<u64> {
        let mut disk = self.disk.disk();
        disk.burst.read_metadata(&self.name)?;
        Ok(disk.files[self.file].now.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let mut disk = self.disk.disk();
        disk.burst.read(&self.name)?;
        let file = &disk.files[self.file];
        let at = usize::try_from(position).unwrap_or(usize::MAX);
        let rest = file.now.get(at..).unwrap_or_default();
        let read = rest.len().min(buffer.len());
        let is_in = |bad: &Range<usize>| bad.start < at.saturating_add(read) && at < bad.end;
        if file.unreadable.iter().any(is_in) {
            return Err(unreadable());
        }
        buffer[..read].copy_from_slice(&rest[..read]);
        Ok(read)
    }

    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        let mut disk = self.disk.disk();
        let position = usize::try_from(position).map_err(|_| io::ErrorKind::OutOfMemory)?;
        let sector_bytes = disk.sector_bytes;
        let needs_space = disk.files[self.file].needs_space(position, bytes.len(), sector_bytes);
        let done = disk.operation(needs_space);
        let written = match done {
            Ok(()) | Err(Fault::After) => bytes,
            Err(Fault::Half | Fault::Full | Fault::Quota) => &bytes[..bytes.len() / 2],
            Err(Fault::Error) => &[],
        };
        if !written.is_empty() {
            disk.files[self.file].write(position, written, sector_bytes);
        }
        done.map_err(Fault::error)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        let mut disk = self.disk.disk();
        let length = usize::try_from(bytes).map_err(|_| io::ErrorKind::OutOfMemory)?;
        let grows = length > disk.files[self.file].now.len();
        disk.perform(grows, |disk| {
            disk.files[self.file].set_len(length, disk.sector_bytes);
        })
    }

    fn sync_and_compare(&self, bytes: Range<u64>) -> io::Result<bool> {
        self.sync()?;
        let [start, end] =
            [bytes.start, bytes.end].map(|at| usize::try_from(at).unwrap_or(usize::MAX));
        let Content { now, durable, .. } = &self.disk.disk().files[self.file];
        let end = end.min(now.len());
        let is_same = now.len() == durable.len() && now.get(start..end) == durable.get(start..end);
        is_same.then_some(true).ok_or_else(unwritten)
    }

    fn sync(&self) -> io::Result<()> {
        let mut disk = self.disk.disk();
        let done = disk.operation(false);
        let sector_bytes = disk.sector_bytes;
        let file = &mut disk.files[self.file];
        match done {
            Ok(()) | Err(Fault::After) => file.sync(),
            Err(Fault::Half) => file.fail_sync(file.unsynced.len() / 2, sector_bytes),
            Err(_) => file.fail_sync(0, sector_bytes),
        }
        done.map_err(Fault::error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operation_can_fail_after_it_has_taken_effect() {
        let disk = FaultBackend::new();
        let fails = |call: &dyn Fn() -> io::Result<()>| {
            disk.fail(disk.operations(), Fault::After);
            call().unwrap_err();
        };
        fails(&|| disk.open("f", Access::Create).map(drop));
        let file = disk.open("f", Access::Write).unwrap();
        fails(&|| file.write_at(b"abcd", 0));
        fails(&|| file.set_len(3));
        fails(&|| file.sync());
        fails(&|| disk.sync_directory());
        fails(&|| disk.rename("f", "g"));
        for state in disk.power_cuts(16, 0) {
            assert_eq!(state.get("f").unwrap(), b"abc");
        }
        fails(&|| disk.remove("f"));
        assert!(disk.list().unwrap().is_empty());
    }

    #[test]
    fn the_widest_range_makes_a_whole_file_unreadable() {
        let disk = FaultBackend::new();
        let file = disk.open("f", Access::Create).unwrap();
        file.write_at(b"a", 0).unwrap();
        disk.fail_reads("f", 0..usize::MAX);
        file.read_at(&mut [0], 0).unwrap_err();
    }
}
