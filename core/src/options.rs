//! Options: how a log is opened, how durable its appends are, and how much of it is kept.

pub(crate) mod size_limit;
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
mod system_time;

use std::{fmt, num::NonZero, time::Duration};

use serde::{Deserialize, Serialize};

use self::size_limit::{SegmentSize, SizeRule};
use crate::{
    Error, Offset, Result,
    error::BoxedError,
    format::{ENTRY_BYTES, RECORD_BYTES_LIMIT},
};

const SEGMENT_BYTES_DEFAULT: u64 = 64 << 20;

/// Options to open a log. Start from [`Options::new`] and change what you need.
///
/// ```
/// use proglog::{Durability, Options};
/// let options = Options::new().segment_bytes_max(16 << 20).durability(Durability::Written);
/// ```
///
/// With serde, a missing field gets its default value, and an unknown field is an error. `clock`, `open_segments_max`
/// and `prepare_bytes_max` are not serialized.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Options {
    /// See [`Options::segment_bytes_max`](Self::segment_bytes_max()).
    pub segment_bytes_max: u64,
    /// See [`Options::index_bytes_max`](Self::index_bytes_max()).
    pub index_bytes_max: u64,
    /// See [`Options::record_bytes_max`](Self::record_bytes_max()).
    pub record_bytes_max: u64,
    /// See [`Options::initial_offset`](Self::initial_offset()).
    pub initial_offset: Offset,
    /// See [`Options::durability`](Self::durability()).
    pub durability: Durability,
    /// See [`Options::sync_interval`](Self::sync_interval()).
    pub sync_interval: Option<Duration>,
    /// See [`Options::verify`](Self::verify()).
    pub verify: Verify,
    /// See [`Options::retention`](Self::retention()).
    pub retention: Retention,
    /// See [`Options::compress`](Self::compress()).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub compress: bool,
    /// See [`Options::clock`](Self::clock()).
    #[serde(skip)]
    pub clock: Clock,
    /// See [`Options::open_segments_max`](Self::open_segments_max()).
    #[serde(skip)]
    pub open_segments_max: NonZero<u8>,
    /// See [`Options::prepare_bytes_max`](Self::prepare_bytes_max()).
    #[serde(skip)]
    pub prepare_bytes_max: u64,
    /// See [`Options::as_stored`].
    #[serde(skip)]
    #[cfg_attr(target_family = "wasm", allow(dead_code, reason = "the host waits"))]
    pub(crate) ignores_journal: bool,
    /// See [`Options::compress_on_request`].
    #[serde(skip)]
    pub(crate) compresses_on_request: bool,
    /// The size of segments, if the size limit has chosen it when the log was opened.
    #[serde(skip)]
    pub(crate) chosen_segment_size: Option<SegmentSize>,
    /// A writer's recovery may give up unreadable records at the end of a store only from this offset on. Only a repair
    /// and a truncation lower it.
    #[serde(skip)]
    pub(crate) given_up_from: Offset,
    /// See [`Options::monotonic_clock`].
    #[serde(skip)]
    #[cfg(target_os = "wasi")]
    pub(crate) monotonic_clock: Clock,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes_max: SEGMENT_BYTES_DEFAULT,
            index_bytes_max: 8 << 20,
            record_bytes_max: 16 << 20,
            initial_offset: Offset(0),
            durability: Durability::default(),
            sync_interval: None,
            verify: Verify::default(),
            retention: Retention::default(),
            clock: Clock::default(),
            open_segments_max: NonZero::<u8>::MIN.saturating_add(31),
            prepare_bytes_max: 4 << 20,
            ignores_journal: false,
            compress: false,
            compresses_on_request: false,
            chosen_segment_size: None,
            given_up_from: Offset(u64::MAX),
            #[cfg(target_os = "wasi")]
            monotonic_clock: Clock::NONE,
        }
    }
}

impl Options {
    /// Returns the defaults: segments of at most 64 MiB with an index of at most 8 MiB, records of at most 16 MiB,
    /// [`Durability::Synced`], and the system's clock.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the largest size of a store file, in bytes. If the next record or batch does not fit, the log begins a new
    /// segment. A record or batch larger than this limit gets a segment of its own. The default is 64 MiB, and less
    /// under a [size limit](Retention::bytes_max()) below 1.4 GiB. A size above that limit counts as the default.
    #[must_use]
    pub fn segment_bytes_max(mut self, bytes: u64) -> Self {
        self.segment_bytes_max = bytes;
        self
    }

