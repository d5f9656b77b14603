//! Reads, appends and removes whole records of any log.

use std::time::Duration;

use axum::{
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use proglog::{AppendOptions, GapCause, Offset, Retention, maintain::Compaction};
use proglog_engine::wire::{check_json, without_bom};
use serde::Serialize;

use super::{
    BYTES, LINES,
    call::{Call, append_memory, check_record_count},
    compress,
    conditions::cannot_evaluate,
    durable::{add_next, add_skipped, parse_cursor},
    json, poll,
    query::Query,
    record_formats::Records,
};
use crate::{
    Copies, Engine, Outcome, ServerError, Streams,
    access::{Owner, Right},
    limits::{blocking, tenant},
    log::{Change, Cursor, Posted, Read, Scope, ServedLog, Start},
    metadata::{state::is_reserved, summary},
    posted::PostedRecord,
    storage::home::until_won,
    streams::{CopiedState, RedactionTerms, adopt_effects, remove_expired, removed_effects},
};

/// The offset at which the next read begins.
pub(super) const NEXT_OFFSET: HeaderName = HeaderName::from_static("next-offset");
/// Distinguishes a stream from earlier and later streams with the same name.
pub(super) const LOG_ID: HeaderName = HeaderName::from_static("log-id");
/// The longest time that a read waits for new records. It is shorter than the grace period at shutdown.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Answers `GET /records`, which returns stored frames and serves only the log at `/`.
pub(super) async fn frames(call: Call) -> Outcome<Response> {
    let mut query = call.query()?;
    let start = from(&mut query)?;
    let read = read_request(
        query,
        start,
        "the query has no `from`; send GET /records?from=0",
    )?;
    answer(call, read, Records::Frames).await
}

pub(super) async fn read(call: Call) -> Outcome<Response> {
    let mut query = call.query()?;
    let given = match from(&mut query)? {
        None => after_cursor(&mut query)?,
        from => from,
    };
    let start = query.start(given, &call.owner())?;
    let read = read_request(
        query,
        start,
        "the query has no starting point; give from=OFFSET, since=TIME, last=N or reader=NAME",
    )?;
    let format = match call.accepts(LINES) {
        true => Records::Lines,
        false => Records::Frames,
    };
    answer(call, read, format).await
}

fn from(query: &mut Query) -> Outcome<Option<Start>> {
    Ok(query.offset("from")?.map(|it| Start::At(it.into())))
}

/// Parses the `offset` parameter as a cursor. Unlike `from`, a cursor lets the read detect a cut or recreated stream.
fn after_cursor(query: &mut Query) -> Outcome<Option<Start>> {
    let message = "`offset` is invalid; give the Stream-Next-Offset of an earlier answer, or a number as `from`";
    let parse = |text: String| parse_cursor(&text).map_err(|_| ServerError::invalid(message));
    Ok(query.take("offset").map(parse).transpose()?.map(Start::At))
}

fn read_request(mut query: Query, start: Option<Start>, without_start: &str) -> Outcome<Read> {
    let bytes_max = query
        .number("bytes_max")?
        .and_then(|it| usize::try_from(it).ok());
    let wait = Duration::from_millis(query.number("wait_ms")?.unwrap_or_default()).min(WAIT_MAX);
    query.end()?;
    let start = start.ok_or_else(|| ServerError::invalid(without_start))?;
    let bytes_max = bytes_max.map_or(Read::BYTES_MAX, |it| it.min(Read::BYTES_MAX));
    Ok(Read {
        start,
        scope: Scope::Records,
        bytes_max,
        wait,
    })
}

async fn answer(mut call: Call, read: Read, format: Records) -> Outcome<Response> {
    let waits = !read.wait.is_zero();
    let (log, stream) = call.log()?;
    let id = stream.map(|it| (LOG_ID, HeaderValue::from(it.config.id.0)));
    if waits {
        tenant::follow(1)?;
        call.forget_headers();
    }
    let caller = call.caller.as_deref();
    let (chunk, body) = poll::read(caller, &log, read, &call.server.stopping, format).await?;
    let content_type = match format {
        Records::Lines => LINES,
        Records::Frames => BYTES,
    };
    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(NEXT_OFFSET, chunk.next.offset.0.into());
    if id.is_some() {
        add_next(&mut headers, chunk.next, false);
    }
    headers.extend(id);
    add_skipped(&mut headers, &chunk);
    // Do not compress for live readers: they share one body, and each would compress it again.
    Ok(match waits && chunk.is_at_end() {
        true => (headers, body).into_response(),
        false => compress::answer(&call.head.headers, headers, body).await,
    })
}

pub(super) async fn append(mut call: Call) -> Outcome<Response> {
    #[derive(Serialize)]
    struct AppendedJson {
        offset: Offset,
        next_offset: Offset,
    }
    let (log, stream) = call.log()?;
    let (mut query, mut options) = (call.query()?, AppendOptions::new());
    options.expected_next_offset = query.offset("expected_next_offset")?;
    options.durability = query.durability()?;
    options.copied = query.flag("copied")?;
    let skip_to = query.offset("skip_to")?;
    let cause = query.number("cause")?.map_or(GapCause::Skipped, |it| {
        GapCause::of(u32::try_from(it).unwrap_or(u32::MAX))
    });
    query.end()?;
    if options.copied || skip_to.is_some() {
        call.require(Right::Admin, call.log_name())?;
    }
    let body = call.records_body().await?;
    if skip_to.is_some() {
        call.approve_action("import").await?;
    }
    if let Some(stream) = &stream {
        call.review(stream, body.0.len()).await?;
    }
    let is_json = stream.is_some_and(|it| it.is_json);
    // Copies keep their producers and authors, whoever imports them.
    let (owner, author, action) = match options.copied {
        true => (Owner::Anyone, None, "import"),
        false => (call.owner(), call.author()?, "append"),
    };
    let (records, memory) = call
        .parse(body, true, move |body| {
            let mut records = parse_lines(&body, options.copied, is_json)?;
            for record in &mut records {
                owner.mark(record)?;
                record.headers.extend(author.clone());
            }
            Ok(records)
        })
        .await?;
    let mut expected_ends = call.expected_ends()?;
    if let Some(next) = skip_to {
        // A lower offset can only mean the end before the gap. With records, it names the first of them.
        let before = options.expected_next_offset.take_if(|it| *it < next);
        if before.is_some() && !records.is_empty() {
            return Err(ServerError::invalid(
                "`expected_next_offset` is below `skip_to`; give the offset after the gap",
            ));
        }
        let skip = move |engine: &dyn Engine| {
            let next_offset = engine.next_offset()?;
            match before.filter(|&it| next_offset != it && next_offset != next) {
                Some(expected) => Err(proglog::Error::Conflict {
                    expected,
                    next_offset,
                }
                .into()),
                None => engine.skip_to_because(next, cause),
            }
        };
        let ends = expected_ends.take();
        log.call_alone(move |log| mutate_at(log, ends.as_deref(), Change::Skip, skip))
            .await?;
    } else if let Some(ends) = expected_ends.clone().filter(|_| records.is_empty()) {
        log.call(move |log| log.check_end(Some(&ends))).await?;
    }
    let request = Posted {
        records,
        options,
        expected_ends,
    };
    let appended = match call.is_checked() && !request.records.is_empty() {
        true => Box::pin(call.append_checked(&log, action, request, memory)).await?,
        false => log.append(request, memory).await?,
    };
    json(&AppendedJson {
        offset: appended.first,
        next_offset: appended.next.offset,
    })
}

/// Makes a change. If `ends` is given, fails unless the log ends at one of those cursors.
fn mutate_at<T>(
    log: &ServedLog,
    ends: Option<&[Cursor]>,
    change: Change,
    apply: impl Fn(&dyn Engine) -> crate::Result<T>,
) -> Outcome<Option<T>> {
    until_won(|| log.mutate_at(&log.pause_maintenance(), ends, change, &apply))
}

/// Parses one record per line. Unless `are_copies` is set, drops `appended_ms` and refuses reserved headers.
fn parse_lines(body: &[u8], are_copies: bool, is_json: bool) -> Outcome<Vec<PostedRecord>> {
    let (mut records, mut start, body) = (Vec::new(), 0, without_bom(body));
    let ends = memchr::memchr_iter(b'\n', body).chain([body.len()]);
    let lines = ends.map(|end| &body[std::mem::replace(&mut start, end + 1)..end]);
    for (line, number) in lines
        .zip(1..)
        .filter(|(line, _)| !line.trim_ascii().is_empty())
    {
        check_record_count(records.len(), "body", "records")?;
        let mut record: PostedRecord = serde_json::from_slice(line).map_err(|error| {
            ServerError::invalid(format!(
                "line {number}: {error}; send lines of JSON like {{\"value\":\"<base64>\"}}"
            ))
        })?;
        record.appended_ms.take_if(|_| !are_copies);
        let names = record.headers.iter().filter(|_| !are_copies);
        check_record(names.map(|it| &*it.name), &record.value, is_json)?;
        records.push(record);
    }
    Ok(records)
}

/// Refuses a record with a reserved header name, or with a value that its stream's type does not allow.
pub(super) fn check_record<'a>(
    mut names: impl Iterator<Item = &'a str>,
    value: &[u8],
    is_json: bool,
) -> Outcome<()> {
    if let Some(name) = names.find(|it| is_reserved(it)) {
        return Err(ServerError::invalid(format!(
            "the header {name:?} is reserved for the server; choose a name that does not begin with a colon"
        )));
    }
    if is_json {
        check_json(value).map_err(ServerError::NotJson)?;
    }
    Ok(())
}

