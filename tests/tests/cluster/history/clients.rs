//! Clients that send requests to random servers, and record the outcomes in a history.

use std::{
    collections::HashMap,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use fastrand::Rng;
use serde::Deserialize;
use serde_json::{Value, json};
use ureq::{Agent, http::Request};

use super::checker::{Did, Event, TTL};

pub(super) const SHARED: [&str; 2] = ["lasting-shared", "lasting-trimmed"];
/// How many requests `churn` sends to one stream name before it moves on. The checker's search needs short histories.
const REQUESTS_A_NAME: u64 = 20;
/// The attempts allowed for a request during a rolling restart: two for each server.
const CALM_ATTEMPTS_MAX: usize = 6;
/// The requests allowed for reaching a stream's end. With a planted bug, a server can report an end that it never reaches.
const PAGES_MAX: usize = 1000;

/// The state that all clients share.
pub(super) struct Load {
    pub(super) history: Mutex<Vec<Event>>,
    /// Unexpected responses, which are errors in any history.
    pub(super) surprises: Mutex<Vec<String>>,
    /// How many requests each server has answered.
    pub(super) answers: [AtomicU64; 3],
    /// Set once no more faults will happen.
    pub(super) is_calm: AtomicBool,
    pub(super) is_over: AtomicBool,
    /// A read that began before this time may have reached a primary that was being deposed.
    doubted_until: Mutex<Duration>,
    ports: [u16; 3],
    pub(super) began: Instant,
    values: AtomicU64,
    churned: AtomicU64,
}

impl Load {
    pub(super) fn on(ports: [u16; 3]) -> Self {
        Self {
            history: Mutex::default(),
            surprises: Mutex::default(),
            answers: Default::default(),
            is_calm: AtomicBool::new(false),
            is_over: AtomicBool::new(false),
            doubted_until: Mutex::default(),
            ports,
            began: Instant::now(),
            values: AtomicU64::new(0),
            churned: AtomicU64::new(0),
        }
    }

    /// Runs `fault`. If `is_doubted`, omits concurrent reads from the history. Writes are always recorded.
    pub(super) fn doubt_reads_if(&self, is_doubted: bool, fault: impl FnOnce()) {
        if !is_doubted {
            return fault();
        }
        *self.doubted_until.lock().unwrap() = Duration::MAX;
        fault();
        *self.doubted_until.lock().unwrap() = self.began.elapsed();
    }

    pub(super) fn has_surprises(&self) -> bool {
        !self.surprises.lock().unwrap().is_empty()
    }

    fn is_doubted(&self, began: Duration) -> bool {
        began < *self.doubted_until.lock().unwrap()
    }
}

pub(super) struct Client<'a> {
    load: &'a Load,
    id: u64,
    rng: Rng,
    agent: Agent,
    server: usize,
    /// The request timeout for each server. It grows whenever it expires, so that a slow server can still answer.
    timeouts: [Duration; 3],
    /// The client's read cursor in each stream.
    cursors: HashMap<String, Cursor>,
    /// The bodies that this producer has appended to each stream.
    produced: HashMap<String, Vec<String>>,
}

#[derive(Clone)]
struct Cursor {
    text: String,
    /// The message before the cursor.
    last: Option<u64>,
    /// The start time of the read that returned the cursor.
    began: Duration,
}

/// A request such as `POST /path`, its headers and its body.
type Call<'a> = (&'a str, &'a [(&'a str, &'a str)], &'a str);

struct Answer {
    status: u16,
    cursor: String,
    is_up_to_date: bool,
    body: String,
}

/// Why a request has no answer.
enum Failed {
    NotSent,
    Unknown,
}

impl<'a> Client<'a> {
    pub(super) fn new(load: &'a Load, id: u64, seed: u64) -> Self {
        let config = Agent::config_builder().http_status_as_error(false);
        Self {
            load,
            id,
            rng: Rng::with_seed(seed ^ id << 48),
            agent: config.build().into(),
            server: 0,
            timeouts: [TTL; 3],
            cursors: HashMap::new(),
            produced: HashMap::new(),
        }
    }

    /// Repeats a step until the load is over.
    pub(super) fn run(mut self, step: fn(&mut Self)) {
        while !self.load.is_over.load(SeqCst) && !self.load.has_surprises() {
            // Stay with a server for a while, so that the others fall behind.
            if self.rng.u8(..3) == 0 {
                self.server = self.rng.usize(..3);
            }
            step(&mut self);
        }
    }

