//! The requests that change logs, and their form in HTTP.

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use proglog::{AppendOptions, Clock, Durability, NewRecord, Offset, Options, embed::Sequencer};
use serde_json::json;

use super::{
    client::Call,
    clock::{SECOND_MS, wall_ms},
    log::{Bookmark, Marks, RECORD_PRODUCERS, Settings, Slot},
};

/// The index of a log in the model. Streams 1, 2, … are named `a`, `b`, ….
pub(super) type Name = usize;
/// The log at `/`.
pub(super) const ROOT: Name = 0;
/// The route for shipping records. Each run has a single source.
pub(super) const SHIP: &str = "producers/YQ";

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) name: Name,
    pub(super) change: Change,
}

#[derive(Clone, Debug)]
pub(super) enum Change {
    Create(Create),
    Delete,
    Append(Append),
    RemoveBefore(usize),
    Cut {
        end: usize,
    },
    Redact(usize),
    Compact,
    /// Stores the position of a named reader, or forgets it.
    Position {
        reader: usize,
        at: Option<Bookmark>,
    },
    /// Stores the position of a followed file, with this number as its path.
    Follow(u32),
    Summarize(Summarize),
    Withdraw,
}

#[derive(Clone, Debug)]
pub(super) struct Summarize {
    pub(super) at: Bookmark,
    pub(super) revision: String,
    pub(super) keeps_history: bool,
    pub(super) content: String,
    /// The messages in `content`.
    pub(super) made_of: Vec<u32>,
}

#[derive(Clone, Debug)]
pub(super) struct Create {
    pub(super) id: u32,
    pub(super) at_ms: u64,
    pub(super) settings: Settings,
    pub(super) fork: Option<Fork>,
    pub(super) slots: Vec<Slot>,
}

#[derive(Clone, Debug)]
pub(super) struct Fork {
    pub(super) source: Name,
    /// `None` for the source's end.
    pub(super) at: Option<Bookmark>,
    /// The sub-offset: how many messages after `at` the fork also inherits, each truncated to `value_bytes`.
    pub(super) messages: usize,
    pub(super) value_bytes: usize,
}

#[derive(Clone, Debug)]
pub(super) struct Append {
    pub(super) slots: Vec<Slot>,
    pub(super) if_match: Option<Bookmark>,
    /// Whether to send the append to `/v1/records` instead of `/v1/stream`.
    pub(super) as_records: bool,
    /// Whether the records are copies that keep their time of arrival.
    pub(super) is_copied: bool,
    /// For shipped records: the sequence that the stream must have already.
    pub(super) after: Option<u64>,
}

impl Append {
    pub(super) fn marks(&self) -> Marks {
        self.slots.last().unwrap().marks
    }

    pub(super) fn has_messages(&self) -> bool {
        self.slots[0].value_bytes > 0
    }
}

/// The type of all streams in a run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Format {
    Json,
    Text,
}

impl Format {
    pub(super) fn content_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Text => "text/plain",
        }
    }

    pub(super) fn value(self, slot: &Slot) -> String {
        match self {
            Self::Json if slot.value_bytes > 0 => format!("\"{}\"", slot.value()),
            _ => slot.value(),
        }
    }

    /// Returns the body that holds these messages.
    pub(super) fn join<'a>(self, slots: impl Iterator<Item = &'a Slot>) -> String {
        let values = slots
            .filter(|it| it.value_bytes > 0)
            .map(|it| self.value(it));
        match self {
            Self::Json => format!("[{}]", values.collect::<Vec<_>>().join(",")),
            Self::Text => values.collect(),
        }
    }

    /// Adds the body and the headers for the records of one request.
    fn post(self, call: Call, slots: &[Slot]) -> Call {
        let marks = slots.last().map(|it| it.marks).unwrap_or_default();
        let call = call
            .header("content-type", Some(self.content_type()))
            .header(
                "producer-id",
                marks.producer.map(|it| format!("p{}", it.id)),
            )
            .header("producer-epoch", marks.producer.map(|it| it.epoch))
            .header("producer-seq", marks.producer.map(|it| it.seq))
            .header("stream-seq", marks.stream_seq.map(|it| format!("{it:05}")))
            .header("stream-closed", marks.closes.then_some(true));
        match slots.iter().any(|slot| slot.value_bytes > 0) {
            true => call.body(self.join(slots.iter())),
            false => call,
        }
    }
}

/// Returns the path of a log below a route such as `records`.
pub(super) fn path(route: &str, name: Name) -> String {
    match name {
        ROOT => format!("/v1/{route}"),
        name => format!("/v1/{route}/{}", letter(name)),
    }
}

pub(super) fn letter(name: Name) -> char {
    ('a'..).nth(name - 1).unwrap()
}

