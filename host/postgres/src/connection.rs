//! One connection. The calling thread drives the I/O, so that each warning can be matched to its statement.

use std::{
    borrow::Cow,
    future::poll_fn,
    io,
    pin::pin,
    sync::{LazyLock, Once},
    task::{Context, Poll},
    time::{Duration, Instant},
};

use proglog_engine::ErrorKind;
use tokio::{
    runtime::{Builder, Runtime},
    task::coop::unconstrained,
    time::timeout,
};
use tokio_postgres::{AsyncMessage, Client, Config, Socket, config::SslMode, tls::MakeTlsConnect};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::{
    fault::{Fault, describe},
    options::DEFAULT_SCHEMA,
    tls::Tls,
    value::{Param, Row},
};

/// Begins a transaction, whatever the session's defaults are.
pub(crate) const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE";
const CANCEL_WAIT: Duration = Duration::from_secs(3);

/// The runtime that drives the sockets and timers of all connections.
static RUNTIME: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
    proglog_engine::check_runtime_descriptors()?;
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
    tls: MakeRustlsConnect,
    /// The replacement for `proglog.` in statements. `None` for the default schema.
    schema: Option<String>,
    /// How long a statement may take.
    pub(crate) timeout: Duration,
    /// Whether a statement has failed with [`Fault::NeedsBegin`].
    pub(crate) needs_begin: bool,
    pub(crate) opened: Instant,
}

/// The statements to send before and after another one, in the same round trip.
#[derive(Clone, Copy, Default)]
pub(crate) struct Around<'a> {
    pub(crate) before: Option<&'a str>,
    pub(crate) after: Option<&'a str>,
    pub(crate) doubt: Option<Doubt<'a>>,
}

/// Tells a silent connection from a slow database.
#[derive(Clone, Copy)]
pub(crate) struct Doubt<'a> {
    /// How long to wait before calling `do_others_work`. If that returns true, the statement gets half this time more.
    pub(crate) patience: Duration,
    pub(crate) do_others_work: &'a dyn Fn() -> bool,
}

impl Connection {
    pub(crate) fn open(
        mut config: Config,
        tls: &Tls,
        schema: &str,
        timeout: Duration,
    ) -> Result<Self, Fault> {
        static WARNING: Once = Once::new();
        let needs_consent = tls.is_optional && !tls.may_fall_back(&config);
        let connect = async {
            match config.connect(tls.connector.clone()).await {
                Err(error) if tls.may_fall_back(&config) && Fault::may_be_due_to_tls(&error) => {
                    let plain = config
                        .ssl_mode(SslMode::Disable)
                        .connect(tls.connector.clone());
                    let (plain, why) = (plain.await, describe(&error));
                    if plain.is_ok() {
                        WARNING.call_once(|| tracing::warn!("connected to PostgreSQL without TLS, because TLS has failed ({why}); set sslmode=require to forbid that"));
                    }
                    plain.or(Err(error))
                }
                connected => connected,
            }
        };
        let connected =
            wait(timeout, connect)?.ok_or_else(|| Fault::Transient(silence(timeout)))?;
        let (client, wire) = connected.map_err(|error| match Fault::of_login(&error) {
            Fault::Setup(kind, why) if needs_consent && Fault::may_be_due_to_tls(&error) => {
                Fault::Setup(
                    kind,
                    format!("{why}; to try without TLS, set sslmode=prefer"),
                )
            }
            fault => fault,
        })?;
        Ok(Self {
            client,
            wire: Box::new(wire),
            tls: tls.connector.clone(),
            schema: (schema != DEFAULT_SCHEMA).then(|| format!("\"{schema}\".")),
            timeout,
            needs_begin: false,
            opened: Instant::now(),
        })
    }

