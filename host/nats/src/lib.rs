//! Logs on NATS JetStream. Each log is one NATS stream, and each message holds a block of the log's frames.

mod block;
mod cache;
mod claim;
mod cluster;
mod files;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod hedging;
mod jet_stream;
mod joined;
mod log;
mod message;
mod notices;
mod options;
mod producers;
mod reader;
mod syncing;
mod tls;
mod turns;
mod writer;

use std::{
    fmt,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use proglog::{Durability, Options, format::Frame};
use proglog_engine::{
    Engine, Error, ErrorKind, Mode, RemoteAccess, Result, Subscription, copy, gap_error,
    home::{CONFIG_FILE, HomeBackend, STREAMS, Wake, Watching},
    lock,
    numbers::Life,
    numbers::StreamId,
    outage::{self, OutageReporter},
    random, remote, scan, wire,
};
use serde_json::{Value, json};

pub use self::{cluster::NatsCluster, options::NatsOptions};
use self::{
    files::{Files, OWNER},
    jet_stream::{JetStream, Status, number_for, token},
    joined::Joined,
    log::NatsLog,
    notices::{Notice, Notices},
    reader::Reader,
    syncing::Node,
};

/// Maximum length of a log's name in bytes. Two encoded names must fit in a subject.
const NAME_BYTES_MAX: usize = 400;
/// The placeholder content of `stream.json` while a stream is being created or removed. A placeholder is needed because
/// NATS cannot rename streams.
const DISCARDED: &[u8] = b"null";
const NOT_LOADED: &str = "look in NATS's own log for a stream that it could not load, and restore its store from a backup";
/// How long a writer waits for a node's monitoring port to respond, if the leader considers that node alive.
const SILENT_WAIT: Duration = Duration::from_secs(5);
const SILENT_RETRY_AFTER: Duration = Duration::from_millis(250);

/// The storage location (home) of one log on NATS.
#[derive(Clone)]
struct NatsHome {
    name: String,
    files: Arc<Files>,
}

/// Returns the storage location (home) of the log called `name`.
#[doc(hidden)]
pub fn home(cluster: &NatsCluster, name: &str) -> Result<Arc<dyn HomeBackend>> {
    let parts = name.split('/').filter(|part| !matches!(*part, "" | "."));
    let name = parts.collect::<Vec<_>>().join("/");
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
        let message = format!(
            "a log on NATS needs a name of 1 to {NAME_BYTES_MAX} bytes, such as {cluster}/orders"
        );
        return Err(Error::new(ErrorKind::InvalidArgument, message));
    }
    let files = Arc::new(Files::new(cluster.clone(), &name));
    Ok(Arc::new(NatsHome { name, files }))
}

impl NatsHome {
    fn prefix(&self) -> String {
        format!("proglog.log.{}", token(&self.name))
    }

    fn find(&self) -> Result<Option<JetStream>> {
        JetStream::find(&self.files.cluster, &self.prefix())
    }

    fn missing(&self) -> Error {
        let message = format!("there is no log at {self}; `proglog append` creates one");
        Error::new(ErrorKind::NotFound, message)
    }

    fn taken(&self) -> Error {
        let message = format!("a log already exists at {self}; choose another name");
        Error::new(ErrorKind::InvalidArgument, message)
    }

    /// Creates the log's NATS stream with `number` as its name suffix, or returns the existing stream.
    fn create(&self, number: u64) -> Result<JetStream> {
        let cluster = &self.files.cluster;
        let config =
            json!({"discard": "new", "allow_direct": true, "max_bytes": cluster.options.bytes_max});
        JetStream::create(cluster, &self.prefix(), number, config)
    }

    /// Like [`NatsHome::find`], but fails if a server or a stream has its files and no log. A new log would reuse its offsets.
    fn find_expected(&self) -> Result<Option<JetStream>> {
        let found = self.find()?;
        if found.is_some() || self.files.cluster.options.in_memory {
            return Ok(found);
        }
        if self.files.is_root(&self.name)
            && let Some(command) = self.files.command_to_forget_owner()?
        {
            let message = format!(
                "NATS has lost the server's log at {self}; {NOT_LOADED}, or give up that log's records with `{command}`"
            );
            // Look again, because another server may have started meanwhile.
            let found = self.find()?.map(Some);
            return found.ok_or_else(|| Error::new(ErrorKind::Corrupt, message));
        }
        let Some(config) = self.read(CONFIG_FILE)? else {
            return Ok(None);
        };
        // Look again, because the stream may have been created or deleted meanwhile.
        match self.find()? {
            None if self.read(CONFIG_FILE)? == Some(config) => {
                let message = format!(
                    "NATS has lost the records of {self}; {NOT_LOADED}, or delete the stream"
                );
                Err(Error::new(ErrorKind::Corrupt, message))
            }
            found => Ok(found),
        }
    }