pub(super) async fn remove(call: Call) -> Outcome<Response> {
    use ServerError::{Deleted, Leaving, NoSuchStream};
    #[derive(Serialize)]
    struct RemovedJson {
        lowest_offset: Offset,
        next_offset: Offset,
        #[serde(flatten)]
        copies: Option<Copies>,
    }
    let parse = |call: &Call| {
        let mut query = call.query()?;
        let age_max = query.number("retain_seconds")?.map(Duration::from_secs);
        let mut offset = |name| query.offset(name);
        let removal = (
            offset("before")?,
            offset("after")?,
            offset("offset")?,
            age_max,
        );
        let may_lose_state = removal.1.or(removal.2).is_some();
        let keeps_state = may_lose_state && query.flag_or("keep_state", true)?;
        query.end().map(|()| (removal, keeps_state))
    };
    let (streams, caller) = (call.server.streams.clone(), call.caller.clone());
    let asked = (call.log(), parse(&call));
    let ((log, stream), (removal, keeps_state)) = match asked {
        (
            Err(error @ (NoSuchStream | Deleted | Leaving(_))),
            Ok(((None, None, Some(offset), None), keeps_state)),
        ) => {
            let kept = call.with_claim(Streams::last_kept).await?.ok_or(error)?;
            // A deleted stream has no end to compare with.
            if call.head.headers.contains_key(header::IF_MATCH) {
                return Err(cannot_evaluate(&header::IF_MATCH));
            }
            let terms = RedactionTerms {
                keeps_state,
                ends: None,
            };
            return json(&streams.redact(kept, offset, terms, caller).await?);
        }
        (found, removal) => (found?, removal?),
    };
    let ends = call.expected_ends()?;
    let redacted = match (removal, stream) {
        ((None, None, Some(offset), None), Some(stream)) => {
            let terms = RedactionTerms {
                keeps_state,
                ends: ends.clone(),
            };
            Some(streams.redact(stream, offset, terms, caller).await?)
        }
        _ => None,
    };
    let remove = move |log: &ServedLog| {
        let copies = match removal {
            _ if redacted.is_some() => redacted,
            (Some(offset), None, None, None) => {
                streams.with_space(|| {
                    let remove = |engine: &dyn Engine| engine.truncate_before(offset);
                    mutate_at(log, ends.as_deref(), Change::RemoveBefore(offset), remove)
                })?;
                None
            }
            (None, Some(offset), None, None) => {
                truncate_after(log, ends.as_deref(), offset, keeps_state)?;
                None
            }
            (None, None, Some(offset), None) => {
                let redact = |engine: &dyn Engine| engine.redact_and_list(offset);
                until_won(|| log.mutate(Change::Redact(offset), redact))?
            }
            (None, None, None, Some(age_max)) => {
                streams.with_space(|| {
                    remove_older(log, ends.as_deref(), age_max, streams.wall_ms())
                })?;
                None
            }
            _ => {
                return Err(ServerError::invalid(
                    "give exactly one of before=OFFSET, after=OFFSET, retain_seconds=N, or offset=OFFSET for one record",
                ));
            }
        };
        log.inspect(|_, bounds| {
            Ok(RemovedJson {
                lowest_offset: bounds.lowest,
                next_offset: bounds.next,
                copies,
            })
        })
    };
    json(&log.call_alone(remove).await?)
}

