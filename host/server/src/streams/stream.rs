//! One stream: a served log with a name, a type and an expiry.

use std::{
    iter,
    ops::Range,
    path::Path,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use proglog::{Offset, format::ENTRY_BYTES};
use proglog_engine::{
    catalog::End,
    numbers::{Life, Revision, StreamId},
};

use super::{
    Settings,
    accounts::Usage,
    config_file::ConfigFile,
    policy::{StreamPolicy, use_step},
};
use crate::{
    Engine, Home, Outcome, ServerError, lock,
    log::{Bounds, CommitGroups, Journal, Peers, Resting, ServedLog, Sharing},
    metadata::{
        config::Config,
        gaps::{self, Gaps},
    },
    storage::home::directory_name,
};

/// A stream leaves memory after this time without use.
const IDLE: Duration = Duration::from_secs(30);

/// Stream details that can be read only by opening the log.
#[derive(Clone)]
pub(crate) struct Details {
    pub(crate) bytes: u64,
    pub(crate) appended_ms: Option<u64>,
    /// The log's offset range and revision when these details were read.
    pub(super) as_of: (Range<Offset>, Revision),
}

pub(crate) struct Stream {
    /// The configuration as of when the stream was loaded or created. For fields that can change, such as
    /// the expiry and the retention, use [`Stream::current`].
    pub(crate) config: Arc<Config>,
    pub(crate) is_json: bool,
    /// Whether this run has created the stream.
    pub(super) is_new: bool,
    log: OnceLock<Arc<ServedLog>>,
    commits: Commits,
    /// The state in which `log` begins.
    resting: Resting,
    /// How much earlier the last use was than `resting` says, if that was learnt only after the stream was loaded.
    earlier_ms: AtomicU64,
    /// Whether the journal had entries of the stream at the start. No other program can have used it since the last run.
    pub(super) is_replayed: AtomicBool,
    pub(super) file: Arc<ConfigFile>,
    /// Whether the deletion of this stream has begun. A failed deletion is retried later.
    pub(super) is_leaving: AtomicBool,
    /// Whether this server has seen that an [erased](Config::is_erased) stream has no other file than `stream.json`.
    pub(super) is_empty: AtomicBool,
    /// The server's uptime at which to try the [waiting redactions](Config::waiting_redactions) again.
    pub(super) retry_seconds: AtomicU64,
    /// How many running redactions have promised to keep the stream's state. They would withdraw a new summary.
    pub(super) summary_keepers: AtomicU32,
    /// Forces the stream to count as expired, regardless of its settings and the clock.
    is_marked_expired: AtomicBool,
    pub(super) settings: Arc<Settings>,
    /// The content of `gaps.json`, while requests use the stream.
    gaps: Mutex<Option<Arc<Gaps>>>,
    /// The cached details from the last listing.
    pub(super) details: Mutex<Option<Box<Details>>>,
}

/// Where a stream's small appends are committed together with those of other streams.
pub(super) enum Commits {
    /// A single server has a journal if it has a disk.
    Standalone(Option<Arc<Journal>>),
    Clustered(Arc<CommitGroups>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// An earlier server has stored it.
    Files,
    /// Its configuration is from the journal of an earlier server.
    Journal,
    /// It was just created with its files.
    New,
    /// It is about to be created in the journal.
    NewInJournal,
}

impl Stream {
    pub(super) fn new(
        config: Config,
        home: Home,
        settings: &Arc<Settings>,
        commits: Commits,
        origin: Origin,
        (usage, resting): (Option<Arc<Usage>>, Option<Resting>),
    ) -> Arc<Self> {
        let config = Arc::new(config);
        let is_behind = matches!(origin, Origin::Journal | Origin::NewInJournal);
        let home = home.pinned(config.id);
        let is_new = matches!(origin, Origin::New | Origin::NewInJournal);
        let stream = Arc::new(Self {
            is_json: config.is_json(),
            is_new,
            log: OnceLock::new(),
            commits,
            resting: resting.unwrap_or_else(|| Resting::new(is_new)),
            earlier_ms: AtomicU64::new(0),
            is_replayed: AtomicBool::new(false),
            file: Arc::new(ConfigFile::new(home, Arc::clone(&config), is_behind, usage)),
            is_leaving: AtomicBool::new(config.is_deleted),
            is_empty: AtomicBool::new(false),
            retry_seconds: AtomicU64::new(0),
            summary_keepers: AtomicU32::new(0),
            is_marked_expired: AtomicBool::new(false),
            settings: Arc::clone(settings),
            gaps: Mutex::default(),
            details: Mutex::default(),
            config,
        });
        if stream.config.is_deleted {
            stream.log().mark_deleted();
        }
        stream
    }

    /// Returns the stream's served log, and constructs it at the first call. Touches no files.
    pub(crate) fn log(&self) -> Arc<ServedLog> {
        Arc::clone(self.borrow_log())
    }

    pub(super) fn borrow_log(&self) -> &Arc<ServedLog> {
        self.log.get_or_init(|| {
            let (Config { name, id, .. }, settings) = (&*self.config, &self.settings);
            let policy = Box::new(StreamPolicy::new(settings, &self.file));
            let sharing = match &self.commits {
                Commits::Standalone(journal) => {
                    // Use the journal only if the directory is named after the stream: a released replay looks nowhere else.
                    let journal = journal.as_ref().filter(|_| self.is_in_place());
                    Sharing::Standalone(journal.map(|it| it.member(*id, name)))
                }
                Commits::Clustered(groups) => {
                    let file = Arc::clone(&self.file);
                    let step = move || file.with(|it| it.expiry.ttl_seconds).map(use_step);
                    Sharing::Clustered(Peers::new(Some(groups.seat()), step))
                }
            };
            let (label, home) = (format!("stream {name:?}"), self.file.home().clone());
            ServedLog::new(label, policy, None, home, self.resting, sharing)
        })
    }

    /// Returns whether the stream's name leads to its files.
    pub(super) fn is_in_place(&self) -> bool {
        let is_named = |path: &Path| {
            path.file_name().and_then(|it| it.to_str())
                == directory_name(&self.config.name).as_deref()
        };
        self.file.home().backend.path().is_none_or(is_named)
    }

    /// Returns the configuration as it is now.
    pub(crate) fn current(&self) -> Arc<Config> {
        self.file.get()
    }

    /// Fails unless the stream, which has `stored` bytes, and its owner have room for `more`.
    pub(super) fn check_room(&self, stored: u64, more: u64) -> Outcome<()> {
        if more > 0 {
            self.settings.check_size(stored + more)?;
        }
        (self.settings.accounts).check_room(self.file.usage.as_deref(), more)
    }

    /// Returns how many records fit into an index, and so into a batch.
    pub(crate) fn batch_records_max(&self) -> usize {
        usize::try_from(self.settings.options.index_bytes_max / ENTRY_BYTES).unwrap_or(usize::MAX)
    }

    /// Returns the stream's served log, or `None` if nothing has needed it yet.
    pub(crate) fn awake_log(&self) -> Option<&Arc<ServedLog>> {
        self.log.get()
    }

    /// Returns the bounds if they are known without asking the engine or other servers.
    pub(crate) fn known_bounds(&self) -> Option<Bounds> {
        self.log.get().filter(|it| !it.is_joined())?.known_bounds()
    }

    /// Returns the gaps for `bounds.revision` if they are known without reading a file.
    pub(crate) fn known_gaps(&self, bounds: &Bounds) -> Option<Arc<Gaps>> {
        match bounds.may_have_gaps {
            true => (lock(&self.gaps).clone()).filter(|it| it.revision == bounds.revision),
            false => Some(Arc::default()),
        }
    }

    /// Returns the stream's bounds, and its gaps in that revision.
    pub(crate) fn gaps(&self) -> Outcome<(Bounds, Arc<Gaps>)> {
        let (log, home) = (self.log(), self.file.home());
        // The lock also makes concurrent requests wait for this result, instead of each reading the log.
        let _unchanged = log.pause_maintenance();
        let mut bounds = log.current_bounds()?;
        if let Some(gaps) = self.known_gaps(&bounds) {
            return Ok((bounds, gaps));
        }
        let in_memory = lock(&self.gaps).take();
        // Ignore file errors: the gaps can be rebuilt from the log.
        let stored = || home.read_json(gaps::FILE).ok().flatten().map(Arc::new);
        let mut gaps = in_memory.or_else(stored).unwrap_or_default();
        if gaps.revision != bounds.revision {
            let renew = |engine: &dyn Engine, now| Ok((Arc::new(gaps.renewed(engine, &now)?), now));
            (gaps, bounds) = log.until_current(|| log.inspect_anyway(renew))?;
            if !self.is_leaving() {
                let _ = home.write_json(gaps::FILE, &*gaps);
            }
        }
        *lock(&self.gaps) = Some(Arc::clone(&gaps));
        Ok((bounds, gaps))
    }

    /// Returns the time since the last request, or `None` while a request is using the stream.
    pub(super) fn unused_for(&self) -> Option<Duration> {
        match self.log.get().filter(|it| it.activity.was_used()) {
            Some(log) => log.activity.unused_for(),
            None => Some(
                self.resting.used.elapsed() + Duration::from_millis(self.earlier_ms.load(SeqCst)),
            ),
        }
    }

    /// Returns whether the stream has been unused for so long that it should leave memory.
    pub(super) fn is_idle(&self) -> bool {
        self.unused_for() > Some(IDLE)
    }

    /// Returns whether only the registry and the caller refer to the stream and its log.
    pub(super) fn is_unreferenced(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) == 2
            && (self.awake_log()).is_none_or(|it| Arc::strong_count(it) == 1)
    }

    /// Returns the error for a request that meets the stream's running deletion.
    pub(super) fn leaving(&self) -> ServerError {
        ServerError::Leaving(Arc::<ServedLog>::downgrade(self.borrow_log()))
    }

    /// Returns this stream, its source, its source's source, and so on. `find` looks a name up.
    pub(super) fn lineage<F>(self: &Arc<Self>, find: F) -> impl Iterator<Item = Arc<Self>> + use<F>
    where
        F: Fn(&str) -> Option<Arc<Self>>,
    {
        iter::successors(Some(Arc::clone(self)), move |it| it.source(&find))
    }

    pub(super) fn source(&self, find: impl Fn(&str) -> Option<Arc<Self>>) -> Option<Arc<Self>> {
        let fork = self.config.fork.as_ref()?;
        find(&fork.from).filter(|it| it.config.id == fork.id)
    }

    /// Returns whether a request has used the stream since it was loaded. A look at its metadata is no use.
    pub(super) fn was_used(&self) -> bool {
        self.log.get().is_some_and(|it| it.activity.was_used())
    }

    /// Sets the time since the last use before the stream was loaded.
    pub(super) fn set_idle(&self, idle: Duration) {
        let earlier = idle.saturating_sub(self.resting.used.elapsed());
        (self.earlier_ms).store(
            u64::try_from(earlier.as_millis()).unwrap_or(u64::MAX),
            SeqCst,
        );
    }

    /// Returns whether the next append needs no new life. `None` if the log has state that is nowhere else.
    pub(super) fn is_settled_at_rest(&self) -> Option<bool> {
        (self.log.get()).map_or(Some(self.resting.is_settled()), |it| {
            it.is_settled_at_rest()
        })
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving.load(SeqCst)
    }

    /// Returns whether the stream was deleted, and exists only for its forks.
    pub(super) fn is_deleted(&self) -> bool {
        self.is_leaving() && self.file.get().is_deleted
    }

    pub(super) fn is_erased(&self) -> bool {
        self.file.with(|it| it.is_erased)
    }

    /// Keeps the stream expired until it is removed.
    pub(super) fn expire(&self) {
        self.is_marked_expired.store(true, SeqCst);
    }

    pub(super) fn is_marked_expired(&self) -> bool {
        self.is_marked_expired.load(SeqCst)
    }

    pub(super) fn id_and_life(&self) -> (StreamId, Life) {
        (self.config.id, self.file.get().lives.latest())
    }
}

pub(super) fn end_of(bounds: &Bounds) -> End {
    End {
        lowest: bounds.lowest,
        next: bounds.end(),
        life: bounds.lives.cursor(bounds.end()).life,
        revision: bounds.revision,
        is_closed: bounds.closed_at.is_some(),
    }
}
