//! The options for logs in PostgreSQL.

use std::{num::NonZero, path::PathBuf, time::Duration};

use clap::Args;
use proglog_server::{Home, metadata::unescape};

use crate::cli::{failure::Failure, options::parse_duration};

pub(crate) const HEADING: &str =
    "PostgreSQL (also settable as environment variables, such as PROGLOG_POSTGRES_URL)";

/// How to connect to PostgreSQL.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct PostgresArgs {
    /// URL of the database: postgres://USER@HOST:PORT/DATABASE
    ///
    /// Of several hosts, separated by commas, the primary is used. For TLS, add
    /// `?sslmode=verify-full&sslrootcert=FILE`. Variables such as PGPASSWORD, and files such as ~/.pgpass, work as for psql.
    #[arg(long, value_name = "URL")]
    pub(crate) postgres_url: Option<String>,
    /// Log in with the password in this file
    #[arg(long, value_name = "FILE")]
    postgres_password_file: Option<PathBuf>,
    /// How long to wait for a database without a primary
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = parse_duration)]
    postgres_timeout: Duration,
    /// Maximum number of connections, apart from one for live readers [default: 8]
    #[arg(long, value_name = "N")]
    postgres_connections: Option<NonZero<u16>>,
    /// Schema for proglog's tables [default: proglog]
    #[arg(long, value_name = "NAME")]
    postgres_schema: Option<String>,
}

#[cfg(feature = "postgres")]
impl PostgresArgs {
    fn connect(&self, url: &str) -> Result<proglog_postgres::PostgresDatabase, Failure> {
        let mut options = proglog_postgres::PostgresOptions::default();
        options
            .password_file
            .clone_from(&self.postgres_password_file);
        let verb = std::env::args_os().nth(1).unwrap_or_default();
        options.may_create = ["append", "import", "mirror", "serve"]
            .iter()
            .any(|it| verb == *it);
        options.timeout = self.postgres_timeout;
        options.connections_max = self.postgres_connections.unwrap_or(options.connections_max);
        options.schema = self.postgres_schema.clone().unwrap_or(options.schema);
        proglog_postgres::PostgresDatabase::connect(url, options).map_err(Failure::of_options)
    }

    /// Connects to PostgreSQL, and returns the storage location of the log `name`.
    pub(crate) fn home(&self, url: &str, name: &str) -> Result<Home, Failure> {
        Home::postgres(&self.connect(url)?, name).map_err(Failure::of_options)
    }

    /// Returns the name of each server in the database, and its number of streams.
    pub(crate) fn servers(&self, url: &str) -> Result<Vec<(String, u64)>, Failure> {
        Ok(self.connect(url)?.servers()?)
    }

    pub(crate) fn erase_server(&self, url: &str, name: &str) -> Result<(), Failure> {
        Ok(self.connect(url)?.erase_server(name)?)
    }
}

#[cfg(not(feature = "postgres"))]
impl PostgresArgs {
    fn missing<T>(&self) -> Result<T, Failure> {
        Err(Failure::usage(
            "this program was built without PostgreSQL; build or install it with `--features postgres`",
        ))
    }

    pub(crate) fn home(&self, _: &str, _: &str) -> Result<Home, Failure> {
        self.missing()
    }

    pub(crate) fn servers(&self, _: &str) -> Result<Vec<(String, u64)>, Failure> {
        self.missing()
    }

    pub(crate) fn erase_server(&self, _: &str, _: &str) -> Result<(), Failure> {
        self.missing()
    }
}

/// Splits `postgres://HOST/DATABASE/NAME?PARAMETERS` into the database's URL and the log's name. Returns `None` for a text
/// with another scheme.
pub(crate) fn split_url(url: &str) -> Option<(String, &str)> {
    if !url.starts_with("postgres://") && !url.starts_with("postgresql://") {
        return None;
    }
    let (path, parameters) = url.split_at(url.find('?').unwrap_or(url.len()));
    let slash = path.match_indices('/').nth(3);
    let (database, name) = path.split_at(slash.map_or(path.len(), |it| it.0));
    Some((format!("{database}{parameters}"), name))
}

/// Returns whether a URL may have a password.
pub(crate) fn has_password(url: &str) -> bool {
    let login = url.rsplit_once('@').and_then(|it| it.0.split_once("://"));
    login.is_some_and(|it| it.1.contains(':'))
        || ["password=", "secret=", "_key="]
            .iter()
            .any(|it| url.contains(it))
}

/// Splits a log's URL before its `?`, and drops final slashes. A plain name has no parameters.
pub(super) fn split_parameters(log: &str) -> (&str, &str) {
    let start = split_url(log).and(log.find('?'));
    let (path, parameters) = log.split_at(start.unwrap_or(log.len()));
    (path.trim_end_matches('/'), parameters)
}

/// Splits `SERVER/streams/NAME` into `SERVER`, with any URL parameters, and the unescaped `NAME`.
pub(super) fn split_stream(log: &str) -> Option<(String, String)> {
    let (path, parameters) = split_parameters(log);
    let name = split_url(path).map_or(path, |it| it.1);
    let (_, stream) = name.trim_start_matches('/').split_once("/streams/")?;
    let server = path.strip_suffix(stream)?.strip_suffix("/streams/")?;
    Some((format!("{server}{parameters}"), unescape(stream)?))
}
