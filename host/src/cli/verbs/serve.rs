//! `proglog serve`

pub(super) mod log_format;
mod memory;
mod origins;
mod quotas;
mod retention;
mod tokens;
mod unused;
mod write_rules;

use std::{
    io::{self, IsTerminal, Write},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::http::{HeaderValue, uri::Authority};
use clap::{Args, Command, builder::BoolishValueParser};
use proglog::embed::JournalOwner;
use proglog_engine::{Engine, ErrorKind};
#[cfg(feature = "tls")]
use proglog_server::http::{Tls, TlsFiles};
use proglog_server::{
    StreamLimits, Streams, Tokens, default_reserve_bytes,
    http::{App, GRACE, Guards, HttpOptions},
    limit_memory,
};
use tokio::{
    net::{TcpListener, TcpSocket, lookup_host},
    runtime::Builder,
    sync::oneshot,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use self::{
    log_format::{LogFormat, LogLevel, log_without_waiting},
    memory::{default_memory, parse_memory},
    origins::parse_origin,
    quotas::QuotaArgs,
    retention::RetentionArgs,
    tokens::TokenArgs,
    write_rules::WriteRuleArgs,
};
use crate::cli::{
    failure::{Done, Failure, exit},
    options::{StorageArgs, parse_bytes, parse_duration},
    output::note,
    signals::{Hangups, Signals, build_runtime},
    stderr,
    system::{REUSES_ADDRESSES, set_file_limit},
    target::{EngineArgs, directory::note_if_new},
    text::visible,
};

/// The time after which a stop gives up a log that hangs. It includes up to [`GRACE`] for running requests, and is below
/// the ten seconds after which Docker kills a container.
const STOPPING_MAX: Duration = Duration::from_secs(9);
/// The time limit for a stop that empties the journal, or keeps closing streams. It is below the `TimeoutStopSec` of
/// `packaging/proglog.service`.
const WRITING_MAX: Duration = Duration::from_secs(110);
/// A stop counts as hanging if it has closed no stream for this long.
const PROGRESS_WITHIN: Duration = Duration::from_secs(2);

/// How long startup may block on writing to standard output.
const PRINTING_MAX: Duration = Duration::from_secs(1);

/// The listen backlog, which the kernel may cap. If it overflows, a client's SYN is dropped and resent a second later.
const BACKLOG: u32 = 16_384;

/// How often the server closes idle streams and reloads the tokens.
const TIDY_EVERY: Duration = Duration::from_secs(5);
/// How often the server removes expired streams, and checks for problems to warn about.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// Serve a log over HTTP: REST for programs, a page for browsers
///
/// Each PUT to /v1/stream/NAME creates a stream: an additional log that any Durable Streams client can use. Streams are
/// kept in the directory `streams` of the log directory. They have --stream-retain-bytes and --stream-retain-age in place of
/// --retain-bytes and --retain-age.
///
/// On Ctrl-C or SIGTERM, the server syncs the log at once, gives running requests up to 6 seconds to finish, closes the
/// log and exits with 0. All logs are then on stable storage, and no journal is left. That takes less than 10 seconds,
/// or up to 110 if many streams are busy. A second signal ends the server at once; streams keep all acknowledged records,
/// and --durability decides that for the log at /. `proglog checkpoint` empties a journal that is left.
///
/// On SIGHUP, the server reads its tokens and certificates again. It also does that by itself every five seconds.
///
/// Each option can also be an environment variable: PROGLOG_LISTEN is --listen. The command line takes
/// precedence. The variable of a file with tokens, keys or certificates may also have that file's content.
///
/// After a failed write or sync, the next append opens the log again. The server prints a line on standard error for
/// the failure and for the recovery.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog serve --dir ./log
  proglog serve --dir ./log --stream-retain-bytes '*=1G' --stream-retain-age 'chat/*=7d'
  proglog serve --dir ./log --allow-origin https://app.example
  proglog serve --dir ./log --listen 10.0.0.7:8080 --tokens tokens    # see `proglog help token`
  curl -X POST localhost:8080 -d '{\"record\":{\"value\":\"TGV0J3MgR28gIzEK\"}}'    # {\"offset\":0}
  curl -X GET localhost:8080 -d '{\"offset\":0}'
  curl 'localhost:8080/?offset=0'
  curl localhost:8080/healthz
  curl -X PUT localhost:8080/v1/stream/orders -H 'Content-Type: application/json'")]
pub(crate) struct Serve {
    /// Log directory, created if missing
    #[arg(long, value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    /// Address to listen on; without --tokens, all who reach it may do everything
    ///
    /// With --tokens or --jwks, clients also need a token. Port 0 selects a free port, and `$PORT` the one in that variable.
    #[arg(long, default_value = "127.0.0.1:8080", value_name = "HOST:PORT", value_parser = parse_address)]
    listen: String,
    /// Share the logs with other servers that have this option; needs --engine nats
    ///
    /// Any of them can then answer any request. Servers with and without it refuse to run beside each other.
    /// With --engine postgres, servers always share their logs.
    #[arg(long, value_parser = BoolishValueParser::new())]
    join: bool,
    /// Maximum request body size [default: 4/3 of --record-bytes-max, plus 64K]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes, allow_hyphen_values = true)]
    body_bytes_max: Option<u64>,
    /// Let web pages of this origin read and append; may be repeated
    ///
    /// By default only the server's own page may do so. This does not restrict programs other than browsers.
    ///
    /// An app's origin works too, such as capacitor://localhost, tauri://localhost or app://name. That was tested with
    /// their requests, not with real apps. Pages from file:// cannot be allowed.
    #[arg(long = "allow-origin", value_name = "ORIGIN", value_parser = parse_origin, value_delimiter = ',')]
    allowed_origins: Vec<HeaderValue>,
    /// Let caches reuse the messages of streams for this long
    ///
    /// Equal reads and long polls then collapse in a proxy's cache. A cache may serve redacted or deleted messages for this
    /// long. Answers that need a token stay private: only the user's own browser caches them.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 0,
        allow_negative_numbers = true
    )]
    cache_seconds: u32,
    /// Return up to this many bytes of records for a plain read of a stream from its beginning
    ///
    /// Some clients make only that one request. Other reads return up to 1M, which is also the least.
    #[arg(long, value_name = "BYTES", default_value = "16M", value_parser = parse_bytes)]
    catch_up_bytes_max: u64,
    /// Answer only requests for this host name, localhost and IP addresses; may be repeated
    ///
    /// This prevents DNS rebinding attacks, in which another site's web page accesses the server. A proxy must pass the
    /// name as Host or X-Forwarded-Host. /healthz and /readyz answer any host name.
    ///
    /// By default, a server on a loopback address without tokens or TLS answers to localhost, to IP addresses, and to
    /// any name with another port, as a proxy sends it. Other servers answer to all names. On another address, a server
    /// without tokens needs this option to start.
    #[arg(long = "allow-host", value_name = "HOST", value_parser = parse_host, value_delimiter = ',')]
    hosts: Vec<String>,
    /// Encrypt connections with this certificate, a PEM file
    ///
    /// Certificate and key are read again when they change.
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Key of the certificate, a PEM file
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Require client certificates signed by an authority in this PEM file
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_client_ca: Option<PathBuf>,
    /// Format of log messages on standard error
    #[arg(long, value_enum, default_value_t)]
    log_format: LogFormat,
    /// Least severe level that is logged
    #[arg(long, value_enum, default_value_t, ignore_case = true)]
    log_level: LogLevel,
    /// Maximum size of each stream
    ///
    /// An append that would exceed this size is refused, unless the stream has a retention by size, which removes old
    /// records instead. The limit does not apply to the main log, served at /.
    #[arg(long, value_name = "BYTES", default_value = "10G", value_parser = parse_bytes, allow_hyphen_values = true)]
    stream_bytes_max: u64,
    /// Refuse appends to streams when free disk space is below this [default: 5% of the disk, at most 1G]
    ///
    /// Unless this is 0, streams also leave 2% of the inodes free, but at most 10,000. The main log, served at /, may
    /// still fill the disk.
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes, allow_hyphen_values = true)]
    disk_reserve: Option<u64>,
    /// Keep the records of deleted and expired streams for this long, such as `1h` or `0s`
    ///
    /// Until then `proglog undelete` brings them back. They are erased sooner, oldest first, when the disk runs low on
    /// space or inodes. PostgreSQL and NATS keep none.
    #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = parse_duration, allow_hyphen_values = true)]
    keep_removed: Duration,
    /// Memory for requests, responses, open streams and producers [default: 1G, or half of a container's limit if that is less]
    ///
    /// At least 16M. When the limit is reached, clients wait or get status 503, and idle streams are closed.
    #[arg(long, value_name = "BYTES", value_parser = parse_memory, allow_hyphen_values = true)]
    memory_max: Option<u64>,
    /// File descriptors for connections and open streams [default: the system's hard limit]
    ///
    /// From 128 up to the hard limit. When the limit is reached, idle streams are closed, and new connections wait.
    #[arg(long, value_name = "N", value_parser = parse_descriptors, allow_negative_numbers = true)]
    descriptors_max: Option<u64>,
    #[command(flatten)]
    engine: EngineArgs,
    #[command(flatten)]
    storage: StorageArgs,
    #[command(flatten)]
    retention: RetentionArgs,
    #[command(flatten)]
    tokens: TokenArgs,
    #[command(flatten)]
    write_rules: WriteRuleArgs,
    #[command(flatten)]
    quotas: QuotaArgs,
}

