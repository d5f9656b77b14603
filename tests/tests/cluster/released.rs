//! Opens the logs and metadata that commit 5a7169e stored on NATS.
//!
//! `store.tar.gz` is a NATS data directory, written by a server of that commit that was restarted once and then killed.
//! Each line of `answers.jsonl` has a read-only request, and the status and body that this server returned.

use std::{collections::HashMap, fs, process::Command};

use crate::{
    nodes::{Nodes, SYNCED},
    store::serve,
};

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/released");

type Exchange = (String, HashMap<String, String>, String, u16, Option<String>);

#[test]
fn servers_of_both_kinds_answer_as_the_released_one_did_and_continue_its_logs() {
    for (join, count) in [("", 1), ("--join", 2)] {
        let mut nodes = Nodes::start(1, SYNCED);
        nodes.0[0].stop();
        let mut tar = Command::new("tar");
        tar.args(["-xzf", &format!("{RELEASED}/store.tar.gz"), "-C"]);
        let unpacked = tar.arg(nodes.0[0].store().parent().unwrap()).status();
        assert!(unpacked.unwrap().success());
        nodes.0[0].start();
        nodes.wait_until_healthy();
        let start = |_| serve(&nodes, &format!("--dir shop {join}"));
        let servers = Vec::from_iter((0..count).map(start));
        let answers = fs::read_to_string(format!("{RELEASED}/answers.jsonl")).unwrap();
        for (server, exchange) in
            (servers.iter()).flat_map(|it| answers.lines().map(move |line| (it, line)))
        {
            let (line, headers, body, status, text): Exchange =
                serde_json::from_str(exchange).unwrap();
            let headers = Vec::from_iter(headers.iter().map(|(name, value)| (&**name, &**value)));
            let answer = server.ask(&line, &headers, &body);
            assert_eq!(answer.0, status, "{line} {join}: {}", answer.1);
            text.inspect(|text| assert_eq!(answer.1, *text, "{line} {join}"));
        }
        let (first, last) = (&servers[0], &servers[count - 1]);
        assert_eq!(first.produce("trimmed", "early", 1, "0"), 200);
        assert_eq!(last.ok("GET /v1/stream/trimmed", ""), r#"["kept",0]"#);
        first.ok("POST /v1/stream/emptied", "3");
        assert_eq!(last.ok("GET /v1/stream/emptied?offset=0_2", ""), "[3]");
        first.ok("DELETE /v1/stream/fork", "");
        assert_eq!(last.ask("PUT /v1/stream/source", &[], "").0, 201);
    }
}
