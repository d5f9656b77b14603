//! `proglog restore`

use std::{
    fs::File,
    io::{self, IsTerminal, Read},
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Args;
use proglog_server::Restored;
use serde_json::json;

use super::serve::log_format::log_to_stderr;
use crate::cli::{
    failure::{Done, Failure},
    output::{print_result, progress::Progress},
    system::set_file_limit,
    target::{EngineArgs, directory::require_directory},
    text::{count, visible_line},
};

/// Put a snapshot back into the directory of a log or a stopped server
///
/// The directory stays where it is, so it may be a mount point. A server's streams are kept like deleted ones, so
/// `proglog undelete` brings them back. A plain log, a server's log at / and the key of its short-lived tokens are
/// discarded for good: take a snapshot first if you may need them. Other files stay.
///
/// With --stream, or the snapshot of one stream, only that stream is replaced.
///
/// The snapshot is verified and copied into the directory before anything is replaced, so it must fit beside the present
/// data. If it is damaged or incomplete, the command changes nothing and exits with 1. After an interruption, the server
/// may refuse the directory: run the command again. The restore always runs in native code.
///
/// Streams and files that an older snapshot has left in the same directory are skipped and named.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog restore ./log-today --dir ./log
  proglog restore ./log-today --dir ./log --stream shop/orders
  gunzip < log-today.tar.gz | proglog restore - --dir ./log")]
pub(crate) struct Restore {
    /// Directory or tar archive that `proglog snapshot` wrote, or - for an archive on standard input
    snapshot: PathBuf,
    /// Log directory, or the --dir of `proglog serve`; created if missing
    #[arg(long, value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    /// Restore only the stream of this name
    #[arg(long, value_name = "NAME")]
    stream: Option<String>,
    /// Restore a snapshot although it lacks streams or files
    ///
    /// The server loses what the snapshot lacks. If a stream was cut off, run `proglog repair` on the snapshot first.
    #[arg(long)]
    incomplete: bool,
    /// Also restore the streams that the snapshot's manifest does not list, such as those that you have copied into it
    ///
    /// Without this option, such a stream is restored only if the server has it too.
    #[arg(long)]
    unlisted: bool,
    /// Print the summary as JSON
    ///
    /// The format is {"streams":42}.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

impl Restore {
    pub(crate) fn run(&self) -> Done {
        let snapshot = self.engine.files(&self.snapshot)?;
        let snapshot = snapshot.path();
        self.engine.files(&self.dir)?;
        let archive = Self::archive(snapshot)?;
        if self.dir.exists() {
            require_directory(&self.dir)?;
        }
        log_to_stderr(Default::default(), Default::default());
        set_file_limit(None);
        let restored = Progress::of_items("steps", |done| {
            let restore = proglog_server::Restore {
                server: &self.dir,
                stream: self.stream.as_deref(),
                may_be_incomplete: self.incomplete,
                includes_unlisted: self.unlisted,
                progress: done,
            };
            match archive {
                Some(mut input) => restore.archive(&mut input),
                None => restore.directory(snapshot),
            }
        });
        let Restored {
            streams, stream, ..
        } = restored.map_err(|it| Failure::of_options(it).with_owner_advice(&self.dir))?;
        let text = match (stream, streams) {
            (Some(name), _) => format!("restored {}", visible_line(&name)),
            (None, 0) => "restored the log".to_owned(),
            (None, _) => format!("restored the log at / and {}", count(streams, "stream")),
        };
        print_result(self.json, &json!({ "streams": streams }), &text)?;
        Ok(ExitCode::SUCCESS)
    }

    /// Opens the archive. Returns `None` if the snapshot is a directory.
    fn archive(path: &Path) -> Result<Option<Box<dyn Read>>, Failure> {
        if path.as_os_str() == "-" {
            return match io::stdin().is_terminal() {
                true => Err(Failure::usage(
                    "the input is a terminal; redirect it from the archive, and give `docker run` -i without -t",
                )),
                false => Ok(Some(Box::new(io::stdin()))),
            };
        } else if path.exists() && !path.is_dir() {
            return Ok(Some(Box::new(
                File::open(path).map_err(|it| Failure::io("open", path, &it))?,
            )));
        }
        require_directory(path).map_err(|it| it.needing_log(path))?;
        Ok(None)
    }
}
