//! The request that a handler receives. Provides the target log, the query and the body.

use std::{mem, pin::Pin, sync::Arc};

use axum::{
    body::Body,
    http::{header, request::Parts},
    response::Response,
};
use proglog::Header;
use proglog_engine::wire::USER_HEADER;

use super::{
    Server, durable::expected_ends, headers::elements, query::Query, socket::Lender, upload::Upload,
};
use crate::{
    Outcome, ServerError, Streams, WriteRules,
    access::{Caller, LogName, Owner, Right},
    limits::{
        blocking,
        budget::{BUDGET, Charged, Share},
    },
    log::{Cursor, ServedLog},
    streams::Stream,
};

pub(super) type Answer = Pin<Box<dyn Future<Output = Outcome<Response>> + Send>>;

/// The path of a stream, up to its name.
pub(super) const STREAM_PATH: &str = "/v1/stream/";
/// The memory that an append needs for each record, besides the record's bytes.
pub(super) const RECORD_OVERHEAD_BYTES: usize = 320;
/// Larger bodies are parsed on another thread.
const PARSED_INLINE_BYTES: usize = 64 << 10;
/// The limit for a body that has no records.
const SMALL_BODY_BYTES: usize = 4 << 10;
/// How many nested values a JSON element may have, and still count as one item.
const VALUES_PER_ITEM: usize = 32;
/// The headers whose values a stream stores.
const STORED_HEADERS: [&str; 3] = ["content-type", "stream-expires-at", "stream-seq"];

pub(super) struct Call {
    pub(super) server: Arc<Server>,
    /// Boxed, because a call is moved many times.
    pub(super) head: Box<Parts>,
    pub(super) body: Body,
    /// `None` if the server or the route needs no token.
    pub(super) caller: Option<Arc<Caller>>,
    pub(super) lender: Option<Lender>,
    pub(super) params: Params,
}

/// The parameters in a request's path. Each is empty if the route lacks it.
#[derive(Default)]
pub(super) struct Params {
    /// The name of the stream.
    pub(super) name: String,
    /// The id of the producer, or the name of the reader.
    pub(super) other: String,
}

impl Call {
    pub(super) fn name(&self) -> &str {
        &self.params.name
    }

    /// Frees the request headers before a long wait, except those needed to build the read's response.
    pub(super) fn forget_headers(&mut self) {
        let all = mem::take(&mut self.head.headers);
        for name in [
            header::ACCEPT_ENCODING,
            header::IF_MATCH,
            header::IF_NONE_MATCH,
        ] {
            for value in all.get_all(&name) {
                self.head.headers.append(&name, value.clone());
            }
        }
    }

    pub(super) fn query(&self) -> Outcome<Query> {
        Query::parse(self.head.uri.query().unwrap_or_default())
    }

