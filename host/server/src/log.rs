//! Wraps a log with the state that a server needs: a queue of appends that share syncs, the end offset visible to
//! readers, and the readers waiting for records. The log at `/` and each stream are served through a [`ServedLog`].
//! This layer knows no protocol, and imports nothing from `streams`. It carries a stream's lives, closure and summary
//! in its [`Bounds`], and leaves every decision about them to its [`Policy`].
//!
//! [`ServedLog`] is the shared handle. It leads to the types that do the work:
//!
//! * [`LockedLog`](locked::LockedLog) exists while the writer's lock is held. It opens, recovers, changes and closes the log.
//! * [`Reader`](reader::Reader) owns the published view, the waiting requests and the positions of named readers.
//! * [`JournaledLog`](journal::JournaledLog) exists only for a member of the journal.
//! * [`ClusteredLog`](clustered::ClusteredLog) exists only if other servers append to the log too.
//!
//! Take locks in this order: `maintenance`, `writer`, the journal's `parts`, then the locks of the reader's `positions`,
//! `audience` and `view`.

mod activity;
mod clustered;
mod commit;
mod edition;
mod handle;
pub(crate) mod intact;
mod journal;
mod locked;
mod open_logs;
mod policy;
mod queue;
mod reader;
mod redacted;
mod tail;
mod view;

pub use self::reader::first_of_last;
pub(crate) use self::{
    activity::{InUse, Resting},
    clustered::{CommitGroups, Need, Peers},
    commit::{Append, Appended, Commit, Judged, Messages, Posted, Request, Verdict},
    edition::{check_edition, edition_of, rewritable},
    handle::{ServedLog, Sharing},
    journal::{
        Journal, JournalLimits, Membership, Observer, ReplayedLog, SIGN_FILE as JOURNAL_SIGN,
        Unreadable,
    },
    locked::flush,
    open_logs::{descriptor_for_connection, limit_engine_memory, limit_senders},
    policy::{Change, NoPolicy, Policy, StreamFiles, Summary},
    queue::{Queue, Worker, submit},
    reader::{
        Chunk, Format, Position, READERS_FILE, Read, ReaderQuota, Readers, Scope, Start, Stored,
        read_chunk, store_position,
    },
    redacted::{OffsetRange, Redacted},
    tail::{TAIL_FILE, Tail},
    view::Bounds,
};
pub(crate) use crate::metadata::lives::{Cursor, Lives};
