//! Tells the user of a verb for one log that it leaves out a server's streams.

use std::{
    io::{self, IsTerminal},
    path::Path,
};

use proglog_host::metadata::has_streams;

use crate::cli::{failure::Done, open::engine::EngineArgs, output::note, url::url_in};

impl EngineArgs {
    /// Passes on the result of a verb, and adds the note of [`EngineArgs::note_streams`] unless the verb has failed.
    pub(crate) fn noting_streams(&self, log: &Path, done: Done) -> Done {
        done.inspect(|_| self.note_streams(log))
    }

    /// Prints a note if `log` is the log at `/` of a server that has streams.
    pub(crate) fn note_streams(&self, log: &Path) {
        let (path, has_streams) = match url_in(log) {
            Some(url) => (
                "v1/stream",
                self.remote_list(url)
                    .is_ok_and(|it| it.page("", "", 1).is_ok_and(|it| !it.streams.is_empty())),
            ),
            // A cluster needs another connection, and lists all its streams. Spare scripts that.
            None if self.is_in_cluster(log) && !io::stderr().is_terminal() => return,
            None => ("streams", self.home(log).is_ok_and(|it| has_streams(&it))),
        };
        if has_streams {
            let log = log.to_string_lossy();
            let server = log
                .split('?')
                .next()
                .unwrap_or_default()
                .trim_end_matches('/');
            note(&format!(
                "this covers only the log at /; for a stream, give {server}/{path}/NAME; `proglog list` names the streams, \
                 and `proglog snapshot` copies them all"
            ));
        }
    }
}
