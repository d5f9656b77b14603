//! Placeholders for a build without the feature `peers`. Goals that compare with an absent peer are not measured.

#[cfg(feature = "wal-peers")]
mod okaywal;
#[cfg(feature = "wal-peers")]
mod raft_engine;

use anyhow::bail;

use crate::subject::{Group, Kind};

#[cfg(not(feature = "wal-peers"))]
pub use self::{ABSENT as OKAYWAL, ABSENT as RAFT_ENGINE};
pub use self::{ABSENT as COMMITLOG, ABSENT as LMDB, ABSENT as LMDB_HELD, ABSENT as RAFT_ENGINE_LZ4, ABSENT as SQLITE};
#[cfg(feature = "wal-peers")]
pub use self::{okaywal::KIND as OKAYWAL, raft_engine::KIND as RAFT_ENGINE};

#[cfg(not(feature = "wal-peers"))]
pub const ALL: [Kind; 0] = [];
#[cfg(feature = "wal-peers")]
pub const ALL: [Kind; 2] = [OKAYWAL, RAFT_ENGINE];

pub const ABSENT: Kind = Kind {
    name: "a peer",
    group: Group::Peer,
    open: |_| bail!("built without the feature `peers`"),
    kept: |_| "-",
};
