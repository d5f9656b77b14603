//! Simulates readers on each route, and checks that they get every message once and in order, or an error.

use std::{mem, ops::Range};

use axum::{body::Body, response::Response};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use futures_util::FutureExt;
use http_body_util::BodyExt;
use serde_json::Value;
use tokio::task::JoinHandle;

use super::{
    audit::require,
    client::{Answer, Call, offset_of},
    clock::SECOND_MS,
    log::{Bookmark, Condition, Log},
    model::{Model, NEXT},
    request::{Format, Name},
    server::answer,
    simulation::{Checked, Simulation, add_new, violation},
};

pub(super) const LINES: &str = "application/x-ndjson";
/// More consecutive events than this indicate an endless loop in the server.
const EVENTS_MAX: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Route {
    CatchUp,
    LongPoll,
    Events,
    /// `/v1/follow`. The client disconnects after a minute.
    Follow,
    Records {
        waits: bool,
    },
}

impl Route {
    /// Returns how long a request waits for messages.
    pub(super) fn wait_ms(self) -> u64 {
        match self {
            Self::CatchUp | Self::Records { waits: false } => 0,
            Self::Records { waits: true } => 5 * SECOND_MS,
            Self::LongPoll => 20 * SECOND_MS,
            Self::Events | Self::Follow => 60 * SECOND_MS,
        }
    }
}

/// A read that has begun.
pub(super) struct Reader {
    pub(super) name: Name,
    pub(super) call: Call,
    pub(super) route: Route,
    /// The reader's possible positions. Empty if unknown, because `offset=now` raced with other requests.
    pub(super) from: Vec<Bookmark>,
    /// For a named reader, the number of offsets that were removed before it could read them.
    pub(super) named: Option<usize>,
    /// Whether the reader consumes events only in the steps that serve slow readers.
    pub(super) is_slow: bool,
    pub(super) began_ms: u64,
    /// Every state of the log since `began_ms`. A response must match at least one.
    pub(super) states: Vec<Option<Log>>,
    pub(super) has_met_fault: bool,
    pub(super) progress: Progress,
}

pub(super) enum Progress {
    Asking(JoinHandle<Response>),
    /// The event stream's body, and the received text that is not parsed yet.
    Listening(Body, String),
    Done,
}

/// One response, or the server-sent events up to and including the next `control` or `error` event.
#[derive(Debug, Default)]
struct Chunk {
    /// The error kind, if the read failed.
    error: Option<String>,
    body: Option<String>,
    next: Option<String>,
    is_up_to_date: bool,
    is_closed: bool,
}

/// Returns the offsets and values in lines of JSON.
pub(super) fn records(lines: &str) -> Vec<(usize, String)> {
    let record = |line| {
        let record: Value = serde_json::from_str(line).unwrap();
        let value = BASE64_STANDARD
            .decode(record["value"].as_str().unwrap())
            .unwrap();
        let offset = record["offset"].as_u64().unwrap().try_into().unwrap();
        (offset, String::from_utf8_lossy(&value).into_owned())
    };
    lines.lines().map(record).collect()
}

impl Chunk {
    fn of_answer(answer: &Answer, route: Route) -> Self {
        let body = match route {
            _ if answer.status != 200 => None,
            Route::Records { .. } => Some(format!("{:?}", records(&answer.body))),
            _ => Some(answer.body.clone()),
        };
        Self {
            error: (!answer.is_success()).then(|| answer.kind()),
            body,
            next: (answer.header("next-offset").or(answer.header(NEXT))).map(str::to_owned),
            is_up_to_date: answer.header("stream-up-to-date").is_some(),
            is_closed: answer.header("stream-closed").is_some(),
        }
    }

