//! Decides which logs a following mirror examines, so that it is quiet while they are idle.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use proglog_engine::home::{STREAMS, Watching};

use crate::{Home, lock};

/// Announcements can be lost, so the logs are also polled in turn, one per interval.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// After this many sweeps over the logs' records, their metadata and the list of streams are examined too.
const SWEEPS_MAX: usize = 10;
/// How long all logs are polled after a change that was not announced. Its writer may be an older proglog.
const POLLING_TIME: Duration = Duration::from_secs(60);

/// The display names of homes, each with whether to examine its metadata too.
pub(super) type Due = BTreeMap<String, bool>;

pub(super) struct Changes {
    announced: Arc<Mutex<Due>>,
    _watching: Watching,
    /// Whether the last round has copied all that was due.
    is_up_to_date: bool,
    /// Whether the running round began up to date and without an announcement.
    expects_none: bool,
    unannounced: Option<Instant>,
    /// The time of the last step of the sweep, and the steps since all logs were examined.
    swept: Instant,
    steps: usize,
}

impl Changes {
    /// Returns `None` if the home announces nothing.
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

    /// Ends a round that has copied all that was due.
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