    /// Sends a request to a shared stream, or to the client's own.
    pub(super) fn use_lasting(&mut self) {
        let own = own_stream(self.id);
        let stream = [SHARED[0], SHARED[0], SHARED[1], &own][self.rng.usize(..4)];
        match self.rng.u8(..20) {
            0..6 => self.produce(stream),
            6..8 => self.produce_again(stream),
            8..10 => self.append(stream, None),
            10..14 => {
                let cursor = self.read_on(stream, "");
                self.server = self.rng.usize(..3);
                self.append(stream, Some(&cursor));
            }
            14 if stream == SHARED[1] => self.trim(stream),
            _ => drop(self.read_on(stream, "")),
        }
        self.pause_ms(20);
    }

    pub(super) fn follow(&mut self) {
        self.read_on(SHARED[0], "&live=long-poll");
    }

    /// Races with other clients to create, fork and delete a stream.
    pub(super) fn churn(&mut self) {
        let number = self.load.churned.fetch_add(1, SeqCst) / REQUESTS_A_NAME;
        let stream = &format!("churn-{number}");
        match self.rng.u8(..12) {
            0..3 => self.create(stream, &[]),
            3..5 => self.delete(stream),
            5..8 => self.append(stream, None),
            8 if number % 2 == 1 => self.fork(stream),
            _ => self.read_whole(stream),
        }
        self.pause_ms(100);
    }

    /// Keeps a stream with a TTL alive by using it through one server, and sometimes lets it expire.
    pub(super) fn expire(&mut self) {
        let stream = &format!("brief-{}", self.value());
        let ttl = &[("stream-ttl", &*TTL.as_secs().to_string())];
        for _ in 0..3 {
            self.create(stream, ttl);
            self.server = self.rng.usize(..3);
            let is_reader = self.rng.bool();
            for _ in 0..self.rng.u8(..8) {
                self.pause_ms(600);
                match is_reader {
                    true => self.read_whole(stream),
                    false => self.append(stream, None),
                }
            }
            self.server = self.rng.usize(..3);
            self.read_whole(stream);
            self.pause_ms(2500);
        }
    }

    pub(super) fn prepare(&mut self, stream: &str) {
        self.insist((&format!("PUT /v1/stream/{stream}"), &[], ""), &[200, 201]);
    }

    /// Reads all messages that the stream still has.
    pub(super) fn read_all(&mut self, stream: &str) {
        self.cursors.remove(stream);
        self.read_on(stream, "");
    }

    /// Reads the stream through each server, so that the checker sees its final state on all of them.
    pub(super) fn read_everywhere(&mut self, stream: &str) {
        for server in 0..3 {
            self.server = server;
            match stream.starts_with("lasting") {
                true => self.read_all(stream),
                false => self.read_whole(stream),
            }
        }
    }

    fn produce(&mut self, stream: &str) {
        let ((value, body), began) = (self.message(), self.now());
        let bodies = self.produced.entry(stream.to_owned()).or_default();
        bodies.push(body);
        let sequence = bodies.len() - 1;
        if let Some(offset) = self.send_as_producer(stream, sequence, &[200, 204]) {
            let did = Did::Append {
                value,
                expected: None,
                offset,
            };
            self.record(stream, began, true, did);
        }
    }

    fn produce_again(&mut self, stream: &str) {
        let count = self.produced.get(stream).map_or(0, Vec::len);
        if let Some(sequence) = count.checked_sub(self.rng.usize(1..4)) {
            self.send_as_producer(stream, sequence, &[204]);
        }
    }