    fn in_schema<'a>(&self, sql: &'a str) -> Cow<'a, str> {
        (self.schema.as_ref()).map_or(sql.into(), |it| sql.replace("proglog.", it).into())
    }

    /// Runs statements without parameters.
    pub(crate) fn execute(&mut self, sql: &str) -> Result<(), Fault> {
        let sql = self.in_schema(sql);
        run(
            &mut self.wire,
            self.timeout,
            None,
            self.client.batch_execute(&sql),
        )
    }

    pub(crate) fn query(&mut self, sql: &str, params: &[&dyn Param]) -> Result<Vec<Row>, Fault> {
        self.query_with(Around::default(), sql, params)
    }

    /// Runs one statement as a transaction. Sends `BEGIN` and `COMMIT` with it only if this session needs them.
    pub(crate) fn call(
        &mut self,
        doubt: Option<Doubt<'_>>,
        sql: &str,
        params: &[&dyn Param],
    ) -> Result<Vec<Row>, Fault> {
        let (before, after) = self.needs_begin.then_some((BEGIN, "COMMIT")).unzip();
        match self.query_with(
            Around {
                before,
                after,
                doubt,
            },
            sql,
            params,
        ) {
            Err(Fault::NeedsBegin) if !self.needs_begin => {
                self.needs_begin = true;
                self.call(doubt, sql, params)
            }
            done => done,
        }
    }

    pub(crate) fn query_with(
        &mut self,
        around: Around<'_>,
        sql: &str,
        params: &[&dyn Param],
    ) -> Result<Vec<Row>, Fault> {
        let typed = Vec::from_iter(params.iter().map(|it| it.typed()));
        let typed = Vec::from_iter(typed.iter().map(|it| (&*it.0, it.1.clone())));
        let (before, sql) = (
            around.before.map(|it| self.in_schema(it)),
            self.in_schema(sql),
        );
        let client = &self.client;
        let execute = async |sql: Option<&str>| match sql {
            Some(sql) => client.batch_execute(sql).await,
            None => Ok(()),
        };
        run(&mut self.wire, self.timeout, around.doubt, async {
            let (before, rows, after) = tokio::join!(
                biased;
                execute(before.as_deref()),
                client.query_typed(&sql, &typed),
                execute(around.after)
            );
            let rows = before.and(rows)?;
            after.map(|()| rows.into_iter().map(Row).collect())
        })
    }

    /// Returns whether this idle connection is still open. Does not block.
    pub(crate) fn is_open(&mut self) -> bool {
        let poll = poll_fn(|context| Poll::Ready(receive(&mut self.wire, context, &mut drop)));
        pollster::block_on(unconstrained(poll)).is_ok()
    }

    /// Listens until `time` has elapsed, calling `notified` with each payload. Takes and returns the slot of
    /// schema/notices.sql. Fails if the connection is unresponsive.
    pub(crate) fn listen(
        &mut self,
        slot: u64,
        time: Duration,
        mut notified: impl FnMut(&str),
    ) -> Result<u64, Fault> {
        let sql = format!("SELECT proglog.listen({slot}) AS slot");
        let sql = self.in_schema(&sql);
        let listening = async {
            tokio::time::sleep(time).await;
            self.client.query_typed_one(&sql, &[]).await
        };
        let take = &mut |message| {
            if let AsyncMessage::Notification(it) = message {
                notified(it.payload());
            }
        };
        let row = drive(&mut self.wire, self.timeout + time, None, listening, take)?;
        Ok(Row(row).get("slot")?)
    }

    /// Closes the connection, and cancels its statement. A backend that waits for a standby or a lock does not notice
    /// that its client has left, so such backends would use up `max_connections`.
    pub(crate) fn abandon(self) {
        let cancel = async move {
            // Ignore errors: the host may be gone.
            let _ = timeout(
                CANCEL_WAIT,
                self.client.cancel_token().cancel_query(self.tls),
            )
            .await;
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
    doubt: Option<Doubt<'_>>,
    request: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T, Fault> {
    let mut warning = None;
    let answer = drive(wire, time, doubt, request, &mut |message| match message {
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
    doubt: Option<Doubt<'_>>,
    request: impl Future<Output = Result<T, tokio_postgres::Error>>,
    take: &mut dyn FnMut(AsyncMessage),
) -> Result<T, Fault> {
    let mut request = pin!(request);
    let mut answer = poll_fn(|context| {
        let received = receive(wire, context, take);
        match (request.as_mut().poll(context), received) {
            (Poll::Pending, Err(fault)) => Poll::Ready(Err(fault)),
            (answer, _) => answer.map_err(|error| Fault::of(&error)),
        }
    });
    let (began, mut limit) = (Instant::now(), time);
    if let Some(doubt) = doubt {
        if let Some(answer) = wait(doubt.patience, &mut answer)? {
            return answer;
        } else if (doubt.do_others_work)() {
            limit = time.min(began.elapsed() + doubt.patience / 2);
        }
    }
    let answer = wait(limit.saturating_sub(began.elapsed()), answer)?;
    answer.unwrap_or_else(|| Err(Fault::Unknown(silence(limit))))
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

pub(crate) fn silence(time: Duration) -> String {
    format!("no answer within {time:?}")
}
