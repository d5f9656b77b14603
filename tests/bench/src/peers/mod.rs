//! The peers: other logs and databases. Each uses its fastest settings that give the durability a workload requires.

mod commitlog;
mod lmdb;
mod okaywal;
mod raft_engine;
mod sqlite;

use crate::subject::Kind;

pub use self::{
    commitlog::KIND as COMMITLOG,
    lmdb::{KIND as LMDB, KIND_HELD as LMDB_HELD},
    okaywal::KIND as OKAYWAL,
    raft_engine::{KIND as RAFT_ENGINE, KIND_LZ4 as RAFT_ENGINE_LZ4},
    sqlite::KIND as SQLITE,
};

/// All peers, in the order of the tables.
pub const ALL: [Kind; 5] = [
    commitlog::KIND,
    okaywal::KIND,
    raft_engine::KIND,
    lmdb::KIND,
    sqlite::KIND,
];