    /// Appends as a producer, and returns the offset if the response has one. Odd-numbered clients put the producer in
    /// the JSON record, even-numbered ones in HTTP headers.
    fn send_as_producer(
        &mut self,
        stream: &str,
        sequence: usize,
        ok: &[u16],
    ) -> Option<Option<u64>> {
        let body = self.produced[stream][sequence].clone();
        if self.id % 2 == 1 {
            let producer = json!({"id": self.id.to_string().repeat(4), "sequence": sequence});
            let record = json!({"value": BASE64_STANDARD.encode(body), "producer": producer});
            let line = format!("POST /v1/records/{stream}");
            let answer = self.insist((&line, &[], &record.to_string()), &[200])?;
            return Some(serde_json::from_str::<Value>(&answer.body).unwrap()["offset"].as_u64());
        }
        let (id, sequence) = (self.id.to_string(), sequence.to_string());
        let headers = [
            ("producer-id", &*id),
            ("producer-epoch", "0"),
            ("producer-seq", &sequence),
        ];
        let answer = self.insist((&format!("POST /v1/stream/{stream}"), &headers, &body), ok)?;
        Some((answer.status == 200).then(|| offset_of(&answer.cursor) - 1))
    }

    /// Appends without a producer, and so without retries.
    fn append(&mut self, stream: &str, if_match: Option<&str>) {
        let ((value, body), began) = (self.message(), self.now());
        let if_match = if_match.filter(|it| *it != "-1");
        let headers = Vec::from_iter(if_match.map(|it| ("if-match", it)));
        let line = format!("POST /v1/stream/{stream}");
        let answer = self.send((&line, &headers, &body), &[204, 404, 410, 412]);
        let expected = if_match.map(offset_of);
        let appended = |offset| Did::Append {
            value,
            expected,
            offset,
        };
        self.conclude(stream, began, answer, appended(None), |answer| {
            Some(match (answer.status, expected) {
                (204, _) => appended(Some(offset_of(&answer.cursor) - 1)),
                (412, _) if self.load.is_doubted(self.cursors[stream].began) => return None,
                (412, Some(expected)) => Did::Mismatch { value, expected },
                _ => Did::Miss,
            })
        });
    }

    /// Reads from the client's cursor to the stream's end, and returns the new cursor.
    fn read_on(&mut self, stream: &str, live: &str) -> String {
        for _ in 0..PAGES_MAX {
            let (held, began) = (self.cursors.get(stream).cloned(), self.now());
            let from = held.as_ref().map(|it| offset_of(&it.text));
            let cursor = held.as_ref().map_or("-1", |it| &it.text).to_owned();
            let line = format!("GET /v1/stream/{stream}?offset={cursor}{live}");
            let ok: &[u16] = match from {
                Some(_) => &[200, 204, 409, 410],
                None => &[200, 204],
            };
            let answer = match live {
                "" => self.insist((&line, &[], ""), ok),
                _ => self.send((&line, &[], ""), ok).ok(),
            };
            let Some(answer) = answer else {
                return cursor;
            };
            if answer.status == 409 {
                // A 409 is valid only if a failover may have dropped unacknowledged messages that the client had read.
                if !held.is_some_and(|it| self.load.is_doubted(it.began)) {
                    self.surprise(format!("{line}: 409 {}", answer.body));
                }
                self.cursors.remove(stream);
                continue;
            }
            if let (410, Some(from)) = (answer.status, from) {
                // A 410 means that `from` was trimmed. Record it as a read from the start that is empty up to `from`.
                let did = Did::Read {
                    from: None,
                    values: Vec::new(),
                    next: from + 1,
                    is_end: false,
                };
                self.record(stream, began, true, did);
                self.cursors.remove(stream);
                continue;
            }
            let last = held.and_then(|it| it.last);
            self.record(stream, began, true, answer.read(from, last));
            let (text, last) = (answer.cursor.clone(), answer.values().pop().or(last));
            self.cursors
                .insert(stream.to_owned(), Cursor { text, last, began });
            if answer.is_up_to_date {
                return answer.cursor;
            }
        }
        self.surprise(format!("{stream} has no end after {PAGES_MAX} reads"));
        "-1".to_owned()
    }

    /// Trims the stream. Reads it first, because the checker must see every message.
    fn trim(&mut self, stream: &str) {
        let began = self.now();
        self.read_all(stream);
        if self.load.is_doubted(began) {
            return;
        }
        let end = self.cursors.get(stream).map_or(0, |it| offset_of(&it.text));
        let before = end.saturating_sub(self.rng.u64(..5));
        self.record(stream, self.now(), false, Did::Trim { before });
        let line = format!("DELETE /v1/records/{stream}?before={before}");
        let _ = self.send((&line, &[], ""), &[200]);
    }

