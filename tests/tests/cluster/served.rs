//! Runs `proglog serve` on NATS or PostgreSQL.

use std::{
    io::{BufRead, BufReader, read_to_string},
    path::Path,
    process::Command,
    time::Duration,
};

use proglog_tests::program::{Running, proglog};
use ureq::{
    Agent,
    http::{Request, Response},
};

use crate::store::Store;

pub(crate) struct Served {
    pub(crate) process: Running,
    pub(crate) url: String,
    agent: Agent,
}

impl Served {
    pub(crate) fn start(store: &dyn Store, words: &str) -> Self {
        Self::try_start(store, words).unwrap()
    }

    /// Starts a server. If it exits before it listens, returns its output as the error.
    pub(crate) fn try_start(store: &dyn Store, words: &str) -> Result<Self, String> {
        Self::run(&mut store.on_engine(&format!("serve {words}")))
    }

    pub(crate) fn in_directory(directory: &Path) -> Self {
        let words = ["serve", "--engine", "native", "--dir"];
        Self::run(proglog().args(words).arg(directory)).unwrap()
    }

    fn run(command: &mut Command) -> Result<Self, String> {
        let mut process = Running::start(command.env("PROGLOG_LISTEN", "127.0.0.1:0"));
        let (_, output, errors) = process.pipes();
        let Some(Ok(line)) = BufReader::new(output).lines().next() else {
            return Err(read_to_string(errors).unwrap());
        };
        let errors = BufReader::new(errors).lines().map_while(Result::ok);
        std::thread::spawn(|| errors.for_each(|line| println!("{line}")));
        let url = line
            .split(' ')
            .find(|it| it.starts_with("http://"))
            .unwrap()
            .to_owned();
        let config = Agent::config_builder()
            .http_status_as_error(false)
            .max_idle_connections(64)
            .max_idle_connections_per_host(64)
            .timeout_global(Some(Duration::from_secs(180)));
        Ok(Self {
            process,
            url,
            agent: config.build().into(),
        })
    }

    /// Sends a request such as `POST /path`, and returns the status and the body of the answer.
    pub(crate) fn ask(&self, line: &str, headers: &[(&str, &str)], body: &str) -> (u16, String) {
        let answer = self.exchange(line, headers, body.as_bytes());
        (answer.status().as_u16(), answer.into_body())
    }

    /// Like [`Served::ask`], but returns the whole answer.
    pub(crate) fn exchange(
        &self,
        line: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Response<String> {
        let (method, path) = line.split_once(' ').unwrap();
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url));
        for (name, value) in headers
            .iter()
            .chain(&[("content-type", "application/json")])
        {
            request = request.header(*name, *value);
        }
        let answer = self.agent.run(request.body(body).unwrap()).unwrap();
        answer.map(|mut body| body.read_to_string().unwrap())
    }

    /// Returns the lines of a response as they arrive.
    pub(crate) fn lines(&self, path: &str) -> impl Iterator<Item = String> + use<> {
        let answer = self.agent.get(format!("{}{path}", self.url)).call();
        let body = BufReader::new(answer.unwrap().into_body().into_reader());
        body.lines().map(Result::unwrap)
    }

    /// Sends a request that must succeed.
    pub(crate) fn ok(&self, line: &str, body: &str) -> String {
        let (status, answer) = self.ask(line, &[], body);
        assert!(status < 300, "{line}: {status} {answer}");
        answer
    }

    /// Appends to a stream as a producer, and returns the status.
    pub(crate) fn produce(&self, stream: &str, id: &str, sequence: u64, body: &str) -> u16 {
        let sequence = sequence.to_string();
        let headers = [
            ("producer-id", id),
            ("producer-epoch", "0"),
            ("producer-seq", &sequence),
        ];
        self.ask(&format!("POST /v1/stream/{stream}"), &headers, body)
            .0
    }
}
