//! The request that a handler receives. Provides the target log, the query and the body. Limits the body's size,
//! transfer time and memory use.

use std::{borrow::Cow, mem, sync::Arc, time::Duration};

use axum::{
    body::{Body, HttpBody},
    extract::{RawPathParams, Request},
    http::{header, request::Parts},
};
use futures_util::FutureExt;
use http_body_util::BodyExt;
use percent_encoding::percent_decode_str;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Server, query::Query};
use crate::{
    Outcome, ServerError, Streams,
    access::{Caller, LogName, Owner, Right},
    blocking,
    budget::{BUDGET, Charged, Pool, Share},
    served::ServedLog,
    streams::Stream,
};

/// The path of a stream, up to its name.
pub(super) const STREAM_PATH: &str = "/v1/stream/";
/// The most messages or records in one request.
pub(super) const RECORDS_MAX: usize = 100_000;
/// The memory that an append needs for each record, besides the record's bytes.
const RECORD_OVERHEAD_BYTES: usize = 320;
/// Larger bodies are parsed on another thread.
const PARSED_INLINE_BYTES: usize = 64 << 10;
/// The limit for a body that has no records.
const SMALL_BODY_BYTES: usize = 4 << 10;
/// How long a client may pause while it sends a body.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long a whole body may take.
const BODY_WAIT: Duration = Duration::from_secs(120);
/// How long to keep reading and discarding the body of a refused request. Closing the connection at once would lose the
/// answer for a client that sends its whole body before reading.
const DISCARD_WAIT: Duration = Duration::from_secs(2);

pub(super) struct Call {
    pub(super) server: Arc<Server>,
    pub(super) head: Parts,
    pub(super) body: Body,
    /// `None` if the server or the route needs no token.
    pub(super) caller: Option<Arc<Caller>>,
    params: Params,
}

/// The parameters in a request's path.
pub(super) enum Params {
    Routed(RawPathParams),
    /// The path is that of a stream. Holds the stream's name if the path has it with escapes.
    Stream(Option<String>),
}

impl Params {
    /// Returns `None` unless the path is that of a stream, with a name that is valid UTF-8.
    pub(super) fn of_stream(path: &str) -> Option<Self> {
        let name = path.strip_prefix(STREAM_PATH).filter(|it| !it.is_empty())?;
        Some(Self::Stream(
            match percent_decode_str(name).decode_utf8().ok()? {
                Cow::Borrowed(_) => None,
                Cow::Owned(name) => Some(name),
            },
        ))
    }
}

impl Call {
    pub(super) fn new(server: Arc<Server>, params: Params, request: Request) -> Self {
        let (head, body) = request.into_parts();
        Self {
            server,
            head,
            body,
            caller: None,
            params,
        }
    }

    /// Returns a path parameter, or an empty string if the route has no such parameter.
    pub(super) fn param(&self, name: &str) -> &str {
        match &self.params {
            Params::Routed(params) => params
                .iter()
                .find(|(param, _)| *param == name)
                .map_or("", |(_, value)| value),
            Params::Stream(_) if name != "name" => "",
            Params::Stream(Some(name)) => name,
            Params::Stream(None) => &self.head.uri.path()[STREAM_PATH.len()..],
        }
    }

    pub(super) fn query(&self) -> Outcome<Query> {
        Query::parse(self.head.uri.query().unwrap_or_default())
    }