impl Serve {
    pub(crate) fn run(&self, command: fn() -> Command) -> Done {
        let runtime = log_without_waiting(self.log_format, self.log_level)
            .and_then(|()| build_runtime(Builder::new_multi_thread().enable_all()))
            .map_err(|error| Failure::new("io", format!("could not start threads: {error}")))?;
        let done = runtime.block_on(self.serve(command));
        // Do not wait for blocking tasks: any that still run at this point are stuck.
        runtime.shutdown_background();
        done
    }

    async fn serve(&self, command: fn() -> Command) -> Done {
        set_file_limit(self.descriptors_max);
        let memory_max = self.memory_max.unwrap_or_else(default_memory);
        limit_memory(memory_max);
        let mut hangups = Hangups::take()?;
        // Listen first, so that the log is not touched if the port is taken.
        let listener = listen(&self.listen).await.map_err(|error| {
            Failure::new(
                "io",
                format!(
                    "could not listen on {}: {error}; choose another --listen HOST:PORT",
                    self.listen
                ),
            )
        })?;
        let tokens = self.tokens.open()?.map(Arc::new);
        let rules = self.write_rules.open(tokens.is_some());
        let rules = rules.and_then(|it| self.retention.add_defaults(it));
        let rules = rules.map_err(|error| Failure::new("invalid_argument", error))?;
        let tls = self.tls()?;
        let command = command();
        let verb = command.find_subcommand("serve");
        verb.map_or(Ok(()), |it| self.refuse_unused(it))?;
        if let Ok(address) = listener.local_addr() {
            check_reach(address, self.is_guarded(), &self.hosts)?;
        }
        // Another site's page has no token, and its name is not in the certificate.
        let is_open = tokens.is_none() && tls.is_none();
        let address = (listener.local_addr().ok())
            .filter(|it| is_open && it.ip().to_canonical().is_loopback());
        let guards = Guards {
            tokens,
            hosts: self.hosts.clone(),
            loopback: (self.listen.rsplit_once(':').zip(address))
                .map(|((name, _), address)| (name.to_owned(), address.port())),
        };
        let engine = self.engine.with_cache(memory_max / 16);
        let options = self.retention.fit_segments(self.storage.options());
        let (log, home) = engine.open_to_serve(&self.dir, options, self.join)?;
        if io::stderr().is_terminal() {
            note_if_new(&*log, &self.dir);
        }
        let log = Arc::new(log);
        let limits = StreamLimits {
            bytes_max: Some(self.stream_bytes_max),
            disk_reserve_bytes: self
                .disk_reserve
                .unwrap_or_else(|| default_reserve_bytes(&home)),
        };
        // For a directory, catch signals before the journal replay, so that a stop lets the replay finish. For a
        // cluster, catch them later, so that a signal can kill a slow startup.
        let early_signals = self.dir.is_dir().then(Signals::take).transpose()?;
        let streams = Streams::open_in(home, self.storage.options(), limits)?;
        streams.unreadable().iter().for_each(|error| note(error));
        let streams = streams.with_removed_kept(self.keep_removed);
        let streams = streams.with_write_rules(rules);
        let streams = streams.with_root_retention(self.retention.retention());
        let streams = Arc::new(streams.with_quotas(self.quotas.quotas()));
        let mut signals = early_signals.map_or_else(Signals::take, Ok)?;
        let (stop, stopped) = oneshot::channel::<()>();
        let (to_sync, to_stop) = (Arc::clone(&log), Arc::clone(&streams));
        tokio::spawn(async move {
            signals.next().await;
            to_stop.stop();
            // Sync now, because the process may be killed while it waits for running requests. The engine logs a failed
            // sync itself.
            spawn_blocking(move || to_sync.sync_from_now_on());
            drop(stop);
            std::process::exit(signals.next().await.into());
        });

        verb.inspect(|it| self.warn_of_unused(it, listener.local_addr().ok()));
        tokio::spawn(unused::warn_of_root_options(Arc::clone(&streams)));
        let scheme = if tls.is_some() { "https" } else { "http" };
        self.print_address(&listener, scheme).await;
        if let Ok(address) = listener.local_addr() {
            warning(address, self.is_guarded(), tls.is_some())
                .into_iter()
                .for_each(note);
        }
        let (tokens, certificate) = (guards.tokens.clone(), tls.clone());
        let reload = move || reload(tokens.as_deref(), certificate.as_deref());
        let (log_of_app, streams_of_app) = (Arc::clone(&log), Arc::clone(&streams));
        let app = App::new(log_of_app, self.http_options(), streams_of_app, guards);
        // Run each periodic job in its own task, so that one blocked job cannot delay the others.
        tokio::spawn(async move {
            loop {
                // Ignore a panic, as `repeat` does.
                let _ = spawn_blocking(reload.clone()).await;
                if timeout(TIDY_EVERY, hangups.next()).await.is_ok() {
                    tracing::info!("reading the tokens and certificates again after SIGHUP");
                }
            }
        });
        let chores: [(_, fn(&Streams)); 3] = [
            (TIDY_EVERY, tidy),
            (SWEEP_EVERY, Streams::sweep),
            (SWEEP_EVERY, Streams::watch),
        ];
        for (pause, chore) in chores {
            let streams = Arc::clone(&streams);
            tokio::spawn(repeat(pause, move || chore(&streams)));
        }
        let mut signalled = Instant::now();
        let stopped = async {
            // Wait for a signal. The signal task drops the sender, so the error is expected.
            let _ = stopped.await;
            signalled = Instant::now();
        };
        let finished = match tls {
            #[cfg(feature = "tls")]
            Some(tls) => app.serve_tls(listener, tls, stopped, GRACE).await,
            _ => app.serve(listener, stopped, GRACE).await,
        };
        if !finished {
            note("some requests did not finish in time and were cut off");
        }
        close(log, streams, signalled, &self.dir).await
    }

