//! A target in its storage: a directory, PostgreSQL or NATS.
//!
//! Records are read, appended and removed with the log's own engine, which touches no other stream. The command takes the
//! place of a server, through [`DirectStreams`], to manage streams, to redact forks, and to remove records in PostgreSQL.

use std::{
    io::{self, IsTerminal},
    ops::Range,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use proglog::{
    Durability, GapCause, Offset, Options, ProducerLast,
    maintain::{Compacted, Compaction},
};
use proglog_engine::{
    Copies, Engine, ErrorKind, Mode,
    home::{CONFIG_FILE, STREAMS},
    native::files_to_read,
    remote::StreamList,
};
use proglog_follow::Destination;
use proglog_server::{
    EngineKind, Home,
    journal::wait_for_stream,
    metadata::{self, DirectStreams, Removal, StreamPath, Truncation},
    remove_unpacked,
};
use serde_json::Value;

use super::{
    Capabilities, EngineArgs, Pages, Request, Result, Session, Target,
    cluster::exists,
    directory::{indexes_without_store, missing_log, note_recovery, removed, require_directory},
    guarded::GuardedStream,
    postgres::{split_parameters, split_stream},
};
use crate::cli::{
    cluster::Cluster,
    failure::{Done, Failure},
    output::note,
    url::{scheme_advice, url_in},
};

pub(super) struct Storage {
    engine: EngineArgs,
    path: PathBuf,
    /// `None` for a directory.
    cluster: Option<Cluster>,
    /// Set for a directory below a server's `streams/`.
    stream: Option<StreamPath>,
}

impl Storage {
    pub(super) fn at(engine: &EngineArgs, path: &Path) -> Self {
        Self {
            engine: engine.clone(),
            path: path.to_owned(),
            cluster: engine.cluster(path),
            stream: None,
        }
    }

    /// `needs_log` says whether the verb needs a stream's directory, or only its name.
    pub(super) fn parse(engine: &EngineArgs, path: &Path, needs_log: bool) -> Result<Self> {
        let mut this = Self::at(engine, path);
        if this.cluster.is_none()
            && let Some(mut stream) = StreamPath::parse(path).map_err(Failure::of_options)?
            && !(needs_log && stream.is_below_plain_log())
        {
            if needs_log {
                stream.find_renamed();
            }
            (this.path, this.stream) = (stream.directory.clone(), Some(stream));
        }
        Ok(this)
    }

    fn directory(&self) -> Option<&Path> {
        self.cluster.is_none().then_some(&self.path)
    }

    fn text(&self) -> Result<&str> {
        let invalid = || Failure::usage("the log's name is not UTF-8; give another");
        self.path.to_str().ok_or_else(invalid)
    }

    fn home(&self) -> Result<Home> {
        self.find_home(self.engine.kind(), false)
    }

    /// On NATS, a stream's metadata is stored with its server's metadata.
    fn metadata_home(&self) -> Result<Home> {
        self.find_home(self.engine.kind(), true)
    }

    fn find_home(&self, kind: EngineKind, for_metadata: bool) -> Result<Home> {
        let clusters = &self.engine.clusters;
        match (self.cluster, scheme_advice(&self.path)) {
            (Some(cluster), _) => clusters.finished_home(cluster, self.text()?, for_metadata),
            (_, Some(advice)) => Err(Failure::usage(format!("a URL needs its scheme; {advice}"))),
            _ => Ok(Home::directory(kind, &self.path)),
        }
    }

    /// Opens the log for writing. Warns of file system limitations, removed torn tails and damage.
    fn open_writer(
        &self,
        home: &Home,
        options: Options,
        tell: fn(&str),
    ) -> Result<Box<dyn Engine>> {
        let existing = self.directory().filter(|it| it.exists());
        existing.map(require_directory).transpose()?;
        (existing.map(metadata::check_writable).transpose()).map_err(Failure::of_options)?;
        let without_store = existing.map(indexes_without_store).unwrap_or_default();
        let log = home.open_telling(Mode::Write, options, tell);
        let log = log.map_err(Failure::of_options)?;
        self.directory().inspect(|it| metadata::mark_changed(it));
        // A redaction would not reach that copy.
        if let Some(Err(error)) = self.directory().map(remove_unpacked) {
            note(&error.to_string());
        }
        for base in without_store {
            note(&format!(
                "removed {base}.index, because there is no {base}.store; if the store was lost, its records are missing"
            ));
        }
        for limitation in log.limitations() {
            note(&limitation.to_string());
        }
        note_recovery(&self.path, &log.recovery_report()?);
        Ok(log)
    }

    /// Joins the log's servers if it is in PostgreSQL, where they may write concurrently. Also returns a stream's name.
    fn join(&self) -> Result<Option<(DirectStreams, Option<String>)>> {
        let Some(cluster @ Cluster::Postgres) = self.cluster else {
            return Ok(None);
        };
        let (name, server) = match self.engine.clusters.server_of(cluster, self.text()?)? {
            Some((server, stream)) => (Some(metadata::stream_name(&server, stream)?), server),
            None => (None, self.home()?),
        };
        Ok(Some((DirectStreams::open(server, Mode::Write)?, name)))
    }

    /// Removes records `as_server` in PostgreSQL, and otherwise from the log `alone`.
    fn remove<T>(
        &self,
        kind: EngineKind,
        as_server: impl FnOnce(&DirectStreams, Option<&str>) -> proglog_engine::Result<T>,
        alone: impl FnOnce(&dyn Engine) -> Result<T>,
    ) -> Result<T> {
        if let Some((streams, name)) = self.join()? {
            return Ok(streams.close_after(|it| as_server(it, name.as_deref()))?);
        }
        self.warn_if_stray();
        // A removal must also work on a NATS cluster that does not sync writes.
        let durability = self
            .cluster
            .map_or(Durability::Synced, |_| Durability::Written);
        let options = Options::new().durability(durability);
        let log = self.open_writer(&self.find_home(kind, false)?, options, |_| ())?;
        let (done, closed) = (alone(&*log), log.close());
        done.and_then(|done| Ok(closed.map(|()| done)?))
    }

    /// Fails for a missing stream of a server on NATS. A writer would create a log that is never served, and blocks the name.
    fn refuse_missing_stream(&self, home: &Home) -> Result<()> {
        if let Some(cluster @ Cluster::Nats) = self.cluster
            && let Some((server, _)) = self.engine.clusters.server_of(cluster, self.text()?)?
            && !exists(home)?
            && server.has_server()?
        {
            let message = format!("there is no stream at {home}; create it through its server");
            return Err(Failure::new("not_found", message));
        }
        Ok(())
    }

    /// Fails rather than create a log in a server's `streams/` itself, as after an empty variable in a script.
    fn refuse_empty_name(&self) -> Result<()> {
        let is_of_server = |it: StreamPath| it.name == "name" && !it.is_below_plain_log();
        let lacks_name = match self.cluster {
            Some(cluster) => {
                let log = self.text()?;
                cluster.refuse_password(log)?;
                let (path, parameters) = log.split_at(log.find('?').unwrap_or(log.len()));
                let named = format!("{path}name{parameters}");
                path.ends_with("/streams/")
                    && match self.engine.clusters.server_of(cluster, &named)? {
                        Some((server, _)) => server.has_server()?,
                        None => false,
                    }
            }
            None => StreamPath::parse(&self.path.join("name"))
                .is_ok_and(|it| it.is_some_and(is_of_server)),
        };
        if !lacks_name {
            return Ok(());
        } else if self
            .open_without_waiting()
            .is_err_and(|it| it.is_not_found())
        {
            return Err(Failure::usage(
                "the argument names no stream; add a name after streams/",
            ));
        }
        note("the server does not serve this log; for a stream, add a name after streams/");
        Ok(())
    }

    /// In a directory, leaves the stream's forks as they are.
    fn redact_log(&self, offset: Offset, keeps_state: bool) -> Result<Copies> {
        self.require_log()?.close()?;
        self.remove(
            self.engine.kind(),
            |streams, name| streams.redact(name, offset, keeps_state),
            |log| self.redact_alone(log, offset, keeps_state),
        )
    }

    fn redact_alone(&self, log: &dyn Engine, offset: Offset, keeps_state: bool) -> Result<Copies> {
        let mut copies = metadata::redact_record(&self.path, log, offset, keeps_state)?;
        if self.is_stream()
            && self
                .stream
                .as_ref()
                .is_some_and(StreamPath::may_have_relatives)
        {
            note("if this stream has forks or a source, they keep the record; redact it in each");
            copies.are_left = true;
        }
        // Only the holder of the server's lock may remove that copy.
        let unpacked = self
            .stream
            .as_ref()
            .map(|it| it.server.join("streams.restoring"));
        if let Some(unpacked) = unpacked.filter(|it| it.exists()) {
            let path = unpacked.display();
            note(&format!(
                "an interrupted restore may have left the record in {path}; delete it"
            ));
            copies.are_left = true;
        }
        Ok(copies)
    }

    /// Returns the argument for the stream's server, and the stream's name.
    fn server_and_name(&self) -> Result<(PathBuf, String)> {
        if let Some(stream) = &self.stream {
            return Ok((stream.server.clone(), stream.name.clone()));
        } else if self.cluster == Some(Cluster::Postgres)
            && let Some((server, name)) = split_stream(self.text()?)
        {
            return Ok((server.into(), name));
        } else if let Some((server, _)) = self.text()?.rsplit_once("/streams/")
            && self.cluster.is_none()
            && Path::new(server).is_dir()
        {
            Self::at(&self.engine, Path::new(server)).require_log()?;
        }
        Err(Failure::usage(
            "the argument names no stream; give http://HOST:PORT/v1/stream/NAME, DIR/streams/NAME or \
             postgres://HOST/DATABASE/SERVER/streams/NAME",
        ))
    }

    /// Returns the name of a fork's source, which may be given like any stream of `server`.
    fn source_name(&self, server: &Path, source: String) -> Result<String> {
        let parsed = Self::parse(&self.engine, Path::new(&source), false);
        let real = |it: &Path| it.canonicalize().unwrap_or_else(|_| it.to_owned());
        match parsed.and_then(|it| it.server_and_name()) {
            Ok((its, name)) if source.contains(STREAMS) && real(&its) == real(server) => Ok(name),
            _ if source.contains("://") => Err(Failure::usage(
                "a fork must be on the server of its source; give the source's name",
            )),
            _ => Ok(source),
        }
    }

    /// Opens the streams of the server that this is. Fails without a log at `/`, to catch a mistyped argument.
    fn open_streams(&self, mode: Mode) -> Result<DirectStreams> {
        self.require_log()?.close()?;
        Ok(DirectStreams::open(self.home()?, mode)?)
    }
}

impl Target for Storage {
    fn path(&self) -> &Path {
        &self.path
    }

    fn engine_name(&self) -> &'static str {
        match (self.cluster, self.engine.kind()) {
            (Some(cluster), _) => cluster.name(),
            (_, EngineKind::Wasm) => "wasm",
            _ => "native",
        }
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            has_files: self.cluster.is_none(),
            has_server: false,
            has_blocks: self.cluster.is_some(),
        }
    }

    fn is_stream(&self) -> bool {
        match self.cluster {
            Some(_) => self.path.iter().any(|it| it == STREAMS),
            None => metadata::has_file(&self.path, CONFIG_FILE),
        }
    }

    fn warn_if_stray(&self) {
        if let Some(stream) = self.stream.as_ref().filter(|it| it.is_stray_or_copy()) {
            let server = stream.server.display();
            note(&match self.is_stream() {
                true => format!(
                    "this directory was copied or moved, and the server does not serve it under this name; see \
                     `proglog list {server}`"
                ),
                false => {
                    format!("the server does not serve this log; see `proglog verify {server}`")
                }
            });
        }
    }

    fn streams_path(&self) -> Option<&'static str> {
        // A cluster needs another connection, and lists all its streams. Spare scripts that.
        let is_wanted = self.cluster.is_none() || io::stderr().is_terminal();
        (is_wanted && metadata::has_streams(&self.home().ok()?)).then_some(STREAMS)
    }

    fn open_without_waiting(&self) -> Result<Box<dyn Engine>> {
        self.directory().map(require_directory).transpose()?;
        let opened = self.home()?.open(Mode::Read, Options::new().as_stored());
        opened.map_err(|error| match error.kind() {
            // The options are valid, so this error means that the directory has no log.
            ErrorKind::InvalidArgument => missing_log(&self.path),
            _ => error.into(),
        })
    }

    fn open_to_read(&self) -> Result<Box<dyn Engine>> {
        self.directory().map(wait_for_stream).transpose()?;
        self.open_without_waiting()
    }

    fn require_log(&self) -> Result<Box<dyn Engine>> {
        match self.open_to_read() {
            Err(failure) if self.cluster.is_none() => Err(failure.needing_log(&self.path)),
            opened => opened,
        }
    }

    fn while_in_place(&self, verb: &dyn Fn() -> Done) -> Done {
        self.directory().map(wait_for_stream).transpose()?;
        // Keep the directory open, so that a replacement cannot reuse its inode.
        let held = self.directory().and_then(|it| files_to_read(it).ok());
        let done = verb();
        let has_succeeded = done.as_ref().is_ok_and(|it| *it == ExitCode::SUCCESS);
        let is_gone = held.is_some_and(|it| matches!(it.is_in_place(), Ok(false)));
        match is_gone && (!has_succeeded || self.path.exists()) {
            true => Err(removed(&self.path)),
            false => done,
        }
    }

    fn open_to_write(&self, options: Options) -> Result<(Destination, bool)> {
        let (first, mut is_new) = (options.initial_offset, false);
        if let Some(stream) = &self.stream {
            let valid = options.validate().map_err(Into::into);
            is_new = valid
                .and_then(|()| stream.prepare_append(note))
                .map_err(Failure::of_options)?;
            self.warn_if_stray();
        } else {
            self.refuse_empty_name()?;
        }
        let home = self.home()?;
        self.refuse_missing_stream(&home)?;
        let mut log = self.open_writer(&home, options, |_| ())?;
        if is_new && first > Offset(0) {
            log.skip_to_because(first, GapCause::Skipped)?;
        } else if self.is_stream()
            && let Some((streams, name)) = self.join()?
        {
            streams.load(name.as_deref())?;
            log = Box::new(GuardedStream::new(log, home.clone()));
        }
        let home = Some(home);
        Ok((Destination { log, home }, self.must_check_json()?))
    }

    fn refuse_closed(&self, log: &dyn Engine) -> Result<()> {
        if self.is_stream() {
            metadata::check_not_closed(&self.metadata_home()?, log)?;
        }
        Ok(())
    }

    fn must_check_json(&self) -> Result<bool> {
        if !self.is_stream() {
            return Ok(false);
        }
        match metadata::takes_only_json(&self.metadata_home()?) {
            // A directory takes appends even if its settings are unreadable.
            Err(_) if self.cluster.is_none() => Ok(false),
            is_json => Ok(is_json?),
        }
    }

    fn last_sent(&self, log: &dyn Engine, id: &[u8]) -> Result<Option<ProducerLast>> {
        Ok(metadata::last_sent(&self.metadata_home()?, log, id)?)
    }

    fn export_effects(&self, log: &dyn Engine, copied: Range<Offset>) -> Result<Option<String>> {
        let warn = |error: &_| note(&format!("the export lacks the summary: {error}"));
        match metadata::export_effects(&self.metadata_home()?, log, copied, warn) {
            // Only warn about unreadable metadata, so that the records can still be exported.
            Err(error) if error.kind() != ErrorKind::Unavailable => {
                note(&format!("the export has only the records: {error}"));
                Ok(None)
            }
            found => Ok(found?),
        }
    }

    fn import_effects(&self, log: &dyn Engine, json: &str) -> Result<bool> {
        Ok(match self.join()? {
            Some((streams, name)) => streams.adopt_effects(name.as_deref(), json).map(|()| true),
            None => metadata::import_effects(&self.metadata_home()?, log, json),
        }?)
    }

    fn tombstone_seconds(&self) -> Result<Option<u64>> {
        match self.is_stream() {
            true => Ok(metadata::tombstone_seconds(&self.metadata_home()?)?),
            false => Ok(None),
        }
    }

    fn summary_offset(&self) -> Result<Option<Offset>> {
        match self.is_stream() {
            true => Ok(metadata::summary_offset(&self.metadata_home()?)?),
            false => Ok(None),
        }
    }

    fn truncate(&self, truncation: Truncation, _: bool) -> Result<()> {
        self.remove(
            self.engine.kind(),
            |streams, name| streams.truncate(name, truncation),
            |log| Ok(truncation.apply_in(&self.metadata_home()?, log)?),
        )
    }

    fn compact(&self, compaction: &Compaction) -> Result<Compacted> {
        let alone = |log: &dyn Engine| {
            let (path, mut compaction) = (&self.path, compaction.clone());
            // Keep all tombstones if the stream has a summary: its readers need them to delete keys that it contains.
            if metadata::has_summary(path) {
                compaction.tombstones_kept = Duration::MAX;
            }
            let compact = || log.compact(&compaction);
            metadata::remove_records(path, log, Removal::Outdated, compact).map_err(Failure::from)
        };
        self.remove(
            EngineKind::Native,
            |streams, name| streams.compact(name, compaction),
            alone,
        )
    }

    fn redact(&self, offset: Offset, keeps_state: bool) -> Result<Copies> {
        // A removed stream has no directory here, but its server may still keep it.
        if let Some(stream) = &self.stream
            && let Some(streams) = stream.open_to_redact(self.engine.kind())?
        {
            let name = Some(stream.name.as_str());
            let redacted = streams.close_after(|it| it.redact(name, offset, keeps_state));
            return redacted.or_else(|error| match error.kind() {
                // The cause may be in another stream, so redact at least this one.
                ErrorKind::Io | ErrorKind::Full | ErrorKind::Corrupt => self
                    .redact_log(offset, keeps_state)
                    .map_err(|_| Failure::from(error)),
                _ => Err(Failure::from(error)),
            });
        }
        self.redact_log(offset, keeps_state)
    }

    fn stream_name(&self) -> Result<String> {
        Ok(self.server_and_name()?.1)
    }

    fn manage(&self, mut request: Request<'_>, session: &mut Session) -> Result<Value> {
        let ((server, name), mut mode) = (self.server_and_name()?, Mode::Write);
        if self.stream.as_ref().is_some_and(StreamPath::is_elsewhere) && !self.is_stream() {
            note(&format!(
                "this command means the stream {name:?}, and not the stray log at that path"
            ));
        }
        match &mut request {
            Request::Create(settings) if let Some(source) = settings.forked_from.clone() => {
                settings.forked_from = Some(self.source_name(&server, source)?);
            }
            Request::Configure(patch) if patch.is_empty() || patch.contains_key("dry_run") => {
                mode = Mode::Read;
            }
            _ => {}
        }
        let streams = match session.open.take_if(|it| it.0 == server) {
            Some((_, streams)) => streams,
            None => session
                .close()
                .and_then(|()| Self::at(&self.engine, &server).open_streams(mode))?,
        };
        let (streams, name) = (&session.open.insert((server, streams)).1, &name);
        Ok(match request {
            Request::Create(it) => streams
                .create(name, it)
                .map_err(Failure::of_options)?
                .into(),
            Request::Configure(patch) => streams.configure(name, patch)?,
            Request::Delete => streams.delete(name).map(Value::from)?,
            Request::Undelete(removed_ms) => streams.undelete(name, removed_ms)?,
            Request::EraseRemoved => {
                let (erased, nameless) = (streams.erase_removed(name), streams.nameless_removals());
                session.note_nameless(nameless);
                erased.map(Value::from)?
            }
        })
    }

    fn pages(&self) -> Result<Pages> {
        let is_server = match self.cluster {
            Some(cluster) => cluster == Cluster::Postgres && split_stream(self.text()?).is_none(),
            None => self.path.is_dir() && !self.is_stream(),
        };
        if !is_server {
            return Err(Failure::usage(
                "the argument names no server; give http://HOST:PORT, a stopped server's directory or \
                 postgres://HOST/DATABASE/SERVER, and the start of the names as --prefix",
            ));
        }
        let (streams, server) = (self.open_streams(Mode::Read)?, self.text()?.to_owned());
        Ok(Box::new(move |listing, prefix, after, limit| {
            let (path, parameters) = split_parameters(&server);
            let url_of = |name: &str| format!("{path}/streams/{name}{parameters}");
            streams.page(listing, prefix, after, limit, url_of)
        }))
    }

    fn change_feed(&self) -> Result<StreamList> {
        Err(Failure::usage(
            "--follow needs a running server; give its URL, such as http://localhost:8080",
        ))
    }
}

impl EngineArgs {
    /// Opens the log at `/` for a server. The engine prints a note when appends start to fail and when they work again.
    pub(crate) fn open_to_serve(
        &self,
        path: &Path,
        options: Options,
        joins: bool,
    ) -> Result<(Box<dyn Engine>, Home)> {
        if url_in(path).is_some() {
            return Err(Failure::usage(
                "--dir cannot be a server's URL; give a directory",
            ));
        }
        let storage = Storage::at(self, path);
        (storage
            .directory()
            .map(metadata::check_servable)
            .transpose())
        .map_err(Failure::of_options)?;
        let home = storage.home()?;
        if joins || storage.cluster == Some(Cluster::Postgres) {
            let home = home.to_joined().map_err(Failure::of_options)?;
            let log = home.open_telling(Mode::Write, options, note);
            return Ok((log.map_err(Failure::of_options)?, home));
        }
        let log = match storage.open_writer(&home, options, note) {
            Err(failure) if storage.cluster.is_none() => Err(failure.with_owner_advice(path)),
            opened => opened,
        }?;
        Ok((log, home))
    }
}
