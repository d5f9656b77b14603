//! Finds the primary among the hosts. A former primary may come back and accept writes, but its timeline is lower.

use std::sync::Mutex;

use proglog_engine::{ErrorKind, lock};

use crate::connection::{Connection, Fault};

/// The PostgreSQL instance that was last chosen as the primary.
#[derive(Default)]
pub(crate) struct Primary(Mutex<Instance>);

#[derive(Clone, Default, PartialEq, Eq)]
struct Instance {
    /// The host's index in the URL's list of hosts.
    host: usize,
    /// The WAL timeline id, as eight hexadecimal digits. Each promotion raises it.
    timeline: String,
    started: String,
}

impl Primary {
    /// Connects to the last known primary or, if that is gone, to the writable host with the highest timeline. `open`
    /// connects to a host by its index, and fails for a standby.
    pub(crate) fn connect(
        &self,
        hosts: usize,
        open: impl Fn(usize) -> Result<Connection, Fault>,
    ) -> Result<Connection, Fault> {
        if hosts == 1 {
            return open(0);
        }
        let last = lock(&self.0).clone();
        let (mut writable, mut faults) = (Vec::new(), Vec::new());
        for host in (last.host..hosts).chain(0..last.host) {
            match open(host).and_then(|mut it| Ok((Instance::of(host, &mut it)?, it))) {
                Ok((instance, connection)) if instance == last => return Ok(connection),
                Ok(found) => writable.push(found),
                // Safe to retry, because none of the caller's statements was sent.
                Err(Fault::Unknown(why)) => faults.push(Fault::Transient(why)),
                Err(fault) => faults.push(fault),
            }
        }
        let newest = writable
            .into_iter()
            .rev()
            .max_by_key(|it| it.0.timeline.clone());
        let Some((instance, connection)) = newest else {
            let lasting = faults.iter().position(|it| matches!(it, Fault::Setup(..)));
            return Err(faults.swap_remove(lasting.unwrap_or(0)));
        };
        let mut last = lock(&self.0);
        // Accept a lower timeline only on the same host, where it means that a backup was restored.
        if instance.timeline < last.timeline && instance.host != last.host {
            let why = "only a former primary accepts writes; start the newer one, or restart this program to use the former";
            return Err(Fault::Setup(ErrorKind::Unavailable, why.to_owned()));
        }
        *last = instance;
        Ok(connection)
    }

    pub(crate) fn is_at(&self, host: usize) -> bool {
        lock(&self.0).host == host
    }

    /// Records `host` as the primary if it has left recovery and has a higher timeline. Returns whether it did.
    pub(crate) fn choose_if_promoted(
        &self,
        host: usize,
        connection: &mut Connection,
    ) -> Result<bool, Fault> {
        if connection
            .query("SELECT WHERE NOT pg_is_in_recovery()", &[])?
            .is_empty()
        {
            return Ok(false);
        }
        let instance = Instance::of(host, connection)?;
        let mut last = lock(&self.0);
        let is_later = instance.timeline > last.timeline;
        if is_later {
            *last = instance;
        }
        Ok(is_later)
    }
}

impl Instance {
    fn of(host: usize, connection: &mut Connection) -> Result<Self, Fault> {
        const SQL: &str = "
            SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8) AS timeline, pg_postmaster_start_time()::text AS started";
        let row = connection
            .query(SQL, &[])?
            .pop()
            .ok_or_else(|| Fault::Transient("no timeline".to_owned()))?;
        Ok(Self {
            host,
            timeline: row.get("timeline")?,
            started: row.get("started")?,
        })
    }
}