    /// Sets the largest size of an index file, in bytes: at least 12, rounded down to whole entries of 12 bytes. This
    /// also limits memory use, because the log keeps entries in memory until it writes them. Under a
    /// [size limit](Retention::bytes_max()) that chooses the size of segments, an index takes at most a 64th of it.
    #[must_use]
    pub fn index_bytes_max(mut self, bytes: u64) -> Self {
        self.index_bytes_max = bytes;
        self
    }

    /// Sets the largest size of an encoded record, in bytes: its value, key and headers, and about 30 bytes more. At
    /// most 1 GiB. Larger records that are in the log already can still be read.
    #[must_use]
    pub fn record_bytes_max(mut self, bytes: u64) -> Self {
        self.record_bytes_max = bytes;
        self
    }

    /// Sets the offset of the first record in a new log, or in a log emptied by [`Log::reset`](crate::Log::reset).
    /// Otherwise an existing log keeps its offsets.
    #[must_use]
    pub fn initial_offset(mut self, offset: impl Into<Offset>) -> Self {
        self.initial_offset = offset.into();
        self
    }

    /// Sets how durable a record is when its append returns. [`Log::append_with`](crate::Log::append_with) can override
    /// this for a single append.
    ///
    /// On a log opened read-only, this sets which records can be read. With the default, [`Durability::Synced`], a
    /// record appears once its writer has synced it. With the other values it appears as soon as it is in the files.
    #[must_use]
    pub fn durability(mut self, durability: Durability) -> Self {
        self.durability = durability;
        self
    }

    internal! {
        /// Makes a read-only log show what its files hold: records that are not synced too, and without a wait for a
        /// server's journal. For proglog's own programs, which wait for the journal themselves.
        #[must_use]
        #[allow(clippy::wrong_self_convention, reason = "a builder method")]
        pub fn as_stored(mut self) -> Self {
            self.ignores_journal = true;
            self.durability(Durability::Written)
        }
    }

    /// Sets how many sealed segments stay open for later reads. The default is 32. Lower it to save file descriptors in
    /// a process with many logs. The limit does not apply when files are memory-mapped.
    #[must_use]
    pub fn open_segments_max(mut self, segments: NonZero<u8>) -> Self {
        self.open_segments_max = segments;
        self
    }

    /// Sets the maximum number of bytes that a busy log preallocates with zeros. The default is 4 MiB; the backend may
    /// allow less. With a lower value, writing the zeros delays syncs less, but more syncs must update file metadata.
    #[must_use]
    pub fn prepare_bytes_max(mut self, bytes: u64) -> Self {
        self.prepare_bytes_max = bytes;
        self
    }

    /// Sets how long a record that was appended with less than [`Durability::Synced`] may stay unsynced. The default is
    /// no limit. A log opened by `Log::open` syncs by itself when the time is up. A log opened by
    /// [`Log::open_on`](crate::Log::open_on) checks the time only when something is appended.
    #[must_use]
    pub fn sync_interval(mut self, interval: Duration) -> Self {
        self.sync_interval = Some(interval);
        self
    }

    /// Sets when reads verify a record's checksum. The default is every read.
    #[must_use]
    pub fn verify(mut self, verify: Verify) -> Self {
        self.verify = verify;
        self
    }

    /// Sets how much of the log is kept. The default is all of it.
    #[must_use]
    pub fn retention(mut self, retention: Retention) -> Self {
        self.retention = retention;
        self
    }

    /// Sets the clock. It gives each record's time of arrival, and a timestamp to records appended without one.
    #[must_use]
    pub fn clock(mut self, clock: Clock) -> Self {
        self.clock = clock;
        self
    }

    /// Sets the clock for durations, in milliseconds since any fixed moment. Without one, they are measured on
    /// [`Options::clock`], whose jumps then go unnoticed.
    #[cfg(all(feature = "internals", target_os = "wasi"))]
    #[doc(hidden)]
    #[must_use]
    pub fn monotonic_clock(mut self, clock: Clock) -> Self {
        self.monotonic_clock = clock;
        self
    }

