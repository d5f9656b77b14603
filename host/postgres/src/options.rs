//! The settings of the connections to PostgreSQL that are not in the URL.

use std::{num::NonZero, path::PathBuf, time::Duration};

/// The schema that all statements name. A connection replaces it if the options have another.
pub(crate) const DEFAULT_SCHEMA: &str = "proglog";

/// How to connect to PostgreSQL.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PostgresOptions {
    /// A file whose first line is the password. It is read for each new connection, and overrides the URL's password.
    pub password_file: Option<PathBuf>,
    /// How long a request is retried before it fails with [`Unavailable`](proglog_engine::ErrorKind::Unavailable). 20
    /// seconds by default. A single statement times out after half this time.
    pub timeout: Duration,
    /// The size of the connection pool, 8 by default. One extra connection listens for changes. Idle ones are closed.
    pub connections_max: NonZero<u16>,
    /// The schema that has the tables, `proglog` by default. Its name may have `a` to `z`, digits and `_`.
    pub schema: String,
    /// Whether to create the tables if the schema lacks them. True by default.
    pub may_create: bool,
}

impl Default for PostgresOptions {
    fn default() -> Self {
        Self {
            password_file: None,
            timeout: Duration::from_secs(20),
            connections_max: const { NonZero::new(8).unwrap() },
            schema: DEFAULT_SCHEMA.to_owned(),
            may_create: true,
        }
    }
}
