//! The handle that all logs in one database share.

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use proglog_engine::{Error, ErrorKind, Result};

use crate::{
    PostgresOptions,
    address::Address,
    catalog::Rest,
    changes::Witnesses,
    commit::Commits,
    lookup::Lookups,
    notices::Notices,
    pool::{Lane, Pool},
    recoveries::Recoveries,
    schema,
    transaction::Transaction,
    value::{Param, Row},
};

/// The connections to a PostgreSQL database. Clones share them.
#[derive(Clone)]
pub struct PostgresDatabase {
    pub(crate) pool: Arc<Pool>,
    pub(crate) commits: Arc<Commits>,
    pub(crate) lookups: Arc<Lookups>,
    pub(crate) witnesses: Arc<Witnesses>,
    pub(crate) notices: Arc<Notices>,
    pub(crate) recoveries: Arc<Mutex<HashMap<Arc<str>, Recoveries>>>,
    /// The last rest of each server's catalog.
    pub(crate) rests: Arc<Mutex<HashMap<Arc<str>, Rest>>>,
}

impl PostgresDatabase {
    /// Connects to `postgres://USER@HOST:PORT/DATABASE`, and creates or upgrades the schema there.
    ///
    /// This takes what libpq takes: a URL or `key=value` pairs, variables such as `PGHOST`, and the files of services,
    /// passwords and certificates. Of several comma-separated hosts, the primary is used.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidArgument`] for a wrong URL; [`ErrorKind::Refused`] if the login fails or lacks a privilege;
    /// [`ErrorKind::Unsupported`] if a setting could lose commits, or PostgreSQL is older than 15;
    /// [`ErrorKind::Unavailable`] if no primary answers in time.
    pub fn connect(url: &str, mut options: PostgresOptions) -> Result<Self> {
        if !(Duration::from_millis(100)..=Duration::from_secs(86_400)).contains(&options.timeout) {
            let message = "the timeout for PostgreSQL is out of range; give 100ms to 24h";
            return Err(Error::new(ErrorKind::InvalidArgument, message));
        }
        let (schema, is_allowed) = (
            &options.schema,
            |it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'_'),
        );
        if !(1..=63).contains(&schema.len())
            || !schema.bytes().all(is_allowed)
            || schema.starts_with("pg_")
        {
            let message = "a schema's name needs 1 to 63 lowercase letters, digits or _, and must not begin with pg_";
            return Err(Error::new(ErrorKind::InvalidArgument, message));
        }
        // Each new connection reads the file, when the process may have another working directory.
        options.password_file = options
            .password_file
            .as_deref()
            .map(proglog::storage::FsBackend::anchored);
        let pool = Arc::new(Pool::new(Address::parse(url, &options)?, options));
        schema::prepare(&pool)?;
        pool.watch_hosts();
        pool.watch_idle();
        let notices = Notices::start(Arc::clone(&pool));
        Ok(Self {
            commits: Arc::new(Commits::new(Arc::clone(&pool), Arc::clone(&notices))),
            lookups: Arc::new(Lookups::new(Arc::clone(&pool))),
            witnesses: Arc::new(Witnesses::new()),
            recoveries: Arc::default(),
            rests: Arc::default(),
            notices,
            pool,
        })
    }

    pub(crate) fn query(&self, sql: &str, params: &[&dyn Param]) -> Result<Vec<Row>> {
        self.pool.query(Lane::Write, sql, params)
    }

    /// Like [`PostgresDatabase::query`], for a statement that only reads.
    pub(crate) fn read(&self, sql: &str, params: &[&dyn Param]) -> Result<Vec<Row>> {
        self.pool.query(Lane::Read, sql, params)
    }

    pub(crate) fn transaction<T>(
        &self,
        work: impl FnMut(&mut Transaction<'_>) -> Result<T>,
    ) -> Result<T> {
        self.pool.transaction(Lane::Write, work)
    }
}

/// Shows the hosts and the database, but no user or password.
impl fmt::Display for PostgresDatabase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.pool.address.label)
    }
}

impl fmt::Debug for PostgresDatabase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
