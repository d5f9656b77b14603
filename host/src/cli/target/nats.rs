//! The options for logs on NATS JetStream.

use std::{path::PathBuf, time::Duration};

use clap::{Args, builder::BoolishValueParser, value_parser};
use proglog_server::Home;

use crate::cli::{
    failure::Failure,
    options::{parse_bytes, parse_duration},
};

pub(crate) const HEADING: &str =
    "NATS (also settable as environment variables, such as PROGLOG_NATS_MONITOR)";

/// How to connect to NATS, and how to create logs there.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct NatsArgs {
    /// Comma-separated URLs of the nodes: nats://USER:PASSWORD@HOST:PORT
    #[arg(long, value_name = "URLS")]
    pub(crate) nats_url: Option<String>,
    /// Comma-separated monitoring URLs of all nodes, to check that they sync each write
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    nats_monitor: Vec<String>,
    /// Assume that all nodes have `sync_interval: always`, instead of checking with --nats-monitor
    #[arg(long, value_parser = BoolishValueParser::new())]
    nats_assume_synced: bool,
    /// Number of replicas of a log [default: 3 in a cluster, otherwise 1]
    #[arg(long, value_name = "N", value_parser = value_parser!(u8).range(1..=5))]
    nats_replicas: Option<u8>,
    /// Storage type for a new log; `memory` requires --durability written
    #[arg(long, value_name = "STORAGE", default_value = "file", value_parser = ["file", "memory"])]
    nats_storage: String,
    /// Size at which a new log refuses appends; 0 for no limit
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    nats_bytes_max: Option<u64>,
    /// Memory for recent records [default: a sixteenth of --memory-max for `serve`, otherwise 0]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub(super) nats_cache_bytes: Option<u64>,
    /// How long to wait for a cluster without a leader
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = parse_duration)]
    nats_timeout: Duration,
    /// Log in with this .creds file
    #[arg(long, value_name = "FILE")]
    nats_credentials: Option<PathBuf>,
    /// Require TLS, and trust the certificate authorities in this PEM file
    #[arg(long, value_name = "FILE")]
    nats_ca: Option<PathBuf>,
    /// Require TLS, and use the client certificate in this PEM file
    #[arg(long, value_name = "FILE", requires = "nats_key")]
    nats_cert: Option<PathBuf>,
    /// PEM file with the private key for --nats-cert
    #[arg(long, value_name = "FILE", requires = "nats_cert")]
    nats_key: Option<PathBuf>,
}

impl NatsArgs {
    /// Connects to NATS, and returns the storage location of the log `name`.
    #[cfg(feature = "nats")]
    pub(crate) fn home(&self, servers: &str, name: &str) -> Result<Home, Failure> {
        let mut options = proglog_nats::NatsOptions::default();
        options.monitors.clone_from(&self.nats_monitor);
        options.assume_synced = self.nats_assume_synced;
        options.replicas = self.nats_replicas;
        options.in_memory = self.nats_storage == "memory";
        options.bytes_max = self.nats_bytes_max;
        options.cache_bytes = self.nats_cache_bytes.unwrap_or(0);
        options.timeout = self.nats_timeout;
        options.warn = crate::cli::output::note;
        options.credentials.clone_from(&self.nats_credentials);
        options.authorities.clone_from(&self.nats_ca);
        options.certificate = self.nats_cert.clone().zip(self.nats_key.clone());
        let cluster = proglog_nats::NatsCluster::connect(servers, options);
        let home = cluster.and_then(|cluster| Home::nats(&cluster, name));
        home.map_err(Failure::of_options)
    }

    #[cfg(not(feature = "nats"))]
    pub(crate) fn home(&self, _: &str, _: &str) -> Result<Home, Failure> {
        Err(Failure::usage(
            "this program was built without NATS; build or install it with `--features nats`",
        ))
    }
}

/// Splits the URL of a log on NATS into the servers and the log's name. Returns `None` for any other text.
pub(crate) fn split_url(url: &str) -> Option<(&str, &str)> {
    if !url.starts_with("nats://") && !url.starts_with("tls://") {
        return None;
    }
    let last_host = url.rfind("://")? + 3;
    let slash = url[last_host..].find('/');
    Some(url.split_at(slash.map_or(url.len(), |at| last_host + at)))
}