    /// Sets whether sealed segments are compressed. The default is `false`, because proglog 0.7.0 and older cannot read
    /// them. Reading a compressed log needs no option, and a [size limit](Retention::bytes_max()) counts compressed bytes.
    ///
    /// A log opened by `Log::open` compresses on a thread, the newest segment first. After
    /// [`Log::open_on`](crate::Log::open_on), the append that begins a segment compresses the one before. Closing a log
    /// compresses about 64 MiB more, and leaves the rest to the next opening.
    ///
    /// A size limit compresses before it removes records. An append waits for compression only if the limit or the disk
    /// has no room otherwise.
    ///
    /// The active segment stays plain. So do damaged segments, a server's streams, and segments that a snapshot shares
    /// through a hard link, until it is deleted.
    #[must_use]
    pub fn compress(mut self, compress: bool) -> Self {
        self.compress = compress;
        self
    }

    /// Like [`Options::compress`](Self::compress()), but the host calls `Log::compress_briefly`. An append
    /// compresses only if it needs the space.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    #[must_use]
    pub fn compress_on_request(mut self, compress: bool) -> Self {
        self.compresses_on_request = true;
        self.compress(compress)
    }

    /// Replaces the default size of segments by one that suits the size limit.
    pub(crate) fn fit_segments(&mut self) {
        if let Some(size) = SegmentSize::chosen_by(self) {
            (self.segment_bytes_max, self.chosen_segment_size) = (size.store_bytes, Some(size));
        }
    }

    internal! {
        /// Returns the length to which preallocation may extend a store. Only a size limit bounds it.
        #[must_use]
        pub fn prepared_store_bytes_max(&self) -> u64 {
            match (self.chosen_segment_size).or_else(|| SegmentSize::chosen_by(self)) {
                Some(size) => size.store_bytes,
                None if self.retention.bytes_max.is_some() => self.segment_bytes_max,
                None => u64::MAX,
            }
        }
    }

    pub(crate) fn index_entries_max(&self) -> u64 {
        // An index entry stores an offset in 32 bits.
        (self.index_bytes_max / ENTRY_BYTES).min(1 << 32)
    }

    /// Checks that the options are valid. Opening a log does this by itself.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`], whose message says which value to give instead.
    pub fn validate(&self) -> Result<()> {
        Ok(self.check()?)
    }

    pub(crate) fn check(&self) -> Result<(), BoxedError> {
        let refuse = |what: String| Err(Error::invalid(what));
        if self.index_entries_max() == 0 {
            return refuse(format!(
                "index_bytes_max is {}, which is too small for an entry; give at least {ENTRY_BYTES}",
                self.index_bytes_max
            ));
        }
        if self.segment_bytes_max == 0 {
            return refuse("segment_bytes_max is 0; give at least 1".to_owned());
        }
        if self.record_bytes_max == 0 || self.record_bytes_max > RECORD_BYTES_LIMIT {
            return refuse(format!(
                "record_bytes_max is {}; give 1 to {RECORD_BYTES_LIMIT}",
                self.record_bytes_max
            ));
        }
        if self.initial_offset.0 == u64::MAX {
            return refuse(format!(
                "initial_offset is {}, which leaves no offset for a record; give a lower one",
                self.initial_offset
            ));
        }
        Ok(())
    }
}

/// Options for a single append, which override the log's options. A [`Durability`] converts into this type.
///
/// ```
/// # use proglog::{Error, Log, Options, storage::MemoryBackend};
/// use proglog::{AppendOptions, Durability, Offset};
/// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
/// let first = AppendOptions::new().expected_next_offset(Offset(0)).durability(Durability::Written);
/// log.append_with("the one who comes first", first)?;
/// assert!(matches!(log.append_with("and no other", first), Err(Error::Conflict { .. })));
/// # Ok::<(), Error>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AppendOptions {
    /// See [`AppendOptions::durability`](Self::durability()).
    pub durability: Option<Durability>,
    /// See [`AppendOptions::expected_next_offset`](Self::expected_next_offset()).
    pub expected_next_offset: Option<Offset>,
    /// See [`AppendOptions::copied`](Self::copied()).
    pub copied: bool,
}

impl AppendOptions {
    /// Returns options that change nothing: the append follows the log's own options.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the durability of this append. The default is [`Options::durability`].
    #[must_use]
    pub fn durability(mut self, durability: Durability) -> Self {
        self.durability = Some(durability);
        self
    }

    /// Makes the append conditional: it succeeds only if the first record gets `offset`. Otherwise nothing is appended,
    /// and [`Error::Conflict`] reports the log's next offset. Use this for optimistic concurrency control.
    ///
    /// A [producer](crate::NewRecord::producer)'s retry is recognized before this check, so it returns the original
    /// offsets instead of a conflict.
    #[must_use]
    pub fn expected_next_offset(mut self, offset: impl Into<Offset>) -> Self {
        self.expected_next_offset = Some(offset.into());
        self
    }