    /// Returns whether clients must authenticate.
    fn is_guarded(&self) -> bool {
        #[cfg(feature = "tls")]
        if self.tls_client_ca.is_some() {
            return true;
        }
        self.tokens.are_given()
    }

    /// Reads the certificate, if there is one.
    fn tls(&self) -> Result<Option<Arc<Tls>>, Failure> {
        #[cfg(feature = "tls")]
        if let (Some(certificate), Some(key)) = (&self.tls_cert, &self.tls_key) {
            let files = TlsFiles {
                certificate: certificate.clone(),
                key: key.clone(),
                client_authorities: self.tls_client_ca.clone(),
            };
            let tls = Tls::open(files).map_err(|error| Failure::new("invalid_argument", error))?;
            return Ok(Some(Arc::new(tls)));
        }
        Ok(None)
    }

    fn http_options(&self) -> HttpOptions {
        let mut options = HttpOptions::for_records(self.storage.sizes.record_bytes_max);
        if let Some(bytes) = self.body_bytes_max {
            options.body_bytes_max = usize::try_from(bytes).unwrap_or(usize::MAX);
        }
        options.allowed_origins.clone_from(&self.allowed_origins);
        options.cache_seconds = self.cache_seconds;
        options.catch_up_bytes_max = self.catch_up_bytes_max.try_into().unwrap_or(usize::MAX);
        options.engine_name = self.engine.directory(&self.dir).engine_name();
        options
    }

