//! `proglog create`

use std::{
    process::ExitCode,
    time::{Duration, SystemTime},
};

use clap::Args;
use proglog::Offset;
use proglog_engine::{
    remote::StreamSettings,
    wire::{milliseconds, parse_time},
};
use serde_json::json;

use crate::cli::{
    failure::{Done, Failure},
    options::{parse_bytes, parse_duration, parse_number, parse_offset},
    output::print_result,
    target::{EngineArgs, Request, Session, with_direct_help},
    text::{time, visible_line},
};

/// Create a stream, through a server or directly in PostgreSQL
///
/// `proglog configure` changes the retention and the expiry later. If the stream exists with the same settings, the command succeeds and
/// changes nothing; with other settings, it fails. For a server, the token in PROGLOG_TOKEN needs the right to create
/// the stream, and to read the source of a fork.
#[derive(Debug, Args)]
#[command(mut_args(with_direct_help))]
#[command(after_help = "\
Examples:
  proglog create http://localhost:8080/v1/stream/orders --type application/json
  proglog create http://localhost:8080/v1/stream/prices --compact
  proglog create http://localhost:8080/v1/stream/trial --fork orders --ttl 1h")]
pub(crate) struct Create {
    /// URL of the stream, on a server or in PostgreSQL, or DIR/streams/NAME for a stopped server
    #[arg(value_hint = clap::ValueHint::Url)]
    url: String,
    /// Content type of the messages [default: application/octet-stream, or that of a fork's source]
    #[arg(long = "type", value_name = "TYPE", value_parser = parse_type)]
    content_type: Option<String>,
    /// Delete the stream when it has not been used for this long
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    ttl: Option<u64>,
    /// Delete the stream at this time, such as `2030-12-31 23:59` (UTC)
    #[arg(long, value_name = "TIME", value_parser = parse_future, conflicts_with = "ttl")]
    expires_at: Option<String>,
    /// Remove the oldest records while the stream is larger than this
    #[arg(long, value_name = "BYTES", value_parser = parse_size)]
    retain_bytes: Option<u64>,
    /// Remove records older than this, such as `36h` or `7d`
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    retain_age: Option<u64>,
    /// Have the server keep only the latest record of each key
    #[arg(long)]
    compact: bool,
    /// With --compact, keep records that delete a key for this long [default: 24h]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, requires = "compact")]
    tombstones_kept: Option<Duration>,
    /// Begin with the records of this stream of the same server, given by name or URL
    #[arg(long, value_name = "STREAM")]
    fork: Option<String>,
    /// With --fork, take only the records before this offset
    #[arg(long, value_name = "OFFSET", value_parser = parse_offset, requires = "fork")]
    before: Option<Offset>,
    /// Also inherit N bytes of the record at --before. For a JSON stream, N counts records
    #[arg(long, value_name = "N", value_parser = parse_number, requires = "before")]
    sub_offset: Option<u64>,
    /// Close the stream at once, so that it takes no appends
    #[arg(long)]
    closed: bool,
    /// Print the result as JSON
    ///
    /// The format is {"created":true,"name":"orders"}. `created` is false if the stream existed.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

impl Create {
    pub(crate) fn run(&self) -> Done {
        let target = self.engine.stream(&self.url)?;
        let name = target.stream_name()?;
        let settings = StreamSettings {
            content_type: self.content_type.clone(),
            ttl_seconds: self.ttl,
            expires_at: self.expires_at.clone(),
            retain_bytes: self.retain_bytes,
            retain_seconds: self.retain_age,
            compacts: self.compact,
            tombstone_seconds: self.tombstones_kept.map(|it| it.as_secs()),
            forked_from: self.fork.clone(),
            fork_offset: self.before,
            fork_sub_offset: self.sub_offset,
            is_closed: self.closed,
        };
        let created = Session::run(|it| target.manage(Request::Create(settings), it));
        let is_new = created.map_err(|error| self.failure(error))?;
        let text = match is_new == true {
            true => format!("created {}", visible_line(&name)),
            false => format!("{} already exists with these settings", visible_line(&name)),
        };
        let summary = json!({ "name": name, "created": is_new });
        print_result(self.json, &summary, &text)?;
        Ok(ExitCode::SUCCESS)
    }

    /// Rewords a server's error: replaces HTTP header names with flags, and names the source of a fork.
    fn failure(&self, mut failure: Failure) -> Failure {
        failure.message = (failure.message)
            .replace("Stream-Fork-Offset", "--before")
            .replace("Stream-Fork-Sub-Offset", "--sub-offset")
            .replace("Stream-Compact", "--compact");
        match &self.fork {
            // Omit a source URL from the message, because it may contain a password.
            Some(source) if source.contains("://") => failure.while_trying("fork"),
            Some(source) => failure.while_trying(&format!("fork {source}")),
            None => failure,
        }
    }
}

/// Parses a content type. A server would silently replace an invalid one with its default.
fn parse_type(text: &str) -> Result<String, String> {
    let media_type = text.split(';').next().unwrap_or_default();
    match media_type.contains('/') && text.bytes().all(|it| matches!(it, b' '..=b'~')) {
        true => Ok(text.to_owned()),
        false => Err("give a content type, such as application/json or text/plain".to_owned()),
    }
}

pub(super) fn parse_seconds(text: &str) -> Result<u64, String> {
    let seconds = Some(parse_duration(text)?.as_secs()).filter(|&it| it > 0);
    seconds.ok_or_else(|| "give at least 1s".to_owned())
}

pub(super) fn parse_size(text: &str) -> Result<u64, String> {
    let bytes = Some(parse_bytes(text)?).filter(|&it| it > 0);
    bytes.ok_or_else(|| "give at least 1 byte".to_owned())
}

/// Parses a time in the future, and returns it in the format of RFC 3339.
pub(super) fn parse_future(text: &str) -> Result<String, String> {
    match parse_time(text) {
        Ok(ms) if ms > milliseconds(SystemTime::now()) => Ok(time(Some(ms))),
        _ => Err(
            "give a time in the future, such as 2030-12-31T23:59:59Z, or a duration as --ttl"
                .to_owned(),
        ),
    }
}
