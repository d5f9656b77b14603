//! Selects the engine of a log.

use std::path::Path;

use clap::{Args, ValueEnum};
use proglog_host::{EngineKind, Home};

use crate::cli::{
    failure::Failure,
    open::nats::{NatsArgs, split_url},
    options::url_in,
};

/// The options that select the engine.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct EngineArgs {
    /// Engine that runs the log
    ///
    /// wasm and native read and write the same files. With nats, a name takes the place of the directory.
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
    /// The core as native code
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

    /// Returns whether the argument names a log on NATS.
    pub(crate) fn is_nats(&self, log: &Path) -> bool {
        log.to_str().and_then(split_url).is_some()
            || (self.engine == EngineArg::Nats && url_in(log).is_none())
    }

    /// Returns whether the log is on a server or on NATS, and not in a directory.
    pub(crate) fn is_remote(&self, log: &Path) -> bool {
        self.is_nats(log) || url_in(log).is_some()
    }

    /// Returns the name of the log's engine.
    pub(crate) fn name(&self, log: &Path) -> &'static str {
        match self.engine {
            _ if self.is_nats(log) => "nats",
            _ if self.is_remote(log) => "that of the server",
            EngineArg::Wasm => "wasm",
            _ => "native",
        }
    }

    /// Returns the home of a log that is in a directory or on NATS.
    pub(crate) fn home(&self, log: &Path) -> Result<Home, Failure> {
        match (log.to_str().and_then(split_url), self.engine) {
            // Messages repeat the log's argument, so it must not have a password.
            (Some((servers, _)), _) if servers.contains('@') => Err(Failure::usage(
                "a log's URL takes no password; give its name, --engine nats, and the URL in PROGLOG_NATS_URL",
            )),
            (Some((servers, name)), _) => self.nats.home(servers, name),
            (None, EngineArg::Wasm) => Ok(Home::directory(EngineKind::Wasm, log)),
            (None, EngineArg::Native) => Ok(Home::directory(EngineKind::Native, log)),
            (None, EngineArg::Nats) => match (&self.nats.nats_url, log.to_str()) {
                (Some(servers), Some(name)) => self.nats.home(servers, name),
                (None, _) => Err(Failure::usage(
                    "--engine nats needs the URLs of the nodes; give --nats-url nats://HOST:PORT",
                )),
                (_, None) => Err(Failure::usage("the log's name is not UTF-8; give another")),
            },
        }
    }
}