/// Removes the records above `offset`. With `keeps_state`, fails rather than withdraw a summary whose records are gone.
fn truncate_after(
    log: &ServedLog,
    ends: Option<&[Cursor]>,
    offset: Offset,
    keeps_state: bool,
) -> Outcome<Option<()>> {
    until_won(|| {
        let alone = log.pause_maintenance();
        if keeps_state {
            log.confirm_now(true)?;
            let bounds = log.inspect_anyway(|_, bounds| Ok(bounds))?;
            let summary = bounds.summary.and_then(|it| it.offset);
            summary::check_truncation(summary, bounds.lowest, offset)
                .map_err(|error| ServerError::protocol(409, "conflict", error.to_string()))?;
        }
        let cut = |engine: &dyn Engine| engine.truncate_after(offset);
        log.mutate_at(&alone, ends, Change::CutAfter(offset), cut)
    })
}

/// Removes the segments that are older than `age_max`.
fn remove_older(
    log: &ServedLog,
    ends: Option<&[Cursor]>,
    age_max: Duration,
    now_ms: u64,
) -> Outcome<Option<()>> {
    let retention = Retention::new().age_max(age_max);
    let before = log.inspect_anyway(|engine, bounds| {
        Ok(engine.retained_from(&retention, None)?.min(bounds.next))
    })?;
    let remove = |engine: &dyn Engine| remove_expired(engine, before, age_max, now_ms);
    mutate_at(log, ends, Change::RemoveBefore(before), remove)
}

