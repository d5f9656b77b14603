//! Follows many streams in one response of server-sent events, at `/v1/follow`.
//!
//! The streams are served round-robin, one chunk per *turn*. A stream with unread records requeues at once. A caught-up
//! stream waits for new records, and shares that read with the log's other readers. Large chunks are read one at a
//! time, and only when the connection is ready to send, so a stalled client holds little memory.
//!
//! The streams in a POST body's `list` are independent: each may have its own token, and hits limits separately. With
//! `once`, each has a single turn, so that a device can download many small streams in one request.

use std::{
    collections::{BTreeMap, HashSet, VecDeque},
    fmt::Write as _,
    mem,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use axum::{body::Bytes, response::Response};
use futures_util::{
    StreamExt,
    future::{OptionFuture, join_all},
    stream::{self, FuturesUnordered},
};
use proglog::Offset;
use proglog_engine::{numbers::Life, wire::without_bom};
use serde::Deserialize;
use serde_json::Value;
use tokio::{
    select,
    sync::watch,
    time::{Instant, Sleep, sleep},
};

use super::{
    broadcast::KEEP_ALIVE,
    events::{COMMENT, event_response, last_event_id, no_more_events, unknown_event_id},
    formats::{Events, error_event},
    notice::{CHUNK_BYTES, Notice, Payload},
    request::parse_start,
    summaries,
};
use crate::{
    ErrorKind, Outcome, ServerError,
    access::{Caller, LogName, Right, while_valid},
    http::{Server, call::Call, clustered, socket::Lender},
    limits::{
        blocking,
        budget::{BUDGET, Charged, Share},
        tenant,
    },
    log::{Chunk, Cursor, InUse, Need, ServedLog, Start},
    streams,
};

/// The stream limit for GET. An event id holds every stream's offset, and must fit within proxies' header size limits.
const QUERY_STREAMS_MAX: usize = 100;
/// The stream limit for POST.
const BODY_STREAMS_MAX: usize = 1000;
/// The body size limit. Fits [`BODY_STREAMS_MAX`] names, each with a token of the usual size.
const BODY_BYTES_MAX: usize = 2 << 20;
/// How long a stream pauses after an error with status 429 or 503.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How long a turn waits for a read that it shares with other readers, before it reads by itself.
const SHARED_READ_WAIT: Duration = Duration::from_millis(250);
/// How many streams of one request a joined server refreshes from shared storage concurrently.
const CONFIRMED_AT_ONCE: usize = 8;
/// An upper bound on the size of a stream's name.
const NAME_BYTES_MAX: usize = 1024;
/// In an event's id, stands for a stream that has ended.
const ENDED: &str = "x";

/// The parameter `format`.
#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Wanted {
    #[default]
    Messages,
    Frames,
    Offsets,
}

/// How a request names its streams.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    /// In the query of a GET. Only this form gives events an id.
    Query,
    Map,
    /// In the body's `list`. A stream is dropped from the response once one of its notices exceeds `bytes_max`.
    List {
        bytes_max: Option<usize>,
        is_once: bool,
    },
}

impl Form {
    fn bytes_max(self) -> usize {
        match self {
            Self::List { bytes_max, .. } => bytes_max.unwrap_or(usize::MAX),
            Self::Query | Self::Map => usize::MAX,
        }
    }

    /// Returns whether each stream ends after its first event. Such streams never wait, so they are no live readers.
    fn is_once(self) -> bool {
        matches!(self, Self::List { is_once: true, .. })
    }
}

/// Answers `GET /v1/follow?stream=a&offset=now&stream=b`, which is for `EventSource`: the events have ids.
pub(in crate::http) async fn follow(call: Call) -> Outcome<Response> {
    let (mut streams, mut wanted) = (Vec::<Followed>::new(), Wanted::default());
    let query = call.head.uri.query().unwrap_or_default();
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        match (&*name, streams.last_mut()) {
            ("stream", _) => streams.push(Followed::new(value.into_owned(), Start::Beginning)),
            ("offset", Some(stream)) => stream.start = Some(parse_start(&value)?),
            ("offset", None) => {
                return Err(ServerError::invalid(
                    "`offset` must follow its stream, as in ?stream=a&offset=now",
                ));
            }
            ("last" | "since" | "reader", _) => {
                return Err(ServerError::invalid(format!(
                    "/v1/follow does not take `{name}`; give `offset`, or read /v1/stream/NAME"
                )));
            }
            ("format", _) => {
                wanted = serde_json::from_value(Value::from(value))
                    .map_err(|error| ServerError::invalid(format!("`format`: {error}")))?;
            }
            _ => {}
        }
    }
    check_count(streams.len(), QUERY_STREAMS_MAX)?;
    check_distinct(&streams)?;
    if let Some(id) = last_event_id(&call.head.headers)? {
        resume(&mut streams, id).ok_or_else(unknown_event_id)?;
    }
    answer(call, streams, wanted, Form::Query).await
}

