//! Logs in PostgreSQL. A log is a row of `proglog.logs`, and its frames are in rows of `proglog.blocks`.
//!
//! A log has no exclusive writer. Each change is conditional on the log's version, and one statement commits
//! the waiting changes of many logs. Sessions hold no state, so connection poolers work.
//!
//! An *epoch* is a period in which the database cannot have lost a commit. It ends with each restart, promotion or
//! restore. Every statement checks the epoch, and a change based on an earlier one fails as a lost race.
//!
//! Known limits: nothing notices the loss of the newest row of `proglog.blocks`. If the database loses commits just after a burst of
//! creations, a stream's offsets may not show that. If it cannot even update a row, a deleted stream may count toward its owner's limits
//! permanently, and replicas then treat older lost streams as deleted.
//!
//! An append locks the log's row but usually does not update it, because old row
//! versions would pile up behind any long transaction. Each change stores its transaction's id, and a cursor of the
//! change feed holds a snapshot, so a commit that becomes visible late is not missed.

mod address;
mod backend;
mod block;
mod catalog;
mod changes;
mod commit;
mod connection;
mod database;
mod erasure;
mod fault;
mod files;
mod group;
mod home;
mod log;
mod lookup;
mod notices;
mod options;
mod parameters;
mod password;
mod pool;
mod primary;
mod recoveries;
mod schema;
mod servers;
mod tls;
mod transaction;
mod value;

#[doc(hidden)]
pub use self::home::home;
pub use self::{database::PostgresDatabase, options::PostgresOptions};
