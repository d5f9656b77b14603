//! Selects the engine of a log.

use std::path::Path;

use clap::{Args, ValueEnum};
use proglog_host::{EngineKind, Home, metadata::Remover};

use crate::cli::{
    cluster::Cluster,
    failure::Failure,
    open::cluster::ClusterArgs,
    url::{scheme_advice, url_in},
};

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

    /// Returns whether the argument names a log on NATS or in PostgreSQL.
    pub(crate) fn is_in_cluster(&self, log: &Path) -> bool {
        self.cluster(log).is_some()
    }

    /// Returns whether the log is on a server or in a cluster, and not in a directory.
    pub(crate) fn is_remote(&self, log: &Path) -> bool {
        self.is_in_cluster(log) || url_in(log).is_some()
    }

    /// Returns the home of a log's metadata. On NATS, a stream's metadata is stored with its server's metadata.
    pub(crate) fn metadata_home(&self, log: &Path) -> Result<Home, Failure> {
        self.find_home(log, true)
    }

    /// Returns a `Remover` for a log in PostgreSQL, where servers may write concurrently. `None` for other engines.
    pub(crate) fn remover(&self, log: &Path) -> Result<Option<Remover>, Failure> {
        let (Some(cluster @ Cluster::Postgres), Some(name)) = (self.cluster(log), log.to_str())
        else {
            return Ok(None);
        };
        Ok(Some(match self.clusters.server_of(cluster, name)? {
            Some((server, stream)) => Remover::open(&server, Some(stream))?,
            None => Remover::open(&self.home(log)?, None)?,
        }))
    }

    /// Returns the name of the log's engine.
    pub(crate) fn name(&self, log: &Path) -> &'static str {
        match self.cluster(log) {
            Some(cluster) => cluster.name(),
            _ if self.is_remote(log) => "chosen by the server",
            _ if self.engine == EngineArg::Wasm => "wasm",
            _ => "native",
        }
    }

    /// Returns the engine for a log in a directory.
    pub(crate) fn kind(&self) -> EngineKind {
        match self.engine {
            EngineArg::Wasm => EngineKind::Wasm,
            _ => EngineKind::Native,
        }
    }

    /// Returns where the log is stored: in a directory or in a cluster.
    pub(crate) fn home(&self, log: &Path) -> Result<Home, Failure> {
        self.find_home(log, false)
    }

    fn find_home(&self, log: &Path, for_metadata: bool) -> Result<Home, Failure> {
        match (self.cluster(log), log.to_str()) {
            (Some(cluster), Some(log)) => self.clusters.finished_home(cluster, log, for_metadata),
            (Some(_), None) => Err(Failure::usage("the log's name is not UTF-8; give another")),
            (None, Some(url)) if url.contains("://") && url_in(log).is_none() && !log.exists() => {
                Err(Failure::usage(
                    "the URL's scheme is unknown; give http, https, postgres or nats",
                ))
            }
            (None, _) => match scheme_advice(log) {
                Some(advice) => Err(Failure::usage(format!("a URL needs its scheme; {advice}"))),
                None => Ok(Home::directory(self.kind(), log)),
            },
        }
    }
}
