//! The peers: other logs and databases. Each uses its fastest settings that give the durability a workload requires.

mod commitlog;
mod fjall;
mod laminarmq;
mod lmdb;
mod okaywal;
mod raft_engine;
mod redb;
mod sled;
mod spacetimedb;
mod sqlite;
mod walrus;

use crate::subject::Kind;

pub use self::{
    commitlog::KIND as COMMITLOG,
    lmdb::{KIND as LMDB, KIND_HELD as LMDB_HELD},
    okaywal::KIND as OKAYWAL,
    raft_engine::KIND as RAFT_ENGINE,
};

/// All peers, in the order of the tables.
pub const ALL: [Kind; 11] = [
    commitlog::KIND,
    okaywal::KIND,
    raft_engine::KIND,
    walrus::KIND,
    spacetimedb::KIND,
    fjall::KIND,
    lmdb::KIND,
    sqlite::KIND,
    redb::KIND,
    sled::KIND,
    laminarmq::KIND,
];

/// The peers in rows that read a log: all except laminarmq, which is the last one. It reads 30 thousand records per
/// second, so reading its log would take most of the benchmark's time.
pub const READERS: &[Kind] = ALL.split_at(ALL.len() - 1).0;