    fn read_whole(&mut self, stream: &str) {
        let (line, began) = (format!("GET /v1/stream/{stream}?offset=-1"), self.now());
        if let Some(answer) = self.insist((&line, &[], ""), &[200, 404, 410]) {
            let did = match answer.status {
                200 => answer.read(None, None),
                _ => Did::Miss,
            };
            self.record(stream, began, true, did);
        }
    }

    fn create(&mut self, stream: &str, headers: &[(&str, &str)]) {
        let ((value, body), began) = (self.message(), self.now());
        let headers = [headers, &[("if-none-match", "*")]].concat();
        let line = format!("PUT /v1/stream/{stream}");
        // Allow 409 for odd-numbered streams, which get forked: a deleted stream's name stays taken while it has forks.
        let ok: &[u16] =
            match stream.starts_with("churn") && stream.ends_with(['1', '3', '5', '7', '9']) {
                true => &[201, 412, 409],
                false => &[201, 412],
            };
        let answer = self.send((&line, &headers, &body), ok);
        self.conclude(
            stream,
            began,
            answer,
            Did::Create(value),
            |answer| match answer.status {
                201 => Some(Did::Create(value)),
                412 => Some(Did::Exists),
                _ => None,
            },
        );
    }

    fn delete(&mut self, stream: &str) {
        let (line, began) = (format!("DELETE /v1/stream/{stream}"), self.now());
        let answer = self.send((&line, &[], ""), &[204, 404, 410]);
        self.conclude(stream, began, answer, Did::Delete, |answer| {
            Some(match answer.status {
                204 => Did::Delete,
                _ => Did::Miss,
            })
        });
    }

    /// Forks a stream. The history records the fork's content as a read of the source.
    fn fork(&mut self, source: &str) {
        let (fork, began) = (format!("/v1/stream/fork-{}", self.value()), self.now());
        let headers = [("stream-forked-from", &*format!("/v1/stream/{source}"))];
        let answer = self.send((&format!("PUT {fork}"), &headers, ""), &[201, 404, 409]);
        let (server, ended) = (self.server, self.now());
        if !answer.is_ok_and(|it| it.status == 201) {
            return;
        }
        self.pause_ms(300);
        self.server = self.rng.usize(..3);
        if let Some(answer) = self.insist((&format!("GET {fork}"), &[], ""), &[200]) {
            self.load.history.lock().unwrap().push(Event {
                stream: source.to_owned(),
                server,
                began,
                ended,
                did: answer.read(None, None),
            });
        }
        self.insist((&format!("DELETE {fork}"), &[], ""), &[204, 404]);
    }

    /// Records a write that is not retried. `read` interprets the answer; `perhaps` is used if the outcome is unknown.
    fn conclude(
        &self,
        stream: &str,
        began: Duration,
        answer: Result<Answer, Failed>,
        perhaps: Did,
        read: impl FnOnce(Answer) -> Option<Did>,
    ) {
        match answer.map(read) {
            Ok(Some(did)) => self.record(stream, began, true, did),
            Err(Failed::Unknown) => self.record(stream, began, false, perhaps),
            Ok(None) | Err(Failed::NotSent) => {}
        }
    }

    fn record(&self, stream: &str, began: Duration, is_certain: bool, did: Did) {
        let is_read = matches!(
            did,
            Did::Read { .. } | Did::Mismatch { .. } | Did::Exists | Did::Miss
        );
        if is_read && self.load.is_doubted(began) {
            return;
        }
        self.load.history.lock().unwrap().push(Event {
            stream: stream.to_owned(),
            server: self.server,
            began,
            ended: if is_certain {
                self.now()
            } else {
                Duration::MAX
            },
            did,
        });
    }

    /// Tries one server after another until one answers. Returns `None` after an unexpected response.
    fn insist(&mut self, call: Call<'_>, ok: &[u16]) -> Option<Answer> {
        let (is_calm, mut attempts) = (self.load.is_calm.load(SeqCst), 0);
        while !self.load.has_surprises() {
            if let Ok(answer) = self.send(call, ok) {
                return Some(answer);
            }
            attempts += 1;
            if is_calm && attempts == CALM_ATTEMPTS_MAX {
                self.surprise(format!("{} has failed {attempts} times", call.0));
            }
        }
        None
    }

