//! What requests can do with any log of the server, the one at `/` and each stream: read and append whole records,
//! remove some, and keep the positions of readers.

mod readers;
mod records;

use std::{ops::Range, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::RawPathParams,
    http::StatusCode,
    routing::{get, post},
};
use proglog::{AppendOptions, Frames, Offset};

pub(super) use self::records::{NEXT_OFFSET, ReadRecords, durability, records};
use self::{
    readers::{forget_reader, info, keep_reader, position_of, reader},
    records::{append, compact, read, remove},
};
use super::{Server, ServerState, own::OwnLog, problem::Problem, streams::StreamServer};
use crate::{
    Engine, Result,
    access::LogName,
    posted::PostedRecord,
    shared_sync::Unsynced,
    streams::{Append, Readers, Stream},
};

/// The type of records as lines of JSON.
pub(super) const LINES: &str = "application/x-ndjson";

pub(super) fn routes(state: StreamServer) -> Router {
    let of_records = || get(read).post(append).delete(remove);
    let of_readers = || get(reader).put(keep_reader).delete(forget_reader);
    Router::new()
        .route("/v1/records", of_records())
        .route("/v1/records/{*name}", of_records())
        .route("/v1/info", get(info))
        .route("/v1/info/{*name}", get(info))
        .route("/v1/compact", post(compact))
        .route("/v1/compact/{*name}", post(compact))
        .route("/v1/readers/{reader}", of_readers())
        .route("/v1/readers/{reader}/{*name}", of_readers())
        .with_state(state)
}

/// A log that a request names.
#[derive(Clone)]
pub(super) enum AnyLog {
    Own(Arc<OwnLog>),
    Stream(Arc<Stream>),
}

impl AnyLog {
    /// Finds the log that the path names, or the one at `/` if it names none.
    fn find(state: &StreamServer, params: &RawPathParams) -> Result<Self, Problem> {
        match params.iter().find(|(param, _)| *param == "name") {
            None => Ok(Self::Own(Arc::clone(&state.server.own))),
            Some((_, name)) => Ok(Self::Stream(state.streams.get(name)?)),
        }
    }