    /// Prints the server's URL, which is not known in advance if the port is 0. A write that fails or hangs does not
    /// stop the server.
    async fn print_address(&self, listener: &TcpListener, scheme: &str) {
        let Ok(address) = listener.local_addr() else {
            return;
        };
        let line = format!(
            "proglog serves {} at {scheme}://{address} with the {} engine",
            visible(self.dir.display().to_string().as_bytes()),
            self.engine.directory(&self.dir).engine_name(),
        );
        let print = spawn_blocking(move || {
            // Flush first, so that all startup messages are written before this line appears.
            stderr::flush();
            writeln!(io::stdout(), "{line}")
        });
        let _ = timeout(PRINTING_MAX, print).await;
    }
}

/// Listens on the first address of `host_and_port` that works.
async fn listen(host_and_port: &str) -> io::Result<TcpListener> {
    let mut listener = Err(io::Error::other("the name has no address"));
    for address in lookup_host(host_and_port).await? {
        listener = listener.or_else(|_| {
            let socket = match address {
                SocketAddr::V4(_) => TcpSocket::new_v4(),
                SocketAddr::V6(_) => TcpSocket::new_v6(),
            }?;
            // Leave `SO_REUSEADDR` off on Windows, where it would let another program take over the port.
            socket.set_reuseaddr(REUSES_ADDRESSES)?;
            socket.bind(address)?;
            socket.listen(BACKLOG)
        });
    }
    listener
}

