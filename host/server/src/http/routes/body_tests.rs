//! Sends broken bodies to every route in the table that reads a body, over HTTP/1.1 and HTTP/2.

use std::{
    env, fs,
    future::pending,
    path::Path,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use axum::{
    body::{Body, Bytes, to_bytes},
    http::{Method, Request},
};
use futures_util::stream;
use proglog::Options;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, duplex},
    time::{sleep, timeout},
};

use super::{GRPC, REST};
use crate::{
    EngineKind, Mode, StreamLimits, Streams, Token, Tokens,
    http::{
        App, Guards, HttpOptions,
        http1::{self, Connection},
        http2,
    },
    limits::budget::{BUDGET, limit_memory},
};

/// Set in the process that runs only this test. Other tests would use the same budget.
const ALONE: &str = "TEST_RUNS_ALONE";
/// Beginnings of bodies that some route would store if it took them for whole.
const BEGINNINGS: [&str; 5] = [
    r#""MQ==""#,
    r#"{"record":"MQ=="}"#,
    r#"{"offset":0}"#,
    r#"{"retain_seconds":999}"#,
    r#"{"files":[{"id":"f#0123456789ab"}]}"#,
];
const ITEMS: usize = 200_000;

/// What a client does after it has sent some bytes.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Ending {
    Cut,
    Stalled,
    Complete,
}

struct Client<'a> {
    app: &'a App,
    method: Method,
    path: String,
}

impl<'a> Client<'a> {
    fn new(app: &'a App, method: Method, pattern: &str, stream: &str) -> Self {
        let call = if pattern.contains("Health") {
            "Check"
        } else {
            "ServerReflectionInfo"
        };
        let path = pattern.replace("{*name}", stream).replace("{method}", call);
        let path = path.replace(['{', '}'], "");
        Self { app, method, path }
    }

    fn is_grpc(&self) -> bool {
        self.path.contains(".v1")
    }

    fn content_type(&self) -> &str {
        if self.is_grpc() {
            "application/grpc"
        } else {
            "application/json"
        }
    }

    fn request<B>(&self, body: B) -> Request<B> {
        let request = Request::builder()
            .method(&self.method)
            .uri(format!("http://test{}", self.path))
            .header("authorization", "Bearer secret")
            .header("content-type", self.content_type());
        request.body(body).unwrap()
    }

    async fn ask(&self, body: &'static str) -> Bytes {
        let response = self
            .app
            .answer(self.request(body.into()), None)
            .await
            .unwrap();
        assert!(response.status().is_success(), "{}", self.path);
        to_bytes(response.into_body(), usize::MAX).await.unwrap()
    }

    async fn reads_body(&self) -> bool {
        let is_read = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_read);
        let body = Body::from_stream(stream::once(async move {
            flag.store(true, SeqCst);
            Err::<Bytes, _>("broken")
        }));
        let _response = self.app.answer(self.request(body), None).await;
        settle().await;
        is_read.load(SeqCst)
    }

    /// Waits for the end of the response, and returns its status.
    async fn over_http1(&self, body: &[u8], ending: Ending) -> u16 {
        let (mut client, server) = duplex(1 << 20);
        let (method, path, content_type) = (&self.method, &self.path, self.content_type());
        let length = body.len() + usize::from(ending != Ending::Complete);
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: test\r\nAuthorization: Bearer secret\r\nConnection: close\r\n\
             Content-Type: {content_type}\r\nContent-Length: {length}\r\n\r\n"
        );
        client
            .write_all(&[head.as_bytes(), body].concat())
            .await
            .unwrap();
        if ending == Ending::Cut {
            client.shutdown().await.unwrap();
        }
        tokio::spawn(http1::serve(
            Connection::new(Box::new(server)),
            None,
            self.app.clone(),
            pending(),
        ));
        let mut response = Vec::new();
        client.read_to_end(&mut response).await.unwrap();
        str::from_utf8(&response[9..12]).unwrap().parse().unwrap()
    }

    /// Like [`Client::over_http1`]. A request that was cut has no response.
    async fn over_http2(&self, body: &[u8], ending: Ending) -> Option<u16> {
        let (client, server) = duplex(1 << 20);
        tokio::spawn(http2::serve(
            Connection::new(Box::new(server)),
            self.app.clone(),
            pending(),
        ));
        let (mut client, connection) = h2::client::handshake(client).await.unwrap();
        tokio::spawn(connection);
        let (response, mut upload) = client.send_request(self.request(()), false).unwrap();
        upload
            .send_data(body.to_vec().into(), ending == Ending::Complete)
            .unwrap();
        if ending == Ending::Cut {
            settle().await;
            assert_eq!(reserved()[0], body.len(), "{} counts its body", self.path);
            upload.send_reset(h2::Reason::NO_ERROR);
            settle().await;
            return None;
        }
        let mut response = response.await.unwrap();
        while let Some(Ok(_)) = response.body_mut().data().await {}
        Some(response.status().as_u16())
    }

    /// Returns the bodies to send. Those with many items are invalid only at their end.
    fn bodies(&self) -> Vec<(Vec<u8>, Ending)> {
        if self.is_grpc() {
            let fields = [b"\x78\0".repeat(ITEMS), vec![0xff]].concat();
            let length = u32::try_from(fields.len()).unwrap().to_be_bytes();
            let begun = b"\0\0\0\0\x07\n\x03\n\x01x";
            return vec![
                (begun.to_vec(), Ending::Cut),
                (begun.to_vec(), Ending::Stalled),
                ([&[0][..], &length, &fields].concat(), Ending::Complete),
            ];
        }
        let mut bodies = Vec::from(BEGINNINGS.map(|it| (it.into(), Ending::Cut)));
        bodies.push((BEGINNINGS[0].into(), Ending::Stalled));
        // These routes search a small body for `dry_run`, and ignore a large one.
        if self.method == Method::DELETE || self.path.starts_with("/v1/removed/") {
            return bodies;
        }
        let lists = ["[", r#"{"files":["#].map(|it| it.to_owned() + &"{},".repeat(ITEMS));
        bodies.extend(lists.map(|it| (it.into(), Ending::Complete)));
        bodies
    }
}