    pub(super) fn log_name(&self) -> LogName<'_> {
        match self.name() {
            "" => LogName::Root,
            name => LogName::Stream(name),
        }
    }

    pub(super) fn stream(&self) -> Outcome<Arc<Stream>> {
        self.server.streams.get(self.name())
    }

    /// Returns the log that the path names, and its stream (`None` for the log at `/`). Resets the log's idle time.
    pub(super) fn log(&self) -> Outcome<(Arc<ServedLog>, Option<Arc<Stream>>)> {
        let stream = match self.log_name() {
            LogName::Root => None,
            LogName::Stream(_) => Some(self.stream()?),
        };
        let log = (stream.as_ref()).map_or_else(|| Arc::clone(&self.server.root), |it| it.log());
        log.activity.touch();
        Ok((log, stream))
    }

    /// Returns the cursors in `If-Match`.
    pub(super) fn expected_ends(&self) -> Outcome<Option<Vec<Cursor>>> {
        expected_ends(&self.head.headers)
    }

    /// Claims the name in the path, and then runs `work` with it on another thread.
    pub(super) fn with_claim<T: Send + 'static, F>(
        &self,
        work: F,
    ) -> impl Future<Output = Outcome<T>> + use<T, F>
    where
        F: FnOnce(&Streams, &str) -> Outcome<T> + Send + 'static,
    {
        let (server, name) = (Arc::clone(&self.server), self.name().to_owned());
        async move {
            Arc::clone(&server.streams)
                .with_claim(name, &server.calls, work)
                .await
        }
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

    /// Returns the write rules and the caller. Returns `None` unless the caller is a user and the path names a stream.
    pub(super) fn write_rules(&self) -> Option<(&WriteRules, &Arc<Caller>)> {
        let user = (self.caller.as_ref()).filter(|it| it.is_user() && !self.name().is_empty())?;
        Some((&self.server.streams.write_rules, user))
    }

    /// Returns the author header to add to each record, if the caller is a user and the stream records authors.
    pub(super) fn author(&self) -> Outcome<Option<Header>> {
        match self
            .write_rules()
            .filter(|it| it.0.has_authors(self.name()))
        {
            Some((_, user)) if user.name.is_empty() => {
                let message = "this stream has authors, and the token names no user; get one with `user` or `sub`";
                Err(ServerError::protocol(403, "forbidden", message))
            }
            found => Ok(found.map(|(_, user)| Header::new(USER_HEADER, &*user.name))),
        }
    }

    pub(super) fn accepts(&self, content_type: &str) -> bool {
        elements(&self.head.headers, header::ACCEPT).any(|it| it.starts_with(content_type))
    }

    /// Receives a body without records, of at most [`SMALL_BODY_BYTES`].
    pub(super) async fn small_body(&mut self) -> Outcome<Charged> {
        let upload = Upload {
            bytes_max: SMALL_BODY_BYTES,
            advice: "this request needs only a small object, such as {\"offset\":0}; to append records, use POST",
            pool: &BUDGET.bodies,
        };
        upload.receive(&self.head, mem::take(&mut self.body)).await
    }

    /// Receives a body with records. Pass it to [`Call::parse`].
    pub(super) async fn records_body(&mut self) -> Outcome<Charged> {
        let upload = Upload {
            bytes_max: self.server.options.body_bytes_max,
            advice: "raise the limit with `proglog serve --body-bytes-max` or `--record-bytes-max`",
            pool: &BUDGET.bodies,
        };
        upload.receive(&self.head, mem::take(&mut self.body)).await
    }

    /// Fails if a header that a stream would store is too large.
    pub(super) fn check_stored_headers(&self) -> Outcome<()> {
        let bytes_max = self.server.streams.quotas().header_bytes_max;
        let mut large =
            (self.head.headers.iter()).filter(|(_, value)| value.len() as u64 > bytes_max);
        let Some((name, _)) = large.find(|(name, _)| STORED_HEADERS.contains(&name.as_str()))
        else {
            return Ok(());
        };
        let message = format!(
            "the header {name} has more than {bytes_max} bytes; shorten it, or raise `proglog serve --header-bytes-max`"
        );
        Err(ServerError::protocol(431, "too_large", message))
    }

    /// Refreshes the storage usage of the stream's owner before the quota check of an append.
    /// Borrows mutably only because a `Call` is not `Sync`.
    pub(super) async fn review(&mut self, stream: &Stream, bytes: usize) -> Outcome<()> {
        let (streams, calls) = (&self.server.streams, &self.server.calls);
        streams.review_for_append(stream, bytes as u64, calls).await
    }

    /// Reserves memory for the whole duration of the append, then parses the body. Set `is_list` if the body may hold
    /// several records, separated by commas or newlines.
    pub(super) async fn parse<T: Send + 'static>(
        &mut self,
        body: Charged,
        is_list: bool,
        parse: impl FnOnce(Vec<u8>) -> Outcome<T> + Send + 'static,
    ) -> Outcome<(T, Share)> {
        let separators = is_list.then(|| count_separators(&body.0));
        let memory = append_memory(body.0.len(), separators.unwrap_or(0) + 1).await?;
        let bytes = body.0.len();
        self.compute(bytes, move || Ok((parse(body.0)?, memory)))
            .await
    }

    /// Like [`Call::parse`], for JSON that has no records. Limits the number of its items, because a parsed item can be
    /// a hundred times as large as its text.
    pub(super) async fn parse_document<T: Send + 'static>(
        &mut self,
        body: Charged,
        parse: impl FnOnce(Vec<u8>) -> Outcome<T> + Send + 'static,
    ) -> Outcome<(T, Share)> {
        // The margin lets even the smallest server import a stream's state with the most producers.
        let (bytes, items_max) = (body.0.len(), BUDGET.records_max / 4 * 5);
        let count = move || Ok((count_items(&body.0), body));
        let (items, body) = self.compute(bytes, count).await?;
        if items > items_max {
            let message = format!(
                "the body has more than {items_max} items; send fewer, or raise `proglog serve --memory-max`"
            );
            return Err(ServerError::protocol(413, "too_large", message));
        }
        let memory = append_memory(bytes, items).await?;
        self.compute(bytes, move || Ok((parse(body.0)?, memory)))
            .await
    }

    /// Runs `work` inline, or on another thread if `bytes`, the size of its input, is large.
    pub(super) async fn compute<T: Send + 'static>(
        &mut self,
        bytes: usize,
        work: impl FnOnce() -> Outcome<T> + Send + 'static,
    ) -> Outcome<T> {
        match bytes <= PARSED_INLINE_BYTES {
            true => work(),
            false => Box::pin(blocking::run(&self.server.calls, work)).await,
        }
    }
}

