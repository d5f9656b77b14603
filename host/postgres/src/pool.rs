//! The connections to the primary, and the rules for retrying a statement.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use proglog_engine::{Error, ErrorKind, Result, lock};
use tokio::sync::Semaphore;
use tokio_postgres::{Config, config::TargetSessionAttrs};

use crate::{
    PostgresOptions,
    address::{Address, read_password},
    connection::{Connection, Fault, wait},
    primary::Primary,
    value::{Param, Row},
};

const PAUSE_MIN: Duration = Duration::from_micros(250);
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// A connection that was idle for this long is not reused, because a firewall may have dropped it silently.
const IDLE_MAX: Duration = Duration::from_secs(180);
/// How often each other host is asked whether it was promoted.
const PROBE_EVERY: Duration = Duration::from_secs(1);

pub(crate) struct Pool {
    pub(crate) address: Address,
    pub(crate) options: PostgresOptions,
    permits: Semaphore,
    idle: Mutex<Idle>,
    primary: Primary,
    /// The last epoch that was seen, or 0 until startup has read the first one.
    epoch: AtomicU64,
    /// Whether a call has timed out, and none has succeeded since. Calls then make only one attempt.
    is_down: AtomicBool,
}

#[derive(Default)]
struct Idle {
    connections: Vec<(Connection, Instant)>,
    /// Incremented when all connections are dropped, so that those in use are not returned to the pool.
    generation: u64,
}

impl Pool {
    pub(crate) fn new(address: Address, options: PostgresOptions) -> Self {
        Self {
            permits: Semaphore::new(options.connections_max.get().into()),
            address,
            options,
            idle: Mutex::default(),
            primary: Primary::default(),
            epoch: AtomicU64::new(0),
            is_down: AtomicBool::new(false),
        }
    }

    pub(crate) fn is_down(&self) -> bool {
        self.is_down.load(SeqCst)
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(SeqCst)
    }

    pub(crate) fn set_epoch(&self, epoch: u64) {
        if ![0, epoch].contains(&self.epoch.swap(epoch, SeqCst)) {
            tracing::info!("{} was restarted, promoted or restored", self.address.label);
            self.drop_connections();
        }
    }

    /// Drops all connections, because they may lead to a former primary.
    fn drop_connections(&self) {
        let mut idle = lock(&self.idle);
        idle.generation += 1;
        idle.connections.clear();
    }

    /// Connects to the primary. `option` is added to the backend's command line.
    pub(crate) fn connect(&self, option: Option<&str>) -> Result<Connection, Fault> {
        let hosts = &self.address.hosts;
        let mut connection = self.primary.connect(hosts.len(), |index| {
            let mut config = hosts[index].clone();
            if let Some(option) = option {
                config.options(format!(
                    "{} {option}",
                    config.get_options().unwrap_or_default()
                ));
            }
            self.open(config)
        })?;
        connection.timeout = self.options.timeout / 2;
        Ok(connection)
    }

    fn open(&self, mut config: Config) -> Result<Connection, Fault> {
        if let Some(file) = &self.options.password_file {
            config.password(read_password(file)?);
        }
        Connection::open(&config, &self.address.tls, self.address.connect_timeout)
    }

    /// Watches for a promotion until the pool is dropped, because the former primary may still accept writes. Uses one
    /// thread per host, so that an unresponsive host does not delay the others.
    pub(crate) fn watch_hosts(self: &Arc<Self>) {
        let hosts @ 2.. = self.address.hosts.len() else {
            return;
        };
        for host in 0..hosts {
            let (pool, mut connection) = (Arc::downgrade(self), None);
            thread::spawn(move || {
                loop {
                    thread::sleep(PROBE_EVERY);
                    let Some(pool) = pool.upgrade() else { return };
                    connection = pool.probe(host, connection);
                }
            });
        }
    }

    /// Switches to `host` if it was promoted. Returns the connection for the next probe, or `None` after an error.
    fn probe(&self, host: usize, connection: Option<Connection>) -> Option<Connection> {
        if self.primary.is_at(host) {
            return None;
        }
        let mut connection = connection.or_else(|| {
            let mut config = self.address.hosts[host].clone();
            config.target_session_attrs(TargetSessionAttrs::Any);
            self.open(config).ok()
        })?;
        if self
            .primary
            .choose_if_promoted(host, &mut connection)
            .ok()?
        {
            self.drop_connections();
            tracing::warn!(
                "another host of {} was promoted; stop the former primary if it still runs",
                self.address.label
            );
        }
        Some(connection)
    }

    /// Runs `work` once, passing it a pooled connection and the epoch that its statements must check.
    pub(crate) fn attempt<T>(
        &self,
        work: impl FnOnce(&mut Connection, u64) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let busy = || Fault::Transient("all connections are busy".to_owned());
        let _permit = wait(self.options.timeout / 2, self.permits.acquire())?.ok_or_else(busy)?;
        let (mut connection, generation) = loop {
            let mut idle = lock(&self.idle);
            let (found, generation) = (idle.connections.pop(), idle.generation);
            drop(idle);
            let Some((mut connection, since)) = found else {
                break (self.connect(None)?, generation);
            };
            if since.elapsed() < IDLE_MAX && connection.is_open() {
                break (connection, generation);
            }
        };
        let done = work(&mut connection, self.epoch());
        match &done {
            Err(Fault::Unknown(_)) => {
                connection.abandon(self.address.tls.clone());
                self.drop_connections();
            }
            Err(Fault::Epoch(epoch)) => self.set_epoch(*epoch),
            // Reconnect, because an operator's fix to the role's settings applies only to new connections.
            Err(Fault::Setup(..)) => self.drop_connections(),
            _ => {
                let mut idle = lock(&self.idle);
                if idle.generation == generation {
                    idle.connections.push((connection, Instant::now()));
                }
            }
        }
        done
    }

