//! `proglog delete`

use std::process::ExitCode;

use clap::Args;
use serde_json::json;

use crate::cli::{
    failure::{Done, Failure},
    output::print_result,
    target::{EngineArgs, Request, with_direct_help},
    text::visible_line,
};

/// Delete streams on a server, with all their records
///
/// Forks of a stream keep their records. The token in PROGLOG_TOKEN needs the right `admin`. The command stops
/// at the first stream that it cannot delete.
///
/// A server with a directory keeps the records for a day (`proglog serve --keep-removed`), so that `proglog undelete` can
/// bring the stream back. If its disk is low, it erases them sooner.
#[derive(Debug, Args)]
#[command(mut_args(with_direct_help))]
#[command(after_help = "\
Examples:
  proglog delete http://localhost:8080/v1/stream/orders
  proglog delete http://localhost:8080/v1/stream/orders --removed
  proglog list http://localhost:8080 --prefix tmp/ --urls | xargs -r proglog delete
  proglog delete --server postgres://app@db.example/app/shop")]
pub(crate) struct Delete {
    /// URLs of the streams, on a server or in PostgreSQL, or DIR/streams/NAME for a stopped server
    #[arg(value_name = "URL", required = true, value_hint = clap::ValueHint::Url)]
    urls: Vec<String>,
    /// Erase the deleted and expired streams of these names now, for good
    ///
    /// A stream that has the name at present stays. So does a removed stream whose name is unknown because of damage:
    /// the command prints its directory.
    #[arg(long)]
    removed: bool,
    /// Erase stopped servers from PostgreSQL, with all their streams, for good
    ///
    /// Give postgres://HOST/DATABASE/SERVER. The command cannot tell whether a server still runs. If it is interrupted, run it again.
    #[arg(long, conflicts_with = "removed")]
    server: bool,
    /// Print a line of JSON for each stream
    ///
    /// The format is {"deleted":true,"name":"orders"}.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

impl Delete {
    pub(crate) fn run(&self) -> Done {
        if self.server {
            return self.erase_servers();
        }
        let (action, done, request): (_, _, fn() -> _) = match self.removed {
            true => ("erase", "erased", || Request::EraseRemoved),
            false => ("delete", "deleted", || Request::Delete),
        };
        (self.engine).for_each_stream(&self.urls, action, request, |name, _| {
            self.print(done, name)
        })
    }

    fn erase_servers(&self) -> Done {
        let server = |url| match self.engine.in_postgres(url)? {
            Some((database, name)) if !name.is_empty() && !name.contains("/streams/") => {
                Ok((database, name))
            }
            _ => Err(Failure::usage(
                "--server needs a server in PostgreSQL; give postgres://HOST/DATABASE/SERVER",
            )),
        };
        let servers: Result<Vec<_>, _> = self.urls.iter().map(String::as_str).map(server).collect();
        for (database, name) in servers? {
            self.engine
                .clusters
                .postgres
                .erase_server(&database, name)?;
            self.print("erased", name)?;
        }
        Ok(ExitCode::SUCCESS)
    }

    fn print(&self, done: &str, name: &str) -> Result<(), Failure> {
        let summary = json!({ "name": name, "deleted": true });
        print_result(
            self.json,
            &summary,
            &format!("{done} {}", visible_line(name)),
        )
    }
}
