//! The log: a directory of segments, the last of which takes appends.
//!
//! [`Log`] is only a handle. Each module below adds one group of its public methods. They call the components in
//! [`shared`], which own the log's state and its locks. To follow an append, start at `shared/appender.rs`; to follow a
//! read, at `shared/reader.rs`.

// The documentation lists the methods in the order of these modules. The empty lines keep rustfmt from sorting them.
mod open;

mod append;
mod read;
mod scan;
mod subscribe;

mod consume;
mod position;

#[cfg(not(target_family = "wasm"))]
mod awaited;
mod inspect;
#[cfg_attr(
    all(test, shuttle),
    allow(
        unfulfilled_lint_expectations,
        reason = "Clippy does not recognise shuttle's locks"
    )
)]
mod maintain;
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
mod ship;

#[cfg(feature = "internals")]
mod external_sync;
mod files;
mod frames;
#[allow(clippy::missing_errors_doc, reason = "they are those of the source")]
mod history;
#[cfg(all(test, shuttle))]
mod interleavings;
#[cfg(not(target_family = "wasm"))]
mod journal;
mod manifest;
mod shared;

use std::sync::Arc;

use self::shared::Shared;
#[cfg(not(target_family = "wasm"))]
pub use self::{
    awaited::Appending,
    journal::wait_for_journal,
    maintain::{HeldFile, HeldLog, Unfinished},
    shared::{
        awaited::queue::{AppendQueue, AppendTarget},
        background::retention_interval,
        subscribers::{Postponed, Sleeper, Subscribers, Truncation, Waiting},
        worker::{
            Inbox, Worker,
            alarm::{Alarm, TimedWake},
        },
    },
};
#[cfg(feature = "stream")]
pub use self::{consume::ConsumerStream, subscribe::SubscriptionStream};
pub use self::{
    consume::{Consumer, consumer_error},
    files::{FileKind, STATE_FILES, StateFile},
    history::{HistorySource, ReadHistory, ScanTruncation},
    maintain::{
        Compacted, CompactedSegment, Compaction, Kept, LeftAlone, LeftAloneReason, Lost, Repair,
        SetAside, SetAsideReason,
    },
    manifest::{MANIFEST_FILE, MANIFEST_SIGN, has_manifest_checksum},
    position::Position,
    scan::Scan,
    shared::{
        age_clock::AgeClock,
        commit::{CommitBatching, ExternalSync},
        consumers::{Claims, Progress},
        producer_table::{LastBatches, Sequencer},
    },
    subscribe::{Next, Subscription},
};
#[cfg(not(all(target_arch = "wasm32", target_os = "unknown")))]
pub use self::{
    shared::outbox::{Receipt, SourceId},
    ship::{Delivery, Destination, Shipment},
};
#[cfg(doc)]
use crate::Options;
use crate::{
    storage::{Backend, DefaultBackend},
    sync::atomic::Ordering::{AcqRel, Relaxed},
};

/// An append-only, durable log of records. Offsets begin at 0, or at [`Options::initial_offset`], and increase by one
/// with each record. An offset is missing only if it was removed on purpose: see [`Gap`](crate::Gap).
///
/// A `Log` is a handle, and its clones share one open log. Give each thread or task a clone: no `Arc` is needed. Threads
/// that append at the same time share a sync, and reads do not wait for appends. [`Log::close`] closes the log for all
/// clones. So does dropping the last one, but that reports no errors.
///
/// ```
/// # let directory = tempfile::tempdir()?;
/// # let directory = directory.path().join("orders");
/// use proglog::{Log, Offset, Options};
///
/// let log = Log::open(&directory, Options::new())?;
/// let offset = log.append("hello")?; // on stable storage when this returns
/// assert_eq!(log.read(offset)?.value(), b"hello");
///
/// log.append_batch(["all", "or", "nothing"])?;
/// for record in log.scan(Offset(1)..) {
///     println!("{:?}", record?.value());
/// }
/// log.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Log<B: Backend = DefaultBackend> {
    shared: Arc<Shared<B>>,
}

impl<B: Backend> std::fmt::Debug for Log<B> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Log")
            .field("name", &self.shared.directory.backend().name())
            .field("lowest_offset", &self.lowest_offset().0)
            .field("next_offset", &self.next_offset().0)
            .field("durable_offset", &self.durable_offset().0)
            .field("read_only", &self.shared.status.is_read_only())
            .field("poisoned", &self.shared.status.is_poisoned())
            .field("closed", &self.shared.status.is_closed())
            .finish_non_exhaustive()
    }
}

impl<B: Backend> Clone for Log<B> {
    fn clone(&self) -> Self {
        self.shared.handles.fetch_add(1, Relaxed);
        let shared = Arc::clone(&self.shared);
        Self { shared }
    }
}

impl<B: Backend> Drop for Log<B> {
    fn drop(&mut self) {
        if self.shared.handles.fetch_sub(1, AcqRel) == 1 {
            // Ignore errors: the next open recovers the log.
            let _ = self.shared.close();
        }
    }
}