    /// Parses the data of an event of `/v1/follow`.
    fn of_notice(json: &str) -> Self {
        let data: Value = serde_json::from_str(json).unwrap();
        let field = |name: &str| data[name].as_str().map(str::to_owned);
        let messages = json.split_once(r#","messages":"#);
        let messages = messages.and_then(|(_, rest)| rest.strip_suffix('}'));
        Self {
            error: field("kind"),
            body: field("text").or(messages.map(str::to_owned)),
            next: field("streamNextOffset"),
            is_up_to_date: data["upToDate"] == true,
            is_closed: data["streamClosed"] == true,
        }
    }

    /// Takes the first chunk from the text of events, if it is complete.
    fn of_events(text: &mut String) -> Option<Self> {
        let (mut chunk, mut rest) = (Self::default(), text.as_str());
        let mut ids = Vec::new();
        loop {
            let (event, after) = rest.split_once("\n\n")?;
            rest = after;
            if event == ":" {
                continue;
            }
            let (kind, data) = event.split_once("\ndata:")?;
            if kind == "event: stream" {
                let chunk = Self::of_notice(data.lines().next()?);
                *text = rest.to_owned();
                return Some(chunk);
            }
            let (data, id) = data.split_once("\nid: ").unwrap_or((data, ""));
            ids.push(id.trim_end_matches(".closed"));
            if kind == "event: data" {
                chunk.body = Some(data.to_owned());
                continue;
            }
            let data: Value = serde_json::from_str(data).unwrap_or_default();
            let field = |name: &str| data[name].as_str().map(str::to_owned);
            chunk.error = (kind != "event: control").then(|| field("kind").unwrap_or_default());
            chunk.next = field("streamNextOffset");
            let next = chunk.next.as_deref().unwrap_or_default();
            assert!(ids.iter().all(|id| *id == next), "wrong ids in {text}");
            chunk.is_up_to_date = data["upToDate"] == true;
            chunk.is_closed = data["streamClosed"] == true;
            *text = rest.to_owned();
            return Some(chunk);
        }
    }
}

impl Reader {
    fn is_of_records(&self) -> bool {
        matches!(self.route, Route::Records { .. })
    }

    fn end(&self, log: &Log) -> usize {
        if self.is_of_records() {
            log.slots.len()
        } else {
            log.end()
        }
    }

    /// Returns the body that has the records at these offsets.
    fn body(&self, log: &Log, offsets: Range<usize>, format: Format) -> String {
        let slots = offsets.map(|offset| (offset, &log.slots[offset]));
        let slots = slots.filter(|(_, slot)| slot.condition != Condition::Removed);
        if self.is_of_records() {
            return format!(
                "{:?}",
                slots
                    .map(|(at, it)| (at, format.value(it)))
                    .collect::<Vec<_>>()
            );
        }
        format.join(slots.map(|(_, slot)| slot))
    }

    /// Checks that the state `log` justifies an error of this `kind`.
    fn check_error(
        &self,
        log: &Log,
        from: &Bookmark,
        kind: &str,
        chunk: &Chunk,
    ) -> Result<(), String> {
        let is_outside = match self.is_of_records() {
            true => from.offset > log.slots.len(),
            false => !log.accepts(from).1,
        };
        let is_right = match kind {
            "offset_out_of_range" => is_outside || from.offset < log.lowest.min(self.end(log)),
            "removed" => from.offset < log.lowest.min(self.end(log)),
            "corrupt" if self.named.is_some() && log.has_damaged_readers => true,
            "corrupt" => log.damage_from(from.offset).is_some_and(|damaged| {
                let next = chunk.next.as_deref().and_then(offset_of);
                let skipped = next.and_then(|next| log.slots.get(damaged..next));
                let skips_damage =
                    skipped.is_some_and(|it| !it.is_empty() && !it.iter().any(|it| it.is_sound()));
                // A damaged close marker is at `log.end()`, so `next` cannot skip past it.
                skips_damage
                    || damaged == log.end() && next == Some(damaged)
                    || self.is_of_records()
                    || matches!(self.progress, Progress::Listening(..))
            }),
            _ => false,
        };
        require(is_right, || format!("a read fails with {kind:?}"))
    }

