//! Starts PostgreSQL with the script tests/postgres.

mod catalog;
mod changes;
mod commands;
mod commits;
mod connections;
mod costs;
mod guest;
mod libpq;
mod lives;
pub(crate) mod losses;
mod production;
mod relay;
mod rented;
mod rewrites;
mod upgrade;
mod waits;

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
    sync::{
        Arc, LazyLock, Mutex,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    thread,
};

use proglog_harness::wait_until;
use rustix::fs::statvfs;

const IN_MEMORY: &str = "/dev/shm";

/// A database, and a role that owns it and has no other privileges.
pub(crate) struct Postgres {
    instance: Arc<Instance>,
    /// Contains the role's password.
    pub(crate) url: String,
}

/// A running PostgreSQL. It ends when it is dropped, or when this process ends.
struct Instance {
    script: Script,
    directory: PathBuf,
    port: u16,
}

/// A running script that prints one line for each input line, and exits when its input is closed.
pub(crate) struct Script {
    process: Child,
    pipes: Option<Mutex<(ChildStdin, BufReader<ChildStdout>)>>,
}

static SHARED: LazyLock<Postgres> =
    LazyLock::new(|| Postgres::start(&["max_connections=1000", "max_wal_size=128MB"]));

impl Postgres {
    /// Creates a database in the instance that all tests share.
    pub(crate) fn shared() -> Self {
        static DATABASES: AtomicU32 = AtomicU32::new(0);
        let number = DATABASES.fetch_add(1, SeqCst);
        SHARED.sql_as_superuser(&format!("CREATE DATABASE app{number} OWNER app"));
        Self {
            instance: SHARED.instance.clone(),
            url: format!("{}{number}", SHARED.url),
        }
    }

    /// Starts an instance for one test, with settings such as `fsync=off`.
    pub(crate) fn start(settings: &[&str]) -> Self {
        Self::start_script("postgres", settings)
    }

    pub(crate) fn start_script(name: &str, arguments: &[&str]) -> Self {
        let (script, line) = Script::start(name, arguments);
        let (url, directory) = line.split_once(' ').unwrap();
        let instance = Instance {
            script,
            directory: directory.into(),
            port: url.rsplit([':', '/']).nth(1).unwrap().parse().unwrap(),
        };
        Self {
            instance: instance.into(),
            url: url.to_owned(),
        }
    }

    /// Starts an asynchronous standby of this instance.
    pub(crate) fn standby(&self) -> Self {
        Self::start(&["--standby-of", self.instance.directory.to_str().unwrap()])
    }

    /// Returns the same database behind PgBouncer in transaction mode.
    pub(crate) fn pooled(&self) -> Self {
        let url = self.instance.script.ask("pgbouncer");
        Self {
            instance: self.instance.clone(),
            url: format!("{}/{}", url.rsplit_once('/').unwrap().0, self.database()),
        }
    }

    /// Runs a command of tests/postgres, such as `crash` or `start`, and returns its answer.
    pub(crate) fn control(&self, command: &str) -> String {
        assert_eq!(self.database(), "app", "other tests use this instance");
        self.instance.script.ask(command)
    }

    /// Changes a setting of the whole instance, and waits until new sessions have it.
    pub(crate) fn set(&self, name: &str, value: &str) {
        self.sql_as_superuser(&format!("ALTER SYSTEM SET {name} = '{value}'"));
        self.sql_as_superuser("SELECT pg_reload_conf()");
        wait_until("the setting is in effect", || {
            self.sql_as_superuser(&format!("SHOW {name}")) == value
        });
    }

    pub(crate) fn port(&self) -> u16 {
        self.instance.port
    }

    pub(crate) fn database(&self) -> &str {
        self.url.split(['/', '?']).nth(3).unwrap()
    }

    /// Runs SQL as the database's owner. Returns a line for each row, with `|` between the columns.
    pub(crate) fn sql(&self, sql: &str) -> String {
        self.run("psql", &["-XqAt", "-c", sql])
    }

    pub(crate) fn sql_as_superuser(&self, sql: &str) -> String {
        self.run("psql", &["-XqAt", "-U", "postgres", "-c", sql])
    }

    /// Runs a client such as `pg_dump` as the database's owner, and returns its output.
    pub(crate) fn run(&self, program: &str, arguments: &[&str]) -> String {
        let (directory, port) = (&self.instance.directory, self.port().to_string());
        let mut command = Command::new(directory.join("bin").join(program));
        command.env_clear().arg("-h").arg(directory);
        command.args(["-p", &port, "-U", "app", "-d", self.database()]);
        let mut output = command.args(arguments).output().unwrap();
        // Retry if a schema change deadlocks with a running server and is rolled back.
        while String::from_utf8_lossy(&output.stderr).contains("deadlock detected") {
            output = command.output().unwrap();
        }
        assert!(output.status.success(), "{command:?}: {output:?}");
        String::from_utf8_lossy(output.stdout.trim_ascii_end()).into()
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        if thread::panicking() {
            let log = fs::read_to_string(self.instance.directory.join("log")).unwrap_or_default();
            let last = log.lines().skip(log.lines().count().saturating_sub(15));
            last.for_each(|line| println!("{line:.300}"));
        }
    }
}

impl Script {
    /// Starts a script in tests/, and returns it with its first line of output.
    pub(crate) fn start(name: &str, arguments: &[&str]) -> (Self, String) {
        let mut command = Command::new(format!("{}/{name}", env!("CARGO_MANIFEST_DIR")));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        // Use a separate process group, so that the script can still clean up if the test's group is killed.
        command.process_group(0);
        // Prefer a directory in memory: no test cuts the power, and syncing a thousand files would delay other tests.
        if statvfs(IN_MEMORY).is_ok_and(|it| it.f_bavail * it.f_frsize > 4 << 30) {
            command.env("TMPDIR", IN_MEMORY);
        }
        let mut process = command.args(arguments).spawn().unwrap();
        let mut output = BufReader::new(process.stdout.take().unwrap());
        let line = read_line(&mut output);
        let pipes = process.stdin.take().map(|it| Mutex::new((it, output)));
        (Self { process, pipes }, line)
    }

    pub(crate) fn ask(&self, command: &str) -> String {
        let (input, output) = &mut *self.pipes.as_ref().unwrap().lock().unwrap();
        writeln!(input, "{command}").unwrap();
        read_line(output)
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        self.pipes = None;
        self.process.wait().unwrap();
    }
}

fn read_line(output: &mut impl BufRead) -> String {
    let line = output.lines().next();
    line.expect("the script has failed: see above").unwrap()
}