    /// Retries `attempt` until the timeout, even after [`Fault::Unknown`], so `attempt` must be safe to repeat.
    pub(crate) fn retry<T>(&self, mut attempt: impl FnMut() -> Result<T, Fault>) -> Result<T> {
        let (began, mut pause) = (Instant::now(), PAUSE_MIN);
        let mut has_spare_attempt = true;
        let fault = loop {
            let (done, has_time) = (attempt(), began.elapsed() < self.options.timeout);
            match done {
                Ok(done) => {
                    if self.is_down.swap(false, SeqCst) {
                        tracing::warn!("{} is available again", self.address.label);
                    }
                    return Ok(done);
                }
                Err(Fault::Final(error)) => return Err(error),
                Err(Fault::Epoch(_)) if has_time || std::mem::take(&mut has_spare_attempt) => {}
                Err(Fault::Transient(_) | Fault::Unknown(_))
                    if has_time && !self.is_down.load(SeqCst) => {}
                Err(fault) => break fault,
            }
            thread::sleep(pause);
            pause = PAUSE_MAX.min(pause * 2);
        };
        let error = self.error(fault);
        if self.epoch() != 0 && !self.is_down.swap(true, SeqCst) {
            tracing::warn!("{error}");
        }
        Err(error)
    }

    pub(crate) fn error(&self, fault: Fault) -> Error {
        let label = &self.address.label;
        let why = match fault {
            Fault::Final(error) => return error,
            Fault::Setup(kind, why) if self.epoch() == 0 => {
                return Error::new(kind, format!("cannot use {label}: {why}"));
            }
            Fault::Setup(_, why) => why,
            Fault::Transient(why) | Fault::Unknown(why) => {
                format!("{why}; check that its primary and any synchronous standby are running")
            }
            Fault::Epoch(_) => "several hosts act as its primary; stop all but one".to_owned(),
        };
        Error::new(
            ErrorKind::Unavailable,
            format!("{label} is unavailable: {why}"),
        )
    }

    /// Runs `work` in a transaction, and repeats it after a transient fault. Rolls back if `work` fails. If the
    /// outcome of the commit is unknown, fails with [`ErrorKind::Unavailable`].
    pub(crate) fn transaction<T>(
        &self,
        mut work: impl FnMut(&mut Transaction<'_>) -> Result<T>,
    ) -> Result<T> {
        self.retry(|| {
            let mut is_committing = false;
            let done = self.attempt(|connection, epoch| {
                let mut transaction = Transaction {
                    connection,
                    epoch,
                    has_begun: false,
                    fault: None,
                };
                let done = work(&mut transaction).map_err(Fault::Final);
                let done = transaction.fault.map_or(done, Err);
                if transaction.has_begun && !matches!(done, Err(Fault::Unknown(_))) {
                    is_committing = done.is_ok();
                    connection.execute(if is_committing { "COMMIT" } else { "ROLLBACK" })?;
                }
                done
            });
            match done {
                Err(fault @ Fault::Unknown(_)) if is_committing => Err(self.error(fault).into()),
                done => done,
            }
        })
    }

    /// Like [`Pool::query`], in one round trip. The statement must check the epoch, which is passed as `$1`.
    pub(crate) fn commit(&self, sql: &str, params: &[&dyn Param]) -> Result<Vec<Row>> {
        let run = |it: &mut Connection, epoch: u64| {
            it.query(sql, &[&[&epoch as &dyn Param], params].concat())
        };
        self.retry(|| match self.attempt(run) {
            Err(fault @ Fault::Unknown(_)) => Err(self.error(fault).into()),
            done => done,
        })
    }

    /// Runs one statement as a [transaction](Pool::transaction).
    pub(crate) fn query(&self, sql: &str, params: &[&dyn Param]) -> Result<Vec<Row>> {
        self.transaction(|it| it.query(sql, params))
    }
}

pub(crate) struct Transaction<'a> {
    connection: &'a mut Connection,
    epoch: u64,
    has_begun: bool,
    fault: Option<Fault>,
}

impl Transaction<'_> {
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(crate) fn query(&mut self, sql: &str, params: &[&dyn Param]) -> Result<Vec<Row>> {
        // The timeouts keep a paused or disconnected server from blocking the others. The other settings make the
        // planner use indexes even if a table has no statistics, as after a restore.
        let begin = (!std::mem::replace(&mut self.has_begun, true)).then(|| {
            format!(
                "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL idle_in_transaction_session_timeout = '10s'; \
                 SET LOCAL lock_timeout = '2s'; SET LOCAL jit = off; SET LOCAL enable_seqscan = off; \
                 SET LOCAL enable_bitmapscan = off; SELECT proglog.check_epoch('{}')",
                self.epoch.cast_signed()
            )
        });
        self.connection
            .query_after(begin.as_deref(), sql, params)
            .map_err(|fault| {
                self.fault.get_or_insert(fault);
                Error::new(ErrorKind::Unavailable, "the transaction has failed")
            })
    }
}
