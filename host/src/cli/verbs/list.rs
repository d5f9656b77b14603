//! `proglog list`

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    io::{self, BufWriter, Write},
    process::ExitCode,
    thread,
    time::Duration,
};

use clap::{Args, ValueEnum};
use indicatif::HumanBytes;
use proglog_engine::remote::{ListedStream, Listing, StreamList};
use serde_json::{Value, json};

use crate::cli::{
    failure::{Done, Failure},
    options::parse_number,
    output::{json_line, note, print_result},
    signals::Stopped,
    system::is_closed,
    target::{EngineArgs, Pages, with_direct_help},
    text::{count, time, visible_line},
    variables::typed,
};

/// How many streams one request asks for.
const PAGE_STREAMS: u64 = 5000;
/// How often `--follow` checks whether the output is still open.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// List the streams of a server
///
/// Prints the names of the streams that the token in PROGLOG_TOKEN may read, one on each line, sorted by their bytes.
/// Control characters are shown as escapes; --urls and --json have the exact names.
///
/// For the URL of a database in PostgreSQL, prints the names of its servers instead, each after its number of streams.
#[derive(Debug, Args)]
#[command(mut_args(with_direct_help))]
#[command(after_help = "\
Examples:
  proglog list http://localhost:8080
  proglog list http://localhost:8080 --prefix shop/ --limit 100 --json
  proglog list http://localhost:8080 --sort size --limit 10
  proglog list http://localhost:8080 --prefix docs/ --follow
  proglog list ./log --removed
  proglog list postgres://app@db.example/app")]
pub(crate) struct List {
    /// URL of a server, postgres://HOST/DATABASE/SERVER, or the directory of a stopped server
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
    /// List the deleted and expired streams that `proglog undelete` can bring back, each with the time of its removal
    ///
    /// The token needs the right `admin` to them. With --json, the time is `removed_ms`.
    #[arg(long)]
    removed: bool,
    /// Print every stream as changed, and then each stream that changes or is removed, until Ctrl-C
    ///
    /// Needs the URL of a server, and takes only --prefix and --json. A line is `changed`, `removed` or `damaged`, and the
    /// name. With --json, it is a change as the route /v1/changes has it: {"stream":"docs/7","streamNextOffset":"…",
    /// "lowestOffset":0,"revision":"…"}, {"stream":"docs/8","removal":"deleted"} or {"stream":"docs/9","unreadable":true}.
    #[arg(long, short, conflicts_with_all = ["after", "limit", "removed", "sort", "urls"])]
    follow: bool,
    /// Order of the streams
    #[arg(long, value_enum, default_value_t)]
    sort: Order,
    /// Print URLs, which other commands take, instead of names
    #[arg(long, conflicts_with = "json")]
    urls: bool,
    /// Print a line of JSON for each stream
    ///
    /// The format is {"name":"orders","url":"…","content_type":"application/json","is_closed":false,"next_offset":2,
    /// "waiting":0}. `is_closed` and `next_offset` are missing if the server has not read the stream yet.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Order {
    /// By the bytes of their names
    #[default]
    Name,
    /// Largest first, each with its size; with --json, that is `bytes`
    Size,
}

impl List {
    pub(crate) fn run(&self) -> Done {
        let target = self.engine.target(&self.url)?;
        if self.follow {
            return self.follow(&target.change_feed()?);
        } else if let Some((database, "")) = self.engine.in_postgres(&self.url)? {
            return self.print_servers(&database);
        }
        if self.urls && typed("postgres-schema").is_some() {
            return Err(Failure::usage(
                "a URL does not name its schema; export PROGLOG_POSTGRES_SCHEMA instead, so that the next command has it too",
            ));
        }
        let damaged = self.print_all(&target.pages()?)?;
        if damaged > 0 {
            note(&format!(
                "the server leaves out {} that it cannot read; its log has the names",
                count(damaged, "damaged stream")
            ));
        }
        Ok(ExitCode::SUCCESS)
    }

