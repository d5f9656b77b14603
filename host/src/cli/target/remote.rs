//! A target behind a server's URL.

use std::{env, ops::Range, path::Path};

use proglog::{
    Durability, Offset, Options, Retention,
    maintain::{Compacted, Compaction},
};
use proglog_engine::{
    Copies, Engine, Mode, RemoteAccess, RemoteLog,
    remote::{RemoteStream, StreamList, check_import},
};
use proglog_follow::Destination;
use proglog_server::metadata::Truncation;
use serde_json::Value;

use super::{Capabilities, Pages, Request, Result, Session, Target};
use crate::cli::failure::Failure;

pub(super) struct Remote(pub(super) String);

impl Remote {
    fn open(&self, mode: Mode, options: Options) -> Result<RemoteLog> {
        RemoteLog::open(&self.0, mode, options, &remote_access()?).map_err(Failure::of_options)
    }

    /// Opens the log without creating it. A remote log takes changes in either mode.
    fn log(&self) -> Result<RemoteLog> {
        self.open(Mode::Read, Options::new())
    }

    fn stream(&self) -> Result<RemoteStream> {
        RemoteStream::at(&self.0, &remote_access()?).map_err(Failure::of_options)
    }
}

impl Target for Remote {
    fn path(&self) -> &Path {
        Path::new(&self.0)
    }

    fn engine_name(&self) -> &'static str {
        "chosen by the server"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            has_files: false,
            has_server: true,
            has_blocks: false,
        }
    }

    fn is_stream(&self) -> bool {
        self.0.contains("/v1/stream/")
    }

    fn streams_path(&self) -> Option<&'static str> {
        let page = self.change_feed().ok()?.page("", "", 1).ok()?;
        (!page.streams.is_empty()).then_some("v1/stream")
    }

    fn open_without_waiting(&self) -> Result<Box<dyn Engine>> {
        Ok(Box::new(self.log()?))
    }

    fn open_to_write(&self, mut options: Options) -> Result<(Destination, bool)> {
        // A server that is killed between two requests loses its buffer, and other writers can hide that loss. One
        // write costs little compared with the request.
        if options.durability == Durability::Buffered {
            options.durability = Durability::Written;
        }
        let log = Box::new(self.open(Mode::Write, options)?);
        let is_json = log.is_json();
        Ok((Destination { log, home: None }, is_json))
    }

    fn check_import(&self) -> Result<()> {
        Ok(check_import(&self.0, &remote_access()?)?)
    }

    fn export_effects(&self, log: &dyn Engine, copied: Range<Offset>) -> Result<Option<String>> {
        Ok(log.effects_for(copied)?)
    }

    fn import_effects(&self, log: &dyn Engine, json: &str) -> Result<bool> {
        Ok(log.adopt_effects(json).map(|()| true)?)
    }

    fn tombstone_seconds(&self) -> Result<Option<u64>> {
        Ok(self
            .stream()
            .map_or(Ok(None), |it| it.tombstone_seconds())?)
    }

    fn summary_offset(&self) -> Result<Option<Offset>> {
        Ok(self.stream().map_or(Ok(None), |it| it.summary_offset())?)
    }

    fn truncate(&self, truncation: Truncation, keeps_state: bool) -> Result<()> {
        let log = self.log()?;
        Ok(match truncation {
            Truncation::Expired { age_max, .. } => {
                log.enforce_retention_with(&Retention::new().age_max(age_max), None)
            }
            Truncation::After(last) if !keeps_state && let Ok(stream) = self.stream() => {
                stream.truncate_losing_state(last)
            }
            _ => truncation.apply(&log),
        }?)
    }

    fn compact(&self, compaction: &Compaction) -> Result<Compacted> {
        Ok(self.log()?.compact(compaction)?)
    }

    fn redact(&self, offset: Offset, keeps_state: bool) -> Result<Copies> {
        // Do not open a stream's log: that fails for a removed stream, which its server may still keep.
        Ok(match self.stream() {
            Ok(stream) => stream.redact(offset, keeps_state),
            Err(_) => self.log()?.redact_and_list(offset),
        }?)
    }

    fn stream_name(&self) -> Result<String> {
        Ok(self.stream()?.name().into_owned())
    }

    fn manage(&self, request: Request<'_>, session: &mut Session) -> Result<Value> {
        let stream = self.stream()?;
        Ok(match request {
            Request::Create(it) => stream.create(&it).map_err(Failure::of_options)?.into(),
            Request::Configure(patch) => stream.configure(patch)?,
            Request::Delete => stream.delete().map(Value::from)?,
            Request::Undelete(removed_ms) => stream.undelete(removed_ms)?,
            Request::EraseRemoved => {
                let erased = stream.erase_removed();
                session.note_nameless(stream.nameless_removals());
                erased.map(Value::from)?
            }
        })
    }

    fn pages(&self) -> Result<Pages> {
        let list = self.change_feed()?;
        Ok(Box::new(move |listing, prefix, after, limit| {
            list.page_of(listing, prefix, after, limit)
        }))
    }

    fn change_feed(&self) -> Result<StreamList> {
        StreamList::at(&self.0, &remote_access()?).map_err(Failure::of_options)
    }
}

/// Reads the credentials for a server from environment variables.
pub(crate) fn remote_access() -> Result<RemoteAccess> {
    let file = proglog_engine::secret::of_variable;
    if file("PROGLOG_CERT").is_some() != file("PROGLOG_KEY").is_some() {
        return Err(Failure::usage(
            "PROGLOG_CERT and PROGLOG_KEY belong together; set both or neither",
        ));
    }
    Ok(RemoteAccess {
        token: env::var("PROGLOG_TOKEN").ok(),
        authorities: file("PROGLOG_CA"),
        certificate: file("PROGLOG_CERT").zip(file("PROGLOG_KEY")),
    })
}
