//! Parses the command line.

use std::{env, path::PathBuf, time::Duration};

use anyhow::{Context, Result, bail, ensure};

use crate::{
    rows::{self, Row},
    servers::Subject,
};

pub const USAGE: &str = "\
Usage: proglog-bench-server [OPTIONS]

  --nats             Run the rows of `make bench-nats`, not those of `make bench-server`
  --postgres N       Run the rows of `make bench-postgres`, with N streams in the row `among-many`
  --rows A,B         Run only rows whose name contains one of these
  --subjects A,B     Run only these: wasm, native, peer, redis, nats; with --nats also on-nats, on-nats-3, nats-3,
                     join-1, join-3; with --postgres also on-postgres, on-postgres-3, postgres
  --rounds N         Measure everything this often [default: 3]
  --seconds S        For a rough figure: end each load after this time, and do not sync the disk before it
  --proglog PROGRAM  [default: target/release-lto/proglog]
  --peer PROGRAM     [default: target/peer/bin/durable-streams-server]
  --port PORT        First of ten ports on 127.0.0.1 [default: 18400]
  --dir DIR          Put the data into DIR/bench-server-PORT, which is removed afterwards [default: .]
  --output ROOT      Write the table into ROOT/docs/benchmarks.md, and draw the plots

NATS_SERVER is the path of nats-server [default: target/nats/bin/nats-server].";

pub struct Arguments {
    /// The chosen rows, each with the chosen subjects.
    pub rows: Vec<Row>,
    /// The subject to which the others are compared.
    pub base: Subject,
    pub rounds: usize,
    pub time: Option<Duration>,
    pub proglog: PathBuf,
    pub peer: PathBuf,
    pub port: u16,
    pub directory: PathBuf,
    pub output: Option<PathBuf>,
}

impl Arguments {
    /// Returns `None` if the user asked for help.
    pub fn parse() -> Result<Option<Self>> {
        let mut arguments = Self {
            rows: rows::of_server(),
            base: Subject::Peer,
            rounds: 3,
            time: None,
            proglog: "target/release-lto/proglog".into(),
            peer: "target/peer/bin/durable-streams-server".into(),
            port: 18_400,
            directory: ".".into(),
            output: None,
        };
        let (mut rows, mut subjects) = (None, None);
        let mut words = env::args().skip(1);
        while let Some(flag) = words.next() {
            let mut value = || {
                words
                    .next()
                    .with_context(|| format!("{flag} needs a value"))
            };
            let invalid = || format!("{flag} needs a number");
            match flag.as_str() {
                "--nats" => (arguments.rows, arguments.base) = (rows::of_nats(), Subject::Native),
                "--postgres" => {
                    let streams = value()?.parse().with_context(invalid)?;
                    ensure!(streams >= 1000, "{flag} needs at least 1000 streams");
                    (arguments.rows, arguments.base) =
                        (rows::of_postgres(streams), Subject::Postgres);
                }
                "--rows" => rows = Some(value()?),
                "--subjects" => subjects = Some(value()?),
                "--rounds" => arguments.rounds = value()?.parse().with_context(invalid)?,
                "--seconds" => {
                    arguments.time = Some(Duration::try_from_secs_f64(
                        value()?.parse().with_context(invalid)?,
                    )?)
                }
                "--proglog" => arguments.proglog = value()?.into(),
                "--peer" => arguments.peer = value()?.into(),
                "--port" => arguments.port = value()?.parse().with_context(invalid)?,
                "--dir" => arguments.directory = value()?.into(),
                "--output" => arguments.output = Some(value()?.into()),
                "-h" | "--help" => return Ok(None),
                _ => bail!("unknown argument {flag}\n\n{USAGE}"),
            }
        }
        if let Some(parts) = rows {
            arguments.choose_rows(&parts)?;
        }
        if let Some(names) = subjects {
            arguments.choose_subjects(&names)?;
        }
        Ok(Some(arguments))
    }

    fn choose_rows(&mut self, parts: &str) -> Result<()> {
        let ids: Vec<_> = self.rows.iter().map(|row| row.id).collect();
        for part in parts.split(',') {
            ensure!(
                ids.iter().any(|id| id.contains(part)),
                "no row matches {part}; the rows are {}",
                ids.join(", ")
            );
        }
        self.rows
            .retain(|row| parts.split(',').any(|part| row.id.contains(part)));
        Ok(())
    }

    fn choose_subjects(&mut self, names: &str) -> Result<()> {
        let is_named = |subject: &Subject, name: &str| subject.name().eq_ignore_ascii_case(name);
        for name in names.split(',') {
            let mut subjects = self.rows.iter().flat_map(|row| &row.subjects);
            ensure!(
                subjects.any(|it| is_named(it, name)),
                "no chosen row has the subject {name}"
            );
        }
        for row in &mut self.rows {
            row.subjects
                .retain(|it| names.split(',').any(|name| is_named(it, name)));
        }
        self.rows.retain(|row| !row.subjects.is_empty());
        Ok(())
    }
}
