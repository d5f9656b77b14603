//! `proglog configure`

use clap::Args;
use serde_json::{Map, Value, json};

use super::create::{parse_future, parse_seconds, parse_size};
use crate::cli::{
    failure::{Done, Failure},
    output::print_result,
    target::{EngineArgs, Request, with_direct_help},
    text::{bytes, count, visible_line},
};

/// Change the retention or the expiry of streams
///
/// Each option takes `none` to remove its limit. Without options, the command prints the settings. A new retention removes
/// records at once, and the command says how many.
/// A time to live counts from the change. The token in PROGLOG_TOKEN needs the right `admin`.
#[derive(Debug, Args)]
#[command(mut_args(with_direct_help))]
#[command(after_help = "\
Examples:
  proglog configure http://localhost:8080/v1/stream/orders --retain-age 30d
  proglog configure http://localhost:8080/v1/stream/trial --ttl none
  proglog list http://localhost:8080 --prefix logs/ --urls | xargs -r proglog configure --retain-bytes 1G")]
pub(crate) struct Configure {
    /// URLs of the streams, on a server or in PostgreSQL, or DIR/streams/NAME for a stopped server
    #[arg(value_name = "URL", required = true, value_hint = clap::ValueHint::Url)]
    urls: Vec<String>,
    /// Delete the stream when it has not been used for this long, instead of at a time
    #[arg(long, value_name = "DURATION", value_parser = or_none(parse_seconds))]
    ttl: Option<Value>,
    /// Delete the stream at this time, such as `2030-12-31 23:59` (UTC), instead of when it is unused
    #[arg(long, value_name = "TIME", value_parser = or_none(parse_future))]
    expires_at: Option<Value>,
    /// Remove the oldest records while the stream is larger than this
    #[arg(long, value_name = "BYTES", value_parser = or_none(parse_size))]
    retain_bytes: Option<Value>,
    /// Remove records older than this, such as `36h` or `7d`
    #[arg(long, value_name = "DURATION", value_parser = or_none(parse_seconds))]
    retain_age: Option<Value>,
    /// Print the new settings and what they would remove, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print a line of JSON for each stream
    ///
    /// The format is {"name":"orders","ttl_seconds":null,"expires_at":null,"retain_bytes":null,"retain_seconds":60}.
    /// A new retention adds "removes":{"now":0,"later":0,"summary":false}.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    engine: EngineArgs,
}

impl Configure {
    pub(crate) fn run(&self) -> Done {
        let given = [
            ("ttl_seconds", &self.ttl),
            ("expires_at", &self.expires_at),
            ("retain_bytes", &self.retain_bytes),
            ("retain_seconds", &self.retain_age),
            ("dry_run", &self.dry_run.then_some(Value::Bool(true))),
        ];
        if [&self.ttl, &self.expires_at]
            .iter()
            .all(|it| it.as_ref().is_some_and(|it| !it.is_null()))
        {
            return Err(Failure::usage("give --ttl or --expires-at, not both"));
        }
        let given = given
            .into_iter()
            .filter_map(|(name, value)| Some((name.to_owned(), value.clone()?)));
        let patch = Map::from_iter(given);
        let done = if self.dry_run { "dry run for " } else { "" };
        let print = |name: &str, settings| print_settings(done, name, settings, self.json);
        (self.engine).for_each_stream(
            &self.urls,
            "configure",
            || Request::Configure(&patch),
            print,
        )
    }
}

/// Extends a parser by the word `none`.
fn or_none<T: Into<Value>>(
    parse: fn(&str) -> Result<T, String>,
) -> impl Fn(&str) -> Result<Value, String> + Clone {
    move |text| match text {
        "none" => Ok(Value::Null),
        _ => (parse(text).map(Into::into))
            .map_err(|error| format!("{error}; `none` removes the limit")),
    }
}

/// Prints a stream's settings, as the server has answered them, after `done`.
pub(super) fn print_settings(
    done: &str,
    name: &str,
    mut settings: Value,
    as_json: bool,
) -> Result<(), Failure> {
    let number = |key| settings[key].as_u64();
    let expiry = match (number("ttl_seconds"), settings["expires_at"].as_str()) {
        (Some(seconds), _) => format!("expires after {} without use", duration(seconds)),
        (_, Some(time)) => format!("expires at {}", visible_line(time)),
        _ => "does not expire".to_owned(),
    };
    let limits = [
        number("retain_bytes").map(bytes),
        number("retain_seconds").map(duration),
    ];
    let retention = match Vec::from_iter(limits.into_iter().flatten()).join(" and ") {
        limits if limits.is_empty() => "keeps all records".to_owned(),
        limits => format!("keeps records up to {limits}"),
    };
    let removal = removal(&settings["removes"]).unwrap_or_default();
    (settings.as_object_mut()).map(|it| it.insert("name".to_owned(), json!(name)));
    print_result(
        as_json,
        &settings,
        &format!(
            "{done}{}: {expiry}; {retention}{removal}",
            visible_line(name)
        ),
    )
}

/// Describes what a new retention removes.
fn removal(removes: &Value) -> Option<String> {
    let mut text = format!(
        "; removes {} now",
        count(removes["now"].as_u64()?, "record")
    );
    if let later @ 1.. = removes["later"].as_u64()? {
        text += &format!(", and {later} when newer ones fill the limit");
    }
    if removes["summary"] == true {
        text += ", with the summary";
    }
    Some(text)
}

/// Formats a duration in the largest unit that divides it, as the options take it.
fn duration(seconds: u64) -> String {
    let units = [(86_400, 'd'), (3600, 'h'), (60, 'm')];
    let (length, unit) =
        (units.into_iter().find(|it| seconds.is_multiple_of(it.0))).unwrap_or((1, 's'));
    format!("{}{unit}", seconds / length)
}