    /// Marks the records as copied from another log, which turns off [producer](crate::NewRecord::producer)
    /// deduplication. An exact copy needs this because the source may contain duplicates: a log appends a retry if it
    /// has forgotten the producer.
    #[must_use]
    pub fn copied(mut self) -> Self {
        self.copied = true;
        self
    }
}

impl From<Durability> for AppendOptions {
    fn from(durability: Durability) -> Self {
        Self::new().durability(durability)
    }
}

/// Limits on how much of a log is kept. The rest is removed in whole segments, the lowest first: whenever a segment
/// ends, and by [`Log::enforce_retention`](crate::Log::enforce_retention). Reading a removed record returns
/// [`Error::OffsetOutOfRange`](crate::Error::OffsetOutOfRange).
///
/// ```
/// use std::time::Duration;
/// use proglog::{Options, Retention};
/// let week = Duration::from_secs(7 * 24 * 60 * 60);
/// let options = Options::new().retention(Retention::new().bytes_max(10 << 30).age_max(week));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Retention {
    /// See [`Retention::bytes_max`](Self::bytes_max()).
    pub bytes_max: Option<u64>,
    /// See [`Retention::age_max`](Self::age_max()).
    pub age_max: Option<Duration>,
    /// See [`Retention::remove_consumed`](Self::remove_consumed()).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub remove_consumed: bool,
    #[serde(skip)]
    pub(crate) size_rule: SizeRule,
}

impl Retention {
    /// Returns limits that keep everything.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets how many bytes the log's files may take, as [`Log::disk_bytes`](crate::Log::disk_bytes) counts them. The
    /// oldest segments are removed to make room, even if they hold the last record of a key. With
    /// [`Options::compress`](Options::compress()), the log first compresses what it can. Appends wait if they outrun
    /// either.
    ///
    /// With the default [`Options::segment_bytes_max`](Options::segment_bytes_max()), a segment takes at most a
    /// sixteenth of the limit. For limits from 1 MiB, the log then exceeds the limit by at most an eighth and one batch,
    /// also during a compaction, and a full log keeps at least three quarters of it. A larger segment, from a large batch
    /// or from before the limit was set, stays until newer records fill those three quarters. A compaction needs further
    /// room for its copy.
    ///
    /// If you set a size of segments within the limit, they are removed until the total fits, but the active one always
    /// stays. The log can then exceed the limit by a few segments.
    ///
    /// Opening a log removes nothing for its size. It shrinks as records are appended, or when you call
    /// [`Log::enforce_retention`](crate::Log::enforce_retention).
    #[must_use]
    pub fn bytes_max(mut self, bytes: u64) -> Self {
        self.bytes_max = Some(bytes);
        self
    }

    /// Sets the maximum age of a record, measured on [`Options::clock`] from when the log [received
    /// it](crate::Record::appended_ms). A segment is removed once all its records are older than `age`. When its last
    /// record expires, the log reads the segment once to check the others.
    ///
    /// The log begins a new segment once the first record of the active one has reached a quarter of this age. So every
    /// record is removed by the time it is 1.25 times `age` old, or at the next
    /// [`Log::enforce_retention`](crate::Log::enforce_retention) after that.
    ///
    /// A log that is opened more than a day after its last append distrusts the clock for an hour, so that one start
    /// with a wrong clock cannot empty it. Meanwhile, `enforce_retention` fails if expired records remain. A short
    /// program that runs so rarely should call
    /// [`Log::enforce_retention_with`](crate::Log::enforce_retention_with), which trusts the clock.
    ///
    /// A segment without arrival times is removed when a later segment expires. Times more than a day in the future are
    /// ignored. Without a clock, or if no record has an arrival time, nothing expires.
    #[must_use]
    pub fn age_max(mut self, age: Duration) -> Self {
        self.age_max = Some(age);
        self
    }

    /// Makes the log a queue, which removes the segments that all its [consumers](crate::Log::consumer) have committed.
    /// A log without consumers removes nothing for this setting. Create all consumers before the first one commits,
    /// because a new one begins at the oldest record that is left.
    ///
    /// A commit removes full segments. The active one goes when all its records are committed and the log enforces its
    /// retention, or the disk is nearly full. On a small disk, a queue begins its segments early.
    ///
    /// The limits of size and age still apply. A consumer learns if they have removed records that it had not read.
    #[must_use]
    pub fn remove_consumed(mut self, removes: bool) -> Self {
        self.remove_consumed = removes;
        self
    }

