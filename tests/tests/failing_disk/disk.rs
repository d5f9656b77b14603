//! A disk in memory. It counts its operations, fails on demand, and loses unflushed writes when the power is cut.

use std::{
    collections::BTreeMap,
    mem,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use fastrand::Rng;
use fuser::Errno;
use serde::{Deserialize, Serialize};

/// The size of a page in bytes. A page fails or is lost as a whole.
pub(crate) const PAGE_BYTES: usize = 4096;

/// The content of a disk, by the number of the page. A page that was never written is missing, and reads as zeros.
pub(crate) type Pages = BTreeMap<u64, Arc<[u8; PAGE_BYTES]>>;

/// An operation of the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Operation {
    Read,
    /// Writes pages that `mkfs` left unused. They hold mostly the content of files.
    WriteFiles,
    /// Writes pages that `mkfs` used for the file system's journal and tables.
    WriteTables,
    Flush,
}

/// How an operation fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Failure {
    /// One operation fails with an I/O error.
    Once,
    /// One write fails with an I/O error, after it has written only every other page.
    Torn,
    /// This operation and all later ones of its kind fail with an I/O error.
    UntilHealed,
    /// This operation and all later ones of its kind fail with `ENOSPC`, as on a thinly provisioned disk.
    NoSpace,
    /// No disk operation fails, but the file system is filled until only `Fault::after` pages are free.
    Full,
}

impl Operation {
    /// Returns the ways in which the operation can fail.
    pub(crate) fn failures(self) -> &'static [Failure] {
        use Failure::{Full, NoSpace, Once, Torn, UntilHealed};
        match self {
            Self::Read | Self::Flush => &[Once, UntilHealed],
            Self::WriteFiles => &[Once, Torn, UntilHealed, NoSpace, Full],
            Self::WriteTables => &[Once, Torn, UntilHealed, NoSpace],
        }
    }
}

/// The operation that fails, and how it fails.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Fault {
    pub(crate) operation: Operation,
    /// The number of operations of this kind that succeed first.
    pub(crate) after: u64,
    pub(crate) failure: Failure,
}

/// The number of calls of each operation, in the order of [`Operation`].
pub(crate) type Counts = [u64; 4];

/// The disk, shared by the test and the FUSE thread.
pub(crate) struct Disk {
    pub(crate) bytes: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    pages: Pages,
    /// For each page that was written since the last flush, its content at that flush. `None` is a page that had never
    /// been written.
    unflushed: BTreeMap<u64, Option<Arc<[u8; PAGE_BYTES]>>>,
    /// The content of the disk right after formatting.
    new: Pages,
    counts: Counts,
    fault: Option<Fault>,
    has_failed: bool,
    bad_page: Option<u64>,
    /// Whether the power is cut. Writes then change nothing.
    is_off: bool,
}

impl Disk {
    pub(crate) fn new(bytes: u64) -> Self {
        let state = Mutex::default();
        Self { bytes, state }
    }

    pub(crate) fn read(&self, position: u64, bytes: usize) -> Result<Vec<u8>, Errno> {
        let mut state = self.state();
        state.ask(Operation::Read)?;
        let mut read = Vec::with_capacity(bytes);
        for (number, within) in pages_of(position, bytes) {
            if state.bad_page == Some(number) {
                return Err(Errno::EIO);
            }
            match state.pages.get(&number) {
                Some(page) => read.extend_from_slice(&page[within]),
                None => read.resize(read.len() + within.len(), 0),
            }
        }
        Ok(read)
    }

    pub(crate) fn write(&self, position: u64, mut bytes: &[u8]) -> Result<(), Errno> {
        let mut state = self.state();
        let is_new = |(number, _)| state.new.contains_key(&number);
        let asked = if pages_of(position, bytes.len()).all(is_new) {
            state.ask(Operation::WriteTables)
        } else {
            state.ask(Operation::WriteFiles)
        };
        let is_torn = matches!(state.fault, Some(fault) if fault.failure == Failure::Torn);
        if state.is_off || asked.is_err() && !is_torn {
            return asked;
        }
        let State {
            pages, unflushed, ..
        } = &mut *state;
        for (number, within) in pages_of(position, bytes.len()) {
            let written = bytes.split_off(..within.len()).expect("a part of them");
            if asked.is_err() && number % 2 == 0 {
                continue;
            }
            let before = || pages.get(&number).cloned();
            unflushed.entry(number).or_insert_with(before);
            let empty = || Arc::new([0; PAGE_BYTES]);
            let page = pages.entry(number).or_insert_with(empty);
            Arc::make_mut(page)[within].copy_from_slice(written);
        }
        asked
    }

