//! Describes the routes in an OpenAPI document, at `/openapi.json`. A test asks each of them, and sends what the document
//! allows and what it does not.

use std::sync::LazyLock;

use axum::{body::Bytes, response::Response};
use serde_json::{Value, json};

use super::json_answer;
use crate::{posted::WHOLE_NUMBER, streams::NAME_CHARS_MAX};

static DOCUMENT: LazyLock<Bytes> = LazyLock::new(|| document().to_string().into());

pub(super) async fn openapi() -> Response {
    json_answer(axum::http::StatusCode::OK, DOCUMENT.clone())
}

const FRAMES: &str = "application/octet-stream";
const LINES: &str = super::logs::LINES;

fn document() -> Value {
    let mut paths = own_log();
    for (path, item) in streams().into_iter().chain(any_log()) {
        paths.insert(path, item);
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "proglog",
            "version": env!("CARGO_PKG_VERSION"),
            "summary": "Append-only commit logs",
            "license": { "name": "MIT", "identifier": "MIT" },
        },
        "paths": paths,
        "components": { "schemas": schemas(), "securitySchemes": {
            "token": { "type": "http", "scheme": "bearer" },
        } },
        // A server without --tokens asks for none.
        "security": [{}, { "token": [] }],
    })
}

type Paths = serde_json::Map<String, Value>;

