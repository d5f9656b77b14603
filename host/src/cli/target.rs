//! What an argument names: a log, a stream or a server, either behind a server's URL or in its storage.
//!
//! A verb parses its argument once, with [`EngineArgs::target`], and then uses only the [`Target`] interface.

pub(crate) mod cluster;
pub(crate) mod directory;
mod engine;
mod guarded;
mod nats;
mod postgres;
pub(crate) mod remote;
mod storage;

use std::{
    ops::Range,
    path::{Path, PathBuf},
    process::ExitCode,
};

use proglog::{
    Offset, Options, ProducerLast,
    maintain::{Compacted, Compaction},
};
use proglog_engine::{
    Copies, Engine,
    remote::{Listing, StreamList, StreamPage, StreamSettings},
};
use proglog_follow::Destination;
use proglog_server::metadata::{DirectStreams, Truncation};
use serde_json::{Map, Value};

pub(crate) use self::engine::{EngineArgs, with_direct_help};
use self::{remote::Remote, storage::Storage};
use crate::cli::{
    failure::{Done, Failure},
    output::note,
    text::visible_line,
    url::url_in,
};

type Result<T> = std::result::Result<T, Failure>;

/// Returns a page of streams, given the names' prefix, the name after which it begins, and its maximum length.
pub(crate) type Pages = Box<dyn Fn(Listing, &str, &str, u64) -> proglog_engine::Result<StreamPage>>;

/// The operations of the verbs. The log or stream need not exist.
///
/// Some steps default to doing nothing, because a server takes them by itself, or because only a server needs them.
pub(crate) trait Target {
    /// Returns the log's directory, or else the argument.
    fn path(&self) -> &Path;
    fn engine_name(&self) -> &'static str;
    fn capabilities(&self) -> Capabilities;
    fn is_stream(&self) -> bool;
    /// Warns if the log is below a server's `streams/`, but is not served under that name.
    fn warn_if_stray(&self) {}
    /// If this is the log at `/` of a server that has streams, returns the path between the server and a stream's name.
    fn streams_path(&self) -> Option<&'static str>;

    /// Opens the log for reading, without waiting for a server's journal. Another process may be writing to it.
    fn open_without_waiting(&self) -> Result<Box<dyn Engine>>;
    /// Opens the log for reading, once it has all records that its server has acknowledged.
    fn open_to_read(&self) -> Result<Box<dyn Engine>> {
        self.open_without_waiting()
    }
    /// Like [`Target::open_to_read`], but the error for a missing log does not suggest creating one.
    fn require_log(&self) -> Result<Box<dyn Engine>> {
        self.open_to_read()
    }
    /// Waits for the server's journal, then runs `verb`. Returns a "removed or replaced" error instead of the verb's
    /// result if the log was replaced meanwhile, or if it was removed and the verb failed.
    fn while_in_place(&self, verb: &dyn Fn() -> Done) -> Done {
        verb()
    }

    /// Opens the log for appending, and creates it if it is missing. Also returns whether it takes only JSON.
    fn open_to_write(&self, options: Options) -> Result<(Destination, bool)>;
    /// Fails if the open log is a closed stream.
    fn refuse_closed(&self, _: &dyn Engine) -> Result<()> {
        Ok(())
    }
    /// Returns whether the command has to refuse values that are not JSON.
    fn must_check_json(&self) -> Result<bool> {
        Ok(false)
    }
    /// Returns a producer's last record if only the metadata may know it, because the record was removed.
    fn last_sent(&self, _: &dyn Engine, _id: &[u8]) -> Result<Option<ProducerLast>> {
        Ok(None)
    }
    /// Checks the permission to import, without creating the log.
    fn check_import(&self) -> Result<()> {
        Ok(())
    }
    /// Like [`Engine::effects_for`].
    fn export_effects(&self, log: &dyn Engine, copied: Range<Offset>) -> Result<Option<String>>;
    /// Like [`Engine::adopt_effects`]. Returns `false` if the log cannot keep them, because it belongs to no server.
    fn import_effects(&self, log: &dyn Engine, json: &str) -> Result<bool>;

    /// Returns how long a stream that compacts itself keeps tombstones.
    fn tombstone_seconds(&self) -> Result<Option<u64>>;
    /// Returns the offset at which a stream's summary ends. The summary is invalid if that is outside the log.
    fn summary_offset(&self) -> Result<Option<Offset>>;
    /// Call [`Target::require_log`] first. With `keeps_state`, a server refuses to delete the only copy of a state.
    fn truncate(&self, truncation: Truncation, keeps_state: bool) -> Result<()>;
    /// Call [`Target::require_log`] first.
    fn compact(&self, compaction: &Compaction) -> Result<Compacted>;
    /// Like [`DirectStreams::redact`].
    fn redact(&self, offset: Offset, keeps_state: bool) -> Result<Copies>;

