//! Kills a server while several clients append to several of its logs. Each client sends a request again until it is
//! answered. Then each log must have all messages of its clients, once and in their order.
//!
//! `PROGLOG_KILL_ROUNDS` is the number of kills (default: 3), `PROGLOG_SEED` the seed of the times between them.

use std::{
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use proglog_harness::{Running, Server, wait_until};
use rustix::process::Signal;
use tempfile::tempdir;
use ureq::http::{Method, Request};

use crate::program::{on_both_engines, proglog, serve};

on_both_engines!(what_was_answered_is_there_once_after_many_kills);

const CLIENTS: u64 = 6;
/// The number of named streams. The last client appends to the log at `/` instead.
const STREAMS: u64 = 2;

fn start(engine: &str, directory: &Path) -> (Running, String) {
    let server = Server::start(serve(engine, directory, &[]));
    (server.process, server.url)
}

/// Sends a request. Returns its status and its body, or `None` if the server is gone.
fn ask(
    url: &str,
    method: Method,
    headers: &[(&str, String)],
    body: String,
) -> Option<(u16, String)> {
    let config = ureq::Agent::config_builder()
        .http_status_as_error(false)
        .timeout_global(Some(Duration::from_secs(20)));
    let agent: ureq::Agent = config.build().into();
    let mut request = Request::builder().method(method).uri(url);
    for (name, value) in headers {
        request = request.header(*name, value);
    }
    let mut response = agent.run(request.body(body).unwrap()).ok()?;
    let body = response.body_mut().read_to_string().ok()?;
    Some((response.status().as_u16(), body))
}

/// Appends messages one at a time until `stop` is set, and at least one. Returns how many were acknowledged.
fn append(client: u64, url: &Mutex<String>, stop: &AtomicBool) -> u64 {
    for seq in 0.. {
        loop {
            // Stop only between requests, so that `seq` is the exact count of acknowledged messages.
            if seq > 0 && stop.load(SeqCst) {
                return seq;
            }
            let url = url.lock().unwrap().clone();
            let answer = if client == CLIENTS - 1 {
                let producer = format!("{{\"id\":\"YQ==\",\"sequence\":{seq}}}");
                let value = crate::program::base64(&format!("{client}-{seq}"));
                let record =
                    format!("{{\"record\":{{\"value\":\"{value}\",\"producer\":{producer}}}}}");
                ask(&url, Method::POST, &[], record)
            } else {
                let headers = [
                    ("content-type", "application/json".to_owned()),
                    ("producer-id", client.to_string()),
                    ("producer-epoch", "0".to_owned()),
                    ("producer-seq", seq.to_string()),
                ];
                let url = format!("{url}/v1/stream/s{}", client % STREAMS);
                ask(&url, Method::POST, &headers, format!("\"{client}-{seq}\""))
            };
            match answer {
                Some((200 | 204, _)) => break,
                // Retry: the server was killed, or is still reopening its logs.
                None | Some((503, _)) => thread::sleep(Duration::from_millis(5)),
                Some((status, told)) => panic!("client {client}, message {seq}: {status} {told}"),
            }
        }
    }
    unreachable!("there are enough numbers")
}

fn what_was_answered_is_there_once_after_many_kills(engine: &str) {
    let directory = tempdir().unwrap();
    let (mut server, url) = start(engine, directory.path());
    for stream in 0..STREAMS {
        let json = [("content-type", "application/json".to_owned())];
        let created = ask(
            &format!("{url}/v1/stream/s{stream}"),
            Method::PUT,
            &json,
            String::new(),
        );
        assert_eq!(created.unwrap().0, 201);
    }
    let url = Arc::new(Mutex::new(url));
    let stop = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> = (0..CLIENTS)
        .map(|client| {
            let (url, stop) = (Arc::clone(&url), Arc::clone(&stop));
            thread::spawn(move || append(client, &url, &stop))
        })
        .collect();
    let mut random = proglog_seeds::first();
    for _ in 0..proglog_seeds::variable("KILL", "ROUNDS").unwrap_or(3) {
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        thread::sleep(Duration::from_millis(30 + (random >> 33) % 200));
        server.signal(Signal::KILL);
        assert_eq!(server.end().0, None);
        let started = start(engine, directory.path());
        server = started.0;
        *url.lock().unwrap() = started.1;
    }
    thread::sleep(Duration::from_millis(100));
    stop.store(true, SeqCst);
    wait_until("each client has appended a message", || {
        clients.iter().all(thread::JoinHandle::is_finished)
    });
    let answered: Vec<u64> = clients.into_iter().map(|it| it.join().unwrap()).collect();

    let url = url.lock().unwrap().clone();
    for (client, answered) in (0..).zip(answered) {
        let log = match client == CLIENTS - 1 {
            true => format!("{url}/"),
            false => format!("{url}/v1/stream/s{}", client % STREAMS),
        };
        let all = crate::program::printed(proglog("native", "tail", &[&log, &"--from", &"0"]), b"");
        let all = String::from_utf8(all).unwrap();
        let own = format!("{client}-");
        let found: Vec<u64> = all
            .lines()
            .filter_map(|line| line.trim_matches('"').strip_prefix(&own)?.parse().ok())
            .collect();
        // The message after the last answered one may be there too.
        let expected = (0..found.len() as u64).collect::<Vec<_>>();
        assert!(
            found.len() as u64 >= answered,
            "client {client}: {answered} answered"
        );
        assert_eq!(found, expected, "client {client}");
    }
}