/// Collects the operations of each path.
fn paths(of: impl IntoIterator<Item = (&'static str, Value)>) -> Paths {
    of.into_iter()
        .map(|(path, item)| (path.to_owned(), item))
        .collect()
}

/// Describes an operation. Whatever is asked for, the answer can be a problem.
fn operation(summary: &str, parameters: Vec<Value>, answers: Vec<(&str, Value)>) -> Value {
    let mut responses: Paths = answers
        .into_iter()
        .map(|(status, answer)| (status.to_owned(), answer))
        .collect();
    let problem = answer(
        "What is wrong, and what to do",
        "application/json",
        named("Problem"),
    );
    responses.insert("4XX".to_owned(), problem.clone());
    responses.insert("5XX".to_owned(), problem);
    json!({ "summary": summary, "parameters": parameters, "responses": responses })
}

/// Adds a body to an operation.
fn with_body(mut operation: Value, content_type: &str, schema: Value, required: bool) -> Value {
    operation["requestBody"] =
        json!({ "required": required, "content": { content_type: { "schema": schema } } });
    operation
}

fn answer(description: &str, content_type: &str, schema: Value) -> Value {
    json!({ "description": description, "content": { content_type: { "schema": schema } } })
}

fn nothing(description: &str) -> Value {
    json!({ "description": description })
}

fn named(schema: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{schema}") })
}

fn query(name: &str, description: &str, schema: Value) -> Value {
    json!({ "name": name, "in": "query", "description": description, "schema": schema })
}

fn in_path(name: &str, description: &str, schema: Value) -> Value {
    json!({ "name": name, "in": "path", "required": true, "description": description, "schema": schema })
}

fn required(mut parameter: Value) -> Value {
    parameter["required"] = true.into();
    parameter
}

fn whole_number() -> Value {
    json!({ "type": "integer", "minimum": 0, "maximum": u64::MAX, "description": WHOLE_NUMBER })
}

fn or_null(schema: Value) -> Value {
    json!({ "anyOf": [schema, { "type": "null" }] })
}

/// A number of bytes, seconds or records that any log can have.
fn count() -> Value {
    json!({ "type": "integer", "minimum": 0, "maximum": 1_u64 << 53 })
}

/// Bytes. Go encodes none as `null`.
fn base64() -> Value {
    base64_in(json!(["string", "null"]))
}

fn base64_in(types: Value) -> Value {
    json!({
        "type": types,
        "contentEncoding": "base64",
        "pattern": "^(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$",
    })
}

fn producer_id() -> Value {
    in_path(
        "id",
        "The producer's id as base64, with - and _ instead of + and /",
        json!({ "type": "string", "pattern": "^(?:[A-Za-z0-9_-]{4}){1,10}$" }),
    )
}

fn bytes() -> Value {
    json!({ "type": "string", "contentMediaType": FRAMES })
}

fn own_log() -> Paths {
    let offset = || required(query("offset", "The record's offset", whole_number()));
    let health = || {
        let of = |status| answer(status, "application/json", named("Health"));
        vec![
            ("200", of("The log takes appends")),
            ("503", of("It takes none, and why")),
        ]
    };
    paths([
        (
            "/",
            json!({
                "get": operation("Read a record", vec![offset()], vec![
                    ("200", answer("The record", "application/json", json!({
                        "type": "object", "required": ["record"],
                        "properties": { "record": named("Record") },
                    }))),
                ]),
                "post": with_body(
                    operation("Append a record", vec![], vec![
                        ("200", answer("Its offset", "application/json", json!({
                            "type": "object", "required": ["offset"],
                            "properties": { "offset": whole_number() },
                        }))),
                    ]),
                    "application/json",
                    json!({
                        "type": "object", "required": ["record"], "additionalProperties": false,
                        "properties": { "record": named("NewRecord"), "expected_next_offset": or_null(whole_number()) },
                    }),
                    true,
                ),
            }),
        ),
        (
            "/records",
            json!({ "get": operation(
                "Read records as they are stored",
                vec![
                    required(query("from", "The first offset", whole_number())),
                    query("bytes_max", "The size of the answer", count()),
                    query("wait_ms", "How long to wait at the end of the log", json!({ "type": "integer", "minimum": 0, "maximum": 5000 })),
                ],
                vec![("200", answer("Frames", FRAMES, bytes()))],
            ) }),
        ),
        (
            "/producers/{id}",
            json!({ "get": operation(
                "Find the last record of a producer",
                vec![producer_id(), query("search", "Where to search", json!({ "const": "log" }))],
                vec![("200", answer("The record", "application/json", named("ProducerLast")))],
            ) }),
        ),
        (
            "/producers/{id}/records",
            json!({ "post": with_body(
                operation("Append the records of another log", vec![producer_id()], vec![
                    ("200", answer("What was appended", "application/json", json!({ "type": "object" }))),
                ]),
                FRAMES, bytes(), false,
            ) }),
        ),
        (
            "/healthz",
            json!({ "get": operation("Ask whether the log takes appends", vec![], health()) }),
        ),
        (
            "/readyz",
            json!({ "get": operation("Ask whether to send requests here", vec![], health()) }),
        ),
        (
            "/metrics",
            json!({ "get": operation("Get counts for Prometheus", vec![], vec![
                ("200", answer("OpenMetrics", "application/openmetrics-text", json!({ "type": "string" }))),
            ]) }),
        ),
    ])
}

fn header(name: &str, description: &str, schema: Value) -> Value {
    json!({ "name": name, "in": "header", "description": description, "schema": schema })
}

/// The name of a stream or a reader.
fn name() -> Value {
    json!({ "type": "string", "minLength": 1, "maxLength": NAME_CHARS_MAX })
}

fn stream_name() -> Value {
    in_path("name", "The stream's name, which can have slashes", name())
}

/// Any JSON or text. An array or a text has at least `length_min` values or characters.
fn message_types(length_min: u8) -> Value {
    let values = json!({ "anyOf": [
        { "type": "array", "minItems": length_min },
        { "type": ["object", "string", "number", "boolean", "null"] },
    ] });
    let text = json!({ "schema": { "type": "string", "minLength": length_min } });
    json!({ "application/json": { "schema": values }, "text/plain": text })
}

fn streams() -> Paths {
    let offset = query(
        "offset",
        "-1 for the beginning, now for the end, or a Stream-Next-Offset",
        json!({ "type": "string", "pattern": "^(-1|now|0{15}[0-9]_[0-9]{16})$" }),
    );
    let messages = json!({ "description": "The messages", "content": { "*/*": {} } });
    let closes = || {
        header(
            "Stream-Closed",
            "true ends the stream",
            json!({ "type": "string" }),
        )
    };
    let kept = || json!({ "type": "integer", "minimum": 1, "maximum": 1_u64 << 53 });
    let mut put = operation(
        "Create a stream",
        vec![
            stream_name(),
            header(
                "Stream-TTL",
                "Seconds after the last use until it is removed",
                count(),
            ),
            header("Stream-Retain-Bytes", "How much is kept", kept()),
            header(
                "Stream-Retain-Seconds",
                "How long messages are kept",
                kept(),
            ),
            closes(),
        ],
        vec![
            ("200", nothing("There is the same stream")),
            ("201", nothing("It is new")),
        ],
    );
    // A stream can be created with an empty array or text.
    put["requestBody"] = json!({ "content": message_types(0) });
    let mut post = operation(
        "Append messages",
        vec![stream_name(), closes()],
        vec![
            ("200", nothing("Appended, for a producer")),
            ("204", nothing("Appended")),
        ],
    );
    post["requestBody"] = json!({ "required": true, "content": message_types(1) });
    let listed = json!({
        "type": "object", "required": ["streams"],
        "properties": { "streams": { "type": "array", "items": {
            "type": "object", "required": ["name", "content_type", "waiting"],
        } } },
    });
    paths([
        (
            "/v1/streams",
            json!({ "get": operation("List the streams", vec![], vec![
                ("200", answer("The streams", "application/json", listed)),
            ]) }),
        ),
        (
            "/v1/stream/{name}",
            json!({
                "put": put,
                "post": post,
                "get": operation("Read messages", vec![stream_name(), offset], vec![
                    ("200", messages), ("304", nothing("Nothing has changed")),
                ]),
                "head": operation("Ask for the type and the end", vec![stream_name()], vec![("200", nothing("Headers"))]),
                "delete": operation("Delete the stream", vec![stream_name()], vec![("204", nothing("Deleted"))]),
            }),
        ),
    ])
}

fn any_log() -> Paths {
    let mut all = Paths::new();
    for (of, named_by) in [("", vec![]), ("/{name}", vec![stream_name()])] {
        let with = |more: Vec<Value>| [named_by.clone(), more].concat();
        let reader = || with(vec![in_path("reader", "The reader's name", name())]);
        let bounds = json!({
            "type": "object", "required": ["lowest_offset", "next_offset"],
            "properties": { "lowest_offset": whole_number(), "next_offset": whole_number() },
        });
        let records = json!({
            "get": operation(
                "Read records: from an offset, since a time, the last ones, or where a reader is",
                with(vec![
                    required(query("from", "The first offset; or since=TIME, last=N, reader=NAME", whole_number())),
                    query("bytes_max", "About how many bytes of the log to read", count()),
                    query("wait_ms", "How long to wait at the end of the log", json!({ "type": "integer", "minimum": 0, "maximum": 5000 })),
                ]),
                vec![("200", json!({
                    "description": "Frames, or lines of JSON if the client accepts them",
                    "content": { FRAMES: { "schema": bytes() }, LINES: {} },
                }))],
            ),
            "post": with_body(
                operation(
                    "Append records together",
                    with(vec![
                        query("expected_next_offset", "The offset that the first one must get", whole_number()),
                        query("durability", "What the answer promises", json!({ "enum": ["synced", "written", "buffered"] })),
                    ]),
                    vec![("200", answer("Their offsets", "application/json", named("Appended")))],
                ),
                // A line is a NewRecord.
                LINES, json!({ "type": "string" }), false,
            ),
            "delete": operation(
                "Remove the records before an offset, after one, or the one at an offset",
                with(vec![required(query("before", "Or after=OFFSET, or offset=OFFSET", whole_number()))]),
                vec![("200", answer("What is left", "application/json", bounds.clone()))],
            ),
        });
        let info = json!({ "get": operation(
            "Get offsets, segments and readers",
            with(vec![]),
            vec![("200", answer("The log", "application/json", bounds))],
        ) });
        let compact = json!({ "post": operation(
            "Keep only the latest record of each key",
            with(vec![]),
            vec![("200", answer("What was removed", "application/json", json!({ "type": "object" })))],
        ) });
        let offset = json!({
            "type": "object", "required": ["offset"], "additionalProperties": false,
            "properties": { "offset": whole_number() },
        });
        let readers = json!({
            "get": operation("Get a reader's position", reader(), vec![
                ("200", answer("The position", "application/json", named("Reader"))),
            ]),
            "put": with_body(
                operation("Keep a reader's position", reader(), vec![("204", nothing("Kept"))]),
                "application/json", offset, true,
            ),
            "delete": operation("Forget a reader", reader(), vec![("204", nothing("Forgotten"))]),
        });
        all.insert(format!("/v1/records{of}"), records);
        all.insert(format!("/v1/info{of}"), info);
        all.insert(format!("/v1/compact{of}"), compact);
        all.insert(format!("/v1/readers/{{reader}}{of}"), readers);
    }
    all
}

fn schemas() -> Value {
    let producer = json!({
        "type": "object", "required": ["id", "sequence"], "additionalProperties": false,
        "properties": {
            "id": { "type": "string", "pattern": "^(?:[A-Za-z0-9+/]{4}){1,10}$" },
            "sequence": whole_number(),
        },
    });
    let headers = json!({ "type": "array", "items": {
        "type": "object", "required": ["name"], "additionalProperties": false,
        "properties": { "name": { "type": "string" }, "value": base64() },
    } });
    // In a record to append, fields can also be null.
    let record = |required: Value, of: fn(Value) -> Value| {
        json!({
            "type": "object", "required": required, "additionalProperties": false,
            "properties": {
                "value": base64(),
                "offset": of(whole_number()),
                "timestamp_ms": of(whole_number()),
                "appended_ms": of(whole_number()),
                "key": base64(),
                "headers": of(headers.clone()),
                "producer": of(producer.clone()),
            },
        })
    };
    json!({
        "Record": record(json!(["value", "offset"]), |field| field),
        "NewRecord": { "anyOf": [base64_in(json!("string")), record(json!(["value"]), or_null)] },
        "Appended": {
            "type": "object", "required": ["offset", "next_offset"],
            "properties": { "offset": whole_number(), "next_offset": whole_number() },
        },
        "ProducerLast": {
            "type": "object", "required": ["sequence", "offset"],
            "properties": { "sequence": whole_number(), "offset": whole_number() },
        },
        "Reader": {
            "type": "object", "required": ["reader", "offset", "told_ms", "lag"],
            "properties": { "reader": { "type": "string" }, "offset": whole_number(), "lag": whole_number() },
        },
        "Health": {
            "type": "object", "required": ["status"],
            "properties": {
                "status": { "enum": ["ok", "failed"] },
                "error": { "type": "string" },
                "lowest_offset": whole_number(),
                "next_offset": whole_number(),
                "durable_offset": whole_number(),
            },
        },
        "Problem": {
            "type": "object", "required": ["error", "kind"],
            "properties": { "error": { "type": "string" }, "kind": { "type": "string" } },
        },
    })
}