    pub(super) fn log_name(&self) -> LogName<'_> {
        match self.param("name") {
            "" => LogName::Root,
            name => LogName::Stream(name),
        }
    }

    pub(super) fn stream(&self) -> Outcome<Arc<Stream>> {
        self.server.streams()?.get(self.param("name"))
    }

    /// Returns the log that the path names, and its stream (`None` for the log at `/`). Resets the log's idle time.
    pub(super) fn log(&self) -> Outcome<(Arc<ServedLog>, Option<Arc<Stream>>)> {
        let stream = matches!(self.log_name(), LogName::Stream(_))
            .then(|| self.stream())
            .transpose()?;
        let log = stream
            .as_ref()
            .map_or_else(|| Arc::clone(&self.server.root), |it| it.log());
        log.touch();
        Ok((log, stream))
    }

    /// Checks that the token has `right`. Use this when only some of a route's requests need that right.
    pub(super) fn require(&self, right: Right, log: LogName<'_>) -> Outcome<()> {
        self.caller
            .as_ref()
            .map_or(Ok(()), |caller| caller.require(right, log))
    }

    /// Returns the namespace of the request's producers and named readers.
    pub(super) fn owner(&self) -> Owner {
        Owner::of(self.caller.as_deref())
    }

    /// Returns a predicate that checks whether the client may know that a named stream exists.
    pub(super) fn visibility(&self) -> impl Fn(&str) -> bool + use<> {
        let token = self.caller.clone();
        move |name| token.as_ref().is_none_or(|token| token.knows(name))
    }

    pub(super) fn accepts(&self, content_type: &str) -> bool {
        let lists = self
            .head
            .headers
            .get_all(header::ACCEPT)
            .iter()
            .filter_map(|it| it.to_str().ok());
        lists
            .flat_map(|it| it.split(','))
            .any(|it| it.trim().starts_with(content_type))
    }

    /// Runs `work`, which may block, on another thread, and passes it the server's streams.
    pub(super) fn with_streams<
        T: Send + 'static,
        W: FnOnce(&Streams) -> Outcome<T> + Send + 'static,
    >(
        &self,
        work: W,
    ) -> impl Future<Output = Outcome<T>> + use<T, W> {
        let server = Arc::clone(&self.server);
        async move {
            let streams = Arc::clone(server.streams()?);
            blocking::run(&server.calls, move || work(&streams)).await
        }
    }

    /// Receives a body without records, of at most [`SMALL_BODY_BYTES`].
    pub(super) async fn small_body(&mut self) -> Outcome<Charged> {
        let advice = "this request needs only a small object, such as {\"offset\":0}; to append records, use POST";
        receive(
            &self.head,
            mem::take(&mut self.body),
            SMALL_BODY_BYTES,
            advice,
            &BUDGET.bodies,
        )
        .await
    }

    /// Receives a body with records. Pass it to [`Call::parse`].
    pub(super) async fn records_body(&mut self) -> Outcome<Charged> {
        let advice =
            "raise the limit with `proglog serve --body-bytes-max` or `--record-bytes-max`";
        receive(
            &self.head,
            mem::take(&mut self.body),
            self.server.options.body_bytes_max,
            advice,
            &BUDGET.bodies,
        )
        .await
    }

    /// Reserves memory for the whole duration of the append, then parses the body. Set `is_list` if the body may hold
    /// several records, separated by commas or newlines.
    pub(super) async fn parse<T: Send + 'static>(
        &mut self,
        body: Charged,
        is_list: bool,
        parse: impl FnOnce(&[u8]) -> Outcome<T> + Send + 'static,
    ) -> Outcome<(T, Share)> {
        let separators = if is_list {
            memchr::memchr2_iter(b',', b'\n', &body.0).count()
        } else {
            0
        };
        let memory = append_memory(body.0.len(), separators + 1).await?;
        if body.0.len() <= PARSED_INLINE_BYTES {
            return Ok((parse(&body.0)?, memory));
        }
        let parse = move || Ok((parse(body.as_ref())?, memory));
        Box::pin(blocking::run(&self.server.calls, parse)).await
    }
}

/// Reserves memory for an append's records, both parsed and encoded. Waits if too little is free.
pub(super) async fn append_memory(bytes: usize, records: usize) -> Outcome<Share> {
    let bytes = bytes
        .saturating_mul(3)
        .saturating_add(records.min(RECORDS_MAX) * RECORD_OVERHEAD_BYTES);
    BUDGET.appends(bytes).take(bytes).await
}