/// Unless the body says otherwise, tombstones stay for at least the stream's `tombstone_seconds`.
fn parse_compaction(body: &[u8], tombstone_seconds: Option<u64>) -> serde_json::Result<Compaction> {
    let body = if body.is_empty() { b"{}" } else { body };
    let mut compaction: Compaction = serde_json::from_slice(body)?;
    let given: serde_json::Value = serde_json::from_slice(body)?;
    if let (None, Some(seconds)) = (given.get("tombstones_kept"), tombstone_seconds) {
        compaction.tombstones_kept = compaction.tombstones_kept.max(Duration::from_secs(seconds));
    }
    Ok(compaction)
}

pub(super) async fn compact(mut call: Call) -> Outcome<Response> {
    let (log, stream) = call.log()?;
    let seconds = stream
        .as_ref()
        .and_then(|it| it.config.retention.compact_tombstone_seconds);
    let compaction =
        parse_compaction(without_bom(&call.small_body().await?.0), seconds).map_err(|error| {
            ServerError::invalid(format!("the body has invalid compaction settings: {error}"))
        })?;
    let ends = call.expected_ends()?;
    let compacted = log.call_alone(move |log| match stream {
        Some(stream) => stream.compact(&compaction, ends.as_deref()),
        None => until_won(|| log.mutate(Change::Compact, |engine| engine.compact(&compaction))),
    });
    json(&compacted.await?)
}

pub(super) async fn effects(call: Call) -> Outcome<Response> {
    let (log, stream) = call.log()?;
    let query = call.head.uri.query().unwrap_or_default();
    let mut query = Query::parse_only(query, &["before", "end"])?;
    let before = query.offset("before")?.unwrap_or_default();
    let end = query.offset("end")?.unwrap_or(Offset(u64::MAX));
    let is_admin = call.require(Right::Admin, call.log_name()).is_ok();
    let bounds = log.bounds().await?;
    let redacted = bounds.redacted.below(bounds.lowest);
    let summary_bytes = bounds.summary.map_or(0, |it| it.bytes);
    let _memory = append_memory(summary_bytes.try_into().unwrap_or(usize::MAX), 0).await?;
    let find = move |log: &ServedLog| {
        let mut found = removed_effects(log, stream.as_deref(), before..end)?;
        found.redacted = redacted;
        // Hide the backend's refusals from non-admins, who must not learn who was refused, or why.
        found.refusals.retain(|_| is_admin);
        json(&found.into_list())
    };
    if end == Offset(u64::MAX) {
        return log.call(find).await;
    }
    // Run as a search, because `find` may read all records below `before`.
    blocking::run_long(tenant::Work::Search, &call.server.searches, move |_| {
        find(&log)
    })
    .await
}

pub(super) async fn adopt(mut call: Call) -> Outcome<Response> {
    let (body, (log, stream)) = (call.records_body().await?, call.log()?);
    call.approve_action("import").await?;
    let ends = call.expected_ends()?;
    let parse = |body: Vec<u8>| {
        CopiedState::parse(without_bom(&body)).map_err(|error| {
            let advice = "send the array that GET /v1/effects returns";
            ServerError::invalid(format!("{error}; {advice}"))
        })
    };
    let (state, memory) = call.parse_document(body, parse).await?;
    log.call_alone(move |log| {
        let _held = memory;
        adopt_effects(log, stream.as_deref(), &state, ends.as_deref())
    })
    .await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}
