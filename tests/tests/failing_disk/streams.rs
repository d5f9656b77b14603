//! Runs a server with many busy streams through a series of steps, on a machine whose disk may fail in one of them.

use std::thread;

use fastrand::Rng;
use proglog_harness::{Server, eventually};
use proglog_tests::program::proglog;
use rustix::process::Signal;

use crate::{
    disk::{Counts, Fault},
    machine::Machine,
};

/// Enough streams for a checkpoint to sync the whole file system.
const STREAMS: usize = 32;
const CLIENTS: usize = 8;

#[derive(Clone, Copy, Debug)]
enum Step {
    Start,
    /// Appends a message to each stream, and creates the stream if necessary.
    Append,
    /// Forces a journal checkpoint by redacting a message in a separate stream.
    Checkpoint,
    CheckpointBesideAppends,
    Kill,
    CutPower,
    Stop,
}

const STEPS: [Step; 16] = [
    Step::Start,
    Step::Append,
    Step::Append,
    Step::Checkpoint,
    Step::Append,
    Step::CheckpointBesideAppends,
    Step::Append,
    Step::Kill,
    Step::Start,
    Step::Append,
    Step::Checkpoint,
    Step::Append,
    Step::CutPower,
    Step::Start,
    Step::Append,
    Step::Stop,
];

/// One test run: a server, its machine, and the messages that its streams must contain.
pub(crate) struct ServerLife<'a> {
    machine: &'a mut Machine,
    server: Option<Server>,
    native: bool,
    streams: Vec<Stream>,
    rng: Rng,
    /// Set when the fault is injected. Until then, every request must succeed.
    may_fail: bool,
    history: Vec<String>,
}

struct Stream {
    path: String,
    /// Each message that was sent, and whether it was acknowledged.
    sent: Vec<(String, bool)>,
}

impl<'a> ServerLife<'a> {
    /// Starts the machine with an empty file system. `seed` decides the last step, and what a power cut loses.
    pub(crate) fn new(machine: &'a mut Machine, native: bool, seed: u64) -> Self {
        machine.begin();
        let stream = |number| Stream {
            path: format!("/v1/stream/{number}"),
            sent: Vec::new(),
        };
        Self {
            machine,
            server: None,
            native,
            streams: (0..STREAMS).map(stream).collect(),
            rng: Rng::with_seed(seed),
            may_fail: false,
            history: Vec::new(),
        }
    }

    /// Runs all steps without a fault. Returns the disk operation counts of each step.
    pub(crate) fn count(mut self) -> Result<Vec<Counts>, String> {
        let (mut counts, mut has_journaled) = (Vec::new(), false);
        for step in STEPS {
            self.machine.disk.take_counts();
            self.step(step)?;
            has_journaled |= self.machine.directory().join("streams/.journal").exists();
            let counted = self.machine.disk.take_counts();
            let is_of_server = !matches!(step, Step::Kill | Step::CutPower);
            counts.push(if is_of_server {
                counted
            } else {
                Counts::default()
            });
        }
        match has_journaled {
            true => Ok(counts),
            false => Err("the server does not use its journal".to_owned()),
        }
    }

    /// Injects `fault` in step `at`, and stops at a random step from there on. Returns whether the fault triggered.
    pub(crate) fn live_with(mut self, fault: Fault, at: usize) -> Result<bool, String> {
        let lived = self.live_and_end(fault, at);
        lived.map_err(|e| format!("{e}\n{}", self.history.join("\n")))
    }

    fn live_and_end(&mut self, fault: Fault, at: usize) -> Result<bool, String> {
        STEPS[..at].iter().try_for_each(|&step| self.step(step))?;
        self.history.push(format!("{fault:?}"));
        self.machine.fail(fault);
        self.may_fail = true;
        self.step(STEPS[at])?;
        let has_failed = self.machine.heal();
        let end = self.rng.usize(at..STEPS.len());
        (STEPS[at + 1..=end].iter()).try_for_each(|&step| self.step(step))?;
        self.step(Step::CutPower)?;
        self.may_fail = false;
        self.step(Step::Start)?;
        self.step(Step::Append)?;
        let server = self.server.as_ref().expect("it has started");
        self.streams.iter().try_for_each(|it| it.check(server))?;
        Ok(has_failed)
    }

