//! Whether a log may still be changed.

use std::sync::Arc;

use super::subscribers::{Subscribers, Truncation};
use crate::{
    Error, Result,
    error::BoxedError,
    sync::{
        OnceLock,
        atomic::{
            AtomicBool,
            Ordering::{Acquire, Release},
        },
        process::{OwningProcess, inherited},
    },
};

/// Whether a log is read-only, poisoned or closed. Poisoning and the end of a close wake the subscriptions.
pub(crate) struct Status {
    read_only: bool,
    /// The process that has opened the log.
    owner: OwningProcess,
    /// The error that poisoned the log, if any. After it, the contents of the files are unknown, so the log refuses
    /// every change until it is opened again. Published records can still be read.
    poison: OnceLock<String>,
    closed: AtomicBool,
    /// Whether closing the log has published its last records.
    has_ended: AtomicBool,
    subscribers: Arc<Subscribers>,
}

impl Status {
    pub(crate) fn new(read_only: bool) -> Self {
        Self {
            read_only,
            owner: OwningProcess::default(),
            poison: OnceLock::new(),
            closed: false.into(),
            has_ended: false.into(),
            subscribers: Arc::default(),
        }
    }

    #[inline]
    pub(crate) fn subscribers(&self) -> &Arc<Subscribers> {
        &self.subscribers
    }

    #[inline]
    pub(crate) fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// Returns whether this is a forked child's copy of a writable log. A read-only log has no threads that a fork could
    /// lose, and no lock on its directory, so a child can use it.
    #[inline]
    pub(crate) fn is_inherited(&self) -> bool {
        !self.owner.is_current() && !self.read_only
    }

    /// Fails if the log [is inherited](Status::is_inherited). Every call must pass this before it takes a lock.
    #[inline]
    pub(crate) fn check_owner(&self) -> Result<(), BoxedError> {
        match self.is_inherited() {
            true => Err(inherited()),
            false => Ok(()),
        }
    }

    /// Like [`Subscribers::watch_truncations`], for calls that cannot fail. An inherited log is never truncated.
    pub(crate) fn watch_truncations(&self) -> Arc<Truncation> {
        match self.is_inherited() {
            true => Subscribers::default().watch_truncations(),
            false => self.subscribers.watch_truncations(),
        }
    }

    #[inline]
    pub(crate) fn is_poisoned(&self) -> bool {
        self.poison.get().is_some()
    }

    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Acquire)
    }

    /// Returns whether the log is closed and will publish no more records.
    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Acquire)
    }

    /// Makes all later changes fail.
    pub(crate) fn begin_close(&self) {
        self.closed.store(true, Release);
    }

    /// Tells the subscriptions that the last records are published.
    pub(crate) fn finish_close(&self) {
        self.has_ended.store(true, Release);
        self.subscribers.wake_with_fence();
    }

    /// Returns an error if the log was opened read-only.
    #[inline]
    pub(crate) fn check_writable(&self) -> Result<(), BoxedError> {
        if self.read_only {
            return Err(Error::ReadOnly.into());
        }
        Ok(())
    }

    /// Returns an error unless the log takes changes.
    #[cfg_attr(not(target_os = "unknown"), inline(always))]
    pub(crate) fn check_open(&self) -> Result<(), BoxedError> {
        self.check_writable()?;
        self.check_poisoned()?;
        if self.is_closed() {
            return Err(Error::Closed.into());
        }
        Ok(())
    }

    /// Returns whether the log may make a change that nobody has asked for, such as correcting an index during a read.
    pub(crate) fn may_write(&self) -> bool {
        !self.read_only && !self.is_poisoned() && !self.is_closed()
    }

    #[inline]
    pub(crate) fn check_poisoned(&self) -> Result<(), BoxedError> {
        match self.poison.get() {
            Some(cause) => Err(Error::Poisoned {
                cause: cause.clone(),
            }
            .into()),
            None => Ok(()),
        }
    }

    /// Poisons the log, unless `e` only says that a step was refused because the log is closed.
    #[cold]
    pub(crate) fn poison_with_error(&self, e: BoxedError) -> BoxedError {
        if !matches!(*e, Error::Closed) {
            self.poison_with(e.to_string());
        }
        e
    }

    pub(crate) fn poison_with(&self, cause: String) {
        let _ = self.poison.set(cause);
        self.subscribers.wake_with_fence();
    }
}
