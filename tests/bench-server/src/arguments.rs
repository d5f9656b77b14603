//! Parses the command line.

use std::{env, fs, path::PathBuf, time::Duration};

use anyhow::{Context, Result, bail, ensure};

use crate::{
    rows::{self, Goal, Row},
    servers::Subject,
};

pub const USAGE: &str = "\
Usage: proglog-bench-server [OPTIONS]

  --nats             Run the rows of `make bench-nats`, not those of `make bench-server`
  --postgres N       Run the rows of `make bench-postgres`, with N streams in the row `among-many`
  --rows A,B         Run only rows whose name contains one of these
  --subjects A,B     Run only these: wasm, native, other, peer, redis, nats; with --nats also on-nats, on-nats-3, nats-3,
                     join-1, join-3; with --postgres also on-postgres, on-postgres-3, postgres
  --rounds N         Measure everything this often [default: 3]
  --paired S         Instead, give each row S seconds or three rounds, in which its subjects take turns in short slices. Rows
                     that cannot be cut into slices keep their rounds
  --against PROGRAM  Add the subject `other`: the wasm engine of another build, or of the same one to see the noise
  --seconds S        For a rough figure: end each load after this time, and do not sync the disk before it
  --proglog PROGRAM  [default: target/release-lto/proglog]
  --peer PROGRAM     [default: target/peer/bin/durable-streams-server]
  --port PORT        First port on 127.0.0.1; each subject of a row takes ten [default: 18400]
  --dir DIR          Put the data into DIR/bench-server-PORT, which is removed at the end or by the next run [default: .]
  --output DIR       Also write the tables and their plots into DIR

NATS_SERVER is the path of nats-server [default: target/nats/bin/nats-server].";

pub struct Arguments {
    /// The chosen rows, each with the chosen subjects.
    pub rows: Vec<Row>,
    /// All rows, among which a chosen one finds its baseline.
    all: Vec<Row>,
    /// The subject to which the others are compared.
    pub base: Subject,
    pub rounds: usize,
    pub paired: Option<Duration>,
    pub against: Option<PathBuf>,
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
            all: Vec::new(),
            base: Subject::Peer,
            rounds: 3,
            paired: None,
            against: None,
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
            let invalid = || format!("{flag} needs a number above 0");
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
                "--paired" => arguments.paired = Some(seconds(&value()?).with_context(invalid)?),
                "--against" => arguments.against = Some(value()?.into()),
                "--seconds" => arguments.time = Some(seconds(&value()?).with_context(invalid)?),
                "--proglog" => arguments.proglog = value()?.into(),
                "--peer" => arguments.peer = value()?.into(),
                "--port" => arguments.port = value()?.parse().with_context(invalid)?,
                "--dir" => arguments.directory = value()?.into(),
                "--output" => arguments.output = Some(value()?.into()),
                "-h" | "--help" => return Ok(None),
                _ => bail!("unknown argument {flag}\n\n{USAGE}"),
            }
        }
        ensure!(
            arguments.base == Subject::Peer || arguments.paired.is_none(),
            "--paired suspends servers, which would end their leases on NATS or PostgreSQL; use --rounds"
        );
        if let Some(other) = &arguments.against {
            fs::metadata(other).with_context(|| format!("--against {}", other.display()))?;
        }
        let has_other = |row: &&mut Row| row.subjects.contains(&Subject::Wasm);
        for row in arguments.rows.iter_mut().filter(has_other) {
            row.subjects
                .extend(arguments.against.as_ref().map(|_| Subject::Other));
        }
        arguments.all.clone_from(&arguments.rows);
        if let Some(parts) = rows {
            arguments.choose_rows(&parts)?;
        }
        if let Some(names) = subjects {
            arguments.choose_subjects(&names)?;
        }
        Ok(Some(arguments))
    }

    /// Returns the row with whose figures those of `row` are compared, if it is another.
    pub fn baseline_of(&self, row: &Row) -> Option<&Row> {
        let id = row.lines.iter().find_map(|line| match line.goal {
            Goal::RatioToRow(_, id) => Some(id),
            _ => None,
        })?;
        self.all.iter().find(|it| it.id == id)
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
                "no chosen row has the subject {name}; --help lists the subjects, and `other` needs --against"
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

fn seconds(text: &str) -> Option<Duration> {
    let time = Duration::try_from_secs_f64(text.parse().ok()?).ok();
    time.filter(|it| !it.is_zero())
}