impl Request {
    pub(super) fn call(&self, format: Format) -> Call {
        let to =
            |method, route: &str, query: &str| Call::new(method, path(route, self.name) + query);
        match &self.change {
            Change::Create(create) => create.call(to("PUT", "stream", ""), format),
            Change::Delete => to("DELETE", "stream", ""),
            Change::Append(append) => append.call(self.name, format),
            Change::RemoveBefore(offset) => to("DELETE", "records", &format!("?before={offset}")),
            Change::Cut { end } => to(
                "DELETE",
                "records",
                &format!("?after={}&keep_state=false", end - 1),
            ),
            Change::Redact(offset) => to(
                "DELETE",
                "records",
                &format!("?offset={offset}&keep_state=false"),
            ),
            Change::Compact => to("POST", "compact", ""),
            Change::Summarize(it) => {
                let history = if it.keeps_history {
                    "&history=keep"
                } else {
                    ""
                };
                let query = format!("?offset={}&revision={}{history}", it.at.text, it.revision);
                to("PUT", "summary", &query).body(it.content.clone())
            }
            Change::Withdraw => to("DELETE", "summary", ""),
            Change::Follow(number) => {
                let file =
                    json!({"id": RECORD_PRODUCERS[0], "origin": "", "path": number.to_string()});
                to("POST", "positions", "").body(json!({ "files": [file] }).to_string())
            }
            Change::Position { reader, at } => {
                let route = format!("readers/r{reader}");
                let Some(at) = at else {
                    return to("DELETE", &route, "");
                };
                let offset = at.origin.map_or(json!(at.offset), |_| json!(at.text));
                to("PUT", &route, "").body(json!({ "offset": offset }).to_string())
            }
        }
    }
}

impl Create {
    fn call(&self, call: Call, format: Format) -> Call {
        let expires_at = self.settings.lifetime_seconds.map(|seconds| {
            let since_epoch = Duration::from_millis(wall_ms() + seconds * SECOND_MS);
            proglog_engine::wire::format_time(since_epoch, 3).unwrap()
        });
        let fork = self.fork.as_ref();
        let sub_offset = fork.filter(|it| it.messages > 0).map(|it| match format {
            Format::Json => it.messages,
            Format::Text => it.value_bytes,
        });
        format
            .post(call, &self.slots)
            .header("stream-ttl", self.settings.ttl_seconds)
            .header("stream-expires-at", expires_at)
            .header("stream-compact", self.settings.compacts.then_some("key"))
            .header("stream-retain-bytes", self.settings.retain_bytes)
            .header("stream-retain-seconds", self.settings.retain_seconds)
            .header(
                "stream-forked-from",
                fork.map(|it| path("stream", it.source)),
            )
            .header(
                "stream-fork-offset",
                fork.and_then(|it| Some(&it.at.as_ref()?.text)),
            )
            .header("stream-fork-sub-offset", sub_offset)
    }
}

impl Append {
    fn ship(&self, name: Name, format: Format, first: u64) -> Call {
        let values: Vec<_> = self.slots.iter().map(|it| format.value(it)).collect();
        let records = self.slots.iter().zip(&values);
        let records = records.map(|(slot, value)| NewRecord::new(value).key(slot.key.as_slice()));
        // Use a very old source timestamp, to check that retention ignores it.
        let records: Vec<_> = records.map(|it| it.timestamp_ms(1000)).collect();
        let options = AppendOptions::new();
        let sequencer = Sequencer::new(Options::new().clock(Clock::NONE));
        let (_, frames) = (sequencer.encode(&records, options, Offset(first), 0)).unwrap();
        let content_type = (self.after).map(|it| format!("a/b; after=YQ.{it}.99999"));
        Call::new("POST", path(SHIP, name))
            .header("content-type", content_type)
            .header("if-match", self.if_match.as_ref().map(|it| &it.text))
            .bytes(frames.as_bytes().to_vec())
    }

    fn call(&self, name: Name, format: Format) -> Call {
        if let Some(first) = self.slots[0].marks.shipped {
            return self.ship(name, format, first);
        }
        let mut query = Vec::new();
        match self.slots[0].durability {
            Durability::Synced => {}
            Durability::Written => query.push("durability=written".to_owned()),
            Durability::Buffered => query.push("durability=buffered".to_owned()),
        }
        let post = |route, query: Vec<String>| match query.is_empty() {
            true => Call::new("POST", path(route, name)),
            false => Call::new("POST", format!("{}?{}", path(route, name), query.join("&"))),
        };
        let if_match = self.if_match.as_ref();
        if !self.as_records {
            let call = format.post(post("stream", query), &self.slots);
            return call.header("if-match", if_match.map(|it| &it.text));
        }
        query.extend(if_match.map(|it| format!("expected_next_offset={}", it.offset)));
        query.extend(self.is_copied.then(|| "copied=true".to_owned()));
        let lines = self.slots.iter().map(|slot| {
            let mut record = json!({ "value": BASE64_STANDARD.encode(format.value(slot)) });
            if let Some(key) = slot.key {
                record["key"] = BASE64_STANDARD.encode([key]).into();
            }
            if let Some((id, sequence)) = slot.marks.numbered {
                let id = BASE64_STANDARD.encode(RECORD_PRODUCERS[id]);
                record["producer"] = json!({ "id": id, "sequence": sequence });
            }
            if self.is_copied {
                record["timestamp_ms"] = slot.born_ms.into();
                record["appended_ms"] = slot.born_ms.into();
            }
            format!("{record}\n")
        });
        post("records", query).body(lines.collect())
    }
}
