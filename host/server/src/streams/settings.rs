//! The settings that all streams of a server share: how their logs are opened, their limits, and their clock.

use std::{
    num::NonZero,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
};

use proglog::{Offset, Options, format::ENTRY_BYTES};

use super::{accounts::Accounts, clock::ServerClock, followers::Followers};
use crate::{
    Engine, ErrorKind, Home, Mode, Outcome, Result, ServerError,
    limits::{budget::RECORDS_MAX, reserve::Reserve},
    lock,
    metadata::config::Config,
};

/// The minimum segment size for a stream with a size limit. Such streams get smaller segments, because retention
/// removes only whole segments.
const SEGMENT_BYTES_MIN: u64 = 4 << 10;
/// Each new segment costs syncs, so segments are smaller than this only if the limit would hold fewer than four.
const SMALL_SEGMENT_BYTES: u64 = 64 << 10;

/// Limits on the space that the streams of a server take, so that no stream can fill the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamLimits {
    /// Maximum size of each stream in bytes. `None` for no limit.
    pub bytes_max: Option<u64>,
    /// Streams refuse appends while the disk has fewer free bytes than this. Unless it is 0, they also leave 2 % of the
    /// inodes free, but at most 10,000.
    pub disk_reserve_bytes: u64,
}

pub(super) struct Settings {
    /// The server's home.
    pub(super) home: Home,
    pub(super) options: Options,
    pub(super) limits: StreamLimits,
    pub(super) reserve: Arc<Reserve>,
    pub(super) accounts: Arc<Accounts>,
    pub(super) followers: Arc<Followers>,
    pub(super) clock: Arc<ServerClock>,
    pub(super) is_closed: AtomicBool,
    /// Held while the server has a log's lock only to see whether a command has ended.
    pub(super) probing: Mutex<()>,
    /// An estimate of the largest `state.json` that a removal may have to write.
    pub(super) state_bytes_max: AtomicU64,
}

impl Settings {
    pub(super) fn new(
        home: Home,
        mut options: Options,
        limits: StreamLimits,
        accounts: Accounts,
    ) -> Arc<Self> {
        // Each open stream prepares space, which would fill a small disk with zeros.
        let share = (home.backend.space().total.bytes / 4096).max(256 << 10);
        options.prepare_bytes_max = options.prepare_bytes_max.min(share);
        Arc::new(Self {
            clock: Arc::new(ServerClock::load(&home, options.clock)),
            reserve: Arc::new(Reserve::new(home.clone(), limits.disk_reserve_bytes)),
            accounts: Arc::new(accounts),
            followers: Arc::default(),
            is_closed: AtomicBool::new(false),
            probing: Mutex::default(),
            state_bytes_max: AtomicU64::new(0),
            home,
            options,
            limits,
        })
    }

    /// Returns whether `clock.json` must be kept current without any stream. The next start would suspect a jump otherwise.
    pub(super) fn needs_clock_file(&self) -> bool {
        self.state_bytes_max.load(SeqCst) > 0 || self.clock.is_stored()
    }

    /// Opens a stream's log. A missing log is created, starting at `initial_offset`.
    pub(super) fn open(
        &self,
        home: &Home,
        config: &Config,
        initial_offset: Offset,
    ) -> Result<Box<dyn Engine>> {
        let open = || {
            let (name, options) = (config.name.clone(), self.options_of(config));
            home.open_telling(
                Mode::Write,
                options.initial_offset(initial_offset),
                move |what| tracing::warn!("stream {name:?}: {what}"),
            )
        };
        match open() {
            Err(error) if error.kind() == ErrorKind::Locked && home.backend.path().is_some() => {
                let _no_probe = lock(&self.probing);
                open()
            }
            opened => opened,
        }
    }

    /// Fails if `bytes` exceeds the size limit per stream.
    pub(super) fn check_size(&self, bytes: u64) -> Outcome<()> {
        match self.limits.bytes_max {
            Some(bytes_max) if bytes > bytes_max => Err(ServerError::StreamFull { bytes_max }),
            _ => Ok(()),
        }
    }

    pub(super) fn options_of(&self, config: &Config) -> Options {
        let mut options = for_full_batches(&self.options).open_segments_max(NonZero::<u8>::MIN);
        let limits = [config.retention.retain_bytes, self.limits.bytes_max];
        for bytes in limits.into_iter().flatten() {
            options.segment_bytes_max = options.segment_bytes_max.min(segment_bytes_for(bytes));
        }
        options
    }
}

/// Returns the size of the segments that suit a size limit.
#[must_use]
pub fn segment_bytes_for(limit_bytes: u64) -> u64 {
    (limit_bytes / 8).max((limit_bytes / 4).clamp(SEGMENT_BYTES_MIN, SMALL_SEGMENT_BYTES))
}

/// Enlarges the default index of a stream, so that the largest append fits: a batch never spans two segments.
pub(crate) fn for_full_batches(options: &Options) -> Options {
    match options.index_bytes_max == Options::new().index_bytes_max {
        true => options.clone().index_bytes_max(RECORDS_MAX * ENTRY_BYTES),
        false => options.clone(),
    }
}
