//! A restartable server with JSON streams.

use std::{ffi::OsStr, fs, path::PathBuf};

use proglog_harness::Server;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use ureq::http::Response;

use crate::program::{flip_a_bit, proglog};

pub(crate) struct Answer(pub(crate) Response<String>);

impl Answer {
    pub(crate) fn status(&self) -> u16 {
        self.0.status().as_u16()
    }

    pub(crate) fn header(&self, name: &str) -> &str {
        let value = self.0.headers().get(name);
        value.map_or("", |value| value.to_str().unwrap())
    }
}

pub(crate) const JSON: (&str, &str) = ("content-type", "application/json");

/// Formats `offset` as a protocol offset that stays valid even if the stream is deleted and recreated.
pub(crate) fn at(offset: u64) -> String {
    format!("{:016}_{offset:016}", 0)
}

/// A restartable server in a temporary directory, with methods for JSON streams.
pub(crate) struct Site {
    served: Option<Server>,
    engine: String,
    flags: Vec<String>,
    root: TempDir,
    pub(crate) dir: PathBuf,
}

impl Site {
    pub(crate) fn new(engine: &str, flags: &[&str]) -> Self {
        Self::of(engine, flags, tempfile::tempdir().unwrap())
    }

    pub(crate) fn of(engine: &str, flags: &[&str], root: TempDir) -> Self {
        let flags = ["--disk-reserve", "1M"]
            .iter()
            .chain(flags)
            .map(|&it| it.to_owned())
            .collect();
        let dir = root.path().join("data");
        let mut site = Self {
            served: None,
            engine: engine.to_owned(),
            flags,
            root,
            dir,
        };
        site.start();
        site
    }

    pub(crate) fn start(&mut self) {
        self.start_with(&[]);
    }

    pub(crate) fn start_with(&mut self, variables: &[(&str, &str)]) {
        let mut command = proglog(&self.engine, "serve", &[&"--dir", &self.dir]);
        command.args(&self.flags).envs(variables.iter().copied());
        self.served = Some(Server::start(command));
    }

    /// Ends the server, and returns its standard error.
    pub(crate) fn end(&mut self, signal: Signal) -> String {
        let served = self.served.take().unwrap();
        served.process.signal(signal);
        served.process.end().2
    }

    /// Stops the server with SIGTERM, and checks that it exits with 0.
    pub(crate) fn stop(&mut self) {
        self.served.take().unwrap().stop();
    }

    pub(crate) fn kill_and_start(&mut self) {
        self.end(Signal::KILL);
        self.start();
    }

    pub(crate) fn served(&self) -> &Server {
        self.served.as_ref().unwrap()
    }

    pub(crate) fn engine(&self) -> &str {
        &self.engine
    }

    /// Returns the value of a metric. `name` lacks the prefix `proglog_`.
    pub(crate) fn metric(&self, name: &str) -> u64 {
        let (all, name) = (
            self.send("GET /metrics", &[], ""),
            format!("proglog_{name} "),
        );
        let value = all.0.body().lines().find_map(|it| it.strip_prefix(&name));
        value.expect(&name).parse().unwrap()
    }

    pub(crate) fn url(&self, stream: &str) -> String {
        format!("{}/v1/stream/{stream}", self.served().url)
    }

    /// Returns a path beside the server's directory.
    pub(crate) fn beside(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub(crate) fn file(&self, stream: &str, file: &str) -> PathBuf {
        self.dir.join("streams").join(stream).join(file)
    }

    /// Damages the record that has this text.
    pub(crate) fn damage(&self, stream: &str, text: &str) {
        flip_a_bit(&self.file(stream, "0.store"), text.as_bytes());
    }

    pub(crate) fn cut_short(&self, stream: &str, file: &str) {
        let file = fs::File::options()
            .write(true)
            .open(self.file(stream, file));
        file.unwrap().set_len(20).unwrap();
    }

    /// Runs the program, and returns its exit code and its output.
    pub(crate) fn run(&self, verb: &str, args: &[&dyn AsRef<OsStr>]) -> (i32, String) {
        let output = proglog(&self.engine, verb, args).output().unwrap();
        (
            output.status.code().unwrap(),
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
        )
    }

    /// Exports a log with these flags, and imports it into an empty one. Neither command may print a note.
    pub(crate) fn copy(&self, from: &dyn AsRef<OsStr>, to: &dyn AsRef<OsStr>, flags: &[&str]) {
        let file = self.beside("copied");
        let mut args = vec![from, &file];
        args.extend(flags.iter().map(|it| it as &dyn AsRef<OsStr>));
        let exported = self.run("export", &args);
        let imported = self.run("import", &[to, &file, &"--append", &"--keep-gaps"]);
        for (code, said) in [exported, imported] {
            assert_eq!((code, said.lines().count()), (0, 1), "{said}");
        }
        std::fs::remove_file(file).unwrap();
    }

    /// Sends a request such as `PUT /v1/stream/a` with a body of JSON.
    pub(crate) fn send(&self, request: &str, headers: &[(&str, &str)], body: &str) -> Answer {
        Answer(self.served().exchange(request, headers, body.as_bytes()))
    }

    /// Sends a request that must succeed, and returns the answer's JSON.
    #[track_caller]
    pub(crate) fn ok(&self, request: &str, body: &str) -> Value {
        serde_json::from_str(&self.served().ok(request, body)).unwrap_or_default()
    }

    #[track_caller]
    pub(crate) fn create(&self, stream: &str, headers: &[(&str, &str)], body: &str) {
        assert_eq!(
            self.send(&format!("PUT /v1/stream/{stream}"), headers, body)
                .status(),
            201
        );
    }

    #[track_caller]
    pub(crate) fn fork(&self, stream: &str, source: &str) {
        self.create(stream, &[("stream-forked-from", source)], "");
    }

    pub(crate) fn append(&self, stream: &str, body: &str) -> u16 {
        self.send(&format!("POST /v1/stream/{stream}"), &[], body)
            .status()
    }

    /// Appends as a producer, and returns the status: 200 for a new request, 204 for a retry.
    pub(crate) fn produce(&self, stream: &str, producer: &str, seq: u64, body: &str) -> u16 {
        self.served().produce(stream, producer, seq, body)
    }

    pub(crate) fn close(&self, stream: &str, body: &str) {
        let closed = self.send(
            &format!("POST /v1/stream/{stream}"),
            &[("stream-closed", "true")],
            body,
        );
        assert_eq!(closed.status(), 204);
    }

    pub(crate) fn get(&self, stream: &str) -> Answer {
        self.send(&format!("GET /v1/stream/{stream}"), &[], "")
    }

    pub(crate) fn read(&self, stream: &str) -> String {
        self.get(stream).0.into_body()
    }
}
