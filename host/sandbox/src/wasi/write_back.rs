//! Moves a guest's bytes to the disk before it asks for a sync. The native log does that for itself, with the same sizes
//! (`StoreWriter::start_write_back`) and with its sealer thread, but WASI has neither threads nor a call for it.
//!
//! This promises nothing: the guest's own sync still writes whatever is left, and reports every failure.

use std::{
    ops::Range,
    sync::{
        Arc, Weak,
        mpsc::{self, SyncSender},
    },
    thread,
    time::{Duration, Instant},
};

use proglog::{
    embed::system::PerProcess,
    storage::{BackendFile, FsFile},
};

use crate::lazy::TryLazy;

/// Write-back ends at multiples of this, so that it never takes a page that the guest is still filling.
const STEP_BYTES: u64 = 256 << 10;
/// The guest is expected to sync a file again, until it has written this much since its last sync.
const EXPECTED_BYTES_MAX: u64 = 16 << 20;
/// If no sync is expected, the host syncs a file once this much has gathered. The guest would otherwise sync a full
/// segment within one append.
const GATHERED_BYTES_MIN: u64 = 4 << 20;
/// The host first waits this long, because a sync slows a burst of writes to the pace of the disk.
const BURST: Duration = Duration::from_millis(100);

/// Takes the files to sync. One thread serves all guests of the process.
static SYNCER: PerProcess<TryLazy<SyncSender<Weak<FsFile>>>> =
    PerProcess::new(|| TryLazy::new(start_syncer));

fn start_syncer() -> Result<SyncSender<Weak<FsFile>>, String> {
    let (sender, files) = mpsc::sync_channel::<Weak<FsFile>>(1);
    let run = move || {
        for file in files {
            // Linux reports a failed write once to each open file. Open the file again, so that the guest's sync fails too.
            if let Some(Ok(Some(own))) = file.upgrade().map(|it| it.reopen()) {
                let _ = own.sync();
            }
        }
    };
    let thread = thread::Builder::new().name("proglog-syncer".to_owned());
    thread.spawn(run).map(|_| sender).map_err(|e| e.to_string())
}

/// Tracks a file's writes since the guest's last sync.
#[derive(Default)]
pub(crate) struct WriteBack {
    /// How many more bytes may be written while a sync is expected.
    expected_bytes: u64,
    /// The latest consecutive bytes that have not completed a step.
    open: Range<u64>,
    /// When the first step was completed that the host has not synced either, and the size of all such steps.
    gathered: Option<(Instant, u64)>,
}

#[derive(Debug, PartialEq)]
enum Action {
    /// Starts writing these bytes, so that the disk works while the guest encodes the next frames.
    Begin(Range<u64>),
    Sync,
}

impl WriteBack {
    pub(crate) fn after_sync() -> Self {
        Self {
            expected_bytes: EXPECTED_BYTES_MAX,
            ..Self::default()
        }
    }

    pub(crate) fn wrote(&mut self, file: &Arc<FsFile>, bytes: Range<u64>) {
        if !super::system::TELLS_EACH_OPEN_FILE {
            return;
        }
        let is_taken = |syncer: &SyncSender<_>| syncer.try_send(Arc::downgrade(file)).is_ok();
        match self.add(bytes, Instant::now) {
            Some(Action::Begin(bytes)) => file.begin_sync(bytes),
            Some(Action::Sync) if SYNCER.get().get().is_ok_and(is_taken) => {
                self.gathered = None;
            }
            // If the thread is busy or cannot be started, the next step asks again.
            _ => {}
        }
    }

    fn add(&mut self, written: Range<u64>, now: impl Fn() -> Instant) -> Option<Action> {
        match written.start == self.open.end {
            true => self.open.end = written.end,
            false => self.open = written,
        }
        let steps = self.open.start..self.open.end / STEP_BYTES * STEP_BYTES;
        let bytes = (steps.end.checked_sub(steps.start)).filter(|&it| it >= STEP_BYTES / 2)?;
        self.open.start = steps.end;
        if self.expected_bytes > 0 {
            self.expected_bytes = self.expected_bytes.saturating_sub(bytes);
            return Some(Action::Begin(steps));
        }
        let (since, gathered) = self.gathered.get_or_insert_with(|| (now(), 0));
        *gathered = gathered.saturating_add(bytes);
        (*gathered >= GATHERED_BYTES_MIN && now() - *since >= BURST).then_some(Action::Sync)
    }
}

#[cfg(test)]
mod tests {
    use super::{STEP_BYTES as STEP, *};

    #[test]
    fn whole_steps_are_begun_while_a_sync_is_expected() {
        let mut file = WriteBack::after_sync();
        let mut add = |bytes| file.add(bytes, Instant::now);
        assert_eq!(add(STEP - 100..STEP + 100), None);
        assert_eq!(add(STEP + 100..2 * STEP - 1), None);
        let begun = Action::Begin(STEP - 100..2 * STEP);
        assert_eq!(add(2 * STEP - 1..2 * STEP + 9), Some(begun));
        assert_eq!(add(u64::MAX - 1..u64::MAX), None);
        assert!(add(0..EXPECTED_BYTES_MAX).is_some());
        assert_eq!(add(0..STEP), None);
    }

    #[test]
    fn the_host_syncs_a_steady_load_but_waits_for_a_burst_and_for_enough_bytes() {
        let first_sync = |step_time: Duration| {
            let (mut file, began) = (WriteBack::default(), Instant::now());
            (0..256).find(|&step| {
                let (start, now) = (u64::from(step) * STEP, began + step_time * step);
                file.add(start..start + STEP, || now) == Some(Action::Sync)
            })
        };
        assert_eq!(first_sync(Duration::from_micros(200)), None);
        assert_eq!(first_sync(Duration::from_millis(2)), Some(50));
        assert_eq!(first_sync(Duration::from_secs(1)), Some(15));
    }
}
