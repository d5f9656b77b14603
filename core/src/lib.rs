//! An append-only commit log. [`Log::append`] adds a record at the end and returns its number, the offset, once the
//! record is on stable storage. The files have the same format on a server, in a WASI sandbox and in a browser.
//!
//! ```
//! # let temporary = tempfile::tempdir()?;
//! # let directory = temporary.path().join("orders");
//! use proglog::{Log, NewRecord, Offset, Options};
//!
//! let log = Log::open(&directory, Options::new())?;
//! let offset = log.append(NewRecord::new("paid").key("order-7"))?;
//! assert_eq!(log.read(offset)?.value(), b"paid");
//!
//! // A batch is all or nothing, also in a crash.
//! log.append_batch(["picked", "packed", "sent"])?;
//! for record in log.scan(Offset(1)..) {
//!     let record = record?;
//!     println!("{} {:?}", record.offset(), record.value());
//! }
//! log.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # The types that you need
//!
//! | type | purpose |
//! |---|---|
//! | [`Log`] | Appends, reads, removes and ships records. Start here, and give each thread a clone. |
//! | [`Options`] | The settings for opening a log. |
//! | [`NewRecord`] | A record to append, if it needs a key, headers, a timestamp or a producer. |
//! | [`Record`] | A record that was read. |
//! | [`Offset`] | The number of a record. |
//! | [`Durability`] | Chooses whether an append survives a kill or a power cut. |
//! | [`Retention`] | Limits a log's size or the age of its records, or makes it a queue. |
//! | [`Scan`] | Iterates over existing records. |
//! | [`Subscription`] | Iterates over existing records, and then waits for new ones. |
//! | [`Consumer`] | A subscription that continues after its last commit when the program runs again. |
//! | [`Error`] | Says why a call failed. |
//!
//! Types that fewer programs need are in [modules](#modules), such as [`storage`] for keeping a log in memory.
//!
//! # Structure
//!
//! ```text
//!  Log      offsets   0 ─────────────────── 6120 ────────────────── 12544 ──────── 14000
//!           lowest_offset                                             │       next_offset
//!                     ┌──────────────────┐ ┌──────────────────┐ ┌─────┴─────────┐
//!  Segment            │ sealed, base 0   │ │ sealed, 6120     │ │ active, 12544 │ ◄─ append
//!                     └──────────────────┘ └──────────────────┘ └───────────────┘
//!                       0.store              6120.store           12544.store
//!                       0.index              6120.index           12544.index
//!
//!  Store    ┌────────┬──────────────────┬────────┬─────────────┬────────┬───────────
//!           │ length │ record 0         │ length │ record 1    │ length │ record 2 …
//!           └────────┴──────────────────┴────────┴─────────────┴────────┴───────────
//!           ▲ position 0                ▲ 47                   ▲ 89
//!           └──────────────┐            └──────┐               └────┐
//!  Index    ┌──────────────┴─┬─────────────────┴─┬──────────────────┴─┬─────────────
//!           │ 0 → 0          │ 1 → 47            │ 2 → 89             │ 3 → …
//!           └────────────────┴───────────────────┴────────────────────┴─────────────
//!  Backend  files: FsBackend (files memory-mapped), MemoryBackend, FaultBackend, or your own
//! ```
//!
//! A [`Log`] is a sequence of segments. Each segment has two files: a store holds the records, each in a frame,
//! and an index maps each offset to a position in the store. The names come from the book *Distributed Services
//! with Go*, and `Log` also opens directories that the book's program wrote. [`mod@format`] describes the files byte by
//! byte.
//!
//! [`Segment`], [`Store`] and [`Index`] also work on their own, as in the book. A log appends through a `Segment`, which
//! has an `Index`. It has no `Store`, but uses the same code to read and write the store's file.
//!
//! # Guarantees
//!
//! * **Durability.** With [`Durability::Synced`], the default, a record survives a power cut once its offset has been
//!   returned. With [`Durability::Written`] it survives the process being killed, but not a power cut. With
//!   [`Durability::Buffered`] it may be lost in both cases. The durability can be set for the log
//!   ([`Options::durability`]) and for each append ([`Log::append_with`]). [`Options::sync_interval`] limits how long
//!   records stay unsynced with the two weaker settings, and [`Log::durable_offset`] tells which records are on stable
//!   storage. Threads that append at the same time share a sync, and so do tasks that await [`Log::append_async`].
//! * **Atomic batches.** The log gets all records of a [`Log::append_batch`] or none, even in a crash.
//! * **Retries do not duplicate.** A record can carry a producer id and a sequence number ([`NewRecord::producer`]). If
//!   such a record is sent again, [`Log::append`] does not append it again but returns its offset. An append can also
//!   require a certain offset ([`AppendOptions::expected_next_offset`]).
//! * **An outbox delivers or keeps.** [`Log::ship_to`] delivers each record once to another log, and [`Log::ship_with`]
//!   at least once to a closure. Both remove only what they have delivered.
//! * **Damage is reported.** Every record has a checksum, and every read verifies it by default. Opening a log
//!   after a crash cuts off records that were only partly written, and [`Log::recovery_report`] lists what was cut off.
//!   All other damaged bytes stay in the files: reading them returns [`Error::Corrupt`], and the records around them
//!   can still be read. If whole records vanish from the end of the log together with their index entries, it looks
//!   like an intact, shorter log.
//! * **A failed write is not repeated.** After a failed write or sync it is unknown what the disk holds. The log is
//!   then poisoned: appends return [`Error::Poisoned`] until the log is opened again. Opening rewrites any records that
//!   may not have reached the disk. An append that is refused before it changes anything, as when a full disk has no
//!   room for the next segment, does not poison the log. The next append simply tries again.
//! * **Reads do not block.** The first read of a sealed segment maps its files into memory. After that, reading the
//!   segment takes no lock and makes no system call. Each record is a slice of the mapped file, and stays valid even if
//!   it is truncated from the log. Reads of the active segment do not wait for appends either.
//! * **Subscriptions sleep until a record arrives** ([`Log::subscribe`]). An append in the same process wakes them as
//!   soon as its record can be read. A subscription slows down appends only while it waits. With the feature `stream`,
//!   a subscription can be turned into a stream for async code, which works with any runtime.
//! * **One writer.** If a log is already open for writing, opening it again returns [`Error::Locked`].
//!   [`Log::open_read_only`] works while a writer has the log open, and shows the records that it has synced. A WASI
//!   program can write only if [its host holds the lock](storage::FsBackend::open_locked_by_host).
//! * **No panic and no hang**, whatever bytes are in the directory. Memory use is limited to the largest record or
//!   batch, plus 8 bytes per record for each segment whose index is not yet in its file. Where files are not
//!   mapped, reads of single records also cache positions: about 4 bytes per record, and at most 512 KiB for each
//!   [open segment](Options::open_segments_max()), or 16.5 MiB per log by default. The one exception is
//!   [the risk of mapped files](storage::FileAccess::Mapped).