/// An uninhabited placeholder for builds without the `tls` feature.
#[cfg(not(feature = "tls"))]
enum Tls {}

/// Refuses to let other machines in without a token, unless the operator has named the server's hosts.
fn check_reach(address: SocketAddr, is_guarded: bool, hosts: &[String]) -> Result<(), Failure> {
    if address.ip().to_canonical().is_loopback() || is_guarded || !hosts.is_empty() {
        return Ok(());
    }
    let message = format!(
        "everyone who can reach {address} could read and erase all records; give --tokens FILE, or listen on 127.0.0.1; \
         on a network that you trust, give the server's name as --allow-host instead"
    );
    Err(Failure::new("invalid_argument", message))
}

/// Returns a warning for the operator if other machines may reach the server.
fn warning(address: SocketAddr, is_guarded: bool, is_encrypted: bool) -> Option<&'static str> {
    match (address.ip().is_loopback(), is_guarded, is_encrypted) {
        (true, ..) | (false, true, true) => None,
        (false, false, _) => Some(
            "everyone who can reach this address can read and append; give --tokens FILE, or listen on 127.0.0.1",
        ),
        (false, true, false) => Some(
            "tokens and records cross the network unencrypted; give --tls-cert and --tls-key, or put a proxy with TLS in \
             front of this address",
        ),
    }
}

/// Reads the tokens and the certificate again if their files have changed.
#[cfg_attr(not(feature = "tls"), expect(unused_variables))]
fn reload(tokens: Option<&Tokens>, tls: Option<&Tls>) {
    if let Some(what) = tokens.and_then(Tokens::reload) {
        note(&what);
    }
    #[cfg(feature = "tls")]
    if let Some(what) = tls.and_then(Tls::reload) {
        note(&what);
    }
}

/// Runs `work` periodically on a blocking thread, as long as the server runs.
async fn repeat(pause: Duration, work: impl FnOnce() + Clone + Send + 'static) {
    loop {
        // Ignore a panic in `work`: it is already printed, and the next run may succeed.
        let _ = spawn_blocking(work.clone()).await;
        sleep(pause).await;
    }
}

/// Does the background work on the streams. Ends the process if another server has taken over the streams on
/// NATS.
fn tidy(streams: &Streams) {
    match streams.check_in_charge() {
        Ok(()) => streams.tidy(),
        // Exiting at once is safe: every record that was acknowledged as written or synced is already on NATS.
        Err(error) if error.kind() == ErrorKind::Locked => {
            note(&error.to_string());
            stderr::flush();
            std::process::exit(exit::LOCKED.into());
        }
        Err(_) => {}
    }
}