/// Answers `POST /v1/follow` with `{"streams": {"a": "now"}}` or `{"list": [{"stream": "a", "offset": "now"}]}`. The
/// client keeps the offsets itself.
pub(in crate::http) async fn follow_listed(mut call: Call) -> Outcome<Response> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields, rename_all = "camelCase")]
    struct FollowJson {
        #[serde(default)]
        streams: BTreeMap<String, String>,
        #[serde(default)]
        list: Vec<Item>,
        bytes_max: Option<usize>,
        #[serde(default)]
        once: bool,
        #[serde(default)]
        format: Wanted,
    }
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Item {
        stream: String,
        offset: String,
        token: Option<String>,
    }
    let body = call.records_body().await?;
    if body.0.len() > BODY_BYTES_MAX {
        let message = format!("the body has over {BODY_BYTES_MAX} bytes; follow fewer streams");
        return Err(ServerError::protocol(413, "too_large", message));
    }
    let parse = |body: Vec<u8>| {
        serde_json::from_slice::<FollowJson>(without_bom(&body)).map_err(|error| {
            ServerError::invalid(format!(
                r#"{error}; send names and offsets like {{"streams": {{"a": "-1", "b": "now"}}}}"#
            ))
        })
    };
    let (listed, _memory) = call.parse_document(body, parse).await?;
    let (bytes_max, has_map) = (listed.bytes_max, !listed.streams.is_empty());
    let is_once = listed.once;
    if has_map && (bytes_max.is_some() || is_once || !listed.list.is_empty()) {
        let message = "`streams` goes with none of `list`, `bytesMax` and `once`; put all streams into `list`";
        return Err(ServerError::invalid(message));
    }
    check_count(listed.streams.len() + listed.list.len(), BODY_STREAMS_MAX)?;
    let of_map = listed.streams.into_iter().map(|(stream, offset)| Item {
        stream,
        offset,
        token: None,
    });
    let followed = |item: Item| {
        Ok(Followed {
            token: item.token.filter(|_| call.server.tokens.is_some()),
            ..Followed::new(item.stream, parse_start(&item.offset)?)
        })
    };
    let streams = of_map.chain(listed.list).map(followed);
    let streams = streams.collect::<Outcome<Vec<_>>>()?;
    check_distinct(&streams)?;
    let form = if has_map {
        Form::Map
    } else {
        Form::List { bytes_max, is_once }
    };
    answer(call, streams, listed.format, form).await
}

fn check_distinct(streams: &[Followed]) -> Outcome<()> {
    let mut names = HashSet::new();
    match streams.iter().find(|it| !names.insert(&it.name)) {
        None => Ok(()),
        Some(Followed { name, .. }) => Err(ServerError::invalid(format!(
            "the request has the stream {name:?} twice; give it once"
        ))),
    }
}

fn check_count(count: usize, count_max: usize) -> Outcome<()> {
    match (1..=count_max).contains(&count) {
        true => Ok(()),
        false => Err(ServerError::invalid(format!(
            "the request names {count} streams; give 1 to {QUERY_STREAMS_MAX} in the query of a GET, \
             or 1 to {BODY_STREAMS_MAX} in the body of a POST"
        ))),
    }
}

