//! `proglog restore`

use std::{path::PathBuf, process::ExitCode};

use clap::Args;
use proglog_server::{Restored, restore_with};
use serde_json::json;

use super::serve::log_format::log_to_stderr;
use crate::cli::{
    failure::{Done, Failure},
    open::{engine::EngineArgs, require_directory},
    output::{print_result, progress::Progress},
    system::set_file_limit,
    text::{count, visible_line},
};

/// Put a snapshot back into a stopped server's directory
///
/// The directory stays where it is, so it may be a mount point. Its logs, its journal, its removed streams and the key of
/// its short-lived tokens are discarded for good: take a snapshot first if you may need them. Other files stay.
///
/// With --stream, or the snapshot of one stream, only that stream is replaced. The server keeps the replaced stream like a
/// deleted one.
///
/// The snapshot is verified first. If it is damaged or incomplete, the command changes nothing and exits with 1. After an interruption,
/// the server may refuse the directory: run the command again. The restore always runs in native code.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog restore ./log-today --dir ./log
  proglog restore ./log-today --dir ./log --stream shop/orders")]
pub(crate) struct Restore {
    /// Directory that `proglog snapshot` wrote
    #[arg(value_hint = clap::ValueHint::DirPath)]
    snapshot: PathBuf,
    /// The --dir of `proglog serve`, created if missing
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
        self.engine.require_files(&self.snapshot)?;
        self.engine.require_files(&self.dir)?;
        require_directory(&self.snapshot).map_err(|it| it.needing_log(&self.snapshot))?;
        if self.dir.exists() {
            require_directory(&self.dir)?;
        }
        log_to_stderr(Default::default(), Default::default());
        set_file_limit(None);
        let restored = Progress::of_items("steps", |done| {
            restore_with(
                &self.snapshot,
                &self.dir,
                self.stream.as_deref(),
                self.incomplete,
                done,
            )
        });
        let Restored {
            streams, stream, ..
        } = restored.map_err(Failure::of_options)?;
        let text = match (stream, streams) {
            (Some(name), _) => format!("restored {}", visible_line(&name)),
            (None, 0) => "restored the log".to_owned(),
            (None, _) => format!("restored the log at / and {}", count(streams, "stream")),
        };
        print_result(self.json, &json!({ "streams": streams }), &text)?;
        Ok(ExitCode::SUCCESS)
    }
}