/// Counts commas and newlines. Sums of eight bits let the compiler check many bytes at once.
fn count_separators(body: &[u8]) -> usize {
    let count = |chunk: &[u8]| -> u8 {
        chunk
            .iter()
            .map(|it| u8::from(matches!(it, b',' | b'\n')))
            .sum()
    };
    body.chunks(128).map(|it| usize::from(count(it))).sum()
}

/// Counts the top-level elements of `json`, and each element's nested values beyond [`VALUES_PER_ITEM`].
///
/// In a document like `{"files": [{"id": …}]}`, the inner objects become structs, so their further fields do not count.
fn count_items(json: &[u8]) -> usize {
    let (is_object, mut is_after_counted_comma) =
        (json.trim_ascii_start().starts_with(b"{"), false);
    let (mut items, mut nested, mut depth) = (0, 0, 0_isize);
    let (mut bytes, mut is_in_string) = (json.iter(), false);
    while let Some(&byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_in_string = !is_in_string,
            _ if is_in_string => {}
            b']' | b'}' => depth -= 1,
            b'[' | b'{' | b',' => {
                depth += isize::from(byte != b',');
                nested = if depth > 1 { nested + 1 } else { 0 };
                let counts = nested == 0 || nested > VALUES_PER_ITEM;
                items += usize::from(counts);
                is_after_counted_comma = counts && byte == b',';
            }
            b':' if is_object && depth > 2 => {
                items -= usize::from(mem::take(&mut is_after_counted_comma));
            }
            _ => {}
        }
    }
    items
}

/// Fails if `count` has reached the record limit per request. `whole` and `parts` are nouns for the error message.
#[inline]
pub(super) fn check_record_count(count: usize, whole: &str, parts: &str) -> Outcome<()> {
    match count < BUDGET.records_max {
        true => Ok(()),
        false => Err(ServerError::invalid(format!(
            "the {whole} has more than {count} {parts}; send them in several requests"
        ))),
    }
}

/// Reserves memory for an append's records, both parsed and encoded. Waits if too little is free.
pub(super) async fn append_memory(bytes: usize, records: usize) -> Outcome<Share> {
    let bytes = bytes
        .saturating_mul(3)
        .saturating_add(records.min(BUDGET.records_max) * RECORD_OVERHEAD_BYTES);
    BUDGET.appends(bytes).take(bytes).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many items one more `element` adds to a long list that follows `start`.
    fn items_of(start: &str, element: &str) -> usize {
        let count = |times| count_items((start.to_owned() + &element.repeat(times)).as_bytes());
        count(101) - count(100)
    }

    #[test]
    fn the_fields_of_a_file_position_are_not_items() {
        let files = r#"{"files":["#;
        assert_eq!(items_of(files, r#"{"id":"a","path":"b","offset":7},"#), 2);
        assert_eq!(items_of(files, "{},"), 2);
        assert_eq!(items_of(files, ":"), 0);
        assert_eq!(items_of(r#"{"files":[{"former":["#, "{},"), 2);
        assert_eq!(items_of(r#"{"streams":{"#, r#""a":"now","#), 1);
        assert_eq!(items_of(r#"[{"unknown":{"#, r#""a":0,"#), 1);
    }
}
