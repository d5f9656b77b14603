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

use crate::{
    PostgresOptions,
    address::Address,
    connection::{Connection, Doubt, wait},
    fault::Fault,
    primary::Primary,
    value::{Param, Row},
};

const PAUSE_MIN: Duration = Duration::from_micros(250);
const PAUSE_MAX: Duration = Duration::from_millis(250);
const NO_WRITES: &str = "it does not allow READ COMMITTED READ WRITE";
const PATIENCE_MIN: Duration = Duration::from_millis(500);
/// An idle connection is closed after this time. The last one stays longer, because sparse requests would each log in.
const IDLE_MAX: Duration = Duration::from_secs(10);
const LAST_IDLE_MAX: Duration = Duration::from_secs(60);
/// After this time without a client's request, background work sends nothing that can wait, so that the database may sleep.
const REST_AFTER: Duration = Duration::from_secs(20);
/// How often each other host is asked whether it was promoted.
const PROBE_EVERY: Duration = Duration::from_secs(1);

/// Which connections a statement may take.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Lane {
    /// Any, because it is short, and waits for no row's lock, no commit and no standby.
    Read,
    /// All but a quarter, which stays free for reads and health checks. The feed of changes counts as writing.
    Write,
}

pub(crate) struct Pool {
    pub(crate) address: Address,
    pub(crate) options: PostgresOptions,
    permits: Semaphore,
    write_permits: Semaphore,
    idle: Mutex<Idle>,
    primary: Primary,
    /// The last epoch that was seen, or 0 until startup has read the first one.
    epoch: AtomicU64,
    /// Whether a call has timed out, and none has succeeded since. Calls then make only one attempt.
    is_down: AtomicBool,
    /// The shared statements that have failed to answer, and have not been fast since. They are not given up early, or a
    /// slow one would never finish.
    slow: Mutex<Vec<&'static str>>,
    last_use: Mutex<Instant>,
    /// The start and the result of the last [`Pool::does_new_connection_work`].
    last_doubt: Mutex<Option<(Instant, bool)>>,
    /// When [`Pool::end_silent_transactions`] last ran.
    ended_silent: Mutex<Instant>,
}

#[derive(Default)]
struct Idle {
    connections: Vec<(Connection, Instant)>,
    /// Incremented when all connections are dropped, so that those in use are not returned to the pool.
    generation: u64,
}

impl Idle {
    fn close_old(&mut self) {
        let last = self.connections.pop();
        self.connections.retain(|it| it.1.elapsed() < IDLE_MAX);
        (self.connections).extend(last.filter(|it| it.1.elapsed() < LAST_IDLE_MAX));
    }
}

impl Pool {
    pub(crate) fn new(address: Address, options: PostgresOptions) -> Self {
        let connections = usize::from(options.connections_max.get());
        Self {
            permits: Semaphore::new(connections),
            write_permits: Semaphore::new((connections * 3 / 4).max(1)),
            address,
            options,
            idle: Mutex::default(),
            primary: Primary::default(),
            epoch: AtomicU64::new(0),
            is_down: AtomicBool::new(false),
            slow: Mutex::default(),
            last_doubt: Mutex::default(),
            last_use: Mutex::new(Instant::now()),
            ended_silent: Mutex::new(Instant::now()),
        }
    }

    pub(crate) fn note_use(&self) {
        *lock(&self.last_use) = Instant::now();
    }

    /// Returns the time of the last use, if that was long enough ago for a rest.
    pub(crate) fn unused_since(&self) -> Option<Instant> {
        Some(*lock(&self.last_use)).filter(|it| it.elapsed() >= REST_AFTER && !self.is_down())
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
        let open = |host| {
            let mut connection = self.open(host, option)?;
            let read_only = "SELECT WHERE current_setting('transaction_read_only') = 'on'";
            match self.address.must_be_writable && !connection.query(read_only, &[])?.is_empty() {
                true => Err(Fault::Transient(
                    "it is read-only, and the URL demands read-write".to_owned(),
                )),
                false => Ok(connection),
            }
        };
        let mut connection = self.primary.connect(self.address.hosts.len(), open)?;
        connection.timeout = self.options.timeout / 2;
        Ok(connection)
    }

