//! Runs PostgreSQL through the script `tests/postgres`.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use tokio_postgres::{Client, Config, NoTls};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../postgres");
/// All other settings have their defaults, so each commit is synced.
const SETTINGS: [&str; 2] = ["shared_buffers=2GB", "max_wal_size=8GB"];

/// A running PostgreSQL instance. Dropping it stops the instance and removes its files.
pub struct Postgres {
    script: Child,
    answers: BufReader<ChildStdout>,
    pub url: String,
    directory: PathBuf,
}

impl Postgres {
    /// Starts an empty database, or a standby of `primary`.
    pub fn start(parent: &Path, primary: Option<&Self>) -> Result<Self> {
        let mut command = Command::new(SCRIPT);
        if let Some(primary) = primary {
            command.arg("--standby-of").arg(&primary.directory);
        }
        let parent = parent.canonicalize()?;
        command.args(SETTINGS).env("TMPDIR", &parent);
        let mut script = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut answers = BufReader::new(script.stdout.take().context("no output")?);
        let mut line = String::new();
        answers.read_line(&mut line)?;
        let (url, directory) = line
            .trim_end()
            .split_once(' ')
            .context("PostgreSQL did not start")?;
        // The script may fall back to /tmp. Refuse that, because all subjects must use the same disk.
        ensure!(
            Path::new(directory).starts_with(&parent),
            "PostgreSQL cannot use {}: give --dir a short path that every user may enter",
            parent.display()
        );
        Ok(Self {
            script,
            answers,
            url: url.to_owned(),
            directory: directory.into(),
        })
    }

    /// Runs one of the script's commands.
    pub fn control(&mut self, command: &str) -> Result<()> {
        writeln!(self.script.stdin.as_ref().context("no input")?, "{command}")?;
        ensure!(
            self.answers.read_line(&mut String::new())? > 0,
            "{SCRIPT}: {command} failed"
        );
        Ok(())
    }

    pub fn port(&self) -> Result<u16> {
        Ok(self.url.parse::<Config>()?.get_ports()[0])
    }

    pub async fn connect(&self) -> Result<Client> {
        connect(&self.url.parse()?).await
    }

    pub async fn connect_as_superuser(&self) -> Result<Client> {
        let mut config = Config::new();
        config.host_path(&self.directory).port(self.port()?);
        connect(config.user("postgres").dbname("app")).await
    }

    /// Returns the PID of the postmaster, the parent of all other PostgreSQL processes.
    pub fn postmaster(&self) -> Result<u32> {
        let text = fs::read_to_string(self.directory.join("data/postmaster.pid"))?;
        Ok(text.lines().next().unwrap_or_default().parse()?)
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // `wait` first closes the script's input, which makes the script exit.
        let _ = self.script.wait();
    }
}

pub async fn connect(config: &Config) -> Result<Client> {
    let (client, connection) = config.connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}