    /// Checks a chunk against one state of the log. Returns the reader's next position.
    fn check(
        &self,
        log: Option<&Log>,
        from: &Bookmark,
        chunk: &Chunk,
        format: Format,
    ) -> Result<Option<Bookmark>, String> {
        let error = chunk.error.as_deref();
        let Some(log) = log.filter(|log| !log.is_deleted && !log.has_damaged_config) else {
            let kinds = match log {
                Some(log) if log.has_damaged_config => [Some("corrupt"); 2],
                _ => [Some("not_found"), Some("deleted")],
            };
            return require(kinds.contains(&error), || "a stream that is gone is read")
                .map(|()| None);
        };
        if let Some(kind) = error {
            return self.check_error(log, from, kind, chunk).map(|()| None);
        }
        // The bounds must match exactly only if the log did not change during the read.
        let (end, is_exact) = (self.end(log), self.states.len() == 1);
        let resolved = log.resolved(from);
        let from = if self.is_of_records() {
            from
        } else {
            &resolved
        };
        require(
            self.named.is_none() || !log.has_damaged_readers,
            || "a damaged position is used",
        )?;
        let is_accepted = if self.is_of_records() {
            from.offset <= end
        } else {
            log.accepts(from).0
        };
        require(
            is_accepted,
            || "a reader goes on in other messages than it has read",
        )?;
        require(
            from.offset >= log.lowest.min(end) || !is_exact,
            || "a reader skips removed messages",
        )?;
        let text = chunk.next.as_deref().unwrap_or_default();
        let next = offset_of(text).filter(|next| (from.offset..=end).contains(next));
        let next = next.ok_or("a read gives a wrong next offset")?;
        let nothing = self.body(log, 0..0, format);
        let body = chunk.body.as_ref().unwrap_or(&nothing);
        require(
            *body == self.body(log, from.offset..next, format),
            || "a read gives wrong messages",
        )?;
        require(
            next > from.offset || next == end,
            || "a read makes no progress",
        )?;
        if !self.is_of_records() {
            let is_over = next == end && log.is_closed();
            require(
                chunk.is_closed == is_over,
                || "a read is wrong about the closure",
            )?;
            require(
                is_over || chunk.is_up_to_date == (next == end) || self.has_met_fault,
                || "a read is wrong about the end",
            )?;
        }
        Ok(Some(log.bookmark(text, next)))
    }

    /// Checks a chunk, and moves on. Returns whether more may follow.
    fn receive(&mut self, chunk: &Chunk, format: Format) -> Checked<bool> {
        if chunk.error.is_some() && self.has_met_fault {
            self.from.clear();
            return Ok(false);
        }
        let (mut reached, mut rule, mut is_right) = (Vec::new(), String::new(), false);
        for log in &self.states {
            let end = log.as_ref().map_or(0, Log::end);
            let now = [Bookmark::plain(end)];
            for from in if self.from.is_empty() {
                &now[..]
            } else {
                &self.from
            } {
                match self.check(log.as_ref(), from, chunk, format) {
                    Ok(bookmark) => {
                        is_right = true;
                        add_new(&mut reached, bookmark);
                    }
                    Err(broken) => rule = broken,
                }
            }
        }
        if !is_right {
            let states: Vec<_> = self.states.iter().flatten().map(Log::describe).collect();
            return violation(
                rule,
                format_args!("{} got {chunk:?} of {states:#?}", self.call),
            );
        }
        self.from = reached;
        Ok(chunk.error.is_none() && !chunk.is_closed)
    }

