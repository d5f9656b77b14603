//! `proglog delete`

use std::process::ExitCode;

use clap::Args;
use serde_json::json;

use crate::cli::{
    failure::Done,
    open::{engine::EngineArgs, streams::with_direct_help},
    output::print_result,
    text::visible_line,
};

/// Delete streams on a server, with all their records
///
/// Forks of a stream keep their records. The token in PROGLOG_TOKEN needs the right `admin`. The command stops
/// at the first stream that it cannot delete.
#[derive(Debug, Args)]
#[command(mut_args(with_direct_help))]
#[command(after_help = "\
Examples:
  proglog delete http://localhost:8080/v1/stream/orders
  proglog list http://localhost:8080 --prefix tmp/ --urls | xargs -r proglog delete")]
pub(crate) struct Delete {
    /// URLs of the streams, on a server or in PostgreSQL
    #[arg(value_name = "URL", required = true, value_hint = clap::ValueHint::Url)]
    urls: Vec<String>,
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
        // Validate all URLs before deleting anything. Do not keep the results: each would hold its own connection.
        self.urls
            .iter()
            .try_for_each(|url| self.engine.stream(url).map(drop))?;
        for url in &self.urls {
            let stream = self.engine.stream(url)?;
            let name = visible_line(&stream.name());
            let deleted = stream.delete(&self.engine);
            deleted.map_err(|it| it.while_trying(&format!("delete {name}")))?;
            let summary = json!({ "name": stream.name(), "deleted": true });
            print_result(self.json, &summary, &format!("deleted {name}"))?;
        }
        Ok(ExitCode::SUCCESS)
    }
}
