//! Where a log is kept: in a directory, on NATS, or in PostgreSQL.

mod clustered;
mod directory;
pub(crate) mod disk;
mod json;
mod mark;
mod metadata_file;
mod name;
mod open;
mod shared_stores;

use std::{fmt, path::Path, sync::Arc};

use proglog::Options;
pub(crate) use proglog_engine::home::{CONFIG_FILE, HomeBackend};

pub use self::open::{EngineKind, open, open_telling};
pub(crate) use self::{
    clustered::{Racing, until_won},
    directory::{SPARE_DIRECTORY, SPARE_FILE, SPARE_INODES, WITHDRAWN_CONFIG_FILE},
    json::{corrected, has_checksum, sealed},
    metadata_file::{Content, MetadataFile},
    name::{
        NAME_CHARS_MAX, REMOVED, RemovedName, UNFINISHED, directory_name, encoded_name, is_hashed,
    },
    shared_stores::{SharedStores, Version, shared_version},
};
use crate::{Engine, Mode, Result};

/// The storage location of a log. A server's home also holds the server's streams and the positions of named readers.
#[derive(Clone)]
pub struct Home {
    pub(crate) backend: Arc<dyn HomeBackend>,
    /// Direct file access for the journal. Set only if the home is a server's directory.
    pub(crate) disk: Option<Arc<dyn disk::Disk>>,
}

impl Home {
    pub(crate) fn of(backend: Arc<dyn HomeBackend>) -> Self {
        Self {
            backend,
            disk: None,
        }
    }

    /// Returns this server's disk, and the directory of `log` on it. `None` in a cluster.
    pub(crate) fn locate<'a>(&'a self, log: &'a Home) -> Option<(&'a dyn disk::Disk, &'a Path)> {
        self.disk.as_deref().zip(log.backend.path())
    }

    /// Returns the home (storage location) of the NATS log called `name`. The name is normalized like a path, so
    /// `./shop/` means `shop`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidArgument`](crate::ErrorKind::InvalidArgument) unless the name has 1 to 400 bytes.
    ///
    /// # Example
    ///
    /// ```no_run
    /// use proglog::{NewRecord, Options};
    /// # mod proglog_host { pub use {proglog_engine::*, proglog_nats::*, proglog_server::*}; }
    /// use proglog_host::{Home, Mode, NatsCluster, NatsOptions};
    ///
    /// let mut options = NatsOptions::default();
    /// options.monitors = vec!["http://127.0.0.1:8222".to_owned()];
    /// let cluster = NatsCluster::connect("nats://127.0.0.1:4222", options)?;
    /// let log = Home::nats(&cluster, "orders")?.open(Mode::Write, Options::new())?;
    /// log.append_batch(&[NewRecord::new("paid")])?; // synced on a majority of its nodes
    /// # Ok::<(), proglog_host::Error>(())
    /// ```
    #[cfg(feature = "nats")]
    pub fn nats(cluster: &proglog_nats::NatsCluster, name: &str) -> Result<Self> {
        proglog_nats::home(cluster, name).map(Self::of)
    }

    /// Returns the home of the log called `name` in PostgreSQL. Any number of programs can write to it, and each append
    /// returns once it is committed. A server needs [`Home::to_joined`].
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidArgument`](crate::ErrorKind::InvalidArgument) unless the name has 1 to 400 bytes and no control
    /// characters.
    #[cfg(feature = "postgres")]
    pub fn postgres(database: &proglog_postgres::PostgresDatabase, name: &str) -> Result<Self> {
        let name = match name.trim_matches('/').split_once("/streams/") {
            Some((server, stream)) => &format!("{server}/streams/{}", encoded_name(stream)),
            None => name,
        };
        proglog_postgres::home(database, name).map(Self::of)
    }

    /// Tells a server's home in a cluster from that of a plain log.
    #[doc(hidden)]
    pub fn has_server(&self) -> Result<bool> {
        self.backend.has_server()
    }

    /// Opens the log. [`Mode::Write`] creates it if it is missing.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`open`](crate::open). In a cluster, also returns `NotFound`, `Unavailable`, or `Unsupported`
    /// if the cluster's settings cannot provide the requested durability.
    pub fn open(&self, mode: Mode, options: Options) -> Result<Box<dyn Engine>> {
        self.open_telling(mode, options, |_| ())
    }

    /// Opens the log, and reports its outages like [`open_telling`](crate::open_telling).
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Home::open`].
    pub fn open_telling(
        &self,
        mode: Mode,
        options: Options,
        tell: impl Fn(&str) + Send + Sync + 'static,
    ) -> Result<Box<dyn Engine>> {
        self.backend.open(mode, options, Box::new(tell))
    }
}

impl fmt::Display for Home {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.backend.fmt(f)
    }
}

impl fmt::Debug for Home {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.backend.fmt(f)
    }
}