    /// Checks that it is correct for the reader to be still waiting or, if `has_ended`, for its events to have ended.
    fn check_silence(&self, has_ended: bool, now_ms: u64) -> Checked {
        let is_due = now_ms - self.began_ms >= self.route.wait_ms();
        let is_gone = |log: &Option<Log>| log.as_ref().is_none_or(|log| log.is_deleted);
        if has_ended {
            return match is_due || self.has_met_fault || self.states.iter().any(is_gone) {
                true => Ok(()),
                false => violation("events end without an error", &self.call),
            };
        }
        let is_at_end = |log: &Log| {
            let is_open = !log.is_closed() || self.is_of_records();
            let has_all = |at: &Bookmark| {
                let rest = log.slots.get(at.offset..self.end(log));
                rest.is_some_and(|rest| rest.iter().all(|it| it.condition == Condition::Removed))
            };
            is_open && !log.is_deleted && self.from.iter().any(has_all)
        };
        match self.states.last().unwrap().as_ref().is_some_and(is_at_end) || self.has_met_fault {
            true => Ok(()),
            false => violation("a reader waits although there is news", &self.call),
        }
    }
}

impl Simulation {
    /// Adds this model's state to the states that running reads may observe.
    pub(super) fn show_to_readers(&mut self, model: &Model) {
        let is_failing = self.is_failing();
        for reader in &mut self.readers {
            let state = model.logs[reader.name].as_ref().map(Log::visible);
            if let Some(now) = &state {
                let earlier = reader.states.iter().flatten();
                let compacted = Vec::from_iter(earlier.filter_map(|it| it.compacted_like(now)));
                add_new(&mut reader.states, compacted.into_iter().map(Some));
            }
            reader.states.retain(|it| *it != state);
            reader.states.push(state);
            reader.has_met_fault |= is_failing;
        }
    }

    /// Receives and checks the readers' pending responses and events.
    pub(super) fn serve_readers(&mut self, also_slow_ones: bool) -> Checked {
        let runtime = self.server().runtime();
        let _entered = runtime.enter();
        for mut reader in mem::take(&mut self.readers) {
            self.take_answer(&mut reader)?;
            if also_slow_ones || !reader.is_slow {
                self.take_events(&mut reader)?;
            }
            let now_ms = self.time.now_ms;
            self.update(reader.name, |log| log.used_ms.1 = now_ms);
            if let ([at], false) = (&*reader.from, reader.is_of_records())
                && !at.text.is_empty()
            {
                self.add_bookmark(reader.name, at.clone());
            }
            if !matches!(reader.progress, Progress::Done) {
                self.readers.push(reader);
            }
        }
        Ok(())
    }

    fn take_answer(&mut self, reader: &mut Reader) -> Checked {
        let Progress::Asking(request) = &mut reader.progress else {
            return Ok(());
        };
        let Some(response) = request.now_or_never() else {
            return reader.check_silence(false, self.time.now_ms);
        };
        let response = match response {
            Ok(response)
                if matches!(reader.route, Route::Events | Route::Follow)
                    && response.status() == 200 =>
            {
                reader.progress = Progress::Listening(response.into_body(), String::new());
                return Ok(());
            }
            response => response.ok(),
        };
        let answer = answer(response);
        self.note(format_args!("{} -> {answer}", reader.call));
        reader.progress = Progress::Done;
        let skipped = answer.number("stream-skipped").unwrap_or(0);
        if answer.is_success() && reader.named.is_some_and(|it| it != skipped) {
            return violation(
                "Stream-Skipped is wrong",
                format_args!("expected {:?}", reader.named),
            );
        }
        let chunk = Chunk::of_answer(&answer, reader.route);
        reader.receive(&chunk, self.plan.format).map(drop)
    }

    fn take_events(&mut self, reader: &mut Reader) -> Checked {
        for _ in 0..EVENTS_MAX {
            let Progress::Listening(body, text) = &mut reader.progress else {
                return Ok(());
            };
            if let Some(chunk) = Chunk::of_events(text) {
                self.note(format_args!("{} -> {chunk:?}", reader.call));
                if !reader.receive(&chunk, self.plan.format)? {
                    reader.progress = Progress::Done;
                }
                continue;
            }
            match self.server().poll(body.frame()) {
                Some(Some(Ok(frame))) => {
                    text.push_str(str::from_utf8(frame.data_ref().unwrap()).unwrap())
                }
                Some(_) => {
                    reader.progress = Progress::Done;
                    return reader.check_silence(true, self.time.now_ms);
                }
                None => {
                    let is_due = self.time.now_ms - reader.began_ms >= reader.route.wait_ms();
                    if is_due && reader.route == Route::Follow {
                        reader.progress = Progress::Done;
                    }
                    return reader.check_silence(false, self.time.now_ms);
                }
            }
        }
        violation("events never end", &reader.call)
    }
}