    pub(crate) fn flush(&self) -> Result<(), Errno> {
        let mut state = self.state();
        state.ask(Operation::Flush)?;
        state.unflushed.clear();
        Ok(())
    }

    pub(crate) fn pages(&self) -> Pages {
        self.state().pages.clone()
    }

    /// Saves and returns the content of the freshly formatted disk.
    pub(crate) fn formatted(&self) -> Pages {
        let mut state = self.state();
        state.new = state.pages.clone();
        state.new.clone()
    }

    /// Replaces the content of the disk, and switches the disk on.
    pub(crate) fn replace(&self, pages: Pages) {
        let mut state = self.state();
        state.pages = pages;
        state.unflushed.clear();
        state.is_off = false;
    }

    /// Cuts the power, so that later writes are lost. Returns the surviving content: flushed pages are intact, and each
    /// unflushed page has either its old or its new content.
    pub(crate) fn cut_power(&self, rng: &mut Rng) -> Pages {
        let mut state = self.state();
        state.is_off = true;
        let mut pages = state.pages.clone();
        // The disk may have stored none, some or all of the unflushed pages.
        let kept_of_four = [0, 2, 4][rng.usize(..3)];
        for (&number, before) in &state.unflushed {
            if rng.u8(..4) >= kept_of_four {
                match before {
                    Some(page) => pages.insert(number, Arc::clone(page)),
                    None => pages.remove(&number),
                };
            }
        }
        pages
    }

    /// Returns whether files were written since the counts were reset.
    pub(crate) fn has_file_writes(&self) -> bool {
        self.state().counts[Operation::WriteFiles as usize] > 0
    }

    /// Returns the operation counts and resets them.
    pub(crate) fn take_counts(&self) -> Counts {
        mem::take(&mut self.state().counts)
    }

    pub(crate) fn fail(&self, fault: Fault) {
        self.state().fault = Some(fault);
    }

    /// Returns whether all writes of files fail until the disk is healed.
    pub(crate) fn keeps_failing_files(&self) -> bool {
        self.state().fault.is_some_and(|it| {
            (it.operation, it.after) == (Operation::WriteFiles, 0)
                && matches!(it.failure, Failure::UntilHealed | Failure::NoSpace)
        })
    }

    /// Makes a page unreadable.
    pub(crate) fn damage(&self, page: u64) {
        self.state().bad_page = Some(page);
    }

    /// Ends all faults. Returns whether an operation has failed since the last call of this function.
    pub(crate) fn heal(&self) -> bool {
        let mut state = self.state();
        state.fault = None;
        state.bad_page = None;
        mem::take(&mut state.has_failed)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Counts an operation, and returns an error if the fault makes it fail.
    fn ask(&mut self, operation: Operation) -> Result<(), Errno> {
        self.counts[operation as usize] += 1;
        let fault = self.fault.as_mut();
        let Some(fault) = fault.filter(|fault| fault.operation == operation) else {
            return Ok(());
        };
        if fault.after > 0 {
            fault.after -= 1;
            return Ok(());
        }
        match fault.failure {
            Failure::Once | Failure::Torn if self.has_failed => return Ok(()),
            _ => self.has_failed = true,
        }
        Err(match fault.failure {
            Failure::NoSpace => Errno::ENOSPC,
            _ => Errno::EIO,
        })
    }
}

/// Returns the numbers of the pages that an operation uses, each with the range of its bytes.
fn pages_of(position: u64, bytes: usize) -> impl Iterator<Item = (u64, Range<usize>)> {
    let page_bytes = PAGE_BYTES as u64;
    let end = position + bytes as u64;
    (position / page_bytes..end.div_ceil(page_bytes)).map(move |number| {
        let start = number * page_bytes;
        let within = |at: u64| usize::try_from(at - start).expect("a place in a page");
        let bytes = within(position.max(start))..within(end.min(start + page_bytes));
        (number, bytes)
    })
}