async fn answer(
    mut call: Call,
    mut streams: Vec<Followed>,
    wanted: Wanted,
    form: Form,
) -> Outcome<Response> {
    if streams.iter().any(|it| it.name.len() > NAME_BYTES_MAX) {
        let message = format!("a name has over {NAME_BYTES_MAX} bytes; give the names of streams");
        return Err(ServerError::invalid(message));
    }
    let mut places = None;
    match BUDGET.followed_streams.try_grow(&mut places, streams.len()) {
        Err(ServerError::Busy) => {
            let message = "the server follows too many streams; try again later, or raise `proglog serve --memory-max`";
            return Err(ServerError::protocol(503, "busy", message));
        }
        taken => taken?,
    }
    if streams.iter().all(|it| it.start.is_none()) {
        return Ok(no_more_events());
    }
    let (server, caller) = (&call.server, call.caller.as_deref());
    let refusals = verify_all(server, &mut streams).await;
    let turns = first_turns(&mut streams, form)?;
    confirm_all(server, caller, &mut streams).await?;
    // Resolve each `now` before responding, because the client may then append and expect to see its message.
    for followed in &mut streams {
        // Ignore errors: the stream's first turn reports them.
        if followed.start == Some(Start::End)
            && let Ok((log, payload, _)) = followed.source(server, caller, wanted)
            && let Ok(bounds) = log.bounds().await
        {
            let end = match payload {
                Payload::Frames => bounds.next,
                Payload::Messages(_) | Payload::Nothing => bounds.end(),
            };
            followed.start = Some(Start::At(bounds.lives.cursor(end)));
        }
    }
    let mut state = Box::new(Turns {
        stopping: call.server.stopping.clone(),
        server: Arc::clone(&call.server),
        caller: call.caller.take(),
        streams,
        wanted,
        form,
        turns,
        keep_alive: Box::pin(sleep(KEEP_ALIVE)),
        lender: call.lender.take(),
        unsent: VecDeque::new(),
        _places: places,
    });
    for (index, error) in refusals {
        state.fail(index, &error, None);
    }
    let events = stream::unfold(state, async |mut state| Some((state.next().await?, state)));
    Ok(event_response(&call.head.headers, events))
}

/// Verifies the per-stream tokens. Ends each stream whose verification fails, and returns its index and error.
async fn verify_all(server: &Server, streams: &mut [Followed]) -> Vec<(usize, ServerError)> {
    let Some(verifier) = &server.tokens else {
        return Vec::new();
    };
    let tokens = streams.iter_mut().enumerate();
    let tokens = tokens.filter_map(|(index, it)| Some((index, it.token.take()?)));
    let verify = async |(index, token): (usize, String)| match verifier.known(token.as_bytes()) {
        Some(caller) => (index, Ok(caller)),
        None => (index, verifier.verify(token.as_bytes()).await),
    };
    let mut refusals = Vec::new();
    for (index, verified) in join_all(Vec::from_iter(tokens).into_iter().map(verify)).await {
        match verified {
            Ok(caller) => streams[index].caller = Some(caller),
            Err(error) => {
                streams[index].start = None;
                refusals.push((index, error));
            }
        }
    }
    refusals
}

/// Counts the streams as live readers, and queues their first turns.
fn first_turns(streams: &mut [Followed], form: Form) -> Outcome<FuturesUnordered<Waiting>> {
    let is_list = matches!(form, Form::List { .. });
    if !is_list {
        tenant::follow(streams.iter().filter(|it| it.start.is_some()).count())?;
    }
    let unfinished = streams.iter_mut().enumerate();
    let turns = unfinished
        .filter(|it| it.1.start.is_some())
        .map(|(index, followed)| {
            followed.is_counted = !is_list || form.is_once() || tenant::follow(1).is_ok();
            // Wait before reporting the reader limit: the client's previous request may still count towards it.
            let wait = if followed.is_counted {
                Wait::No
            } else {
                Wait::Retry
            };
            turn(index, wait, None)
        });
    Ok(turns.collect())
}

/// Loads or refreshes the streams that their callers may read. Damage is reported in a stream's first turn.
async fn confirm_all(
    server: &Arc<Server>,
    caller: Option<&Caller>,
    streams: &mut [Followed],
) -> Outcome<()> {
    let need = Need {
        is_use: true,
        with_metadata: true,
        ..Need::end()
    };
    let mut waiting = Vec::new();
    for followed in streams
        .iter_mut()
        .filter(|it| it.start.is_some() && !it.name.is_empty())
    {
        let (name, caller) = (&followed.name, followed.caller.as_deref().or(caller));
        if caller.is_none_or(|it| it.require(Right::Read, LogName::Stream(name)).is_ok()) {
            followed.pin = server.streams.pin(name);
            waiting.push(clustered::confirm(server, name, need));
        }
    }
    let mut confirmed = stream::iter(waiting).buffer_unordered(CONFIRMED_AT_ONCE);
    while let Some(outcome) = confirmed.next().await {
        match outcome {
            Err(error)
                if server.root.is_joined() && error.log_kind() != Some(ErrorKind::Corrupt) =>
            {
                return Err(error);
            }
            _ => {}
        }
    }
    Ok(())
}

