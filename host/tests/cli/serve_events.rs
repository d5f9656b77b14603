//! Tests server-sent events as `EventSource` uses them, for single and multiple streams.

use std::{
    collections::HashMap,
    fs,
    io::{BufRead, BufReader, Lines},
    process::Command,
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    program::on_both_engines,
    served::{JSON, Site, at},
};

on_both_engines!(
    events_resume_after_any_event_and_stop_after_the_closure,
    each_followed_stream_ends_by_itself,
    followed_streams_resume_after_any_event,
    followed_frames_are_the_stored_ones_and_removals_are_reported,
);

#[derive(Clone, Debug, Default)]
struct Event {
    kind: String,
    data: Value,
    id: String,
}

/// The events of a response.
struct Events(Lines<BufReader<ureq::BodyReader<'static>>>);

impl Events {
    /// Sends a GET, or a POST if there is a body. Fails with the status unless that is 200.
    fn open(site: &Site, path: &str, headers: &[(&str, &str)], body: &str) -> Result<Self, u16> {
        let config = ureq::Agent::config_builder().http_status_as_error(false);
        let config = config.timeout_global(Some(Duration::from_secs(120)));
        let request = ureq::http::Request::builder()
            .method(if body.is_empty() { "GET" } else { "POST" })
            .uri(format!("{}/v1/{path}", site.served().url));
        let request = (headers.iter()).fold(request, |it, (name, value)| it.header(*name, *value));
        let response = ureq::Agent::from(config.build()).run(request.body(body).unwrap());
        let response = response.unwrap();
        if response.status() != 200 {
            return Err(response.status().as_u16());
        }
        assert_eq!(response.headers()["x-accel-buffering"], "no");
        let reader = BufReader::new(response.into_body().into_reader());
        Ok(Self(reader.lines()))
    }

    fn get(site: &Site, path: &str, last_id: &str) -> Result<Self, u16> {
        Self::open(site, path, &[("last-event-id", last_id)], "")
    }

    fn post(site: &Site, body: &Value) -> Result<Self, u16> {
        Self::open(site, "follow", &[], &body.to_string())
    }

    /// Returns the data of the next event that has this key.
    fn with(&mut self, key: &str) -> Value {
        let found = self.find(|it| it.data.get(key).is_some());
        found.expect(key).data
    }
}

impl Iterator for Events {
    type Item = Event;

    fn next(&mut self) -> Option<Event> {
        let mut event = Event::default();
        loop {
            match self.0.next()?.unwrap().split_once(':') {
                Some(("event", kind)) => event.kind = kind.trim().to_owned(),
                Some(("data", data)) => event.data = serde_json::from_str(data).unwrap(),
                Some(("id", id)) => event.id = id.trim().to_owned(),
                None if !event.kind.is_empty() => return Some(event),
                _ => {}
            }
        }
    }
}

fn events_resume_after_any_event_and_stop_after_the_closure(engine: &str) {
    let mut site = Site::new(engine, &[]);
    site.create("a", &[], "1");
    for start in ["offset=-1", "offset=now", "last=1", "reader=r"] {
        let path = format!("stream/a?live=sse&{start}");
        let first = Events::get(&site, &path, "").unwrap().next().unwrap();
        site.append("a", "2");
        let next = Events::get(&site, &path, &first.id).unwrap().next();
        assert_eq!(next.unwrap().data, json!([2]), "{start}");
    }
    site.kill_and_start();
    site.close("a", "3");
    let path = "stream/a?live=sse&offset=-1";
    let all: Vec<_> = Events::get(&site, path, "").unwrap().collect();
    let [data, closure] = &*all else {
        panic!("{all:?}");
    };
    let rest: Vec<_> = Events::get(&site, path, &data.id).unwrap().collect();
    assert_eq!((rest.len(), &rest[0].data), (1, &closure.data));
    assert_eq!(closure.data["streamClosed"], true);
    assert_eq!(Events::get(&site, path, &closure.id).err(), Some(204));
    assert_eq!(site.read(&format!("a?offset={}", closure.id)), "[]");
    assert_eq!(Events::get(&site, path, "nonsense").err(), Some(400));
    site.ok("DELETE /v1/stream/a", "");
    site.create("a", &[], "[1,2,3,4,5,6,7]");
    assert_eq!(Events::get(&site, path, &closure.id).err(), Some(409));
}

fn each_followed_stream_ends_by_itself(engine: &str) {
    let site = Site::new(engine, &[]);
    for name in ["closed", "cut", "deleted", "stays"] {
        site.create(name, &[], "[0,1]");
    }
    let starts = json!({
        "closed": "now", "cut": "now", "deleted": "now", "stays": at(1), "missing": "-1", "": "-1",
    });
    let mut events = Events::post(&site, &json!({ "streams": starts })).unwrap();
    let name = |data: &Value| data["stream"].as_str().unwrap().to_owned();
    let first: HashMap<_, _> = (events.by_ref().take(6))
        .map(|it| (name(&it.data), it.data))
        .collect();
    assert_eq!(first["stays"]["messages"], json!([1]));
    assert_eq!(first["cut"]["upToDate"], true);
    for missing in [&first["missing"], &first[""]] {
        assert_eq!(
            (&missing["status"], &missing["kind"]),
            (&json!(404), &json!("not_found"))
        );
    }
    site.close("closed", "");
    assert_eq!(events.with("streamClosed")["stream"], "closed");
    site.ok("DELETE /v1/records/cut?after=0", "");
    let cut = events.with("error");
    assert_eq!(
        [&cut["stream"], &cut["kind"]],
        ["cut", "offset_out_of_range"]
    );
    site.ok("DELETE /v1/stream/deleted", "");
    // A deletion that is not durable yet is reported with status 503 first.
    let deleted = events.find(|it| it.data["status"] == 404).unwrap();
    assert_eq!(deleted.data["stream"], "deleted");
    for bytes in [1, 5000, 2_000_000] {
        let message = json!([{ "text": "x".repeat(bytes) }]);
        site.append("stays", &serde_json::to_string_pretty(&message).unwrap());
        assert_eq!(events.with("messages")["messages"], message);
    }
    site.close("stays", "");
    assert_eq!(events.last().unwrap().data["streamClosed"], true);
}

#[test]
fn a_snapshot_knows_of_a_deletion_just_before_it() {
    let mut site = Site::new("native", &[]);
    site.create("s", &[], "1");
    let life: u64 = site.get("s").header("stream-next-offset")[..12]
        .parse()
        .unwrap();
    site.ok("DELETE /v1/stream/s", "");
    let copy = site.beside("copy");
    assert_eq!(site.run("snapshot", &[&site.dir, &copy]).0, 0);
    site.end(Signal::TERM);
    fs::remove_dir_all(&site.dir).unwrap();
    fs::rename(copy, &site.dir).unwrap();
    site.start();
    let mut events = Events::post(&site, &json!({ "streams": { "s": "-1" } })).unwrap();
    assert_eq!(events.with("removedLife")["removedLife"], life);
}

#[test]
fn a_stream_that_a_restore_removes_counts_as_lost_and_not_as_deleted() {
    let mut site = Site::new("native", &[]);
    site.create("saved", &[], "1");
    let snapshot = site.beside("snapshot");
    assert_eq!(site.run("snapshot", &[&site.dir, &snapshot]).0, 0);
    for name in ["newer", "deleted"] {
        site.create(name, &[], "1");
    }
    site.ok("DELETE /v1/stream/deleted", "");
    site.stop();
    assert_eq!(site.run("restore", &[&snapshot, &"--dir", &site.dir]).0, 0);
    site.start();
    let mut events = Events::post(&site, &json!({ "streams": { "newer": "-1" } })).unwrap();
    assert_eq!(events.with("removedLife")["removedLife"], 0);
}

fn followed_streams_resume_after_any_event(engine: &str) {
    let mut site = Site::new(engine, &[]);
    let names = ["a", "b/\"ä\"\n", "c"].map(|it| urlencoded(it.as_bytes()));
    let sent: Vec<_> = (0..6).map(|n| json!([n, "x".repeat(100_000)])).collect();
    for name in &names {
        site.create(name, &[], &json!(sent).to_string());
        site.close(name, "");
    }
    let path = format!("follow?stream=missing&stream={}", names.join("&stream="));
    let (mut id, mut received) = (String::new(), HashMap::<String, Vec<Value>>::new());
    let status = loop {
        let event = match Events::get(&site, &path, &id) {
            Ok(mut events) => events.next().unwrap(),
            Err(status) => break status,
        };
        let messages = event.data["messages"].as_array().cloned();
        let of_stream = received.entry(event.data["stream"].to_string());
        of_stream.or_default().extend(messages.unwrap_or_default());
        id = event.id;
        if received.len() == 2 && received.values().flatten().count() == 2 {
            site.kill_and_start();
        }
    };
    assert_eq!(status, 204);
    assert_eq!(received.remove("\"missing\""), Some(Vec::new()));
    assert!(received.len() == 3 && received.values().all(|it| *it == sent));
    for wrong in ["x.", "x.x.x.x.x.", "x.x.x.1.", "x.x.x.g-1."] {
        assert_eq!(Events::get(&site, &path, wrong).err(), Some(400), "{wrong}");
    }
}

fn urlencoded(bytes: &[u8]) -> String {
    bytes.iter().map(|it| format!("%{it:02X}")).collect()
}

fn followed_frames_are_the_stored_ones_and_removals_are_reported(engine: &str) {
    let site = Site::new(engine, &[]);
    site.create("a", &[], "[0,1]");
    let [mut frames, mut offsets] = ["frames", "offsets"].map(|format| {
        Events::post(&site, &json!({"streams": {"a": "-1"}, "format": format})).unwrap()
    });
    let stored = |from: u64| {
        let answer = ureq::get(format!("{}/v1/records/a?from={from}", site.served().url)).call();
        BASE64_STANDARD.encode(answer.unwrap().into_body().read_to_vec().unwrap())
    };
    let first = frames.with("frames");
    assert_eq!(first["frames"], stored(0));
    assert_eq!(offsets.with("upToDate").as_object().unwrap().len(), 5);
    site.ok("DELETE /v1/records/a?offset=0", "");
    for events in [&mut frames, &mut offsets] {
        let revised = events.find(|it| it.data["revision"] != first["revision"]);
        assert_eq!(
            revised.unwrap().data["streamNextOffset"],
            first["streamNextOffset"]
        );
    }
    site.close("a", "");
    assert_eq!(frames.with("streamClosed")["frames"], stored(2));
    assert_eq!(offsets.with("streamClosed").get("frames"), None);
}

#[test]
fn followed_text_and_bytes_stay_within_their_event() {
    let site = Site::new("native", &[]);
    let message = "a\n\nevent: stream\r\ndata:{}\"";
    for (name, content_type) in [("text", "text/plain"), ("bytes", "image/png")] {
        let headers = [("content-type", content_type)];
        let line = format!("PUT /v1/stream/{name}");
        let created = site.served().try_send(&line, &headers, message.as_bytes());
        assert_eq!(created.unwrap().status(), 201);
    }
    let mut events = Events::get(&site, "follow?stream=text&stream=bytes", "").unwrap();
    assert_eq!(events.with("text")["text"], message);
    let encoded = BASE64_STANDARD.encode(message);
    assert_eq!(events.with("base64")["base64"], encoded);
}

#[test]
fn one_request_follows_a_thousand_streams_until_the_server_stops() {
    let mut site = Site::new("native", &[]);
    let listed = |count| {
        let streams = (0..count).map(|n: usize| (format!("s{n}"), json!("now")));
        json!({ "streams": Value::Object(streams.collect()) })
    };
    let query = |count| {
        let streams: String = (0..count).map(|n: usize| format!("&stream=s{n}")).collect();
        format!("follow?{streams}")
    };
    for count in [0, 1001] {
        assert_eq!(Events::post(&site, &listed(count)).err(), Some(400));
    }
    let wrong = ["?offset=-1", "?stream=a&stream=a", "?stream=a&format=x"];
    for path in (wrong.iter().map(|it| format!("follow{it}"))).chain([query(0), query(101)]) {
        assert_eq!(Events::get(&site, &path, "").err(), Some(400), "{path}");
    }
    assert_eq!(Events::get(&site, &query(100), "").unwrap().count(), 100);
    let existing = (0..1000).step_by(10).map(|n| format!("s{n}"));
    existing.clone().for_each(|it| site.create(&it, &[], ""));
    let mut events = Events::post(&site, &listed(1000)).unwrap();
    let first = events.by_ref().take(1000);
    assert_eq!(first.filter(|it| it.data["upToDate"] == true).count(), 100);
    for name in existing {
        site.append(&format!("{name}?durability=written"), "7");
        assert_eq!(events.with("messages")["stream"], name);
    }
    assert!(!site.end(Signal::TERM).contains("cut off"));
    assert!(events.all(|it| it.data.get("messages").is_none()));
}

#[test]
fn the_memory_limit_bounds_the_followed_streams() {
    let site = Site::new("native", &["--memory-max", "16M"]);
    site.create("0", &[], "");
    let streams = (0..1000).map(|n| (n.to_string(), json!("now")));
    let listed = json!({ "streams": Value::Object(streams.collect()) });
    let running = [(); 4].map(|()| Events::post(&site, &listed).unwrap());
    assert_eq!(Events::post(&site, &listed).err(), Some(503));
    site.close("0", "");
    assert!(running.map(Iterator::count).iter().all(|&it| it >= 1000));
    assert!(Events::post(&site, &listed).is_ok());
    let long = json!({"streams": {"x".repeat(1025): "now"}});
    assert_eq!(Events::post(&site, &long).err(), Some(400));
}

#[test]
fn live_reads_check_each_stream_and_end_with_their_token() {
    let root = tempfile::tempdir().unwrap();
    let file = root.path().join("tokens");
    let token = |rights: [&str; 3]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_proglog"));
        let printed = command.arg("token").arg(&file).args(rights).output();
        format!(
            "Bearer {}",
            String::from_utf8(printed.unwrap().stdout).unwrap().trim()
        )
    };
    let admin = token(["ops", "--admin", "*"]);
    let without_reader = fs::read(&file).unwrap();
    let reader = token(["ann", "--read", "ann/*"]);
    let site = Site::of("native", &["--tokens", file.to_str().unwrap()], root);
    let (admin, reader) = (
        [("authorization", &*admin)],
        [("authorization", &*reader), JSON],
    );
    for name in ["ann/a", "bob/a"] {
        site.create(name, &admin, "1");
    }
    let path = "follow?stream=bob/a&stream=bob/missing&stream=ann/a";
    assert_eq!(Events::open(&site, path, &[], "").err(), Some(401));
    let mut many = Events::open(&site, path, &reader, "").unwrap();
    for _ in 0..2 {
        assert_eq!(many.next().unwrap().data["kind"], "forbidden");
    }
    assert_eq!(many.with("messages")["stream"], "ann/a");
    let one = Events::open(&site, "stream/ann/a?offset=now&live=sse", &reader, "").unwrap();
    std::thread::scope(|scope| {
        let poll = "GET /v1/stream/ann/a?offset=now&live=long-poll";
        let poll = scope.spawn(|| site.send(poll, &reader[..1], "").status());
        while !site
            .send("GET /v1/streams", &admin, "")
            .0
            .body()
            .contains("\"waiting\":3")
        {
            std::thread::sleep(Duration::from_millis(5));
        }
        fs::write(&file, without_reader).unwrap();
        assert_eq!(poll.join().unwrap(), 204);
    });
    for events in [one, many] {
        let last = events.last().unwrap();
        assert_eq!(
            (&*last.kind, &last.data["kind"]),
            ("error", &json!("unauthorized"))
        );
    }
}

