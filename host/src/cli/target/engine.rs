//! Selects the engine of a log.

use std::path::Path;

use clap::{Arg, Args, ValueEnum};
use proglog_server::EngineKind;

use super::cluster::ClusterArgs;
use crate::cli::{cluster::Cluster, failure::Failure, url::url_in};

/// The options that select the engine.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct EngineArgs {
    /// Engine that runs the log
    ///
    /// The `wasm` and `native` engines use the same files. With `nats` or `postgres`, give a log name instead of a directory.
    #[arg(long, value_enum, default_value_t)]
    engine: EngineArg,
    #[command(flatten)]
    pub(crate) clusters: ClusterArgs,
}

/// The values of `--engine`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum EngineArg {
    /// The wasm module under wasmtime, with access to the log's directory and nothing else
    #[default]
    Wasm,
    /// Native code, without a sandbox
    Native,
    /// NATS JetStream, at --nats-url
    Nats,
    /// PostgreSQL, at --postgres-url
    Postgres,
}

impl EngineArgs {
    pub(crate) fn native() -> Self {
        Self {
            engine: EngineArg::Native,
            ..Self::default()
        }
    }

    /// Returns a copy of these options in which `--nats-cache-bytes` defaults to `bytes`.
    pub(crate) fn with_cache(&self, bytes: u64) -> Self {
        let mut this = self.clone();
        this.clusters.nats.nats_cache_bytes.get_or_insert(bytes);
        this
    }

    /// Returns the cluster that keeps the log, if any.
    pub(crate) fn cluster(&self, log: &Path) -> Option<Cluster> {
        let chosen = match self.engine {
            EngineArg::Nats => Some(Cluster::Nats),
            EngineArg::Postgres => Some(Cluster::Postgres),
            EngineArg::Wasm | EngineArg::Native => None,
        };
        log.to_str()
            .and_then(Cluster::of_url)
            .or(chosen.filter(|_| url_in(log).is_none()))
    }

    /// Returns the database's URL and the name in it, which may be empty. `None` unless `log` is in PostgreSQL.
    pub(crate) fn in_postgres<'a>(
        &self,
        log: &'a str,
    ) -> Result<Option<(String, &'a str)>, Failure> {
        if self.cluster(Path::new(log)) != Some(Cluster::Postgres) {
            return Ok(None);
        }
        Cluster::Postgres.refuse_password(log)?;
        let (url, name) = self.clusters.resolve(Cluster::Postgres, log)?;
        Ok(Some((url, name.trim_matches('/'))))
    }

    /// Returns the engine for a log in a directory.
    pub(crate) fn kind(&self) -> EngineKind {
        match self.engine {
            EngineArg::Wasm => EngineKind::Wasm,
            _ => EngineKind::Native,
        }
    }
}

/// Hides all engines except PostgreSQL in an option's help.
pub(crate) fn with_direct_help(option: Arg) -> Arg {
    let help = "With `postgres`, give names in the database at --postgres-url instead of URLs";
    match option.get_long() {
        Some("engine") => option
            .long_help(help)
            .hide_short_help(true)
            .hide_possible_values(true)
            .hide_default_value(true),
        Some(name) if Cluster::of_option(name) == Some(Cluster::Nats) => option.hide(true),
        _ => option,
    }
}