    fn open(&self, host: usize, option: Option<&str>) -> Result<Connection, Fault> {
        // A file that cannot be read may be in the middle of its renewal.
        let login = self.address.login(host, &self.options);
        let (mut config, tls) = login.map_err(|it| Fault::Transient(it.to_string()))?;
        if let Some(option) = option {
            config.options(format!(
                "{} {option}",
                config.get_options().unwrap_or_default()
            ));
        }
        let timeout = self.address.connect_timeout;
        self.address.hosts[host].try_addresses(config, timeout, |config| {
            Connection::open(config, &tls, &self.options.schema, timeout)
        })
    }

    /// Closes idle connections until the pool is dropped.
    pub(crate) fn watch_idle(self: &Arc<Self>) {
        let pool = Arc::downgrade(self);
        thread::spawn(move || {
            while pool
                .upgrade()
                .map(|it| lock(&it.idle).close_old())
                .is_some()
            {
                thread::sleep(IDLE_MAX / 5);
            }
        });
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
        let mut connection = connection.or_else(|| self.open(host, None).ok())?;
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
        lane: Lane,
        work: impl FnOnce(&mut Connection, u64) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let busy = || Fault::Transient("all connections are busy".to_owned());
        let permits = async {
            let to_write = match lane {
                Lane::Read => None,
                Lane::Write => Some(self.write_permits.acquire().await),
            };
            (to_write, self.permits.acquire().await)
        };
        let _permits = wait(self.options.timeout / 2, permits)?.ok_or_else(busy)?;
        let (mut connection, generation) = loop {
            let mut idle = lock(&self.idle);
            let (found, generation) = (idle.connections.pop(), idle.generation);
            drop(idle);
            let Some((mut connection, _)) = found else {
                break (self.connect(None)?, generation);
            };
            if connection.is_open() {
                break (connection, generation);
            }
        };
        let done = work(&mut connection, self.epoch());
        match &done {
            Err(Fault::Unknown(_)) => {
                connection.abandon();
                self.drop_connections();
            }
            // The statement had its BEGIN, so the host may have become a standby.
            Err(Fault::NeedsBegin) => {
                self.drop_connections();
                return Err(Fault::Transient(NO_WRITES.to_owned()));
            }
            Err(Fault::Epoch(epoch)) => self.set_epoch(*epoch),
            // Reconnect, because an operator's fix to the role's settings applies only to new connections.
            Err(Fault::Setup(..)) => self.drop_connections(),
            // For the same reason, only a new connection knows whether the database is still read-only.
            Err(Fault::Final(error))
                if error.kind() == ErrorKind::Full
                    && connection.needs_begin
                    && connection.opened.elapsed() > self.patience() * 4 =>
            {
                self.drop_connections();
                return Err(Fault::Transient(error.to_string()));
            }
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
                Err(fault @ Fault::Denied(_)) => return Err(self.error(fault)),
                Err(Fault::Epoch(_)) if has_time || std::mem::take(&mut has_spare_attempt) => {}
                Err(Fault::Locked(_)) if has_time => self.end_silent_transactions(),
                Err(Fault::Transient(_) | Fault::Unknown(_))
                    if has_time && !self.is_down.load(SeqCst) => {}
                Err(fault) => break fault,
            }
            thread::sleep(pause);
            pause = PAUSE_MAX.min(pause * 2);
        };
        // A lock holds up only its own stream.
        let is_outage = self.epoch() != 0 && !matches!(fault, Fault::Locked(_));
        let error = self.error(fault);
        if is_outage && !self.is_down.swap(true, SeqCst) {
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
            Fault::Denied(why) if self.epoch() == 0 => {
                let advice = "name a schema that this role owns or may create, with --postgres-schema; \
                    to share another role's streams, grant that role to this one";
                return self.error(Fault::Setup(ErrorKind::Refused, format!("{why}; {advice}")));
            }
            // Heroku takes away the right to insert and update while a database is too large.
            Fault::Denied(why) => {
                let message = format!(
                    "PostgreSQL reports: {why}; free some space if it is full, or grant the privilege again"
                );
                return Error::new(ErrorKind::Full, message);
            }
            Fault::Setup(_, why) => why,
            Fault::Transient(why) | Fault::Unknown(why) => {
                format!("{why}; check that its primary and any synchronous standby are running")
            }
            Fault::Locked(why) => format!(
                "{why}; look for a long transaction, such as pg_dump's, in pg_stat_activity"
            ),
            Fault::NeedsBegin => NO_WRITES.to_owned(),
            Fault::Epoch(_) => "several hosts act as its primary; stop all but one".to_owned(),
        };
        Error::new(
            ErrorKind::Unavailable,
            format!("{label} is unavailable: {why}"),
        )
    }

    /// Tries once to run a statement that checks the epoch, which is passed as `$1`. Also returns that epoch. Other
    /// streams wait for a statement that `is_shared`, so it is given up early if only its connection is silent.
    pub(crate) fn call(
        &self,
        lane: Lane,
        is_shared: bool,
        sql: &'static str,
        params: &[&dyn Param],
    ) -> Result<(Vec<Row>, u64), Fault> {
        let doubt = Doubt {
            patience: self.patience(),
            do_others_work: &|| self.does_new_connection_work(),
        };
        self.attempt(lane, |connection, epoch| {
            let params = [&[&epoch as &dyn Param], params].concat();
            let (began, was_slow) = (Instant::now(), lock(&self.slow).contains(&sql));
            let answer = connection.call((is_shared && !was_slow).then_some(doubt), sql, &params);
            match &answer {
                Err(Fault::Unknown(_)) if is_shared && !was_slow => lock(&self.slow).push(sql),
                Ok(_) if was_slow && began.elapsed() < self.patience() => {
                    lock(&self.slow).retain(|it| *it != sql)
                }
                _ => {}
            }
            Ok((answer?, epoch))
        })
    }

    /// Retries a [call](Pool::call) that writes. If its outcome is unknown, fails with [`ErrorKind::Unavailable`].
    pub(crate) fn commit(&self, sql: &'static str, params: &[&dyn Param]) -> Result<Vec<Row>> {
        self.note_use();
        self.retry(|| match self.call(Lane::Write, false, sql, params) {
            Err(fault @ Fault::Unknown(_)) => Err(self.error(fault).into()),
            done => Ok(done?.0),
        })
    }

    /// How long a small statement may take before we look for a reason: half a second with the default timeout.
    pub(crate) fn patience(&self) -> Duration {
        PATIENCE_MIN.max(self.options.timeout / 40)
    }

    /// Returns whether a new connection can commit promptly. Then neither the disk nor the standby holds up earlier
    /// commits.
    fn does_new_connection_work(&self) -> bool {
        const SQL: &str =
            "SELECT FROM proglog.schema, proglog.check_epoch(NULL, true) FOR KEY SHARE OF schema";
        // Statements that wait at the same time share one question, and so one extra connection.
        let (sent, mut last) = (Instant::now(), lock(&self.last_doubt));
        last.take_if(|it| it.0 + self.patience() / 2 < sent);
        let ask = || {
            let Ok(mut connection) = self.connect(None) else {
                return false;
            };
            connection.timeout = self.patience();
            let answer = connection.call(None, SQL, &[]);
            if let Err(Fault::Unknown(_)) = answer {
                connection.abandon();
            }
            answer.is_ok()
        };
        last.get_or_insert_with(|| (Instant::now(), ask())).1
    }

    /// Frees the locks of servers that have vanished in the middle of a transaction.
    pub(crate) fn end_silent_transactions(&self) {
        let mut last = lock(&self.ended_silent);
        if last.elapsed() < Duration::from_secs(1) {
            return;
        }
        *last = Instant::now();
        drop(last);
        let ended = self.attempt(Lane::Read, |it, _| {
            it.query("SELECT WHERE proglog.end_silent() > 0", &[])
        });
        if ended.is_ok_and(|it| !it.is_empty()) {
            tracing::warn!(
                "ended a transaction in {} whose server was silent",
                self.address.label
            );
        }
    }
}