    fn follow(&self, list: &StreamList) -> Done {
        Stopped::listen(|| std::process::exit(0))?;
        // Use a thread, because the request below waits for the next change.
        thread::spawn(|| {
            while !is_closed(&io::stdout()) {
                thread::sleep(POLL_INTERVAL);
            }
            std::process::exit(0)
        });
        // After a reset, the streams that are not named again have been removed.
        let (mut cursor, mut present, mut unnamed) = (None, BTreeSet::new(), BTreeSet::new());
        loop {
            let mut page = list.changes(
                self.prefix.as_deref().unwrap_or_default(),
                cursor.as_deref(),
            )?;
            if page.reset {
                unnamed.append(&mut present);
            }
            for change in page.changes.drain(..).map(Value::Object) {
                let name = change["stream"].as_str().unwrap_or_default().to_owned();
                unnamed.remove(&name);
                self.print_change(&name, &change)?;
                match change["removal"].is_null() {
                    true => present.insert(name),
                    false => present.remove(&name),
                };
            }
            for name in unnamed.extract_if(.., |_| page.up_to_date) {
                self.print_change(&name, &json!({ "stream": name, "removal": "unknown" }))?;
            }
            cursor = Some(page.cursor);
        }
    }

    fn print_change(&self, name: &str, change: &Value) -> Result<(), Failure> {
        let what = match (change.get("removal"), change.get("unreadable")) {
            (Some(_), _) => "removed",
            (_, Some(_)) => "damaged",
            _ => "changed",
        };
        let line = match self.json {
            true => json_line(change)?,
            false => format!("{what}  {}\n", visible_line(name)),
        };
        Ok(io::stdout().write_all(line.as_bytes())?)
    }

    fn print_servers(&self, database: &str) -> Done {
        if self.removed || self.urls || self.sort == Order::Size {
            return Err(Failure::usage(
                "--removed, --sort and --urls are for streams; add a server's name to the URL",
            ));
        }
        let mut servers = self.engine.clusters.postgres.servers(database)?;
        let prefix = self.prefix.as_deref().unwrap_or_default();
        servers.retain(|it| it.0.starts_with(prefix) && Some(&it.0) > self.after.as_ref());
        for ((name, streams), _) in servers.iter().zip(0..self.limit.unwrap_or(u64::MAX)) {
            let line = format!("{streams:>9}  {}", visible_line(name));
            print_result(
                self.json,
                &json!({ "name": name, "streams": streams }),
                &line,
            )?;
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the number of damaged streams.
    fn print_all(&self, pages: &Pages) -> Result<u64, Failure> {
        let listing = match self.sort {
            _ if self.removed => Listing::Removed,
            Order::Size => Listing::Sizes,
            Order::Name => Listing::Names,
        };
        let prefix = self.prefix.as_deref().unwrap_or_default();
        let mut after = self.after.clone().unwrap_or_default();
        let mut left = self.limit.unwrap_or(u64::MAX);
        let (mut out, mut streams) = (BufWriter::new(io::stdout().lock()), Vec::new());
        loop {
            let wanted = if self.sort == Order::Size {
                PAGE_STREAMS
            } else {
                left.clamp(1, PAGE_STREAMS)
            };
            let page = pages(listing, prefix, &after, wanted)?;
            streams.extend(page.streams);
            if self.urls {
                // Several removed streams may have one name.
                streams.dedup_by(|a, b| a.url == b.url);
            }
            if self.sort == Order::Name || page.next.is_none() {
                streams.sort_by_cached_key(|it| {
                    Reverse(size_of(it).filter(|_| self.sort == Order::Size))
                });
                for (stream, _) in streams.drain(..).zip(0..left) {
                    self.print(&stream, &mut out)?;
                    left -= 1;
                }
                out.flush()?;
            }
            match page.next.filter(|_| left > 0) {
                Some(next) => after = next,
                None => return Ok(page.damaged),
            }
        }
    }

    fn print(&self, stream: &ListedStream, out: &mut impl Write) -> io::Result<()> {
        if self.json {
            return out.write_all(json_line(stream)?.as_bytes());
        } else if self.urls {
            return writeln!(out, "{}", stream.url);
        }
        if self.removed {
            write!(
                out,
                "{}  ",
                time(stream.details.get("removed_ms").and_then(|it| it.as_u64()))
            )?;
        }
        if self.removed || self.sort == Order::Size {
            write!(
                out,
                "{:>11}  ",
                size_of(stream).map_or("unknown".to_owned(), |it| HumanBytes(it).to_string())
            )?;
        }
        writeln!(out, "{}", visible_line(&stream.name))
    }
}

fn size_of(stream: &ListedStream) -> Option<u64> {
    stream.details.get("bytes")?.as_u64()
}
