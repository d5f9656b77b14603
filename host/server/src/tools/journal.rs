//! Lets programs outside a server read all records of its streams, although the newest may be only in the server's
//! journal.
//!
//! A running server writes those records to the streams' directories at its next checkpoint, which readers wait for.
//! The journal of a stopped server is emptied by [`checkpoint`]. Snapshots,
//! [`Mirror`](crate::Mirror) and [`metadata`](crate::metadata) wait by themselves. Before you open a stream's directory
//! in another way, call [`wait_for_stream`].

use std::path::Path;

use proglog::{Options, storage::DirectoryLock};
use proglog_engine::home::STREAMS;
use serde::Serialize;

pub use crate::tools::backlog::ask_for_checkpoint;
pub use crate::tools::backlog::{WAIT_MAX, check_server, report_waits_to, wait_for_stream};
use crate::{
    EngineKind, Error, ErrorKind, Home, Result,
    log::{Observer, Unreadable},
    metrics::METRICS,
    streams::Standalone,
    tools::backlog::{Backlog, has_index},
};

/// The result of [`checkpoint`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Checkpointed {
    /// Whether there was a journal.
    pub had_journal: bool,
    /// Whether a running server made the checkpoint. If so, `streams` and `damage_found` are 0.
    pub by_server: bool,
    /// The number of streams that had entries in the journal.
    pub streams: u64,
    /// How often records were found to be damaged or lost, or were set aside. Each case is logged with `tracing`.
    pub damage_found: u64,
}

/// Writes the records in a stopped server's journal durably to their streams, and removes the journal. Does not apply
/// expiry or retention. If the server is running, waits for its next checkpoint instead.
///
/// `options` should have the server's segment sizes. With other sizes, only the segments' boundaries differ.
///
/// # Errors
///
/// [`ErrorKind::Locked`] if another writer has the directory open. [`ErrorKind::Io`] if a stream cannot be written: its
/// records stay in the journal. Also `Io` if the journal is missing or unreadable: use
/// [`metadata::repair`](crate::metadata::repair) to discard the unreadable appends. [`ErrorKind::InvalidArgument`] for
/// invalid options, or a directory that is not a server's.
pub fn checkpoint(server: &Path, kind: EngineKind, options: Options) -> Result<Checkpointed> {
    options.validate()?;
    if server.is_dir() {
        Home::directory(kind, server).check_finished()?;
    }
    if !has_index(server) && !server.join(STREAMS).is_dir() {
        let message = format!(
            "{} is not a server's directory; give the --dir of `proglog serve`",
            server.display()
        );
        return Err(Error::new(ErrorKind::InvalidArgument, message));
    }
    Observer::check_present(server)?;
    let Some(backlog) = Backlog::of_server(server)? else {
        return Backlog::of_stream(server)?.map_or(Ok(Checkpointed::default()), |it| {
            let (stream, server) = (server.display(), it.server.display());
            let message = format!("{stream} is a stream; give its server's directory, {server}");
            Err(Error::new(ErrorKind::InvalidArgument, message))
        });
    };
    let mut done = Checkpointed {
        had_journal: true,
        ..Checkpointed::default()
    };
    match DirectoryLock::acquire(server) {
        Ok(_lock) => {
            let found = METRICS.damage.get();
            done.streams = Standalone::empty_journal(
                Home::directory(kind, server),
                options,
                Unreadable::Refuse,
            )?;
            done.damage_found = METRICS.damage.get() - found;
        }
        Err(locked @ proglog::Error::Locked { .. }) => {
            match backlog.wait() {
                Err(error) if error.kind() == ErrorKind::Locked => Err(locked.into()),
                waited => waited,
            }?;
            done.by_server = true;
        }
        Err(error) => return Err(error.into()),
    }
    Ok(done)
}

/// Like [`checkpoint`], but discards unreadable appends instead of failing.
pub(crate) fn repair(server: &Path) -> Result<()> {
    let _lock = DirectoryLock::acquire(server)?;
    let home = Home::directory(EngineKind::Native, server);
    Standalone::empty_journal(home, Options::new(), Unreadable::GiveUp).map(drop)
}