    /// Returns the stream's unescaped name, without connecting. Fails unless [`Target::manage`] can reach the stream.
    fn stream_name(&self) -> Result<String>;
    fn manage(&self, request: Request<'_>, session: &mut Session) -> Result<Value>;
    fn pages(&self) -> Result<Pages>;
    fn change_feed(&self) -> Result<StreamList>;
}

/// The properties of a target that change how a verb works, or what it reports.
#[derive(Clone, Copy)]
pub(crate) struct Capabilities {
    /// Whether [`Target::path`] is a directory on this machine.
    pub(crate) has_files: bool,
    /// Whether a server validates appends, recognizes repeated ones, and reports truncations to subscribers.
    pub(crate) has_server: bool,
    /// Whether the log has a single segment, from which records are removed in blocks.
    pub(crate) has_blocks: bool,
}

/// An operation on a whole stream.
pub(crate) enum Request<'a> {
    /// Responds with whether the stream is new.
    Create(StreamSettings),
    /// Applies a JSON merge patch. Responds with the settings.
    Configure(&'a Map<String, Value>),
    Delete,
    /// Brings back the stream that was removed at this time, or last. Responds with its settings.
    Undelete(Option<u64>),
    EraseRemoved,
}

/// The state that the requests of one command share. They must all be of one kind.
#[derive(Default)]
pub(crate) struct Session {
    /// The server that was last accessed in its storage.
    open: Option<(PathBuf, DirectStreams)>,
    /// The removed directories that the user has been warned of.
    nameless: Vec<String>,
}

impl Session {
    /// Runs `work` with a new session, and then completes its changes.
    pub(crate) fn run<T>(work: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let mut session = Self::default();
        let (done, closed) = (work(&mut session), session.close());
        done.and_then(|done| closed.map(|()| done))
    }

    fn close(&mut self) -> Result<()> {
        Ok(self.open.take().map_or(Ok(()), |it| it.1.close())?)
    }

    /// Warns once of each removed stream that cannot be erased by name. Ignores a failure to list them.
    fn note_nameless(&mut self, directories: proglog_engine::Result<Vec<String>>) {
        for directory in directories.unwrap_or_default() {
            if !self.nameless.contains(&directory) {
                note(&format!(
                    "streams/{directory} was not erased, because its stream's name is unknown; the server erases it after \
                     --keep-removed, or you can remove that directory"
                ));
                self.nameless.push(directory);
            }
        }
    }
}

impl EngineArgs {
    /// Parses the argument of a verb that works on a log. Connects to nothing yet.
    pub(crate) fn target(&self, argument: impl AsRef<Path>) -> Result<Box<dyn Target>> {
        self.parse_target(argument.as_ref(), true)
    }

    /// Parses the argument of a verb that needs only a stream's server and name.
    pub(crate) fn stream(&self, argument: &str) -> Result<Box<dyn Target>> {
        self.parse_target(Path::new(argument), false)
    }

    fn parse_target(&self, argument: &Path, needs_log: bool) -> Result<Box<dyn Target>> {
        Ok(match url_in(argument) {
            Some(url) => Box::new(Remote(url.to_owned())),
            None => Box::new(Storage::parse(self, argument, needs_log)?),
        })
    }

    /// Like [`EngineArgs::target`], for a verb that accesses the log's files directly.
    pub(crate) fn files(&self, argument: &Path) -> Result<Box<dyn Target>> {
        let target = self.target(argument)?;
        let advice = match target.capabilities() {
            it if it.has_files => return Ok(target),
            it if it.has_server => "give its directory, on the server's machine",
            _ => "`proglog mirror DIR --from URL` copies a log from NATS or PostgreSQL",
        };
        let message = format!("this command works on the files of a log; {advice}");
        Err(Failure::usage(message))
    }

    /// Returns the log at exactly this path, such as one that the command has found or created.
    pub(crate) fn directory(&self, path: &Path) -> Box<dyn Target> {
        Box::new(Storage::at(self, path))
    }

    /// Sends a request to each stream, and passes its name and the response to `print`. Stops at the first failure, and
    /// sends nothing if any argument is invalid.
    pub(crate) fn for_each_stream<'a>(
        &self,
        arguments: &[String],
        action: &str,
        request: impl Fn() -> Request<'a>,
        print: impl Fn(&str, Value) -> Result<()>,
    ) -> Done {
        let mut streams = Vec::new();
        for argument in arguments {
            let target = self.stream(argument)?;
            streams.push((target.stream_name()?, target));
        }
        Session::run(|session| {
            for (name, target) in streams {
                let response = target.manage(request(), session);
                let done = response.and_then(|it| print(&name, it));
                done.map_err(|it| it.while_trying(&format!("{action} {}", visible_line(&name))))?;
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

impl dyn Target + '_ {
    /// Tells the user of a verb for one log if that leaves out a server's streams.
    pub(crate) fn note_streams(&self) {
        if let Some(path) = self.streams_path() {
            let log = self.path().to_string_lossy();
            let server = log.split('?').next().unwrap_or_default();
            note(&format!(
                "this covers only the log at /; for a stream, give {}/{path}/NAME; `proglog list` names the streams, \
                 and `proglog snapshot` copies them all",
                server.trim_end_matches('/')
            ));
        }
    }
}