async fn absence(server: &Server, name: String) -> Outcome<Option<streams::Absence>> {
    let streams = Arc::clone(&server.streams);
    Box::pin(blocking::run(&server.calls, move || streams.absence(&name))).await
}

/// One stream of a request.
#[derive(Default)]
struct Followed {
    name: String,
    /// Where the next read begins. `None` once the stream has ended.
    start: Option<Start>,
    /// Resolved once, on first use, so a stream that is recreated under the same name is not followed.
    source: Option<(Arc<ServedLog>, Payload, InUse)>,
    /// Keeps the stream in a joined server's cache from `confirm_all` until `source` is set.
    pin: Option<streams::Pin>,
    /// Whether the last event reported a temporary error (status 429 or 503).
    is_retrying: bool,
    /// The per-stream token. `verify_all` takes it and sets `caller`.
    token: Option<String>,
    caller: Option<Arc<Caller>>,
    /// Whether the stream counts as a live reader of the request's tenant.
    is_counted: bool,
}

impl Followed {
    fn new(name: String, start: Start) -> Self {
        Self {
            name,
            start: Some(start),
            ..Self::default()
        }
    }

    fn require_right(&self, caller: Option<&Caller>) -> Outcome<()> {
        match self.caller.as_deref().or(caller) {
            Some(caller) => caller.require(Right::Read, LogName::Stream(&self.name)),
            None => Ok(()),
        }
    }

    /// Returns `source`. The first call checks the caller's rights and looks up the stream.
    fn source(
        &mut self,
        server: &Server,
        caller: Option<&Caller>,
        wanted: Wanted,
    ) -> Outcome<&(Arc<ServedLog>, Payload, InUse)> {
        // Check the right first, so that a refusal does not show whether the stream exists.
        if self.source.is_none() {
            self.require_right(caller)?;
        }
        match &mut self.source {
            Some(source) => Ok(source),
            none => {
                let stream = server.streams.get(&self.name)?;
                let payload = match wanted {
                    Wanted::Messages => Payload::Messages(Events::of(&stream)),
                    Wanted::Frames => Payload::Frames,
                    Wanted::Offsets => Payload::Nothing,
                };
                let log = stream.log();
                let in_use = log.in_use();
                self.pin = None;
                Ok(none.insert((log, payload, in_use)))
            }
        }
    }
}

/// Writes an event's id. It has a part for each stream, which is empty until the stream's offset is known.
fn write_id(streams: &[Followed], out: &mut String) {
    for stream in streams {
        match &stream.start {
            None => out.push_str(ENDED),
            // Writing to a string cannot fail.
            Some(Start::At(at)) => _ = write!(out, "{:x}-{:x}", at.life, at.offset.0),
            Some(_) => {}
        }
        out.push('.');
    }
}

/// Moves the streams to the offsets in an event's id. Returns `None` if the id is invalid.
fn resume(streams: &mut [Followed], id: &str) -> Option<()> {
    let mut parts = id.strip_suffix('.')?.split('.');
    for stream in streams {
        match parts.next()? {
            "" => {}
            ENDED => stream.start = None,
            part => {
                let (life, offset) = part.split_once('-')?;
                let [life, offset] = [life, offset].map(|it| u64::from_str_radix(it, 16).ok());
                let (life, offset) = (Life(life?), Offset(offset?));
                stream.start = Some(Start::At(Cursor { life, offset }));
            }
        }
    }
    parts.next().is_none().then_some(())
}

/// What a stream waits for before its next turn.
enum Wait {
    No,
    Retry,
    /// A change after this chunk, which reached the log's end.
    After(Arc<ServedLog>, Chunk, Payload, watch::Receiver<bool>),
}

/// A stream that may have changes to report.
struct ReadyStream {
    index: usize,
    /// Whether the stream had caught up and was waiting for new records.
    is_live: bool,
    /// The next chunk, if it is small and was read during the wait.
    early: Option<(Chunk, Bytes)>,
}

type Waiting = Pin<Box<dyn Future<Output = ReadyStream> + Send>>;