/// Waits until all tasks are idle: only then does the paused clock advance.
async fn settle() {
    sleep(Duration::from_millis(1)).await;
}

/// Returns how much of each pool is in use.
fn reserved() -> [usize; 6] {
    let pools = [
        &BUDGET.bodies,
        BUDGET.appends(0),
        BUDGET.appends(usize::MAX),
        BUDGET.responses(0),
        BUDGET.responses(usize::MAX),
        &BUDGET.followed_streams,
    ];
    pools.map(|it| it.size - it.free())
}

fn peak_mib() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let mut words = status.split_whitespace().skip_while(|it| *it != "VmHWM:");
    words.nth(1).unwrap().parse::<u64>().unwrap() >> 10
}

async fn stored(app: &App) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    for (method, path) in [
        (Method::GET, "/v1/info"),
        (Method::GET, "/v1/info/s"),
        (Method::GET, "/v1/settings/s"),
        (Method::GET, "/v1/removals/s"),
        (Method::GET, "/v1/streams?prefix=new"),
        (Method::POST, "/v1/positions"),
        (Method::POST, "/v1/positions/s"),
    ] {
        let client = Client::new(app, method, path, "");
        all.push(client.ask(r#"{"origins":[""]}"#).await.to_vec());
    }
    all
}

fn start(directory: &Path) -> App {
    let (file, logs, kind) = (
        directory.join("tokens"),
        directory.join("logs"),
        EngineKind::Native,
    );
    let token = Token {
        name: "ops".to_owned(),
        admin: vec!["*".to_owned()],
        sha256: Token::hash("secret"),
        ..Token::default()
    };
    Tokens::add(&file, &token, &Default::default(), false).unwrap();
    let guards = Guards {
        tokens: Some(Arc::new(Tokens::open(file).unwrap())),
        ..Guards::default()
    };
    let engine = crate::open(kind, &logs, Mode::Write, Options::new()).unwrap();
    let limits = StreamLimits {
        bytes_max: None,
        disk_reserve_bytes: 0,
    };
    let streams = Arc::new(Streams::open(&logs, kind, Options::new(), limits));
    App::new(
        Arc::new(engine),
        HttpOptions::for_records(1 << 20),
        streams,
        guards,
    )
}

#[tokio::test(start_paused = true)]
async fn no_route_stores_a_broken_body_or_keeps_its_memory() {
    if env::var_os(ALONE).is_none() {
        let mut alone = Command::new(env::current_exe().unwrap());
        let output = alone
            .arg("routes::body_tests")
            .env(ALONE, "1")
            .output()
            .unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        return assert!(printed.contains("ok. 1 passed"), "{printed}");
    }
    assert!(limit_memory(16 << 20));
    let directory = tempfile::tempdir().unwrap();
    let app = &start(directory.path());
    let create = async |name| {
        Client::new(app, Method::PUT, "/v1/stream/{*name}", name)
            .ask("1")
            .await
    };
    let mut clients = Vec::new();
    for route in REST.iter().chain(GRPC) {
        for path in route.paths() {
            let client = |stream| Client::new(app, route.method.clone(), &path, stream);
            // An earlier route may have deleted this stream.
            create("probe").await;
            if client("probe").reads_body().await {
                let creates = route.method == Method::PUT && path.starts_with("/v1/stream/");
                clients.push(client(if creates { "new" } else { "s" }));
            }
        }
    }
    assert!(clients.len() >= 20 + GRPC.len(), "{}", clients.len());
    create("s").await;
    let before = stored(app).await;
    for client in clients {
        let (route, peak) = (format!("{} {}", client.method, client.path), peak_mib());
        for (body, ending) in client.bodies() {
            let both = async {
                [
                    Some(client.over_http1(&body, ending).await),
                    client.over_http2(&body, ending).await,
                ]
            };
            let statuses = timeout(Duration::from_secs(300), both).await.expect(&route);
            let expected: &[u16] = match ending {
                _ if client.is_grpc() => &[200],
                Ending::Cut => &[400],
                Ending::Stalled => &[408],
                Ending::Complete => &[400, 413],
            };
            assert!(
                statuses.iter().flatten().all(|it| expected.contains(it)),
                "{route}, {ending:?}: {statuses:?}"
            );
            settle().await;
            assert_eq!(reserved(), [0; 6], "{route}, {ending:?}");
        }
        assert_eq!(stored(app).await, before, "{route}");
        assert!(peak_mib() < peak + 24, "{route}");
    }
}
