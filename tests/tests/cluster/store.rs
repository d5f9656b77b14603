//! The operations that let one test run on NATS and on PostgreSQL.

use std::{path::Path, process::Command};

use proglog_harness::{Server, eventually};
use proglog_postgres::{PostgresDatabase, PostgresOptions};
use proglog_server::Home;
use proglog_tests::program::proglog;

use crate::{
    nodes::{Nodes, SYNCED},
    postgres::Postgres,
};

/// Defines the tests `NAME::nats` and `NAME::postgres`, which call the function `NAME` with a store.
macro_rules! on_each_store {
    ($start:ident: $($name:ident),+ $(,)?) => {$(
        mod $name {
            #[test]
            fn nats() {
                super::$name(&crate::nodes::Nodes::$start());
            }

            #[test]
            fn postgres() {
                super::$name(&crate::postgres::Postgres::$start());
            }
        }
    )+};
}
pub(crate) use on_each_store;

/// A running NATS or PostgreSQL.
pub(crate) trait Store: Sync {
    /// Returns the value of `--engine`.
    fn engine(&self) -> &'static str;

    /// Returns a `proglog` command with `words` as its arguments, and the store's address in its environment.
    fn proglog(&self, words: &str) -> Command;

    /// Returns the `Home` of the log `name`, on new connections.
    fn home(&self, name: &str) -> Home;

    /// Returns the URL of a log.
    fn url_of(&self, name: &str) -> String;

    /// Returns the number of logs still in storage. Valid only if they all belong to one server.
    fn log_count(&self) -> u64;

    /// Returns whether the store can redact, compact and cut.
    fn can_rewrite(&self) -> bool;

    /// Like [`Store::proglog`], with `--engine` after the words.
    fn on_engine(&self, words: &str) -> Command {
        self.proglog(&format!("{words} --engine {}", self.engine()))
    }
}

/// Starts a server on a store. `words` are its arguments.
pub(crate) fn serve(store: &dyn Store, words: &str) -> Server {
    Server::start(store.on_engine(&format!("serve {words}"))).for_load()
}

/// Starts a server that needs no store.
pub(crate) fn serve_directory(directory: &Path) -> Server {
    let words = ["serve", "--engine", "native", "--dir"];
    Server::start(proglog().args(words).arg(directory)).for_load()
}

impl Nodes {
    pub(crate) fn plain() -> Self {
        Self::start(1, SYNCED)
    }

    /// Starts a node that delivers no change notices, to test that servers need them for nothing but waking readers.
    pub(crate) fn deaf() -> Self {
        let user = r#"{user: deaf, password: deaf, permissions: {subscribe: {deny: "proglog.changed.>"}}}"#;
        let users = format!("no_auth_user: deaf\nauthorization {{ users: [{user}] }}");
        Self::start(1, &format!("{SYNCED}\n{users}"))
    }
}

impl Store for Nodes {
    fn engine(&self) -> &'static str {
        "nats"
    }

    fn proglog(&self, words: &str) -> Command {
        Nodes::proglog(self, words)
    }

    fn home(&self, name: &str) -> Home {
        Nodes::home(self, name)
    }

    fn url_of(&self, name: &str) -> String {
        format!("{}/{name}", self.url())
    }

    fn log_count(&self) -> u64 {
        let total = || self.request("$JS.API.STREAM.NAMES", "", b"{}")["total"].as_u64();
        // Do not count the JetStream stream that holds the server's metadata files.
        eventually("NATS lists its streams", total) - 1
    }

    fn can_rewrite(&self) -> bool {
        false
    }
}

impl Postgres {
    pub(crate) fn plain() -> Self {
        Self::shared()
    }

    /// Connects through PgBouncer, which does not forward change notices.
    pub(crate) fn deaf() -> Self {
        Self::shared().pooled()
    }
}

impl Store for Postgres {
    fn engine(&self) -> &'static str {
        "postgres"
    }

    fn proglog(&self, words: &str) -> Command {
        let mut command = proglog();
        command.args(words.split_whitespace());
        command.env("PROGLOG_POSTGRES_URL", &self.url);
        command
    }

    fn home(&self, name: &str) -> Home {
        let database = PostgresDatabase::connect(&self.url, PostgresOptions::default());
        Home::postgres(&database.unwrap(), name).unwrap()
    }

    fn url_of(&self, name: &str) -> String {
        format!("{}/{name}", self.url)
    }

    fn log_count(&self) -> u64 {
        let logs = "SELECT id FROM proglog.logs UNION SELECT log FROM proglog.blocks UNION SELECT log FROM proglog.files";
        self.sql(logs).lines().count() as u64
    }

    fn can_rewrite(&self) -> bool {
        true
    }
}