    /// Makes the size limit count only the stores, as a server's limits do.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    #[must_use]
    pub fn of_stores(mut self) -> Self {
        self.size_rule = SizeRule::Stores;
        self
    }

    /// Returns whether this is the result of [`Retention::of_stores`].
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_of_stores(&self) -> bool {
        self.size_rule == SizeRule::Stores
    }

    pub(crate) fn is_unlimited(&self) -> bool {
        self.bytes_max.is_none() && self.age_max.is_none() && !self.remove_consumed
    }
}

/// How durable a record is when its append returns.
///
/// A reader may see records that are not durable yet. All records below
/// [`Log::durable_offset`](crate::Log::durable_offset) are durable.
///
/// ```
/// # use proglog::{Log, Offset, Options, storage::MemoryBackend};
/// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
/// use proglog::Durability;
/// log.append("survives a power cut")?; // Synced, unless the log's options say otherwise
/// log.append_with("survives the process being killed", Durability::Written)?;
/// log.append_with("survives once it is synced", Durability::Buffered)?;
/// log.sync()?;
/// # Ok::<(), proglog::Error>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Durability {
    /// The record is on stable storage: it survives power loss. Threads that append at the same time share a sync. If
    /// syncs take less than 0.2 ms, the threads do not sleep while they wait, but yield to other threads, because
    /// waking up would take as long as the sync.
    #[default]
    Synced,
    /// The operating system has the record: it survives if the process is killed, but not power loss. A power cut may
    /// lose the newest of these records. In rare cases it loses a record but keeps later ones, as described in
    /// [`format`](mod@crate::format); opening the log reports this as damage.
    Written,
    /// The record may wait in this process's memory until 256 KiB have gathered, or until
    /// [`Log::sync`](crate::Log::sync) or [`Log::close`](crate::Log::close) is called. Until then it survives neither a
    /// killed process nor a power cut. (If the store is mapped into memory, small records reach the operating system at
    /// once, but do not rely on this.)
    Buffered,
}

/// When reads verify a record's checksum.
///
/// ```
/// use proglog::{Log, Options, Verify, storage::MemoryBackend};
/// let options = Options::new().verify(Verify::Once);
/// let log = Log::open_on(MemoryBackend::new(), options)?;
/// # Ok::<(), proglog::Error>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verify {
    /// At every read.
    #[default]
    EveryRead,
    /// Only at the first read of a record after its segment was mapped into memory. Every read is still verified in a
    /// sandbox and in unmapped segments, such as the active one.
    Once,
}

/// A clock that gives the time in milliseconds since 1970-01-01 UTC: see [`Options::clock`].
#[derive(Clone, Copy)]
pub struct Clock(Option<fn() -> u64>);

impl Clock {
    /// No clock. A record appended without a timestamp gets none. If a record has a timestamp, that counts as its time
    /// of arrival too.
    pub const NONE: Self = Self(None);

    /// The system's clock. It does not exist on wasm32-unknown-unknown.
    #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
    pub const SYSTEM: Self = Self(Some(system_time::now_ms));

    /// Returns a clock that calls `now_ms` for the time.
    ///
    /// The function must not call the log. An append reads the clock while it holds the log's lock, so that times of
    /// arrival have the order of the offsets. If the function panics there, the log is poisoned.
    ///
    /// ```
    /// use proglog::Clock;
    /// assert_eq!(Clock::custom(|| 1_700_000_000_000).now_ms(), Some(1_700_000_000_000));
    /// ```
    #[must_use]
    pub const fn custom(now_ms: fn() -> u64) -> Self {
        Self(Some(now_ms))
    }

    pub(crate) fn exists(self) -> bool {
        self.0.is_some()
    }

    /// Returns the current time, or `None` for [`Clock::NONE`].
    #[must_use]
    #[inline]
    pub fn now_ms(self) -> Option<u64> {
        self.0.map(|now_ms| now_ms())
    }
}

impl Default for Clock {
    /// Returns [`Clock::SYSTEM`], or [`Clock::NONE`] on a target without a system clock.
    fn default() -> Self {
        #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
        return Self::SYSTEM;
        #[cfg(all(target_arch = "wasm32", target_os = "unknown"))]
        Self::NONE
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() {
            "Clock"
        } else {
            "Clock::NONE"
        })
    }
}
