//! Every change of a stream evaluates `If-Match`, in a directory and in a cluster.

use proglog_harness::Server;

use crate::store::{Store, on_each_store, serve, serve_directory};

on_each_store!(plain: an_append_on_another_server_fails_the_condition);

fn an_append_on_another_server_fails_the_condition(store: &dyn Store) {
    let [first, second] = [(); 2].map(|()| serve(store, "--dir shop --join"));
    check_conditions(&first, &second, store.can_rewrite());
}

#[test]
fn an_append_to_a_directory_fails_the_condition() {
    let directory = tempfile::tempdir().unwrap();
    let server = serve_directory(directory.path());
    check_conditions(&server, &server, true);
}

fn check_conditions(server: &Server, other: &Server, can_rewrite: bool) {
    let changes = [
        ("DELETE /v1/records/NAME?before=2", "", false),
        ("DELETE /v1/records/NAME?after=0", "", true),
        ("DELETE /v1/records/NAME?offset=0", "", true),
        ("POST /v1/compact/NAME", "", true),
        ("POST /v1/records/NAME", "", false),
        ("POST /v1/records/NAME?skip_to=9", "", false),
        (
            "POST /v1/records/NAME?skip_to=9",
            r#"{"value":"NA=="}"#,
            false,
        ),
        ("POST /v1/effects/NAME", "[]", false),
        (
            "PATCH /v1/settings/NAME",
            r#"{"retain_seconds":3600}"#,
            false,
        ),
        ("DELETE /v1/summary/NAME", "", false),
    ];
    let changes = changes.into_iter().filter(|it| can_rewrite || !it.2);
    for (number, (request, body, _)) in changes.enumerate() {
        let name = format!("s{number}");
        let (stream, request) = (format!("/v1/stream/{name}"), request.replace("NAME", &name));
        server.ok(&format!("PUT {stream}"), "[1,2]");
        let outdated = server.end(&name).unwrap();
        other.ok(&format!("POST {stream}"), "3");
        let status = |end: &str| server.ask(&request, &[("if-match", end)], body).0;
        assert_eq!(status(&outdated), 412, "{request}");
        assert_eq!(
            server.ok(&format!("GET {stream}"), ""),
            "[1,2,3]",
            "{request}"
        );
        assert_eq!(status(&other.end(&name).unwrap()) / 100, 2, "{request}");
    }
}