fn parse_descriptors(text: &str) -> Result<u64, String> {
    let count = text.parse().ok().filter(|&count| count >= 128);
    count.ok_or_else(|| "give a whole number, 128 or more".to_owned())
}

/// Checks the form of an address, without looking up its host.
fn parse_address(text: &str) -> Result<String, String> {
    // Few platforms expand one variable in another.
    let text = match text.strip_suffix("$PORT").or(text.strip_suffix("${PORT}")) {
        Some(host) => &format!(
            "{host}{}",
            std::env::var("PORT").map_err(|_| "the variable PORT is not set")?
        ),
        None => text,
    };
    let Some((_, port)) = text.rsplit_once(':').filter(|(host, _)| !host.is_empty()) else {
        return Err("give HOST:PORT, such as 127.0.0.1:8080".to_owned());
    };
    match port.parse::<u16>() {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err("give a port of 0 to 65535, such as 127.0.0.1:8080".to_owned()),
    }
}

/// Parses a host name, without a port.
fn parse_host(text: &str) -> Result<String, String> {
    let host = text.parse::<Authority>().ok();
    match host.filter(|host| host.host() == text && !text.contains('*')) {
        Some(_) => Ok(text.to_owned()),
        None => Err(
            "give a host name without scheme and port, such as log.example, 10.0.0.7 or [::1]"
                .to_owned(),
        ),
    }
}

/// Closes the log and the streams, even if an aborted request is still using them.
async fn close(
    log: Arc<Box<dyn Engine>>,
    streams: Arc<Streams>,
    signalled: Instant,
    dir: &Path,
) -> Done {
    let to_close = Arc::clone(&streams);
    let mut closing = spawn_blocking(move || log.close_anyway().and(to_close.close()));
    let has_journal = || dir.join("streams").join(JournalOwner::DIRECTORY).exists();
    let mut closed = timeout(
        STOPPING_MAX.saturating_sub(signalled.elapsed()),
        &mut closing,
    )
    .await;
    let mut seen = (0, false);
    while closed.is_err() && signalled.elapsed() < WRITING_MAX {
        let now = (streams.closing_progress(), has_journal());
        if now == seen && !now.1 {
            break;
        } else if seen == (0, false) {
            note(
                "still writing the streams' files; a second signal stops at once, and loses no acknowledged record",
            );
        }
        (seen, closed) = (now, timeout(PROGRESS_WITHIN, &mut closing).await);
    }
    match closed {
        Ok(Ok(closed)) => {
            closed?;
            Ok(ExitCode::SUCCESS)
        }
        _ if has_journal() => Err(Failure::new(
            "io",
            format!(
                "the streams were not written in time, so the journal remains; records acknowledged as synced are \
                 safe; start the server again, or run `proglog checkpoint {}`",
                dir.display()
            ),
        )),
        _ => Err(Failure::new(
            "io",
            "the log is still busy and was not closed; records acknowledged as synced are safe, and the next start \
             checks the rest",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::{check_reach, warning};

    #[test]
    fn other_machines_get_in_only_with_tokens_or_a_named_host() {
        let is_refused = |address: &str, is_guarded, hosts: &[String]| {
            check_reach(address.parse().unwrap(), is_guarded, hosts).is_err()
        };
        for local in ["127.0.0.1:8080", "[::1]:8080", "[::ffff:127.0.0.1]:8080"] {
            assert!(!is_refused(local, false, &[]));
        }
        for other in ["0.0.0.0:8080", "10.0.0.7:8080", "[::]:8080"] {
            assert!(is_refused(other, false, &[]));
            assert!(!is_refused(other, true, &[]));
            assert!(!is_refused(other, false, &["log.example".to_owned()]));
        }
    }

    #[test]
    fn a_server_that_other_machines_can_reach_warns() {
        for local in ["127.0.0.1:8080", "[::1]:8080"] {
            assert_eq!(warning(local.parse().unwrap(), false, false), None);
        }
        for other in ["0.0.0.0:8080", "10.0.0.7:8080", "[::]:8080"] {
            let address = other.parse().unwrap();
            let warned = |has_tokens| warning(address, has_tokens, false).unwrap();
            assert_eq!(warning(address, true, true), None);
            assert!(warned(false).contains("--tokens"));
            assert!(warned(true).contains("TLS"));
        }
    }
}