    /// Sends a request once. After a failure, the client moves to the next server.
    fn send(&mut self, call: Call<'_>, ok: &[u16]) -> Result<Answer, Failed> {
        let failed = match self.exchange(call) {
            Ok(answer) if ok.contains(&answer.status) => {
                self.load.answers[self.server].fetch_add(1, SeqCst);
                self.timeouts[self.server] = (self.timeouts[self.server] / 2).max(TTL);
                return Ok(answer);
            }
            Ok(Answer { status: 503, .. }) => Failed::Unknown,
            Ok(Answer { status, body, .. }) => {
                self.surprise(format!("{} {:?}: {status} {body}", call.0, call.1));
                Failed::Unknown
            }
            Err(ureq::Error::Io(error))
                if error.kind() == std::io::ErrorKind::ConnectionRefused =>
            {
                Failed::NotSent
            }
            Err(error) => {
                if matches!(error, ureq::Error::Timeout(_)) {
                    self.timeouts[self.server] = (self.timeouts[self.server] * 3 / 2).min(60 * TTL);
                }
                Failed::Unknown
            }
        };
        self.server = (self.server + 1) % 3;
        self.pause_ms(50);
        Err(failed)
    }

    fn exchange(&self, (line, headers, body): Call<'_>) -> Result<Answer, ureq::Error> {
        let (method, path) = line.split_once(' ').unwrap();
        let url = format!("http://127.0.0.1:{}{path}", self.load.ports[self.server]);
        let mut request = Request::builder().method(method).uri(url);
        for (name, value) in headers
            .iter()
            .chain(&[("content-type", "application/json")])
        {
            request = request.header(*name, *value);
        }
        let timeout = match self.load.is_calm.load(SeqCst) && !path.contains("live=") {
            true => 180 * TTL,
            false => self.timeouts[self.server],
        };
        let request = self.agent.configure_request(request.body(body).unwrap());
        let request = request.timeout_global(Some(timeout)).build();
        let (head, mut body) = self.agent.run(request)?.into_parts();
        let cursor = head.headers.get("stream-next-offset");
        Ok(Answer {
            status: head.status.as_u16(),
            cursor: cursor.map_or("", |it| it.to_str().unwrap()).to_owned(),
            is_up_to_date: head.headers.contains_key("stream-up-to-date"),
            body: body.read_to_string()?,
        })
    }

    fn surprise(&self, what: String) {
        let what = format!("{:.3?}, server {}: {what}", self.now(), self.server);
        self.load.surprises.lock().unwrap().push(what);
    }

    /// Returns a new value, and a message with it. Some messages exceed the nodes' `max_payload`.
    fn message(&mut self) -> (u64, String) {
        let padding = "x".repeat(if self.rng.u8(..50) == 0 { 20_000 } else { 0 });
        let value = self.value();
        (
            value,
            format!(r#"{{"value":{value},"padding":"{padding}"}}"#),
        )
    }

    fn value(&self) -> u64 {
        self.load.values.fetch_add(1, SeqCst)
    }

    fn now(&self) -> Duration {
        self.load.began.elapsed()
    }

    fn pause_ms(&mut self, ms_max: u64) {
        if !self.load.is_over.load(SeqCst) {
            thread::sleep(Duration::from_millis(self.rng.u64(..ms_max)));
        }
    }
}

impl Answer {
    /// Converts the response to a `Did::Read`. Prepends `last`, the message before the cursor, because by accepting the
    /// cursor the server confirms that message.
    fn read(&self, from: Option<u64>, last: Option<u64>) -> Did {
        Did::Read {
            from: from.map(|it| it - u64::from(last.is_some())),
            values: last.into_iter().chain(self.values()).collect(),
            next: offset_of(&self.cursor),
            is_end: self.is_up_to_date,
        }
    }

    fn values(&self) -> Vec<u64> {
        #[derive(Deserialize)]
        struct Message {
            value: u64,
        }
        let messages: Vec<Message> = match self.status {
            204 => Vec::new(),
            _ => serde_json::from_str(&self.body).unwrap(),
        };
        messages.iter().map(|it| it.value).collect()
    }
}

pub(super) fn own_stream(client: u64) -> String {
    format!("lasting-{client}")
}

fn offset_of(cursor: &str) -> u64 {
    cursor.split_once('_').unwrap().1.parse().unwrap()
}
