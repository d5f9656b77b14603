//! Placeholders for a build without the feature `peers`. Goals that compare with a peer are not measured.

use anyhow::bail;

use crate::subject::{Group, Kind};

pub use self::{
    ABSENT as COMMITLOG, ABSENT as LMDB, ABSENT as LMDB_HELD, ABSENT as OKAYWAL,
    ABSENT as RAFT_ENGINE,
};

pub const ALL: [Kind; 0] = [];
pub const READERS: &[Kind] = &[];

pub const ABSENT: Kind = Kind {
    name: "a peer",
    group: Group::Peer,
    open: |_| bail!("built without the feature `peers`"),
    kept: |_| "-",
};