/// Receives the whole body, failing if it exceeds the size limit. Reserves memory only for bytes that have arrived,
/// regardless of the length that the client announced.
async fn receive(
    head: &Parts,
    mut body: Body,
    bytes_max: usize,
    advice: &str,
    pool: &'static Pool,
) -> Outcome<Charged> {
    let too_large = || {
        ServerError::protocol(
            413,
            "too_large",
            format!(
                "the body is larger than the {bytes_max} bytes that this server accepts; {advice}"
            ),
        )
    };
    let headers = &head.headers;
    let announced = headers
        .get(header::CONTENT_LENGTH)
        .and_then(|it| it.to_str().ok()?.parse::<u64>().ok());
    let refusal = if headers
        .get(header::CONTENT_ENCODING)
        .is_some_and(|it| !it.as_bytes().eq_ignore_ascii_case(b"identity"))
    {
        ServerError::protocol(
            415,
            "content_encoding",
            "this server does not accept compressed bodies; send the body without Content-Encoding",
        )
    } else if announced.is_some_and(|bytes| bytes > bytes_max as u64) {
        // Refuse without draining the body, because reading it would send "100 Continue".
        if headers.contains_key(header::EXPECT) {
            return Err(too_large());
        }
        too_large()
    } else {
        let mut deadline = None;
        let (mut bytes, mut memory) = (Vec::new(), None::<Share>);
        loop {
            let Some(data) = next_data(&mut body, &mut deadline).await? else {
                return Ok(Charged(bytes, memory));
            };
            if data.len() > bytes_max - bytes.len() {
                break too_large();
            }
            // Do not wait for memory: that could deadlock with other partly received bodies.
            let Some(more) = pool.try_take(data.len().min(pool.size.saturating_sub(bytes.len())))
            else {
                break ServerError::Busy;
            };
            match &mut memory {
                Some(memory) => memory.merge(more),
                none => *none = Some(more),
            }
            bytes.extend_from_slice(&data);
        }
    };
    // Discard the rest of the body. After the timeout, send the answer anyway.
    let discard = async { while let Some(Ok(_)) = body.frame().await {} };
    let _ = Box::pin(timeout(DISCARD_WAIT, discard)).await;
    Err(refusal)
}

/// Returns the next part of a body. Sets `deadline` when it first has to wait: most bodies arrive with their headers, and
/// need no timer.
async fn next_data(
    body: &mut Body,
    deadline: &mut Option<Instant>,
) -> Outcome<Option<axum::body::Bytes>> {
    if body.is_end_stream() {
        return Ok(None);
    }
    let frame = match body.frame().now_or_never() {
        Some(frame) => Ok(frame),
        None => {
            let now = Instant::now();
            let deadline = *deadline.get_or_insert(now + BODY_WAIT);
            // Boxed, like other rare waits, so that the future of every request stays small.
            Box::pin(timeout_at(deadline.min(now + PAUSE_MAX), body.frame())).await
        }
    };
    match frame {
        Ok(Some(Ok(frame))) => Ok(Some(frame.into_data().unwrap_or_default())),
        Ok(Some(Err(error))) => Err(ServerError::invalid(format!(
            "the body did not arrive completely: {error}"
        ))),
        Ok(None) => Ok(None),
        Err(_) => Err(ServerError::protocol(
            408,
            "timeout",
            "the body took too long to arrive; send it again, faster or in smaller parts",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn received(
        body: &'static str,
        bytes_max: usize,
        pool: &'static Pool,
    ) -> Result<Charged, u16> {
        let (head, body) = Request::new(Body::from(body)).into_parts();
        receive(&head, body, bytes_max, "", pool)
            .await
            .map_err(|error| error.status_and_kind().0)
    }

    #[tokio::test]
    async fn a_body_keeps_to_its_limit_and_holds_its_memory_until_it_is_dropped() {
        let pool = Box::leak(Box::new(Pool::new(5)));
        assert_eq!(received("12345", 4, pool).await.err(), Some(413));
        assert!(received("", 0, pool).await.is_ok());
        let first = received("123", 3, pool).await.unwrap();
        assert_eq!(first.0, b"123");
        assert_eq!(received("123", 3, pool).await.err(), Some(503));
        drop(first);
        assert!(
            received("1234567", 7, pool).await.is_ok(),
            "a large body is received alone"
        );
    }
}