    fn step(&mut self, step: Step) -> Result<(), String> {
        let done = match (step, &mut self.server) {
            (Step::Start, _) => start(self.machine, self.native).map(|it| self.server = Some(it)),
            (Step::Kill, _) => {
                self.server = None;
                Ok(())
            }
            (Step::CutPower, _) => {
                self.server = None;
                self.machine.cut_power(&mut self.rng);
                Ok(())
            }
            (_, None) => Err("the server has not started".to_owned()),
            (Step::Append, Some(server)) => append_to_all(&mut self.streams, server),
            (Step::Checkpoint, Some(server)) => checkpoint(server),
            (Step::CheckpointBesideAppends, Some(server)) => thread::scope(|scope| {
                let beside = scope.spawn(|| checkpoint(server));
                append_to_all(&mut self.streams, server).and(beside.join().unwrap())
            }),
            (Step::Stop, Some(server)) => stop(server),
        };
        self.history.push(format!("{step:?}: {done:?}"));
        done.or_else(|e| if self.may_fail { Ok(()) } else { Err(e) })
    }
}

/// Appends to every stream, even if some appends fail. Returns the first error.
fn append_to_all(streams: &mut [Stream], server: &Server) -> Result<(), String> {
    let append = |streams: &mut [Stream]| {
        let appended: Vec<_> = streams.iter_mut().map(|it| it.append(server)).collect();
        appended.into_iter().collect::<Result<(), String>>()
    };
    thread::scope(|scope| {
        let shares = streams.chunks_mut(STREAMS / CLIENTS);
        let clients: Vec<_> = shares.map(|it| scope.spawn(move || append(it))).collect();
        clients.into_iter().try_for_each(|it| it.join().unwrap())
    })
}

impl Stream {
    fn append(&mut self, server: &Server) -> Result<(), String> {
        if !self.sent.iter().any(|it| it.1) {
            ask(server, "PUT", &self.path, "")?;
        }
        // Some messages fit in a page of a file, others do not.
        let name = format!("{} {};", self.path, self.sent.len());
        let message = name.repeat([1, 300, 20][self.sent.len() % 3]) + "\n";
        let appended = ask(server, "POST", &self.path, &message);
        self.sent.push((message, appended.is_ok()));
        appended.map(drop)
    }

    /// Checks that the stream has each acknowledged message once and in order, and no message that was not sent.
    fn check(&self, server: &Server) -> Result<(), String> {
        let content = ask(server, "GET", &self.path, "")?;
        let mut rest = content.as_str();
        for (number, (message, is_acknowledged)) in self.sent.iter().enumerate() {
            match rest.strip_prefix(message) {
                Some(after) => rest = after,
                None if *is_acknowledged => {
                    return Err(format!("{} lacks message {number}", self.path));
                }
                None => {}
            }
        }
        match rest.is_empty() {
            true => Ok(()),
            false => Err(format!("{} has more than was sent", self.path)),
        }
    }
}

fn start(machine: &Machine, native: bool) -> Result<Server, String> {
    let mut command = proglog();
    // Set a low memory limit: it determines the size of the journal, which must fit on the small disk.
    command.args("serve --disk-reserve 0 --memory-max 32M".split(' '));
    command.args(["--engine", if native { "native" } else { "wasm" }]);
    Server::try_start(command.arg("--dir").arg(machine.directory())).map(Server::for_load)
}

/// Returns the body of a successful answer.
fn ask(server: &Server, method: &str, path: &str, body: &str) -> Result<String, String> {
    let line = format!("{method} {path}");
    let answer = server.try_send(&line, &[("content-type", "text/plain")], body.as_bytes());
    let answer = answer.map_err(|e| format!("{line}: {e}"))?;
    match answer.status().is_success() {
        true => Ok(answer.into_body()),
        false => Err(format!("{line}: {} {}", answer.status(), answer.body())),
    }
}

fn checkpoint(server: &Server) -> Result<(), String> {
    ask(server, "PUT", "/v1/stream/redacted", "")?;
    let appended = ask(
        server,
        "POST",
        "/v1/records/redacted",
        r#"{"value":"eA=="}"#,
    )?;
    let offset = &serde_json::from_str::<serde_json::Value>(&appended).unwrap()["offset"];
    let redaction = format!("/v1/records/redacted?offset={offset}");
    ask(server, "DELETE", &redaction, "").map(drop)
}

fn stop(server: &mut Server) -> Result<(), String> {
    server.process.signal(Signal::TERM);
    let status = eventually("the server's end", || server.process.ended());
    status.success().then_some(()).ok_or(status.to_string())
}
