//! Describes a log, and stores the positions of its named readers.

use std::time::Duration;

use axum::{
    http::StatusCode,
    response::{IntoResponse, Response},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use proglog::{
    Offset, ProducerLast, Retention,
    report::{Location, SegmentSummary},
};
use proglog_engine::wire::without_bom;
use serde::{Deserialize, Serialize};

use super::{book::parse_producer_id, call::Call, durable::parse_cursor, json};
use crate::{
    ErrorKind, Outcome, ServerError,
    access::Owner,
    limits::tenant,
    log::{Bounds, Position, ReaderQuota, ServedLog, store_position},
    posted::{Fields, Object, WholeNumber},
};

#[derive(Serialize)]
struct InfoJson {
    lowest_offset: Offset,
    next_offset: Offset,
    durable_offset: Offset,
    segments: Vec<SegmentSummary>,
    readers: Vec<ReaderJson>,
    /// The error if `readers.json` is damaged. `readers` is then empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    readers_error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    producer: Option<ProducerLast>,
    /// The producer id as stored in a user's records, in base64. It includes the user's namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    producer_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retained_from: Option<Offset>,
    #[serde(skip_serializing_if = "Option::is_none")]
    location: Option<Location>,
    #[serde(skip_serializing_if = "Option::is_none")]
    first_since: Option<Offset>,
    /// Whether the log is a stream that takes only JSON.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_json: bool,
}

#[derive(Serialize)]
struct ReaderJson {
    reader: String,
    #[serde(flatten)]
    position: Position,
    /// The number of offsets from the position to the end.
    lag: u64,
}

impl ReaderJson {
    fn new(reader: String, mut position: Position, bounds: &Bounds) -> Self {
        position.offset = position.offset.min(bounds.next);
        position.owner = None;
        let lag = bounds.end().0.saturating_sub(position.offset.0);
        Self {
            reader,
            position,
            lag,
        }
    }
}

pub(super) async fn info(call: Call) -> Outcome<Response> {
    let ((log, stream), mut query) = (call.log()?, call.query()?);
    let (owner, is_json) = (call.owner(), stream.is_some_and(|it| it.is_json));
    let locate = query.offset("locate")?;
    let producer = query
        .take("producer")
        .map(|id| owner.producer_id(parse_producer_id(&id)?))
        .transpose()?;
    let since_ms = query.since_ms()?;
    let mut retention = Retention::new();
    retention.bytes_max = query.number("retain_bytes")?;
    retention.age_max = query.number("retain_seconds")?.map(Duration::from_secs);
    query.end()?;
    let describe = move |log: &ServedLog| {
        let (readers, readers_error) = match log.reader.positions.all() {
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                (Default::default(), Some(error.to_string()))
            }
            readers => (readers?, None),
        };
        let last = producer
            .as_ref()
            .map(|id| log.producer_last(id))
            .transpose()?;
        log.inspect_anyway(|engine, bounds| {
            Ok(InfoJson {
                lowest_offset: engine.lowest_offset()?,
                next_offset: bounds.next,
                durable_offset: engine.durable_offset()?,
                segments: engine.segments()?,
                readers: readers
                    .iter()
                    .filter_map(|(name, &position)| {
                        Some(ReaderJson::new(
                            owner.shown_reader(name)?.to_owned(),
                            position,
                            &bounds,
                        ))
                    })
                    .collect(),
                readers_error,
                is_json,
                producer_id: (producer.as_ref())
                    .filter(|_| matches!(owner, Owner::User(_)))
                    .map(|id| BASE64_STANDARD.encode(id)),
                producer: last.flatten(),
                location: locate
                    .map(|it| engine.locate(it))
                    .transpose()
                    .map_err(|error| log.view().with_bounds(error, engine))?,
                first_since: since_ms.map(|ms| engine.first_since(ms)).transpose()?,
                retained_from: (retention != Retention::new())
                    .then(|| engine.retained_from(&retention, None))
                    .transpose()?,
            })
        })
    };
    json(&log.call(describe).await?)
}

pub(super) async fn position(call: Call) -> Outcome<Response> {
    let ((log, _), name) = (call.log()?, call.owner().reader(&call.params.other));
    let shown = call.params.other.clone();
    let find = move |log: &ServedLog| {
        let position = (log.reader.positions.get(&name)?).ok_or(ServerError::NoSuchReader)?;
        log.inspect_anyway(|_, bounds| Ok(ReaderJson::new(shown, position, &bounds)))
    };
    json(&log.call(find).await?)
}

pub(super) async fn store(mut call: Call) -> Outcome<Response> {
    /// An offset, given either as a number or as a string in the `Stream-Next-Offset` format.
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Given {
        Number(WholeNumber),
        Text(String),
    }
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct PositionRequest {
        offset: Given,
    }
    impl Fields for PositionRequest {
        const EXPECTED: &'static str = "an object with `offset`";
    }
    let ((log, _), name) = (call.log()?, call.owner().reader(&call.params.other));
    let Object::<PositionRequest>(request) =
        serde_json::from_slice(without_bom(&call.small_body().await?.0)).map_err(|_| {
            ServerError::invalid(
                "invalid position; send the next offset to read, such as {\"offset\":42}",
            )
        })?;
    let cursor = match request.offset {
        Given::Number(offset) => Offset(offset.0).into(),
        Given::Text(text) => parse_cursor(&text)?,
    };
    let now_ms = call.server.streams.wall_ms();
    let quota = ReaderQuota {
        tenant: tenant::key(),
        quotas: *call.server.streams.quotas(),
    };
    log.call(move |log| store_position(log, name, cursor, now_ms, quota))
        .await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

pub(super) async fn forget(call: Call) -> Outcome<Response> {
    let ((log, _), name) = (call.log()?, call.owner().reader(&call.params.other));
    log.call(move |log| log.reader.positions.forget(name))
        .await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}
