//! Streams: named logs, each in its own home (storage location). The server serves them at `/v1/stream/{name}`.
//!
//! [`Streams`] passes each operation to its [`Ownership`]. What only a single server does is in [`standalone`], and what only joined
//! servers do is in [`clustered`]. The other modules serve both, but for the files named `clustered.rs` in the policy and
//! the metadata of a single log.

mod accounts;
mod changes;
mod checks;
pub(crate) mod clock;
pub(crate) mod clustered;
mod compact;
mod conditions;
mod config_file;
mod configure;
pub(crate) mod copies;
mod create;
mod erasure;
mod expiry;
mod followers;
mod list;
mod ownership;
mod policy;
mod redact;
mod registry;
mod review;
mod root;
mod settings;
pub(crate) mod standalone;
mod stream;
mod summarize;

use std::{
    path::Path,
    sync::{Arc, Mutex, Weak, atomic::Ordering::SeqCst},
    time::Duration,
};

use proglog::{Options, Retention};
use tokio::{sync::watch, time::Instant};

pub use self::settings::{StreamLimits, segment_bytes_for};
pub(crate) use self::{
    changes::{ChangePage, Changed},
    clock::trace::Absence,
    clustered::{Clustered, cache::Pin},
    conditions::{DIRECTORY_REPLACED, DISK_FULL, INODES_FULL},
    configure::{Changeable, SettingsChange},
    copies::{
        effects::{adopt_effects, removed_effects},
        state::CopiedState,
    },
    create::{Create, ForkFrom, without_state},
    erasure::erase_copy,
    followers::Follower,
    list::{Listed, Selection, readable},
    ownership::Ownership,
    policy::retention::remove_expired,
    redact::RedactionTerms,
    settings::for_full_batches,
    standalone::{Standalone, removal::kept::KeptStream},
    stream::Stream,
    summarize::{Summarize, SummaryCondition},
};
use self::{registry::Registry, settings::Settings};
#[cfg(doc)]
use crate::ErrorKind;
use crate::{
    EngineKind, Home, Result, WriteRules,
    log::{JournalLimits, ServedLog},
};

/// The streams of a server. Each is a log with a name, in a directory of its own below `streams/` in the server's
/// directory.
pub struct Streams {
    pub(crate) ownership: Ownership,
    settings: Arc<Settings>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) write_rules: WriteRules,
    /// The conditions that were last logged as active.
    logged_conditions: Mutex<Vec<&'static str>>,
    /// The log at `/`, while it is served.
    root: Mutex<Weak<ServedLog>>,
    root_retention: Retention,
    /// When its retention was last enforced while the server rested.
    root_retained: Mutex<Instant>,
}

impl Streams {
    /// Opens the streams below a server's directory. Writes nothing there until the first stream is created.
    #[must_use]
    pub fn open(server: &Path, kind: EngineKind, options: Options, limits: StreamLimits) -> Self {
        let home = Home::directory(kind, server);
        let taken = home.backend.take_over();
        let journal = JournalLimits::for_disk_of(&home);
        let mut standalone = Standalone::new(home, options, limits, journal);
        // Ignore errors: a directory has no outages, and a journal error is recorded in `unreadable`.
        let _ = standalone.start();
        standalone
            .unreadable
            .extend(taken.err().map(|it| it.to_string()));
        let standalone = Arc::new(standalone);
        // Without its thread, the journal is emptied at the stop.
        standalone
            .loader
            .resume()
            .unwrap_or_else(|error| tracing::warn!("{error}"));
        Self::new(Ownership::Standalone(standalone))
    }

    /// Opens the streams of a server, like [`Streams::open`], in any home.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`] if a cluster does not list its streams; [`ErrorKind::Io`].
    pub fn open_in(server: Home, options: Options, limits: StreamLimits) -> Result<Self> {
        let journal = JournalLimits::for_disk_of(&server);
        Self::open_with(server, options, limits, journal)
    }

    pub(crate) fn open_with(
        server: Home,
        options: Options,
        limits: StreamLimits,
        journal: JournalLimits,
    ) -> Result<Self> {
        server.check_finished()?;
        server.backend.take_over()?;
        Ok(Self::new(if server.is_joined() {
            Ownership::Clustered(Arc::new(Clustered::join(server, options, limits)?))
        } else {
            let mut standalone = Standalone::new(server, options, limits, journal);
            standalone.start()?;
            let standalone = Arc::new(standalone);
            standalone.loader.resume()?;
            Ownership::Standalone(standalone)
        }))
    }

    /// Sets which streams record authors, have their appends checked, or get a default retention. Must match on all
    /// joined servers.
    #[must_use]
    pub fn with_write_rules(mut self, rules: WriteRules) -> Self {
        self.write_rules = rules;
        self
    }

    /// Sets how long the files of a deleted or expired stream are kept, unless the disk runs low. The default is a day.
    #[must_use]
    pub fn with_removed_kept(self, kept: Duration) -> Self {
        if let Ownership::Standalone(standalone) = &self.ownership {
            standalone.space.set_removed_kept(kept);
        }
        self
    }

    pub(crate) fn new(ownership: Ownership) -> Self {
        let (settings, registry) = match &ownership {
            Ownership::Standalone(standalone) => (&standalone.settings, &standalone.registry),
            Ownership::Clustered(joined) => (&joined.settings, &joined.registry),
        };
        Self {
            settings: Arc::clone(settings),
            registry: Arc::clone(registry),
            ownership,
            write_rules: WriteRules::default(),
            logged_conditions: Mutex::default(),
            root: Mutex::default(),
            root_retention: Retention::new(),
            root_retained: Mutex::new(Instant::now()),
        }
    }

    /// Returns a number that rises while [`Streams::close`] closes the streams' logs.
    #[must_use]
    pub fn closing_progress(&self) -> u64 {
        self.registry.closed_logs.load(SeqCst)
    }

    /// Returns whether the record header with this name holds stream state, such as a producer or the closed flag.
    /// Remove such headers before appending a record to another stream.
    #[must_use]
    pub fn is_state_header(name: &str) -> bool {
        crate::metadata::state::HEADERS.contains(&name)
    }

    /// Returns an error message for each stream that could not be read at startup. The other streams still work.
    /// A directory with more than 256 streams is examined later, and such errors are logged.
    #[must_use]
    pub fn unreadable(&self) -> &[String] {
        match &self.ownership {
            Ownership::Standalone(standalone) => &standalone.unreadable,
            Ownership::Clustered(_) => &[],
        }
    }

    /// Checks that this server still owns the streams. On NATS, another server takes over if this one stops answering.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Locked`] if another server has taken over; this one must stop then. [`ErrorKind::Unavailable`].
    /// [`ErrorKind::Io`] if the server's directory was moved or replaced.
    pub fn check_in_charge(&self) -> Result<()> {
        self.home().backend.check_in_charge()
    }

    /// Ends the requests that wait for new messages.
    pub fn stop(&self) {
        self.registry.stopping.send_replace(true);
    }

    pub(crate) fn stopping(&self) -> watch::Receiver<bool> {
        self.registry.stopping.subscribe()
    }

    pub(crate) fn home(&self) -> &Home {
        &self.settings.home
    }

    pub(crate) fn wall_ms(&self) -> u64 {
        self.settings.clock.wall_ms()
    }
}

impl Drop for Streams {
    /// Ends the background work of any thread that still holds the server's mode.
    fn drop(&mut self) {
        self.stop();
    }
}
