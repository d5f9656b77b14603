//! Tests the server's startup messages, and its behaviour when nobody reads its standard error.

use std::{
    io::{self, PipeReader, PipeWriter, Read, Write},
    net::{TcpListener, TcpStream},
    process::Command,
    thread,
};

use proglog_harness::{Server, eventually};
use rustix::{
    fs::{OFlags, fcntl_setfl},
    process::{Pid, Signal, kill_process},
};
use serde_json::Value;
use tempfile::tempdir;

use crate::{program::proglog, served::Site};

/// Enough requests to log twice as much as the queue and a pipe can hold.
const REQUESTS: u64 = 300;

fn flood(site: &Site) {
    let request = format!("GET /{}", "x".repeat(8000));
    for _ in 0..REQUESTS {
        assert_eq!(site.send(&request, &[], "").status(), 404);
    }
}

/// Returns a pipe whose buffer is full, so that writes block.
pub(crate) fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = io::pipe().unwrap();
    fcntl_setfl(&writer, OFlags::NONBLOCK).unwrap();
    while writer.write(&[b'\n'; 4096]).is_ok() {}
    fcntl_setfl(&writer, OFlags::empty()).unwrap();
    (reader, writer)
}

fn serve_into(pipe: PipeWriter, args: &[&dyn AsRef<std::ffi::OsStr>]) -> Command {
    let mut command = proglog("native", "serve", args);
    command.stdout(pipe.try_clone().unwrap()).stderr(pipe);
    command
}

#[test]
fn unread_lines_are_dropped_and_counted() {
    for format in ["text", "json"] {
        let mut site = Site::new("native", &["--log-level", "debug", "--log-format", format]);
        flood(&site);
        let dropped = site.metric("dropped_log_lines_total");
        assert!((1..REQUESTS).contains(&dropped), "{dropped}");
        site.create("last", &[], "");
        let log = site.end(Signal::TERM);
        let messages = log.lines().map(|line| match format {
            "json" => serde_json::from_str::<Value>(line).unwrap()["message"]
                .as_str()
                .unwrap()
                .to_owned(),
            _ => line.strip_prefix("proglog: ").unwrap().to_owned(),
        });
        let (mut reported, mut kept) = (0, 0);
        for message in messages {
            let count = message
                .strip_prefix("dropped ")
                .and_then(|it| it.split(' ').next());
            reported += count.map_or(0, |it| it.parse::<u64>().unwrap());
            kept += u64::from(message.contains("/xxx"));
        }
        assert!(reported >= dropped);
        assert_eq!(reported + kept, REQUESTS);
        assert!(log.contains("PUT /v1/stream/last"));
    }
}

#[test]
fn a_server_starts_and_stops_although_its_output_is_full() {
    let (directory, (_unread, pipe)) = (tempdir().unwrap(), full_pipe());
    let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr();
    let address = free.unwrap().to_string();
    let args: [&dyn AsRef<_>; 5] = [
        &"--dir",
        &directory.path(),
        &"--listen",
        &address,
        &"--log-level=debug",
    ];
    let mut server = serve_into(pipe, &args).spawn().unwrap();
    let mut client = eventually("a listening server", || TcpStream::connect(&address).ok());
    client
        .set_read_timeout(Some(std::time::Duration::from_secs(30)))
        .unwrap();
    client.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").unwrap();
    let mut answer = String::new();
    let answered = client.read_to_string(&mut answer);
    kill_process(Pid::from_child(&server), Signal::TERM).unwrap();
    assert!(answer.contains(" 200 "), "{answered:?} {answer}");
    assert!(eventually("the stop", || server.try_wait().unwrap()).success());
}

#[test]
fn the_final_error_is_printed_if_it_is_read_and_delays_no_exit() {
    let (directory, taken) = (
        tempdir().unwrap(),
        TcpListener::bind("127.0.0.1:0").unwrap(),
    );
    let address = taken.local_addr().unwrap().to_string();
    for is_read in [false, true] {
        let (reader, pipe) = full_pipe();
        let args: [&dyn AsRef<_>; 4] = [&"--dir", &directory.path(), &"--listen", &address];
        let mut server = serve_into(pipe, &args).spawn().unwrap();
        let reading = is_read.then(|| reader.try_clone().unwrap());
        let reading = reading.map(|it| thread::spawn(move || io::read_to_string(it).unwrap()));
        assert_eq!(
            eventually("the exit", || server.try_wait().unwrap()).code(),
            Some(4)
        );
        assert!(reading.is_none_or(|it| it.join().unwrap().contains("could not listen")));
    }
}

#[test]
fn an_error_at_the_start_names_its_variable_in_the_format_of_the_log() {
    let root = tempdir().unwrap();
    for (name, value) in [
        ("PROGLOG_MEMORY_MAX", "half"),
        ("PROGLOG_JOIN", "perhaps"),
        ("PROGLOG_TOKENS", ""),
        ("PROGLOG_TOKENS", "missing"),
        ("PROGLOG_SEGMENT_BYTES_MAX", "0"),
    ] {
        for is_typed in [true, false] {
            let mut serve = proglog(
                "native",
                "serve",
                &[&"--dir", &root.path(), &"--listen", &"127.0.0.1:0"],
            );
            match is_typed {
                true => serve.arg("--log-format=json"),
                false => serve.env("PROGLOG_LOG_FORMAT", "json"),
            };
            let output = serve.env(name, value).output().unwrap();
            let line: Value = serde_json::from_slice(&output.stderr).expect(name);
            assert!(
                line["level"] == "ERROR" && line["message"].as_str().unwrap().contains(name),
                "{line}"
            );
        }
    }
}

#[test]
fn a_variable_that_resembles_one_of_the_server_stops_the_start() {
    let root = tempdir().unwrap();
    let mut serve = proglog(
        "native",
        "serve",
        &[&"--dir", &root.path(), &"--listen", &"127.0.0.1:0"],
    );
    serve.env_clear().envs([
        ("PROGLOG_TOKENS_FILE", "tokens"),
        ("PROGLOG_SERVICE_HOST", "10.0.0.1"),
    ]);
    let said = Server::try_start(serve).err().expect("the start fails");
    let warning = "proglog: PROGLOG_TOKENS_FILE is not a variable of the server, and has no effect; did you mean PROGLOG_TOKENS?\n";
    assert!(
        said.contains(warning) && !said.contains("SERVICE"),
        "{said}"
    );
}

#[test]
fn the_health_check_of_the_image_asks_the_server() {
    let check = |url: &str| {
        let mut check = Command::new(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../packaging/healthcheck"
        ));
        check.env("PROGLOG_LISTEN", url.strip_prefix("http://").unwrap());
        check.output().unwrap().status.success()
    };
    let site = Site::new("native", &["--allow-host", "log.example"]);
    let url = site.served().url.clone();
    assert!(check(&url));
    assert!(!check("http://127.0.0.1:0"));
}
