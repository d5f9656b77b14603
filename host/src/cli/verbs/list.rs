//! `proglog list`

use std::{
    io::{self, BufWriter, Write},
    process::ExitCode,
};

use clap::Args;
use proglog_engine::remote::ListedStream;

use crate::cli::{
    failure::Done,
    open::{engine::EngineArgs, streams::with_direct_help},
    options::parse_number,
    output::{json_line, note},
    text::{count, visible_line},
};

/// How many streams one request asks for.
const PAGE_STREAMS: u64 = 5000;

/// List the streams of a server
///
/// Prints the names of the streams that the token in PROGLOG_TOKEN may read, one on each line, sorted by their bytes.
/// Control characters are shown as escapes; --urls and --json have the exact names.
#[derive(Debug, Args)]
#[command(mut_args(with_direct_help))]
#[command(after_help = "\
Examples:
  proglog list http://localhost:8080
  proglog list http://localhost:8080 --prefix shop/ --limit 100 --json")]
pub(crate) struct List {
    /// URL of the server, or of its log in PostgreSQL
    #[arg(value_hint = clap::ValueHint::Url)]
    url: String,
    /// List only the names that begin with this text
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// List only the names that sort after this one
    #[arg(long, value_name = "NAME")]
    after: Option<String>,
    /// List at most this many streams
    #[arg(long, short = 'n', value_name = "N", value_parser = parse_number)]
    limit: Option<u64>,
    /// Print URLs, which other commands take, instead of names
    #[arg(long, conflicts_with = "json")]
    urls: bool,
    /// Print a line of JSON for each stream
    ///
    /// The format is {"name":"orders","url":"…","content_type":"application/json","is_closed":false,"next_offset":2,
    /// "waiting":0}. `is_closed` and `next_offset` are missing until the stream is used after the server's start.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

impl List {
    pub(crate) fn run(&self) -> Done {
        let pages = self.engine.pages(&self.url)?;
        let prefix = self.prefix.as_deref().unwrap_or_default();
        let mut after = self.after.clone().unwrap_or_default();
        let mut left = self.limit.unwrap_or(u64::MAX);
        let mut out = BufWriter::new(io::stdout().lock());
        let damaged = loop {
            let page = pages(prefix, &after, left.clamp(1, PAGE_STREAMS))?;
            for (stream, _) in page.streams.iter().zip(0..left) {
                self.print(stream, &mut out)?;
                left -= 1;
            }
            out.flush()?;
            match page.next.filter(|_| left > 0) {
                Some(next) => after = next,
                None => break page.damaged,
            }
        };
        if damaged > 0 {
            note(&format!(
                "the server leaves out {} that it cannot read; its log has the names",
                count(damaged, "damaged stream")
            ));
        }
        Ok(ExitCode::SUCCESS)
    }

    fn print(&self, stream: &ListedStream, out: &mut impl Write) -> io::Result<()> {
        match (self.json, self.urls) {
            (true, _) => out.write_all(json_line(stream)?.as_bytes()),
            (_, true) => writeln!(out, "{}", stream.url),
            _ => writeln!(out, "{}", visible_line(&stream.name)),
        }
    }
}
