//! One connection. The calling thread drives the I/O, so that each warning can be matched to its statement.

use std::{
    error::Error as _,
    future::poll_fn,
    io,
    pin::pin,
    sync::LazyLock,
    task::{Context, Poll},
    time::Duration,
};

use proglog_engine::{Error, ErrorKind};
use tokio::{
    runtime::{Builder, Runtime},
    task::coop::unconstrained,
    time::timeout,
};
use tokio_postgres::{AsyncMessage, Client, Config, Socket, error::Severity, tls::MakeTlsConnect};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::value::{Param, Row};

const CANCEL_WAIT: Duration = Duration::from_secs(3);

/// The runtime that drives the sockets and timers of all connections.
static RUNTIME: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
    let mut builder = Builder::new_multi_thread();
    builder
        .worker_threads(1)
        .thread_name("postgres")
        .enable_all()
        .build()
});

type Wire =
    tokio_postgres::Connection<Socket, <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream>;

pub(crate) struct Connection {
    client: Client,
    wire: Box<Wire>,
    /// How long a statement may take.
    pub(crate) timeout: Duration,
}

/// Why an attempt has failed.
#[derive(Clone)]
pub(crate) enum Fault {
    /// Nothing was changed, and a later attempt may succeed.
    Transient(String),
    /// Nothing was changed, because the database has moved to a new epoch, which this variant holds.
    Epoch(u64),
    /// The statement may have been committed, or may still be.
    Unknown(String),
    /// Nothing was changed, and nothing will work until an operator acts.
    Setup(ErrorKind, String),
    Final(Error),
}

impl Connection {
    pub(crate) fn open(
        config: &Config,
        tls: &MakeRustlsConnect,
        timeout: Duration,
    ) -> Result<Self, Fault> {
        let connected = wait(timeout, config.connect(tls.clone()))?;
        let connected = connected.ok_or_else(|| Fault::Transient(silence(timeout)))?;
        let (client, wire) = connected.map_err(|error| Fault::of_login(&error))?;
        let wire = Box::new(wire);
        Ok(Self {
            client,
            wire,
            timeout,
        })
    }

    /// Runs statements without parameters.
    pub(crate) fn execute(&mut self, sql: &str) -> Result<(), Fault> {
        run(&mut self.wire, self.timeout, self.client.batch_execute(sql))
    }

    pub(crate) fn query(&mut self, sql: &str, params: &[&dyn Param]) -> Result<Vec<Row>, Fault> {
        self.query_after(None, sql, params)
    }

    /// Like [`Connection::query`], but runs the statements in `first` before `sql`, in the same round trip.
    pub(crate) fn query_after(
        &mut self,
        first: Option<&str>,
        sql: &str,
        params: &[&dyn Param],
    ) -> Result<Vec<Row>, Fault> {
        let typed = Vec::from_iter(params.iter().map(|it| it.typed()));
        let typed = Vec::from_iter(typed.iter().map(|it| (&*it.0, it.1.clone())));
        let client = &self.client;
        let first = async {
            match first {
                Some(first) => client.batch_execute(first).await,
                None => Ok(()),
            }
        };
        run(&mut self.wire, self.timeout, async {
            let (first, rows) = tokio::join!(biased; first, client.query_typed(sql, &typed));
            Ok(first.and(rows)?.into_iter().map(Row).collect())
        })
    }

    /// Returns whether this idle connection is still open. Does not block.
    pub(crate) fn is_open(&mut self) -> bool {
        let poll = poll_fn(|context| Poll::Ready(receive(&mut self.wire, context, &mut drop)));
        pollster::block_on(unconstrained(poll)).is_ok()
    }

    /// Listens until `time` has elapsed, calling `notified` with each payload. Fails if the connection is unresponsive.
    pub(crate) fn listen(
        &mut self,
        time: Duration,
        mut notified: impl FnMut(&str),
    ) -> Result<(), Fault> {
        const SQL: &str = "DO $$ BEGIN EXECUTE (SELECT format('LISTEN %I', channel) FROM proglog.schema WHERE version = 1); END $$";
        let listening = async {
            self.client.batch_execute(SQL).await?;
            tokio::time::sleep(time).await;
            Ok(())
        };
        drive(
            &mut self.wire,
            self.timeout + time,
            listening,
            &mut |message| {
                if let AsyncMessage::Notification(it) = message {
                    notified(it.payload());
                }
            },
        )
    }

    /// Closes the connection, and cancels its statement. A backend that waits for a standby or a lock does not notice
    /// that its client has left, so such backends would use up `max_connections`.
    pub(crate) fn abandon(self, tls: MakeRustlsConnect) {
        let cancel = async move {
            // Ignore errors: the host may be gone.
            let _ = timeout(CANCEL_WAIT, self.client.cancel_token().cancel_query(tls)).await;
            // Disconnect only now: a pooler forwards a cancel request only while its client is connected.
            drop(self.client);
            let _ = timeout(CANCEL_WAIT, self.wire).await;
        };
        if let Ok(runtime) = &*RUNTIME {
            runtime.spawn(cancel);
        }
    }
}