    fn name(&self) -> LogName<'_> {
        match self {
            Self::Own(_) => LogName::Own,
            Self::Stream(stream) => LogName::Stream(&stream.config.name),
        }
    }

    fn unsynced(&self) -> &Unsynced {
        match self {
            Self::Own(own) => &own.unsynced,
            Self::Stream(stream) => &stream.unsynced,
        }
    }

    /// Makes a call that changes nothing.
    pub(super) async fn with<T: Send + 'static>(
        &self,
        server: &Server,
        call: impl FnOnce(&dyn Engine) -> Result<T, Problem> + Send + 'static,
    ) -> Result<T, Problem> {
        match self {
            Self::Own(_) => server.call(call).await,
            Self::Stream(stream) => {
                let of = Arc::clone(stream);
                let call = move || of.with(|engine| Ok(call(engine)))?;
                ServerState::run_in(&stream.calls, call).await
            }
        }
    }

    /// Returns the offset after the last message. The record that closes a stream is none. Call this in [`AnyLog::with`].
    fn end_of_messages(&self, engine: &dyn Engine) -> Result<Offset> {
        let tail = match self {
            Self::Own(_) => None,
            Self::Stream(stream) => *stream.watch().borrow(),
        };
        tail.map_or_else(|| self.unsynced().end(engine), |tail| Ok(tail.next))
    }

    /// Returns the log's end, and frames from an offset on.
    pub(super) async fn frames(
        &self,
        server: &Server,
        from: Offset,
        bytes_max: usize,
    ) -> Result<(Offset, Frames), Problem> {
        let log = self.clone();
        let read = move |engine: &dyn Engine| {
            let unsynced = log.unsynced();
            let end = unsynced.end(engine)?;
            let frames = unsynced.read_on(engine, from, bytes_max);
            Ok((
                end,
                frames.map_err(|error| Problem::of(error, engine).ending_at(end))?,
            ))
        };
        self.with(server, read).await
    }

    /// Makes a call that removes records.
    async fn remove<T: Send + 'static>(
        &self,
        server: &Server,
        call: impl FnOnce(&dyn Engine) -> Result<T> + Send + 'static,
    ) -> Result<T, Problem> {
        match self {
            Self::Own(log) => {
                let log = Arc::clone(log);
                let call = move |engine: &dyn Engine| {
                    let removed = call(engine).map_err(|e| Problem::of(e, engine));
                    log.refresh();
                    removed
                };
                server.call(call).await
            }
            Self::Stream(stream) => {
                let of = Arc::clone(stream);
                let call = move || of.remove_records(call).map_err(Problem::from);
                ServerState::run_in(&stream.calls, call).await
            }
        }
    }

    async fn append(
        &self,
        server: &Server,
        records: Vec<PostedRecord>,
        options: AppendOptions,
    ) -> Result<Range<Offset>, Problem> {
        if records.is_empty() {
            // The client wants to know that everything before is durable.
            let sync = self.with(server, |engine| {
                engine.sync()?;
                let next = engine.next_offset()?;
                Ok(next..next)
            });
            return sync.await;
        }
        match self {
            Self::Own(log) => log.append(records, options).await,
            Self::Stream(stream) => {
                if stream.config.is_json() {
                    records.iter().try_for_each(check_json)?;
                }
                let append = Append {
                    messages: records,
                    options,
                    ..Append::default()
                };
                let appended = stream.append(append).await?;
                Ok(appended.first..appended.next)
            }
        }
    }

    /// Waits until the log no longer ends at an offset, but not longer than `wait`.
    async fn wait(&self, server: &Server, end: Offset, wait: Duration) {
        match self {
            Self::Own(_) => server.wait(end, wait).await,
            Self::Stream(stream) => {
                let tail = *stream.watch().borrow();
                // The record that closes a stream is no message, so a reader of records is beyond the messages' end.
                let end = match tail {
                    Some(tail) if tail.is_closed => return server.pause(wait).await,
                    _ => end,
                };
                super::streams::wait(&server.stopping, stream, end, wait).await;
            }
        }
    }

    fn readers<'a>(&'a self, state: &'a StreamServer) -> &'a Arc<Readers> {
        match self {
            Self::Own(_) => &state.streams.own_readers,
            Self::Stream(stream) => &stream.readers,
        }
    }
}

/// The values of a JSON stream must be JSON, whoever appends them. An empty one deletes its key.
fn check_json(record: &PostedRecord) -> Result<(), Problem> {
    let text = std::str::from_utf8(&record.value).map_err(|error| error.to_string());
    let parsed = text.and_then(|text| match text {
        "" => Ok(()),
        text => serde_json::from_str::<serde::de::IgnoredAny>(text)
            .map(drop)
            .map_err(|error| error.to_string()),
    });
    parsed.map_err(|error| {
        Problem::new(
            StatusCode::CONFLICT,
            "content_type",
            format!(
                "the stream has the type application/json, and a value is not valid JSON: {error}"
            ),
        )
    })
}

/// Where to begin to read.
pub(super) enum Start {
    At(Offset),
    Since(u64),
    Last(u64),
    Reader(String),
}

impl Start {
    pub(super) async fn offset(
        self,
        log: &AnyLog,
        state: &StreamServer,
    ) -> Result<Offset, Problem> {
        let of_log =
            |engine: &dyn Engine, at: Result<Offset>| at.map_err(|e| Problem::of(e, engine));
        match self {
            Self::At(offset) => Ok(offset),
            Self::Since(ms) => {
                log.with(&state.server, move |engine| {
                    of_log(engine, engine.first_since(ms))
                })
                .await
            }
            Self::Last(records) => {
                let of = log.clone();
                log.with(&state.server, move |engine| {
                    let next = of.end_of_messages(engine)?;
                    Ok(Offset(next.0.saturating_sub(records)).max(engine.lowest_offset()?))
                })
                .await
            }
            Self::Reader(name) => {
                let position = position_of(log.readers(state), name).await?;
                let lowest = log.with(&state.server, |engine| Ok(engine.lowest_offset()?));
                // What the reader has missed may have been removed.
                let lowest = lowest.await?;
                Ok(position.map_or(lowest, |it| it.offset.max(lowest)))
            }
        }
    }
}