#![cfg_attr(
    not(feature = "internals"),
    allow(
        dead_code,
        unreachable_pub,
        unused_imports,
        reason = "`embed` exports these items; the workspace is linted with that feature"
    )
)]

/// Declares a method that the core calls, and that is public only with the feature `internals`.
macro_rules! internal {
    ($(#[$attribute:meta])* pub $($method:tt)*) => {
        #[cfg(feature = "internals")]
        #[doc(hidden)]
        $(#[$attribute])*
        pub $($method)*

        #[cfg(not(feature = "internals"))]
        $(#[$attribute])*
        pub(crate) $($method)*
    };
}

mod error;
mod file_names;
mod gap;
mod index;
mod log;
mod memory;
mod offset;
mod options;
mod segment;
mod steps;
mod store;
mod sync;

#[doc = include_str!("../FORMAT.md")]
pub mod format;
pub mod report;
pub mod storage;

/// Arguments and results of [`Log::compact`] and [`Log::repair`].
pub mod maintain {
    pub use crate::log::{
        Compacted, CompactedSegment, Compaction, Kept, LeftAlone, LeftAloneReason, Lost, Repair,
        SetAside, SetAsideReason,
    };
}

/// Destinations and results of [`Log::ship_to`], which delivers a log's records to another log.
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
pub mod ship {
    pub use crate::log::{Delivery, Destination, Receipt, Shipment, SourceId};
}

/// A simulated disk, to test how a program handles I/O errors and power cuts.
pub mod testing {
    pub use crate::storage::fault::{Fault, FaultBackend, FaultFile, PowerCuts};
}

/// Parts for proglog's own server and WebAssembly hosts. They may change in any release.
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod embed {
    pub use crate::error::os_error_of;
    /// The checks that keep a wasm module from trapping for lack of memory.
    pub mod memory {
        pub use crate::memory::{OutOfMemory, require, require_lasting, reserve};
    }
    #[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
    pub use crate::storage::fs::JournalOwner;
    pub use crate::{
        file_names::{COMPRESSED_FORMAT, may_be_index, may_be_store},
        log::{
            AgeClock, Claims, CommitBatching, ExternalSync, FileKind, HistorySource, LastBatches,
            MANIFEST_FILE, MANIFEST_SIGN, Progress, ReadHistory, STATE_FILES, ScanTruncation,
            Sequencer, StateFile, consumer_error, has_manifest_checksum,
        },
        segment::{Extension, LogEnd},
        storage::compressed::Compressed,
    };
    #[cfg(not(target_family = "wasm"))]
    pub use crate::{
        log::{
            Alarm, AppendQueue, AppendTarget, HeldFile, HeldLog, Inbox, Postponed, Sleeper,
            Subscribers, TimedWake, Truncation, Unfinished, Waiting, Worker, retention_interval,
            wait_for_journal,
        },
        storage::fs::{CopyOwner, system},
    };
}

pub use error::{Damaged, Error, Result};
pub use format::record::{Header, NewRecord, Producer, ProducerLast, Record};
pub use gap::{Gap, GapCause};
pub use index::Index;
#[cfg(not(target_family = "wasm"))]
pub use log::Appending;
pub use log::{Consumer, Log, Next, Position, Scan, Subscription};
#[cfg(feature = "stream")]
pub use log::{ConsumerStream, SubscriptionStream};
pub use offset::Offset;
pub use options::{AppendOptions, Clock, Durability, Options, Retention, Verify};
pub use segment::{Drafts, Segment};
pub use store::Store;
