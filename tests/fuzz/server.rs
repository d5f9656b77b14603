//! A server without sockets, for the targets that need one.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::{Arc, LazyLock},
    time::Duration,
};

use axum::{
    body::{Body, to_bytes},
    http::Request,
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use proglog::{Clock, Log, Options, storage::MemoryBackend};
use proglog_engine::Engine;
use proglog_server::{
    EngineKind, Home, Streams,
    http::{App, Guards, HttpOptions},
};
use serde_json::Value;
use tempfile::{TempDir, tempdir};
use tokio::{runtime::Runtime, time::timeout};

use crate::input::{halves, has_any};

/// The id of the stream `s` in [`sample_directory`].
pub(crate) const ID: u64 = 0x1234;
const RECORD_BYTES_MAX: u64 = 10_000;
/// How long to wait for a live read.
const LIVE: Duration = Duration::from_millis(3);

pub(crate) struct Server {
    app: App,
    streams: Arc<Streams>,
    runtime: Runtime,
}

#[derive(Debug, Default)]
pub(crate) struct Answer {
    /// The HTTP status, or 0 if the request was malformed or a live read is still waiting.
    pub(crate) status: u16,

    pub(crate) body: Vec<u8>,
}

impl Answer {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }
}

impl Server {
    pub(crate) fn start(directory: &Path, guards: Guards) -> proglog_engine::Result<Self> {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().build().unwrap();
        let _entered = runtime.enter();
        let clock = Clock::custom(|| 1_800_000_000_000);
        let options = Options::new().clock(clock).segment_bytes_max(300);
        let options = options
            .record_bytes_max(RECORD_BYTES_MAX)
            .prepare_bytes_max(0);
        let root: Box<dyn Engine> = Box::new(Log::open_on(MemoryBackend::new(), options.clone())?);
        let home = Home::directory(EngineKind::Native, directory);
        let streams = Arc::new(Streams::open_in(home, options, Default::default())?);
        let http = HttpOptions::for_records(RECORD_BYTES_MAX);
        let app = App::new(Arc::new(root), http, Arc::clone(&streams), guards);
        Ok(Self {
            app,
            streams,
            runtime,
        })
    }

    pub(crate) fn stop(self) -> proglog_engine::Result<()> {
        let _entered = self.runtime.enter();
        self.streams.stop();
        self.streams.close()
    }

    /// Sends a request: a line with the method and the target, a line for each header, an empty line, and the body.
    /// Every error must be JSON with a kind.
    pub(crate) fn ask(&self, text: impl AsRef<[u8]>) -> Answer {
        let (head, body) = halves(text.as_ref(), "\n\n");
        let mut lines = head.split(|&it| it == b'\n');
        let (method, target) = halves(lines.next().unwrap(), " ");
        let request = Request::builder().method(method).uri(target);
        let headers = lines.map(|it| halves(it, ": "));
        let request = headers.fold(request, |request, (name, value)| {
            request.header(name, value)
        });
        let Ok(request) = request.body(Body::from(body.to_vec())) else {
            return Answer::default();
        };
        let mut answer = Answer::default();
        let exchange = async {
            let (head, body) = self.app.respond(request).await.unwrap().into_parts();
            let body = to_bytes(body, usize::MAX).await.unwrap().to_vec();
            answer = Answer {
                status: head.status.as_u16(),

                body,
            };
        };
        // Percent-encoding could hide `live` or `wait`, so treat any query with `%` as live.
        let is_live = has_any(halves(target, "?").1, &["live", "wait", "%"]);
        match is_live && matches!(method, b"GET" | b"HEAD") || has_any(target, &["/v1/follow"]) {
            true => {
                _ = self
                    .runtime
                    .block_on(async { timeout(LIVE, exchange).await })
            }
            false => self.runtime.block_on(exchange),
        }
        let kind = answer.json()["kind"].clone();
        let is_described = kind.is_string() && kind != "bug";
        assert!(
            answer.status < 400 || is_described || answer.body.is_empty() && method == b"HEAD",
            "{answer:?}"
        );
        answer
    }