/// Yields the stream's next turn after `wait`. Stops waiting for records if the token expires or is revoked.
fn turn(index: usize, wait: Wait, caller: Option<Arc<Caller>>) -> Waiting {
    Box::pin(async move {
        let (is_live, mut early) = (matches!(wait, Wait::After(..)), None);
        match wait {
            Wait::No => {}
            Wait::Retry => sleep(RETRY_AFTER).await,
            Wait::After(log, seen, payload, stopping) => {
                let (_waiting, is_early) = (log.begin_waiting(), true);
                let notice = Notice { payload, is_early };
                let read = notice.read_from(Start::At(seen.next));
                let change = async {
                    Ok(match payload {
                        Payload::Nothing => {
                            log.view().changed(&seen.bounds).await;
                            None
                        }
                        _ => {
                            log.reading(&stopping, notice)
                                .read_after(&seen, &read)
                                .await
                        }
                    })
                };
                // Ignore the token's error: the turn reports it.
                early = while_valid(caller.as_deref(), change).await.ok().flatten();
            }
        }
        ReadyStream {
            index,
            is_live,
            early,
        }
    })
}

/// The state of one response.
struct Turns {
    server: Arc<Server>,
    stopping: watch::Receiver<bool>,
    caller: Option<Arc<Caller>>,
    streams: Vec<Followed>,
    wanted: Wanted,
    form: Form,
    /// One future per unfinished stream, except for the stream being served.
    turns: FuturesUnordered<Waiting>,
    keep_alive: Pin<Box<Sleep>>,
    /// `None` once the client has closed its sending side.
    lender: Option<Lender>,
    unsent: VecDeque<Bytes>,
    _places: Option<Share>,
}

impl Turns {
    /// Returns the next bytes of the response, or `None` at its end.
    async fn next(&mut self) -> Option<Bytes> {
        while self.unsent.is_empty() && !self.turns.is_empty() {
            let caller = self.caller.clone();
            if let Err(error) = while_valid(caller.as_deref(), self.take_turn()).await {
                self.turns.clear();
                self.unsent = [error_event(&error)].into();
            }
        }
        self.unsent.pop_front()
    }