#[cfg(feature = "tls")]
#[test]
fn browsers_are_offered_http2_over_tls() {
    use std::{
        io::{Read, Write},
        net::TcpStream,
        sync::Arc,
    };

    let root = tempfile::tempdir().unwrap();
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let [certificate, key, log] = ["cert", "key", "log"].map(|it| root.path().join(it));
    fs::write(&certificate, made.cert.pem()).unwrap();
    fs::write(&key, made.signing_key.serialize_pem()).unwrap();
    let mut command = crate::program::serve("native", &log, &["--tls-cert"]);
    command.arg(certificate).arg("--tls-key").arg(key);
    let server = proglog_harness::Server::start(command);
    let mut roots = rustls::RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    let provider = proglog_engine::wire::crypto();
    let config =
        rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let mut config = config
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
    let client = rustls::ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap());
    let _silent = TcpStream::connect(server.address()).unwrap();
    let socket = TcpStream::connect(server.address()).unwrap();
    let mut stream = rustls::StreamOwned::new(client.unwrap(), socket);
    stream
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        .unwrap();
    let mut frame = [0; 9];
    stream.read_exact(&mut frame).unwrap();
    assert_eq!(stream.conn.alpn_protocol(), Some(&b"h2"[..]));
    assert_eq!(frame[3], 4, "the first frame is SETTINGS");
    // A connection that has sent no handshake does not delay the stop.
    drop(stream);
    let told = server.stop();
    assert!(!told.contains("cut off"), "{told}");
}
