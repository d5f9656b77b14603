//! Selects the engine of a log.

use std::path::Path;

use clap::{Args, ValueEnum};
use proglog_host::{EngineKind, Home, metadata::stream_home};

use crate::cli::{
    failure::Failure,
    open::nats::{NatsArgs, split_stream, split_url},
    url::{scheme_advice, url_in},
};

/// The options that select the engine.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct EngineArgs {
    /// Engine that runs the log
    ///
    /// The `wasm` and `native` engines use the same files. With `nats`, give a log name instead of a directory.
    #[arg(long, value_enum, default_value_t)]
    engine: EngineArg,
    #[command(flatten)]
    nats: NatsArgs,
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
}

impl EngineArgs {
    pub(crate) fn native() -> Self {
        Self {
            engine: EngineArg::Native,
            ..Self::default()
        }
    }

    /// Returns these options, with a default for `--nats-cache-bytes`.
    pub(crate) fn with_cache(&self, bytes: u64) -> Self {
        let mut this = self.clone();
        this.nats.nats_cache_bytes.get_or_insert(bytes);
        this
    }

    /// Returns whether the argument names a log on NATS.
    pub(crate) fn is_nats(&self, log: &Path) -> bool {
        log.to_str().and_then(split_url).is_some()
            || (self.engine == EngineArg::Nats && url_in(log).is_none())
    }

    /// Returns whether the log is on a server or on NATS, and not in a directory.
    pub(crate) fn is_remote(&self, log: &Path) -> bool {
        self.is_nats(log) || url_in(log).is_some()
    }

    /// Returns the home of a log's metadata. On NATS, that of a stream is kept with its server's.
    pub(crate) fn metadata_home(&self, log: &Path) -> Result<Home, Failure> {
        match split_stream(&log.to_string_lossy()) {
            (server, Some(stream)) if self.is_nats(log) => {
                Ok(stream_home(&self.home(server.as_ref())?, stream))
            }
            _ => self.home(log),
        }
    }

    /// Returns the name of the log's engine.
    pub(crate) fn name(&self, log: &Path) -> &'static str {
        match self.engine {
            _ if self.is_nats(log) => "nats",
            _ if self.is_remote(log) => "chosen by the server",
            EngineArg::Wasm => "wasm",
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

    /// Returns where the log is stored: in a directory or on NATS.
    pub(crate) fn home(&self, log: &Path) -> Result<Home, Failure> {
        match (log.to_str().and_then(split_url), self.engine) {
            // Reject credentials in the log's URL, because messages print that URL.
            (Some((servers, _)), _) if servers.contains('@') => Err(Failure::usage(
                "a log's URL must not contain a password; put the URL in PROGLOG_NATS_URL, and give the log's name \
                 with --engine nats",
            )),
            (Some((servers, name)), _) => self.nats.finished_home(servers, name),
            (None, EngineArg::Wasm | EngineArg::Native) => match scheme_advice(log) {
                Some(advice) => Err(Failure::usage(format!("a URL needs its scheme; {advice}"))),
                None => Ok(Home::directory(self.kind(), log)),
            },
            (None, EngineArg::Nats) => match (&self.nats.nats_url, log.to_str()) {
                (Some(servers), Some(name)) => self.nats.finished_home(servers, name),
                (None, _) => Err(Failure::usage(
                    "--engine nats needs the URLs of the nodes; give --nats-url nats://HOST:PORT",
                )),
                (_, None) => Err(Failure::usage("the log's name is not UTF-8; give another")),
            },
        }
    }
}
