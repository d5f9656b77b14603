//! The verbs of the command line.

mod append;
mod checkpoint;
mod compact;
mod completions;
mod compress;
mod configure;
mod create;
mod delete;
mod dump;
mod export;
mod import;
mod info;
mod list;
mod man;
mod mirror;
mod read;
mod redact;
mod repair;
mod restore;
mod serve;
mod snapshot;
mod tail;
mod token;
mod truncate;
mod undelete;
mod upgrade;
mod verify;

use std::process::ExitCode;

use clap::{Command, Subcommand};

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    Append(append::Append),
    Read(read::Read),
    Tail(tail::Tail),
    Info(info::Info),
    Dump(dump::Dump),
    Verify(verify::Verify),
    Repair(repair::Repair),
    Export(export::Export),
    Import(import::Import),
    Mirror(mirror::Mirror),
    Truncate(truncate::Truncate),
    Compact(compact::Compact),
    Compress(compress::Compress),
    Redact(redact::Redact),
    Snapshot(snapshot::Snapshot),
    Restore(restore::Restore),
    Upgrade(upgrade::Upgrade),
    Serve(Box<serve::Serve>),
    List(list::List),
    Create(create::Create),
    Configure(configure::Configure),
    Delete(delete::Delete),
    Undelete(undelete::Undelete),
    Checkpoint(checkpoint::Checkpoint),
    Token(token::NewToken),
    Completions(completions::Completions),
    Man(man::Man),
}

impl Verb {
    /// Runs the verb, and prints any failure. `command` builds the clap definition, for the verbs that need it.
    pub(super) fn run(&self, command: fn() -> Command) -> ExitCode {
        let (json, done) = match self {
            Self::Append(append) => (append.json, append.run()),
            Self::Read(read) => (read.output.json, read.run()),
            Self::Tail(tail) => (tail.output.json, tail.run()),
            Self::Info(info) => (info.json, info.run()),
            Self::Dump(dump) => (dump.json, dump.run()),
            Self::Verify(verify) => (verify.json, verify.run()),
            Self::Repair(repair) => (repair.json, repair.run()),
            Self::Export(export) => (export.json, export.run()),
            Self::Import(import) => (import.json, import.run()),
            Self::Mirror(mirror) => (mirror.json, mirror.run()),
            Self::Truncate(truncate) => (truncate.json, truncate.run()),
            Self::Compact(compact) => (compact.json, compact.run()),
            Self::Compress(compress) => (compress.json, compress.run()),
            Self::Redact(redact) => (redact.json, redact.run()),
            Self::Snapshot(snapshot) => (snapshot.json, snapshot.run()),
            Self::Restore(restore) => (restore.json, restore.run()),
            Self::Upgrade(upgrade) => (upgrade.json, upgrade.run()),
            Self::Serve(serve) => (false, serve.run(command)),
            Self::List(list) => (list.json, list.run()),
            Self::Create(create) => (create.json, create.run()),
            Self::Configure(configure) => (configure.json, configure.run()),
            Self::Delete(delete) => (delete.json, delete.run()),
            Self::Undelete(undelete) => (undelete.json, undelete.run()),
            Self::Checkpoint(checkpoint) => (checkpoint.json, checkpoint.run()),
            Self::Token(token) => (false, token.run()),
            Self::Completions(completions) => (false, completions.run(command())),
            Self::Man(man) => (man.json, man.run(command())),
        };
        done.unwrap_or_else(|failure| failure.report(json))
    }
}
