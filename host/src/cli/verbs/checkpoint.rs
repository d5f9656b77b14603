//! `proglog checkpoint`

use std::path::PathBuf;

use clap::Args;
use proglog::embed::JournalOwner;
use proglog_server::journal::{Checkpointed, checkpoint};

use super::serve::log_format::log_to_stderr;
use crate::cli::{
    failure::{Done, Failure, exit_code},
    options::SizeArgs,
    output::print_result,
    system::set_file_limit,
    target::{EngineArgs, directory::require_directory},
    text::count,
};

/// Write the records in a stopped server's journal to their streams
///
/// While many streams are busy, a server keeps their newest records in a journal, and writes them to the streams'
/// directories later. If the server is killed, the journal remains, and other commands refuse to use those directories.
/// This command empties and removes the journal, as the next start of the server would. It expires and removes nothing
/// else. If it is interrupted, run it again. If the server is running, the command waits for its next checkpoint.
///
/// The sizes determine only where new segments begin. Give the server's sizes if that matters for retention.
///
/// The exit code is 1 if records were damaged or were set aside; standard error has the details. The journal is removed
/// all the same. The exit code is 4 if a stream cannot be written; the journal then keeps its records.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  proglog checkpoint ./log
  proglog checkpoint ./log && proglog verify ./log")]
pub(crate) struct Checkpoint {
    /// The server's directory
    #[arg(value_hint = clap::ValueHint::DirPath)]
    dir: PathBuf,
    /// Print the summary as JSON
    ///
    /// The format is {"had_journal":true,"by_server":false,"streams":42,"damage_found":0}. If a running server made the
    /// checkpoint, `by_server` is true and the numbers are 0.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
    #[command(flatten)]
    sizes: SizeArgs,
}

impl Checkpoint {
    pub(crate) fn run(&self) -> Done {
        self.engine.files(&self.dir)?;
        require_directory(&self.dir).map_err(|failure| failure.needing_log(&self.dir))?;
        // Fail if the journal's path is inaccessible, instead of treating the journal as absent.
        let journal = self.dir.join("streams").join(JournalOwner::DIRECTORY);
        journal
            .try_exists()
            .map_err(|error| Failure::io("open", &journal, &error))?;
        log_to_stderr(Default::default(), Default::default());
        set_file_limit(None);
        let done = checkpoint(&self.dir, self.engine.kind(), self.sizes.options());
        let done = done.map_err(Failure::of_options)?;
        print_result(self.json, &done, &describe(done))?;
        Ok(exit_code(done.damage_found > 0))
    }
}

fn describe(done: Checkpointed) -> String {
    if !done.had_journal {
        return "there is no journal; the streams have all their records".to_owned();
    }
    if done.by_server {
        return "the running server has written its journal's records to their streams".to_owned();
    }
    let written = format!(
        "wrote {} and removed the journal",
        count(done.streams, "stream")
    );
    match done.damage_found {
        0 => written,
        found => format!("{written}; reported {} above", count(found, "problem")),
    }
}