/// Waits for `request`. Returns [`Fault::Unknown`] if a commit stopped waiting for the standby: PostgreSQL reports that
/// as a success with a warning, but a failover could lose the commit.
fn run<T>(
    wire: &mut Wire,
    time: Duration,
    request: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T, Fault> {
    let mut warning = None;
    let answer = drive(wire, time, request, &mut |message| match message {
        AsyncMessage::Notice(it) if it.routine() == Some("SyncRepWaitForLSN") => {
            warning = Some(Fault::Unknown(it.message().to_owned()));
        }
        _ => {}
    });
    warning.map_or(answer, Err)
}

fn drive<T>(
    wire: &mut Wire,
    time: Duration,
    request: impl Future<Output = Result<T, tokio_postgres::Error>>,
    take: &mut dyn FnMut(AsyncMessage),
) -> Result<T, Fault> {
    let mut request = pin!(request);
    let answer = poll_fn(|context| {
        let received = receive(wire, context, take);
        match (request.as_mut().poll(context), received) {
            (Poll::Pending, Err(fault)) => Poll::Ready(Err(fault)),
            (answer, _) => answer.map_err(|error| Fault::of(&error)),
        }
    });
    wait(time, answer)?.unwrap_or_else(|| Err(Fault::Unknown(silence(time))))
}

/// Drives the connection's I/O without blocking, and passes notices and notifications to `take`.
fn receive(
    wire: &mut Wire,
    context: &mut Context<'_>,
    take: &mut dyn FnMut(AsyncMessage),
) -> Result<(), Fault> {
    while let Poll::Ready(message) = wire.poll_message(context) {
        let message = message.ok_or_else(|| Fault::Unknown("connection closed".to_owned()))?;
        take(message.map_err(|error| Fault::Unknown(describe(&error)))?);
    }
    Ok(())
}

/// Blocks on `future`, even on a thread of another runtime. Returns `None` if `time` elapses first.
pub(crate) fn wait<T>(time: Duration, future: impl Future<Output = T>) -> Result<Option<T>, Fault> {
    let runtime = RUNTIME
        .as_ref()
        .map_err(|it| Fault::Setup(ErrorKind::Io, it.to_string()))?;
    let _entered = runtime.enter();
    Ok(pollster::block_on(unconstrained(timeout(time, future))).ok())
}

fn silence(time: Duration) -> String {
    format!("no answer within {time:?}")
}

impl Fault {
    /// Classifies an error by its SQLSTATE: see the appendix "PostgreSQL Error Codes" of PostgreSQL's manual.
    fn of(error: &tokio_postgres::Error) -> Self {
        let why = describe(error);
        let is_abort =
            |it: &&tokio_postgres::error::DbError| it.parsed_severity() == Some(Severity::Error);
        let Some(error) = error.as_db_error().filter(is_abort) else {
            return Self::Unknown(why);
        };
        let (code, epoch) = (
            error.code().code(),
            error.detail().and_then(|it| it.parse().ok()),
        );
        let fail = |kind| Self::Final(Error::new(kind, format!("PostgreSQL reports: {why}")));
        match (code, code.get(..2).unwrap_or_default()) {
            ("PL001", _) => Self::Epoch(epoch.map_or(0, i64::cast_unsigned)),
            ("PL002", _) => Self::Setup(ErrorKind::Unsupported, why),
            ("42501", _) => {
                let advice =
                    "let the role create the schema proglog, or make it the owner of that schema";
                Self::Setup(ErrorKind::Refused, format!("{why}; {advice}"))
            }
            ("53100", _) => fail(ErrorKind::Full),
            // The host may have become a standby. `Unknown` makes the pool discard the connection.
            ("55000" | "25006", _) | (_, "08") => Self::Unknown(why),
            // Retry a missing schema, table, function or type, because a restore may still be running.
            ("3F000" | "42P01" | "42883" | "42704", _) => Self::Transient(format!(
                "{why} (if the schema was dropped, restore it or restart this program)"
            )),
            (_, "40" | "53" | "55" | "57") => Self::Transient(why),
            _ => fail(ErrorKind::Io),
        }
    }

    fn of_login(error: &tokio_postgres::Error) -> Self {
        let cause = error.source().and_then(|it| it.downcast_ref::<io::Error>());
        let may_pass = match (error.code(), cause) {
            (Some(code), _) => !matches!(code.code().get(..2), Some("28" | "3D" | "42")),
            // TLS reports a wrong certificate as invalid data.
            (_, Some(cause)) => cause.kind() != io::ErrorKind::InvalidData,
            _ => error.is_closed(),
        };
        match (may_pass, describe(error)) {
            (true, why)
                if cause.is_some_and(|it| {
                    it.kind() == io::ErrorKind::PermissionDenied && it.raw_os_error().is_none()
                }) =>
            {
                Self::Transient(format!(
                    "{why} (it is a standby, or has default_transaction_read_only = on)"
                ))
            }
            (true, why) => Self::Transient(why),
            (false, why) if cause.is_some() => Self::Setup(
                ErrorKind::Refused,
                format!(
                    "{why}; check sslrootcert, and that the certificate has version 3 and a subjectAltName"
                ),
            ),
            (false, why) => Self::Setup(
                ErrorKind::Refused,
                format!("{why}; check the URL and the password"),
            ),
        }
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        Self::Final(error)
    }
}

/// Formats an error. Omits PostgreSQL's detail field, which may quote records.
pub(crate) fn describe(error: &tokio_postgres::Error) -> String {
    match (error.as_db_error(), error.source()) {
        (Some(error), _) => error.message().to_owned(),
        (None, Some(cause)) => format!("{error}: {cause}"),
        (None, None) => error.to_string(),
    }
}
