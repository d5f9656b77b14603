//! `proglog undelete`

use clap::Args;

use super::configure::print_settings;
use crate::cli::{
    failure::Done,
    options::parse_time,
    target::{EngineArgs, Request, with_direct_help},
};

/// Bring back deleted or expired streams
///
/// A server with a directory keeps a removed stream for a day (`proglog serve --keep-removed`), unless its disk runs low.
/// `proglog list --removed` shows them. The stream comes back with its records, producers and settings. Its time to live
/// begins again, and an expiry time that has passed is dropped.
///
/// If another stream has the name now, delete that one first, and give --removed-at. The token in PROGLOG_TOKEN needs the
/// right `admin`.
#[derive(Debug, Args)]
#[command(mut_args(with_direct_help))]
#[command(after_help = "\
Examples:
  proglog undelete http://localhost:8080/v1/stream/orders
  proglog undelete ./log/streams/orders
  proglog list http://localhost:8080 --removed --prefix shop/ --urls | xargs -r proglog undelete")]
pub(crate) struct Undelete {
    /// URLs of the streams, or DIR/streams/NAME for a stopped server
    #[arg(value_name = "URL", required = true, value_hint = clap::ValueHint::Url)]
    urls: Vec<String>,
    /// Take the stream that was removed at this time, as `proglog list --removed` prints it [default: the last]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    removed_at: Option<u64>,
    /// Print a line of JSON for each stream, as `proglog configure` does
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

impl Undelete {
    pub(crate) fn run(&self) -> Done {
        let request = || Request::Undelete(self.removed_at);
        let print = |name: &str, it| print_settings("brought back ", name, it, self.json);
        (self.engine).for_each_stream(&self.urls, "bring back", request, print)
    }
}