    fn find_or_create(&self, mode: Mode, options: &Options) -> Result<JetStream> {
        match (self.find_expected()?, mode) {
            (Some(stream), _) => Ok(stream),
            (None, Mode::Read) => Err(self.missing()),
            (None, Mode::Write) => {
                if options.durability != Durability::Written {
                    self.check_syncs(self.files.cluster.options.in_memory, &[])?;
                }
                self.create(number_for(&self.files.cluster, &self.prefix()))
            }
        }
    }

    /// Opens the log stored in `stream`. The log holds `home` for its metadata, and so keeps the home's claim alive.
    fn open_stream(
        &self,
        stream: JetStream,
        home: Arc<dyn HomeBackend>,
        mode: Mode,
        options: Options,
        report: OutageReporter,
    ) -> Result<Box<dyn Engine>> {
        let timeout = match mode {
            Mode::Write => SILENT_WAIT,
            Mode::Read => Duration::ZERO,
        };
        let (status, syncs) = self.examine(&stream, timeout)?;
        if mode == Mode::Write && options.durability != Durability::Written {
            syncs.clone()?;
        }
        if mode == Mode::Write {
            let needed = [
                ("discard", json!("new")),
                ("max_msgs_per_subject", json!(-1)),
            ];
            self.check_settings(&stream, &status.config, None, &needed)?;
        }
        let reader = Reader::new(stream, home);
        let log = NatsLog::open(reader, mode, options, syncs, report)?;
        Ok(Box::new(log.ok_or_else(|| self.missing())?))
    }

    /// Fails if running joined servers own this stream. They claim only their log at `/`, so that claim is checked.
    fn check_not_shared(&self) -> Result<()> {
        for (at, _) in self.name.match_indices(&format!("/{STREAMS}/")) {
            let root = self.beside(self.name[..at].to_owned()).find()?;
            if root.is_some_and(|it| claim::Claim::is_shared(&it)) {
                let message = format!(
                    "{self} is in use by servers with --join; give the stream's URL, or stop them first"
                );
                return Err(Error::new(ErrorKind::Locked, message));
            }
        }
        Ok(())
    }

    /// Deletes the log and its files.
    fn erase(&self) -> Result<()> {
        if let Some(stream) = self.find()? {
            self.check_in_charge()?;
            stream.delete()?;
        }
        self.files.remove(&self.name)
    }

    fn beside(&self, name: String) -> Self {
        let files = Arc::clone(&self.files);
        Self { name, files }
    }

    /// Fails unless these nodes sync each message to stable storage before acknowledging it.
    fn check_syncs(&self, in_memory: bool, nodes: &[Node]) -> Result<()> {
        if in_memory {
            let message = format!(
                "{self} is stored in memory and cannot be synced; use --nats-storage file, or append with --durability written"
            );
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        let cluster = &self.files.cluster;
        cluster.monitors.check(&cluster.options, nodes)
    }

    /// Returns the status of the log's stream, and whether its nodes sync. Retries for up to `timeout` if a monitoring
    /// URL does not answer, because a node that has just died is indistinguishable from a wrong URL.
    fn examine(&self, stream: &JetStream, timeout: Duration) -> Result<(Status, Result<()>)> {
        let began = Instant::now();
        loop {
            let status = self.files.cluster.retry(|| stream.status())?;
            let syncs =
                self.check_syncs(status.config["storage"] != "file", &stream.nodes(&status));
            let is_silent = matches!(&syncs, Err(error) if error.kind() == ErrorKind::Unavailable);
            if !is_silent || began.elapsed() >= timeout {
                return Ok((status, syncs));
            }
            thread::sleep(SILENT_RETRY_AFTER);
        }
    }

    /// Checks a stream's settings. The stream must have at least `replicas` replicas and the settings in `needed`, and
    /// must never drop or delay acknowledged messages.
    fn check_settings(
        &self,
        stream: &JetStream,
        config: &Value,
        replicas: Option<u64>,
        needed: &[(&str, Value)],
    ) -> Result<()> {
        let replicas = replicas.max(self.files.cluster.options.replicas.map(u64::from));
        let replicas = replicas.filter(|&it| config["num_replicas"].as_u64() < Some(it));
        let of_all = [
            ("retention", json!("limits")),
            ("max_age", json!(0)),
            ("max_msg_size", json!(-1)),
            ("allow_atomic", json!(true)),
        ];
        let wrong = of_all
            .into_iter()
            .chain(needed.iter().cloned())
            .chain(replicas.map(|it| ("num_replicas", json!(it))))
            .chain((config["persist_mode"] == "async").then(|| ("persist_mode", json!("default"))))
            .find(|(setting, value)| config[setting] != *value);
        let Some((setting, value)) = wrong else {
            return Ok(());
        };
        let (name, found) = (&stream.name, &config[setting]);
        let message = format!(
            "a NATS stream used by {self} has an unsupported setting ({setting} {found}); set it to {value} with \
             `nats stream edit {name}`"
        );
        Err(Error::new(ErrorKind::Unsupported, message))
    }

    /// Fails unless the metadata files are replicated like the log. The server needs these files to find its streams.
    fn check_files(&self) -> Result<()> {
        let Some(files) = self.files.expected_stream()? else {
            return Ok(());
        };
        let config = |of: &JetStream| Ok(self.files.cluster.retry(|| of.status())?.config);
        let of_log: Result<Option<Value>> = self.find()?.as_ref().map(config).transpose();
        let replicas = of_log?.and_then(|config| config["num_replicas"].as_u64());
        let of_files = config(files)?;
        if of_files["storage"] != "file" && !self.files.cluster.options.in_memory {
            let message = format!(
                "{self} keeps its list of streams in memory, so a restart of NATS would lose even synced streams; \
                 mirror the logs to a new name"
            );
            (self.files.cluster.options.warn)(&message);
        }
        self.check_settings(files, &of_files, replicas, &[])
    }
}

impl HomeBackend for NatsHome {
    fn last_life(&self) -> Result<Life> {
        Ok(Life(self.files.last_life()?.0))
    }

