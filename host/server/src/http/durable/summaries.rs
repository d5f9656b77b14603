//! The routes that a replica needs besides records: a stream's summary, and what was removed from it.

use std::sync::Arc;

use axum::{
    body::Bytes,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use proglog::Offset;
use proglog_engine::numbers::Revision;
use serde::Serialize;

use super::{add_next, cursor_text, parse_cursor};
use crate::{
    Outcome, ServerError,
    access::Right,
    http::{
        BYTES,
        call::{Call, append_memory},
        compress, conditions,
        headers::{elements, set},
        json,
    },
    limits::budget::{BUDGET, Charged},
    log::{Bounds, Cursor, Messages, Redacted, Start, Summary},
    metadata::gaps::Gap,
    streams::{Stream, Summarize, SummaryCondition},
};

/// The most gaps in one answer.
const GAPS_MAX: usize = 10_000;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SummaryJson {
    id: String,
    offset: Offset,
    stream_next_offset: String,
    bytes: u64,
}

impl SummaryJson {
    fn new(summary: &Summary, next: Cursor) -> Self {
        Self {
            id: format!("{:x}", summary.id),
            offset: next.offset,
            stream_next_offset: cursor_text(next),
            bytes: summary.bytes,
        }
    }
}

/// Returns the summary in `bounds`, and the cursor from which its readers continue.
fn summary_in(bounds: &Bounds, stream: &Stream) -> Outcome<Option<(Summary, Cursor)>> {
    let Some(&summary) = bounds.summary.as_deref() else {
        return Ok(None);
    };
    let offset = stream.summary_offset(&summary)?;
    Ok(Some((summary, bounds.lives.cursor(offset))))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RemovalsJson {
    revision: String,
    lowest_offset: Offset,
    next_offset: Offset,
    summary: Option<SummaryJson>,
    gaps: Vec<Gap>,
    #[serde(skip_serializing_if = "Option::is_none")]
    redacted: Option<Redacted>,
    #[serde(skip_serializing_if = "Option::is_none")]
    more: Option<u64>,
}

/// Returns a stream's removals with the gaps from `from` on, and the bounds that they describe.
async fn removals_of(stream: &Arc<Stream>, from: Offset) -> Outcome<(RemovalsJson, Bounds)> {
    let log = stream.log();
    let (_in_use, bounds) = (log.in_use(), log.bounds().await?);
    let (bounds, gaps) = match stream.known_gaps(&bounds) {
        Some(gaps) => (bounds, gaps),
        None => {
            let stream = Arc::clone(stream);
            log.call_alone(move |_| stream.gaps()).await?
        }
    };
    let mut gaps = gaps.within(from.max(bounds.lowest)..bounds.next);
    let summary = summary_in(&bounds, stream)?;
    let removals = RemovalsJson {
        revision: format!("{:x}", bounds.revision),
        lowest_offset: bounds.lowest,
        next_offset: bounds.next,
        summary: summary.map(|(summary, next)| SummaryJson::new(&summary, next)),
        gaps: gaps.by_ref().take(GAPS_MAX).collect(),
        redacted: (from <= bounds.lowest).then(|| bounds.redacted.below(bounds.lowest)),
        more: gaps.next().map(|it| it.0),
    };
    Ok((removals, bounds))
}

/// Returns the JSON members that a new replica needs besides records, and where its records begin. Returns `None` if
/// the summary exceeds `bytes_max`.
pub(super) async fn describe(
    stream: Arc<Stream>,
    bytes_max: usize,
) -> Outcome<Option<(String, Start)>> {
    let (removals, bounds) = removals_of(&stream, Offset(0)).await?;
    let removals = serde_json::to_string(&removals).map_err(|_| ServerError::Bug)?;
    let content_type = serde_json::Value::from(&*stream.config.content_type);
    let members = format!(r#""type":{content_type},"removals":{removals}"#);
    let Some((summary, next)) = summary_in(&bounds, &stream)? else {
        return Ok(Some((members, Start::Beginning)));
    };
    if usize::try_from(summary.bytes).unwrap_or(usize::MAX) > bytes_max {
        return Ok(None);
    }
    let log = stream.log();
    let found = log.call(move |_| stream.read_summary()).await?;
    let unchanged = found.filter(|it| it.0.revision == bounds.revision);
    let summary = BASE64_STANDARD.encode(unchanged.ok_or(ServerError::Busy)?.1);
    let members = format!(r#"{members},"summary":"{summary}""#);
    Ok(Some((members, Start::At(next))))
}

pub(in crate::http) async fn removals(call: Call) -> Outcome<Response> {
    let (stream, mut query) = (call.stream()?, call.query()?);
    let from = Offset(query.number("from")?.unwrap_or(0));
    query.end()?;
    let (removals, _) = removals_of(&stream, from).await?;
    let body = crate::http::json_line(&removals)?;
    let memory = BUDGET.responses(body.len()).take(body.len()).await?;
    let mut headers = HeaderMap::new();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    set(&mut headers, header::CONTENT_TYPE, "application/json");
    let body = Bytes::from_owner(Charged(body, Some(memory)));
    Ok(compress::answer(&call.head.headers, headers, body).await)
}

pub(in crate::http) async fn read(call: Call) -> Outcome<Response> {
    let none = || {
        let message = "the stream has no summary; read it from the beginning";
        ServerError::protocol(404, "no_summary", message)
    };
    let describe = |summary: &Summary, next| -> Outcome<_> {
        let (mut headers, etag) = (HeaderMap::new(), format!("\"{:x}\"", summary.id));
        add_next(&mut headers, next, false);
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        let is_unmodified = conditions::is_unmodified(&call.head.headers, &etag)?;
        set(&mut headers, header::ETAG, etag);
        Ok((is_unmodified, headers))
    };
    let stream = call.stream()?;
    call.query()?.end()?;
    let log = stream.log();
    let (_in_use, bounds) = (log.in_use(), log.bounds().await?);
    let (summary, next) = summary_in(&bounds, &stream)?.ok_or_else(none)?;
    if let (true, headers) = describe(&summary, next)? {
        return Ok((StatusCode::NOT_MODIFIED, headers).into_response());
    }
    let bytes = usize::try_from(summary.bytes).unwrap_or(usize::MAX);
    let memory = BUDGET.responses(bytes).take(bytes).await?;
    let reader = Arc::clone(&stream);
    let (bounds, body) = (log.call(move |_| reader.read_summary()).await?).ok_or_else(none)?;
    // Use the new bounds: the summary may have been replaced during the read.
    let (summary, next) = summary_in(&bounds, &stream)?.ok_or_else(none)?;
    let (_, mut headers) = describe(&summary, next)?;
    set(&mut headers, header::CONTENT_TYPE, BYTES);
    let body = Bytes::from_owner(Charged(body, Some(memory)));
    Ok(compress::answer(&call.head.headers, headers, body).await)
}

pub(in crate::http) async fn store(mut call: Call) -> Outcome<Response> {
    // Read the body first: refusing a request with an unread body would close the connection.
    let body = call.records_body().await?;
    let mut query = call.query()?;
    let [offset, revision, history] = ["offset", "revision", "history"].map(|it| query.take(it));
    let without = query.offset("without")?;
    if without.is_some() {
        call.require(Right::Admin, call.log_name())?;
    }
    query.end()?;
    let Some((offset, revision)) = offset.zip(revision) else {
        return Err(ServerError::invalid(
            "the query needs `offset` and `revision`; give the streamNextOffset and the revision of the last event that \
             the summary includes",
        ));
    };
    if history.as_ref().is_some_and(|it| it != "keep") {
        return Err(ServerError::invalid(
            "`history` is invalid; give `keep`, or leave it out to remove the summary's records",
        ));
    }
    let mut request = Summarize {
        end: parse_cursor(&offset)?,
        revision: u64::from_str_radix(&revision, 16).ok().map(Revision),
        keeps_history: history.is_some() || without.is_some(),
        without,
        objection: None,
        condition: condition(&call)?,
    };
    let stream = call.stream()?;
    call.review(&stream, body.0.len()).await?;
    let (log, mut memory) = (stream.log(), append_memory(body.0.len(), 1).await?);
    let (in_use, streams) = (log.in_use(), Arc::clone(&call.server.streams));
    if call.is_checked() {
        let about = serde_json::json!({ "action": "summary", "offset": request.end.offset });
        let mut content = Messages::default();
        content.push(body.as_ref());
        request.objection = call.approve(about, content, &mut memory).await.err();
    }
    let stored = log.call_alone(move |_| {
        let _held = (memory, in_use);
        streams.with_space(|| stream.store_summary(&request, body.as_ref()))
    });
    let (summary, next) = stored.await?;
    json(&SummaryJson::new(&summary, next))
}

/// Parses `If-Match`, which may name summaries and ends of the stream.
fn condition(call: &Call) -> Outcome<Option<SummaryCondition>> {
    let headers = &call.head.headers;
    let tags = || elements(headers, header::IF_MATCH).map(|it| it.trim_matches('"'));
    let ids = Vec::from_iter(tags().filter_map(|it| u64::from_str_radix(it, 16).ok()));
    let ends = match call.expected_ends() {
        // An id without quotes is no offset.
        Err(_) if !ids.is_empty() => None,
        ends => ends?,
    };
    Ok(headers
        .contains_key(header::IF_MATCH)
        .then(|| SummaryCondition {
            accepts_any: tags().any(|it| it == "*"),
            ids,
            ends: ends.unwrap_or_default(),
        }))
}

pub(in crate::http) async fn withdraw(mut call: Call) -> Outcome<Response> {
    let (stream, streams) = (call.stream()?, Arc::clone(&call.server.streams));
    call.query()?.end()?;
    let log = stream.log();
    let _in_use = log.in_use();
    call.approve_action("withdraw").await?;
    let condition = condition(&call)?;
    log.call_alone(move |log| {
        streams.with_space(|| {
            let alone = log.pause_maintenance();
            match &condition {
                Some(condition) => stream.withdraw_summary_if(log, &alone, condition),
                None => stream.withdraw_summary(log, &alone),
            }
        })
    })
    .await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::{body::Body, extract::Request};
    use futures_util::future::join_all;
    use tokio::time::timeout;

    use super::*;
    use crate::http::test_server::TestServer;

    #[tokio::test(flavor = "multi_thread")]
    #[expect(clippy::await_holding_lock, reason = "as a compaction does")]
    async fn requests_that_wait_for_a_compaction_leave_threads_for_reads() {
        let server = TestServer::new();
        let app = server.app();
        let send = async |method: &str, path: &str| {
            let request = Request::builder().method(method).uri(path);
            let body = if method == "PUT" { "hello" } else { "" };
            let answer = app.respond(request.body(Body::from(body)).unwrap());
            answer.await.unwrap().status()
        };
        assert_eq!(send("PUT", "/v1/stream/a").await, 201);
        let log = server.streams.get("a").unwrap().log();
        for (method, path) in [("DELETE", "/v1/summary/a"), ("POST", "/v1/compact/a")] {
            let alone = log.pause_maintenance();
            let mut waiting = join_all((0..20).map(|_| send(method, path)));
            assert!(
                timeout(Duration::from_millis(50), &mut waiting)
                    .await
                    .is_err()
            );
            assert_eq!(send("GET", "/v1/stream/a").await, 200);
            assert_eq!(log.call(|_| Ok(())).await.ok(), Some(()));
            drop(alone);
            assert!(waiting.await.iter().all(StatusCode::is_success));
        }
    }
}
