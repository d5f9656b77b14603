//! Lets the command line remove records, or import the state of removed records, while servers are running. The command
//! acts as one more joined server, and takes the same steps as a request.

use std::sync::Arc;

use proglog::{Compacted, Compaction, Offset, Options};

use super::direct::{join_servers, plain};
use crate::{
    Copies, Engine, Error, ErrorKind, Home, Mode, Result, ServerError, Streams,
    home::until_won,
    served::{Change, Need, ServedLog},
    streams::{Config, CopiedState, Ownership, Stream, adopt_effects, joined::Joined},
};

/// A log shared by joined servers. Its methods work like those of [`Engine`], but also update the metadata and forks.
pub struct Remover {
    joined: Arc<Joined>,
    /// `None` for the log at `/`.
    stream: Option<Arc<Stream>>,
    log: Arc<ServedLog>,
}

#[expect(missing_docs, reason = "documented on proglog::Log")]
impl Remover {
    /// Opens the stream with the encoded name `stream`, or the log at `/` for `None`. May update the stream's metadata.
    pub fn open(server: &Home, stream: Option<&str>) -> Result<Self> {
        let joined = join_servers(server)?;
        let streams = Streams::new(Ownership::Joined(Arc::clone(&joined)));
        let server = streams.home();
        let find = |encoded| {
            let config = Config::read(&super::offline::stream_home(server, encoded))?;
            streams.get_confirmed(&config.ok_or(ServerError::NoSuchStream)?.name, Need::end())
        };
        let stream = plain(stream.map(find).transpose())?;
        let log = match &stream {
            Some(stream) => stream.log(),
            None => streams.serve_root(Arc::new(server.open(Mode::Write, Options::new())?)),
        };
        Ok(Self {
            joined,
            stream,
            log,
        })
    }

    pub fn truncate_before(&self, offset: Offset) -> Result<()> {
        self.mutate(Change::RemoveBefore(offset), |it| {
            it.truncate_before(offset)
        })
    }

    pub fn truncate_after(&self, offset: Offset) -> Result<()> {
        self.mutate(Change::CutAfter(offset), |it| it.truncate_after(offset))
    }

    pub fn redact(&self, offset: Offset) -> Result<Copies> {
        self.redact_with(offset, false)
    }

    /// With `keeps_state`, fails with [`ErrorKind::Conflict`] rather than withdraw a summary whose records are gone.
    pub fn redact_with(&self, offset: Offset, keeps_state: bool) -> Result<Copies> {
        match &self.stream {
            Some(stream) => plain(
                self.joined
                    .redact_alone(stream, offset, keeps_state, |_| true),
            )
            .map_err(|error| match error.kind() {
                ErrorKind::Refused if keeps_state => {
                    Error::new(ErrorKind::Conflict, error.to_string())
                }
                _ => error,
            }),
            None => self.mutate(Change::Redact(offset), |it| it.redact_and_list(offset)),
        }
    }

    pub fn compact(&self, compaction: &Compaction) -> Result<Compacted> {
        match &self.stream {
            Some(stream) => plain(stream.compact(compaction)).map(Option::unwrap_or_default),
            None => self.mutate(Change::Compact, |it| it.compact(compaction)),
        }
    }

    pub fn adopt_effects(&self, json: &str) -> Result<()> {
        let state = CopiedState::parse(json.as_bytes())?;
        plain(adopt_effects(&self.log, self.stream.as_deref(), &state))
    }

    fn mutate<T: Default>(
        &self,
        change: Change,
        apply: impl Fn(&dyn Engine) -> Result<T>,
    ) -> Result<T> {
        plain(until_won(|| self.log.mutate(change, &apply))).map(Option::unwrap_or_default)
    }
}