    /// Returns a stream's records as lines of JSON, or the HTTP status if the read fails.
    pub(crate) fn records(&self, name: &str) -> Result<String, u16> {
        let name = utf8_percent_encode(name, NON_ALPHANUMERIC);
        let read = |from: &Value| {
            self.ask(format!(
                "GET /v1/records/{name}?from={from}\nAccept: application/x-ndjson"
            ))
        };
        let mut answer = read(&0.into());
        if let lowest @ Value::Number(_) = &answer.json()["lowest_offset"] {
            answer = read(lowest);
        }
        match answer.status {
            200 => Ok(String::from_utf8(answer.body).unwrap()),
            status => Err(status),
        }
    }

    /// Returns the [`records`](Self::records) of all streams.
    pub(crate) fn contents(&self) -> BTreeMap<String, Result<String, u16>> {
        let list = self.ask("GET /v1/streams").json();
        let names = list["streams"].as_array().unwrap().iter();
        let names = names.map(|it| it["name"].as_str().unwrap());
        names.map(|it| (it.to_owned(), self.records(it))).collect()
    }
}

/// Removes a metadata file's checksum, so that the server accepts changes to it.
pub(crate) fn unsealed(json: &[u8]) -> Vec<u8> {
    let (before, after) = halves(json, ",\"checksum\":\"");
    [before, halves(after, "\"").1].concat()
}

struct Sample {
    files: Vec<(PathBuf, Vec<u8>)>,
    contents: BTreeMap<String, Result<String, u16>>,
}

static SAMPLE: LazyLock<Sample> = LazyLock::new(|| {
    let root = tempdir().unwrap();
    let server = Server::start(root.path(), Guards::default()).unwrap();
    let producer = "POST /v1/stream/s\nContent-Type: text/plain\nProducer-Id: p\nProducer-Epoch: 1";
    for request in [
        "PUT /v1/stream/other\nContent-Type: text/plain\n\nuntouched",
        "PUT /v1/stream/s\nContent-Type: text/plain\n\nzero",
        &format!("{producer}\nProducer-Seq: 0\nStream-Seq: a\n\none"),
        &format!("{producer}\nProducer-Seq: 1\n\ntwo"),
        "DELETE /v1/records/s?offset=1",
        "PUT /v1/readers/r/s\n\n{\"offset\":2}",
    ] {
        let answer = server.ask(request);
        assert!((200..300).contains(&answer.status), "{request}: {answer:?}");
    }
    let contents = server.contents();
    server.streams.tidy();
    server.stop().unwrap();
    let config = root.path().join("streams/s/stream.json");
    let mut json: Value = serde_json::from_slice(&unsealed(&fs::read(&config).unwrap())).unwrap();
    json["id"] = ID.into();
    fs::write(config, json.to_string()).unwrap();
    let directories = ["", "streams/other", "streams/s"].map(|it| root.path().join(it));
    let paths = directories.iter().flat_map(|it| fs::read_dir(it).unwrap());
    let paths = paths.map(|it| it.unwrap().path());
    let paths = paths.filter(|it| it.is_file() && !it.ends_with("streams.spare"));
    let file = |it: PathBuf| {
        (
            it.strip_prefix(&root).unwrap().into(),
            fs::read(&it).unwrap(),
        )
    };
    let files = paths.map(file).collect();
    Sample { files, contents }
});

/// Returns the directory of a stopped server with the streams `other` and `s`. `s` has a file of every kind.
pub(crate) fn sample_directory() -> TempDir {
    let root = tempdir().unwrap();
    for stream in ["streams/other", "streams/s"] {
        fs::create_dir_all(root.path().join(stream)).unwrap();
    }
    for (path, content) in &SAMPLE.files {
        fs::write(root.path().join(path), content).unwrap();
    }
    root
}

/// Returns the records that a stream has in [`sample_directory`].
pub(crate) fn sample_records(name: &str) -> Result<String, u16> {
    SAMPLE.contents[name].clone()
}
