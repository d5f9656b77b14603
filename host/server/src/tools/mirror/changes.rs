//! Chooses the logs that `Mirror::follow` polls, so that idle logs cause little traffic.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use proglog_engine::home::{STREAMS, Watching};

use crate::{Home, lock};

/// Change notifications can be lost, so a round-robin *sweep* also polls one log per this interval.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// A sweep polls only records. After this many sweeps, all metadata and the list of streams are polled too.
const SWEEPS_MAX: usize = 10;
/// How long to poll all logs after a change without a notification, such as one made by an older proglog.
const POLLING_TIME: Duration = Duration::from_secs(60);

/// The logs to poll. Maps a home's display name to whether its metadata must be polled too.
pub(super) type Due = BTreeMap<String, bool>;

pub(super) struct Changes {
    announced: Arc<Mutex<Due>>,
    _watching: Watching,
    /// Whether the last round completed.
    is_up_to_date: bool,
    /// Whether this round should find no new records: the last round completed, and no notification has arrived since.
    expects_none: bool,
    unannounced: Option<Instant>,
    /// When the sweep last polled a log. `steps` counts its polls since the last round that covered all logs.
    swept: Instant,
    steps: usize,
}

impl Changes {
    /// Subscribes to change notifications. Returns `None` if `home` does not provide them.
    pub(super) fn watch(home: &Home) -> Option<Self> {
        let announced = Arc::<Mutex<Due>>::default();
        let shared = Arc::clone(&announced);
        let wake = move |home: &str, is_metadata| {
            *lock(&shared).entry(home.to_owned()).or_default() |= is_metadata;
        };
        Some(Self {
            _watching: home.backend.watch(true, Box::new(wake))?,
            announced,
            is_up_to_date: false,
            expects_none: false,
            unannounced: None,
            swept: Instant::now(),
            steps: 0,
        })
    }

    /// Begins a round. Returns the homes to examine. `None` means all of them, plus the list of streams.
    pub(super) fn begin<'a>(
        &mut self,
        mut homes: impl ExactSizeIterator<Item = &'a Home>,
    ) -> Option<Due> {
        let mut due = mem::take(&mut *lock(&self.announced));
        let was_up_to_date = mem::take(&mut self.is_up_to_date);
        self.expects_none = was_up_to_date && due.is_empty();
        (self.unannounced).take_if(|time| !due.is_empty() || time.elapsed() > POLLING_TIME);
        if !was_up_to_date || self.unannounced.is_some() || self.steps >= SWEEPS_MAX * homes.len() {
            self.steps = 0;
            return None;
        }
        if self.swept.elapsed() >= SWEEP_INTERVAL {
            let home = homes.nth(self.steps % homes.len())?;
            due.entry(home.to_string()).or_default();
            (self.swept, self.steps) = (Instant::now(), self.steps + 1);
        }
        Some(due)
    }

    /// Records that a round completed. `has_copied` says whether it found new records.
    pub(super) fn end(&mut self, has_copied: bool) {
        self.is_up_to_date = true;
        if has_copied && self.expects_none && lock(&self.announced).is_empty() {
            self.unannounced = Some(Instant::now());
        }
    }
}

/// Returns the homes of the streams that may have been created or removed, because their metadata has changed.
pub(super) fn reconfigured_streams(due: &Due, server: &Home) -> Vec<Home> {
    let prefix = format!("{server}/{STREAMS}/");
    let changed = due.iter().filter(|(_, is_metadata)| **is_metadata);
    let names = changed.filter_map(|(home, _)| home.strip_prefix(&prefix));
    names
        .map(|it| Home::of(server.backend.stream(it)))
        .collect()
}
