//! The settings of a connection to NATS.

use std::{fmt, path::PathBuf, time::Duration};

/// How to connect to NATS, and how to create logs there.
#[derive(Clone)]
#[non_exhaustive]
pub struct NatsOptions {
    /// A `.creds` file with a user's JWT and key.
    pub credentials: Option<PathBuf>,
    /// A PEM file with the certificate authorities to trust instead of the system's. Makes TLS required.
    pub authorities: Option<PathBuf>,
    /// PEM files with the client certificate and its key. Makes TLS required.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// How many nodes store each log. `None` means three in a cluster, and one on a single server.
    pub replicas: Option<u8>,
    /// Stores new logs in the nodes' memory. Such a log supports only [`proglog::Durability::Written`].
    pub in_memory: bool,
    /// The size limit for new logs, in bytes. A log that reaches the limit rejects appends.
    pub bytes_max: Option<u64>,
    /// The monitoring URL of each node, such as `http://10.0.0.7:8222`. Used to check that the nodes sync every write.
    pub monitors: Vec<String>,
    /// If `monitors` is empty, assumes that every node has `sync_interval: always`.
    pub assume_synced: bool,
    /// How long a request is retried before it fails with [`Unavailable`](crate::ErrorKind::Unavailable).
    /// 20 seconds by default.
    pub timeout: Duration,
    /// Size of the cache of recently appended or read records, shared by all logs of a connection. 64 MiB by default.
    pub cache_bytes: u64,
    /// A callback for damage that does not cause any call to fail.
    #[doc(hidden)]
    pub warn: fn(&str),
}

impl fmt::Debug for NatsOptions {
    /// Only counts the monitors, because their URLs may have passwords.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NatsOptions")
            .field("credentials", &self.credentials)
            .field("authorities", &self.authorities)
            .field("certificate", &self.certificate)
            .field("replicas", &self.replicas)
            .field("in_memory", &self.in_memory)
            .field("bytes_max", &self.bytes_max)
            .field("monitors", &self.monitors.len())
            .field("assume_synced", &self.assume_synced)
            .field("timeout", &self.timeout)
            .field("cache_bytes", &self.cache_bytes)
            .finish_non_exhaustive()
    }
}

impl Default for NatsOptions {
    fn default() -> Self {
        Self {
            credentials: None,
            authorities: None,
            certificate: None,
            replicas: None,
            in_memory: false,
            bytes_max: None,
            monitors: Vec::new(),
            assume_synced: false,
            timeout: Duration::from_secs(20),
            cache_bytes: 64 << 20,
            warn: |message| tracing::warn!("{message}"),
        }
    }
}
