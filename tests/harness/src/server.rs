//! A running `proglog serve`, and requests to it.

use std::{
    borrow::BorrowMut,
    io::{BufRead, BufReader},
    process::Command,
};

use serde_json::Value;
use ureq::{
    Agent,
    http::{Request, Response},
};

use crate::{
    PATIENCE, Running,
    environment::{ANY_PORT, LISTEN},
    wait_until,
};

/// A server that listens. Dropping it kills the server.
pub struct Server {
    /// The server's process.
    pub process: Running,
    /// The server's URL, without a slash at the end.
    pub url: String,
    agent: Agent,
}

impl Server {
    /// Starts a command that runs `proglog serve`, and waits until the server listens. Unless the command names an
    /// address, it gets a free port on 127.0.0.1.
    #[track_caller]
    pub fn start(command: impl BorrowMut<Command>) -> Self {
        Self::try_start(command).expect("the server starts")
    }

    /// Like [`Server::start`], but returns the server's standard error if it ends before it listens.
    pub fn try_start(mut command: impl BorrowMut<Command>) -> Result<Self, String> {
        let serve: &mut Command = command.borrow_mut();
        if serve.get_envs().all(|(name, _)| name != LISTEN) {
            serve.env(LISTEN, ANY_PORT);
        }
        // The server would warn of the tests' own variables.
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"PROGLOG_")
                && serve.get_envs().all(|it| it.0 != name)
            {
                serve.env_remove(name);
            }
        }
        let mut process = Running::start(command);
        let line = process.line();
        if line.is_empty() {
            return Err(process.end().2);
        }
        let url = line.split_whitespace().find(|it| it.starts_with("http"));
        Ok(Self {
            url: url.unwrap_or_else(|| panic!("no URL in {line:?}")).into(),
            process,
            agent: agent(0),
        })
    }

    /// Prepares for many requests: reuses connections, and prints the server's errors with the test's output.
    #[must_use]
    pub fn for_load(mut self) -> Self {
        self.process.print_errors();
        self.agent = agent(64);
        self
    }

    /// Returns the host and the port.
    pub fn address(&self) -> &str {
        self.url.split_once("://").unwrap().1
    }

    /// Sends a request such as `POST /path` with exactly these headers.
    pub fn try_send(
        &self,
        line: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<Response<String>, ureq::Error> {
        let (method, path) = line.split_once(' ').unwrap();
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (head, mut body) = self.agent.run(request.body(body)?)?.into_parts();
        Ok(Response::from_parts(head, body.read_to_string()?))
    }

    /// Sends a request whose body is JSON, unless `headers` give another type.
    #[track_caller]
    pub fn exchange(&self, line: &str, headers: &[(&str, &str)], body: &[u8]) -> Response<String> {
        let has_type = headers.iter().any(|it| it.0 == "content-type");
        let json = (!has_type).then_some(("content-type", "application/json"));
        let headers = [json.as_slice(), headers].concat();
        self.try_send(line, &headers, body).expect(line)
    }

    /// Like [`Server::exchange`], but returns only the status and the body.
    #[track_caller]
    pub fn ask(&self, line: &str, headers: &[(&str, &str)], body: &str) -> (u16, String) {
        let answer = self.exchange(line, headers, body.as_bytes());
        (answer.status().as_u16(), answer.into_body())
    }

    /// Sends a request that must succeed, and returns the body of the answer.
    #[track_caller]
    pub fn ok(&self, line: &str, body: &str) -> String {
        let (status, answer) = self.ask(line, &[], body);
        assert!((200..300).contains(&status), "{line}: {status} {answer}");
        answer
    }

    /// Appends to a stream as a producer, and returns the status: 200 for a new request, 204 for a retry.
    pub fn produce(&self, stream: &str, id: &str, sequence: u64, body: &str) -> u16 {
        let headers = [
            ("producer-id", id),
            ("producer-epoch", "0"),
            ("producer-seq", &sequence.to_string()),
        ];
        let line = format!("POST /v1/stream/{stream}");
        self.ask(&line, &headers, body).0
    }

    /// Sends a request without a body, and returns the status.
    pub fn status(&self, line: &str) -> u16 {
        self.ask(line, &[], "").0
    }

    /// Sends a request that must succeed, and returns the answer's JSON.
    #[track_caller]
    pub fn json(&self, line: &str, body: &str) -> Value {
        serde_json::from_str(&self.ok(line, body)).unwrap()
    }

    /// Returns the cursor at the end of a stream.
    pub fn end(&self, stream: &str) -> Option<String> {
        let answer = self.exchange(&format!("HEAD /v1/stream/{stream}"), &[], b"");
        let end = answer.headers().get("stream-next-offset")?;
        Some(end.to_str().unwrap().to_owned())
    }

    /// Returns the request that stores a summary of the whole stream.
    pub fn summary_request(&self, stream: &str) -> String {
        let removals = self.json(&format!("GET /v1/removals/{stream}"), "");
        let end = self.end(stream).unwrap();
        let revision = removals["revision"].as_str().unwrap();
        format!("PUT /v1/summary/{stream}?offset={end}&revision={revision}")
    }

    /// Waits until exactly `count` live reads are waiting for records.
    pub fn wait_for_readers(&self, count: u64) {
        let gauge = format!("waiting_readers {count}\n");
        wait_until("the readers wait", || {
            self.ok("GET /metrics", "").contains(&gauge)
        });
    }

    /// Returns the lines of a response as they arrive.
    pub fn lines(&self, path: &str) -> impl Iterator<Item = String> + use<> {
        let answer = self.agent.get(format!("{}{path}", self.url)).call();
        let body = BufReader::new(answer.unwrap().into_body().into_reader());
        body.lines().map(Result::unwrap)
    }

    /// Stops the server with SIGTERM, checks that it ends well, and returns its standard error.
    #[cfg(unix)]
    #[track_caller]
    pub fn stop(self) -> String {
        self.process.signal(rustix::process::Signal::TERM);
        let (code, _, errors) = self.process.end();
        assert_eq!(code, Some(0), "{errors}");
        errors
    }
}

fn agent(idle_connections_max: usize) -> Agent {
    let config = Agent::config_builder()
        .http_status_as_error(false)
        .max_idle_connections(idle_connections_max)
        .max_idle_connections_per_host(idle_connections_max)
        .timeout_global(Some(PATIENCE));
    config.build().into()
}