    /// Waits for a stream's turn, and queues its event.
    async fn take_turn(&mut self) -> Outcome<()> {
        let mut has_ended = false;
        let next = select! {
            biased;
            Ok(_) = self.stopping.wait_for(|stopping| *stopping) => None,
            () = &mut self.keep_alive => {
                self.keep_alive.as_mut().reset(Instant::now() + KEEP_ALIVE);
                self.unsent.push_back(COMMENT.into());
                return Ok(());
            }
            // The client may have disconnected, as devices do whenever they add a stream. Send a keep-alive now to find
            // out, so that an abandoned request releases its reader slots.
            Some(()) = OptionFuture::from(self.lender.as_ref().map(Lender::sending_ends)) => {
                self.keep_alive.as_mut().reset(Instant::now());
                has_ended = true;
                None
            }
            next = self.turns.next() => next,
        };
        if self.lender.take_if(|_| has_ended).is_some() {
            return Ok(());
        }
        let Some(next) = next else {
            self.turns.clear();
            return Ok(());
        };
        let index = next.index;
        let caller = self.streams[index].caller.clone();
        let wait = match while_valid(caller.as_deref(), self.read_event(next)).await {
            Ok(Some((chunk, notice))) if notice.len() <= self.form.bytes_max() => {
                self.advance(index, chunk, notice)
            }
            Ok(_) => {
                self.streams[index].start = None;
                self.add_event(index, Bytes::from_static(br#""isLarge":true"#));
                None
            }
            Err(error @ (ServerError::NoSuchStream | ServerError::Deleted)) => {
                match absence(&self.server, self.streams[index].name.clone()).await {
                    Ok(absence) => self.fail(index, &error, absence),
                    Err(error) => self.fail(index, &error, None),
                }
            }
            Err(error) => self.fail(index, &error, None),
        };
        match wait.filter(|_| !self.form.is_once()) {
            Some(wait) => self.turns.push(turn(index, wait, caller)),
            None => {
                let ended = &mut self.streams[index];
                (ended.source, ended.pin) = (None, None);
                if ended.is_counted && !self.form.is_once() {
                    tenant::unfollow();
                }
            }
        }
        Ok(())
    }

    /// Reads a turn's chunk, and the members of its event. Returns `None` if the stream's summary is too large.
    async fn read_event(&mut self, turn: ReadyStream) -> Outcome<Option<(Chunk, Bytes)>> {
        let (index, bytes_max) = (turn.index, self.form.bytes_max().min(CHUNK_BYTES));
        let (followed, mut description) = (&mut self.streams[index], None);
        if self.form.is_once() && followed.start == Some(Start::Beginning) {
            // Checks the caller's right.
            followed.source(&self.server, self.caller.as_deref(), self.wanted)?;
            let stream = self.server.streams.get(&followed.name)?;
            let described = Box::pin(summaries::describe(stream, bytes_max));
            let Some((members, start)) = described.await? else {
                return Ok(None);
            };
            (description, followed.start) = (Some(members), Some(start));
        }
        let (chunk, mut notice) = self.read(turn).await?;
        if let Some(members) = description {
            let both = [members.as_bytes(), &b","[..], &notice[..]].concat();
            drop((members, notice));
            let memory = BUDGET.responses(both.len()).take(both.len()).await?;
            notice = Bytes::from_owner(Charged(both, Some(memory)));
        }
        Ok(Some((chunk, notice)))
    }

    async fn read(&mut self, turn: ReadyStream) -> Outcome<(Chunk, Bytes)> {
        if let Some(early) = turn.early {
            return Ok(early);
        }
        let followed = &mut self.streams[turn.index];
        if !followed.is_counted {
            followed.require_right(self.caller.as_deref())?;
            tenant::follow(1)?;
            followed.is_counted = true;
        }
        let start = followed.start.clone();
        let (log, payload, _) =
            followed.source(&self.server, self.caller.as_deref(), self.wanted)?;
        let (payload, is_early) = (*payload, false);
        let start = start.filter(|_| payload != Payload::Nothing);
        let has_grown = match (&start, log.known_bounds()) {
            (Some(Start::At(from)), Some(bounds)) => bounds.next > from.offset,
            _ => false,
        };
        let notice = Notice { payload, is_early };
        let read = notice.read_from(start.unwrap_or(Start::End));
        let reading = log.reading(&self.stopping, notice);
        if turn.is_live && has_grown {
            let timer = pin!(sleep(SHARED_READ_WAIT));
            return reading.read_live(read, timer).await;
        }
        reading.read(read).await
    }

    /// Queues a chunk's event. Returns what the stream waits for next, or `None` at its end.
    fn advance(&mut self, index: usize, chunk: Chunk, notice: Bytes) -> Option<Wait> {
        let followed = &mut self.streams[index];
        let (log, payload, _) = followed.source.as_ref()?;
        followed.is_retrying = false;
        followed.start = (!payload.is_last(&chunk)).then_some(Start::At(chunk.next));
        let wait = match payload.is_at_end(&chunk) {
            _ if followed.start.is_none() => None,
            true => Some(Wait::After(
                Arc::clone(log),
                chunk,
                *payload,
                self.stopping.clone(),
            )),
            false => Some(Wait::No),
        };
        self.add_event(index, notice);
        wait
    }

    /// Queues an error's event. Returns what the stream waits for next, or `None` if the error ends it.
    fn fail(
        &mut self,
        index: usize,
        error: &ServerError,
        absence: Option<streams::Absence>,
    ) -> Option<Wait> {
        let (followed, (status, _)) = (&mut self.streams[index], error.status_and_kind());
        let is_passing = matches!(status, 429 | 503);
        if mem::replace(&mut followed.is_retrying, is_passing) && is_passing {
            return Some(Wait::Retry);
        }
        followed.start.take_if(|_| !is_passing);
        let json = error.to_json();
        let json = String::from_utf8_lossy(&json);
        let members = json.trim_end().get(1..).and_then(|it| it.strip_suffix('}'));
        let mut members = format!(r#""status":{status},{}"#, members.unwrap_or_default());
        if let ServerError::Damaged { next, .. } = error {
            let next = super::cursor_text(*next);
            _ = write!(members, r#","resumeOffset":"{next}""#);
        }
        if let Some(absence) = absence
            && let Ok(absence) = serde_json::to_string(&absence)
        {
            _ = write!(members, ",{}", absence.trim_matches(['{', '}']));
        }
        self.add_event(index, members.into());
        is_passing.then_some(Wait::Retry)
    }

    /// Queues an event whose JSON object has the stream's name, followed by `members`.
    fn add_event(&mut self, index: usize, members: Bytes) {
        let name = Value::from(&*self.streams[index].name);
        let head = format!("event: stream\ndata:{{\"stream\":{name},");
        let mut tail = String::from("}\n");
        if self.form == Form::Query {
            tail.push_str("id: ");
            write_id(&self.streams, &mut tail);
            tail.push('\n');
        }
        tail.push('\n');
        self.unsent.extend([head.into(), members, tail.into()]);
    }
}