    fn warn(&self, message: &str) {
        (self.files.cluster.options.warn)(message);
    }

    fn open(
        &self,
        mode: Mode,
        options: Options,
        report: OutageReporter,
    ) -> Result<Box<dyn Engine>> {
        options.validate()?;
        self.check_in_charge()?;
        if mode == Mode::Write && !self.files.is_taken_over() {
            self.check_not_shared()?;
        }
        let mut stream = self.find_or_create(mode, &options)?;
        stream.is_served = self.files.is_taken_over();
        self.open_stream(stream, Arc::new(self.clone()), mode, options, report)
    }

    fn take_over(&self) -> Result<()> {
        self.check_files()?;
        match self.files.take_over() {
            // Ignore `Full`: the server must still start, so that streams can be deleted.
            Err(error) if error.kind() == ErrorKind::Full => Ok(()),
            taken => taken,
        }
    }

    fn check_in_charge(&self) -> Result<()> {
        self.files.check_in_charge()
    }

    fn check_fit(&self, frames: &[Frame]) -> Result<()> {
        writer::check_sizes(&self.files.cluster, frames).map(drop)
    }

    fn read_start(&self, file: &str, bytes: usize) -> Result<Option<Vec<u8>>> {
        let content = self.files.read_start(&self.name, file, bytes)?;
        Ok(content.filter(|it| it != DISCARDED))
    }

    fn write(&self, file: &str, content: &[u8]) -> Result<()> {
        self.files.write(&self.name, file, content)
    }

    fn remove(&self, file: &str) -> Result<()> {
        self.write(file, DISCARDED)
    }

    fn stream(&self, name: &str) -> Arc<dyn HomeBackend> {
        Arc::new(self.beside(format!("{}/{STREAMS}/{name}", self.name)))
    }

    fn streams(&self) -> Result<Vec<Arc<dyn HomeBackend>>> {
        self.files.expected_stream()?;
        let names = self.files.logs_with(CONFIG_FILE)?.into_iter();
        Ok(names.map(|name| Arc::new(self.beside(name)) as _).collect())
    }

    fn has_server(&self) -> Result<bool> {
        Ok(self.files.read(OWNER.0, OWNER.1)?.is_some()
            || !self.files.logs_with(CONFIG_FILE)?.is_empty())
    }

    fn is_discarded(&self) -> Result<bool> {
        Ok(self.files.read(&self.name, CONFIG_FILE)?.as_deref() == Some(DISCARDED))
    }

    fn begin(&self, _: StreamId) -> Result<Arc<dyn HomeBackend>> {
        self.delete()?;
        if self.find()?.is_some() {
            return Err(self.taken());
        }
        self.write(CONFIG_FILE, DISCARDED)?;
        Ok(Arc::new(self.clone()))
    }

    fn discard(&self, _: StreamId) -> Result<Option<Arc<dyn HomeBackend>>> {
        match self.write(CONFIG_FILE, DISCARDED) {
            Err(error) if error.kind() == ErrorKind::Full => return self.erase().map(|()| None),
            written => written?,
        }
        Ok(self.delete().err().map(|_| Arc::new(self.clone()) as _))
    }

    fn delete(&self) -> Result<()> {
        // Check again before erasing, because a new stream may have taken the name.
        if !self.is_discarded()? {
            return Ok(());
        }
        self.erase()
    }

    fn watch(&self, with_streams: bool, wake: Wake) -> Option<Watching> {
        let notices = Notices::of(&self.files.cluster, &self.name);
        let cluster = self.files.cluster.to_string();
        let watch = notices.watch(with_streams, move |log, _, notice| {
            if let Notice::Published(_) | Notice::Metadata = notice {
                wake(&format!("{cluster}/{log}"), notice == Notice::Metadata);
            }
        });
        Some(Box::new(watch?))
    }

    fn to_joined(&self) -> Option<Arc<dyn HomeBackend>> {
        Some(Arc::new(Joined::server(self)))
    }
}

impl fmt::Display for NatsHome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.files.cluster, self.name)
    }
}
