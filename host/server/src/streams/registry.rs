//! Tracks the loaded, claimed and damaged streams, in either mode.

pub(super) mod claims;
pub(super) mod named;

use std::{
    collections::BTreeMap,
    mem,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};

use tokio::{sync::watch, time::Instant};

use self::{claims::Claims, named::Named};
use super::Stream;
use crate::{
    Error, ErrorKind, Home, Outcome, Result, ServerError, limits::blocking, lock,
    metadata::config::home_of,
};

/// How many streams are closed in parallel when the server stops, so that their syncs can share disk flushes.
const CLOSED_AT_ONCE: usize = 32;

pub(crate) struct Registry {
    server: Home,
    /// The streams that are in use, or were lately.
    named: Mutex<Named>,
    /// The error of each stream that could not be read, keyed by the display name of its home.
    pub(super) damaged: Mutex<BTreeMap<String, Error>>,
    pub(super) claims: Arc<Claims>,
    /// The time and the message of the storage's last failure.
    pub(super) failure: Mutex<Option<(Instant, String)>>,
    pub(super) closed_logs: AtomicU64,
    pub(super) stopping: watch::Sender<bool>,
}

impl Registry {
    pub(super) fn new(server: Home) -> Arc<Self> {
        Arc::new(Self {
            server,
            named: Mutex::new(Named::new()),
            damaged: Mutex::default(),
            claims: Arc::default(),
            failure: Mutex::default(),
            closed_logs: AtomicU64::new(0),
            stopping: watch::Sender::new(false),
        })
    }

    pub(super) fn named(&self) -> MutexGuard<'_, Named> {
        lock(&self.named)
    }

    /// Returns whether this stream is still registered under its name.
    pub(super) fn is_named(&self, stream: &Arc<Stream>) -> bool {
        self.named().has(stream)
    }

    /// Returns the streams that are in memory.
    pub(crate) fn all(&self) -> Vec<Arc<Stream>> {
        self.named().values().cloned().collect()
    }

    /// Returns the stream with this name if it is in memory, even if it has expired or is being deleted.
    pub(crate) fn cached(&self, name: &str) -> Option<Arc<Stream>> {
        self.named().get(name).cloned()
    }

    /// Yields the streams that are in memory now, until the server stops. Holds one at a time, so that it can be evicted.
    pub(super) fn one_by_one(&self) -> impl Iterator<Item = Arc<Stream>> {
        let streams = Vec::from_iter(self.named().values().map(Arc::downgrade)).into_iter();
        streams
            .take_while(|_| !self.is_stopping())
            .filter_map(|it| it.upgrade())
    }

    /// Returns the home of a new stream. Fails if the name is invalid.
    pub(super) fn home_for(&self, name: &str) -> Outcome<Home> {
        home_of(&self.server, name).map_err(|error| ServerError::invalid(error.to_string()))
    }

    /// Notes whether a stream's configuration can be read. An outage says nothing about that.
    pub(super) fn note_damage<T>(&self, home: &Home, read: Result<T>) -> Result<T> {
        let mut damaged = lock(&self.damaged);
        match &read {
            Ok(_) if damaged.is_empty() => {}
            Ok(_) => drop(damaged.remove(&home.to_string())),
            Err(error) if error.kind() == ErrorKind::Unavailable => {}
            Err(error) => drop(damaged.insert(home.to_string(), error.clone())),
        }
        read
    }

    /// Returns the error that makes the named stream unreadable, if any. A failure to list the streams also counts.
    pub(super) fn damage_of(&self, name: &str) -> Option<Error> {
        let damaged = lock(&self.damaged);
        let of = |home: &Home| damaged.get(&home.to_string());
        let found = (!damaged.is_empty())
            .then(|| of(&home_of(&self.server, name).ok()?).or(of(&self.server)));
        found.flatten().cloned()
    }

    pub(crate) fn damaged_count(&self) -> usize {
        lock(&self.damaged).len()
    }

    /// Starts or extends the `storage_failing` condition if `error` is a disk or cluster failure.
    pub(crate) fn note_failure(&self, error: &ServerError) {
        use ErrorKind::{Full, Io, Locked, Poisoned, Trapped, Unavailable};
        if let Some(Full | Io | Locked | Poisoned | Trapped | Unavailable) = error.log_kind() {
            *lock(&self.failure) = Some((Instant::now(), error.to_string()));
        }
    }

    /// If the error was caused by a running removal, waits for the removal and returns the final error. Returns other
    /// errors at once.
    pub(crate) async fn after_removal(&self, error: ServerError) -> ServerError {
        let ServerError::Leaving(log) = &error else {
            return error;
        };
        let Some(log) = log.upgrade() else {
            return ServerError::NoSuchStream;
        };
        self.claims.wait_for(log.home()).await;
        match log.is_deleted() {
            true => ServerError::NoSuchStream,
            false => error,
        }
    }

    pub(super) fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Closes all streams, and passes each to `release` afterwards. Returns the first error.
    pub(super) fn close_logs(&self, release: impl Fn(&Arc<Stream>) + Sync) -> Result<()> {
        let named = mem::replace(&mut *self.named(), Named::new());
        let closed = blocking::map(named.values().collect(), CLOSED_AT_ONCE, |stream| {
            self.closed_logs.fetch_add(1, SeqCst);
            let closed = stream.awake_log().map_or(Ok(()), |it| it.close());
            release(stream);
            closed
        });
        closed.into_iter().collect()
    }
}
