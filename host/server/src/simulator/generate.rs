//! Generates requests from the model's state. Most are valid, and offsets are chosen relative to a log's end.

use fastrand::Rng;
use proglog::Durability;

use super::{
    client::Call,
    clock::{DAY_MS, START_MS},
    log::{
        Bookmark, Condition, Log, Marks, PRODUCERS, Producer, READERS, RECORD_PRODUCERS, Settings,
        Slot, UNIQUE_BYTES, VALUE_BYTES,
    },
    plan::{Action, one_in, pick},
    reading::{LINES, Progress, Reader, Route},
    request::{Append, Change, Create, Fork, Format, Name, ROOT, Request, path},
    simulation::Simulation,
};

/// The limit on models, and on unsynced records, in `has_few_losses`.
const FEW: usize = 3;

impl Simulation {
    pub(super) fn next_number(&mut self) -> u32 {
        self.number += 1;
        self.number
    }

    /// Picks a stream name. Usually, the stream exists if `exists` is true, and is missing otherwise.
    pub(super) fn stream(&self, random: &mut Rng, exists: bool) -> Name {
        let (first, streams) = (random.usize(..self.plan.streams), self.plan.streams);
        let mut names = (first..first + streams).map(|at| at % streams + 1);
        let found = names.find(|&name| self.model().live(name).is_some() == exists);
        found.filter(|_| !one_in(random, 12)).unwrap_or(first + 1)
    }

    /// Returns whether a log has few possible states after a fault. Only such logs are used in concurrent requests,
    /// because the state counts of all involved logs multiply.
    pub(super) fn has_few_losses(&self, name: Name) -> bool {
        let mut logs = self.models.iter().flat_map(|it| &it.logs[name]);
        self.models.len() <= FEW && logs.all(|log| log.slots.len() <= log.synced + FEW)
    }

    pub(super) fn name(&self, random: &mut Rng) -> Name {
        if one_in(random, if self.plan.numbers_records { 3 } else { 8 }) {
            ROOT
        } else {
            self.stream(random, true)
        }
    }

    fn log(&self, name: Name) -> Log {
        self.model().logs[name].clone().unwrap_or_default()
    }

    /// Returns an offset near the end of a log, sometimes beyond it.
    fn offset(&self, random: &mut Rng, name: Name) -> usize {
        let end = self.model().logs[name]
            .as_ref()
            .map_or(0, |log| log.slots.len());
        let back_max = pick(random, &[1, 3, 6, 12]);
        (end + usize::from(one_in(random, 12))).saturating_sub(random.usize(..=back_max))
    }

    /// Picks a cursor from a recent response, or a plain offset with no life number.
    fn bookmark(&self, random: &mut Rng, name: Name) -> Bookmark {
        let back_max = pick(random, &[0, 2, 8]);
        let given = self.bookmarks[name]
            .iter()
            .rev()
            .nth(random.usize(..=back_max));
        let given = given.filter(|_| !one_in(random, 5)).cloned();
        given.unwrap_or_else(|| Bookmark::plain(self.offset(random, name)))
    }

    /// Returns the records of a request. A request without messages has only the close marker.
    pub(super) fn slots(
        &mut self,
        messages: usize,
        marks: Marks,
        durability: Durability,
    ) -> Vec<Slot> {
        let request = self.number + 1;
        let slot = |at: usize| Slot {
            message: self.next_number(),
            request,
            value_bytes: if messages == 0 { 0 } else { VALUE_BYTES },
            key: None,
            condition: Condition::Sound,
            marks: if at + 1 >= messages {
                marks
            } else {
                Marks::default()
            },
            is_forgettable: false,
            may_be_compacted: false,
            is_overridden: false,
            durability,
            born_ms: self.time.now_ms,
        };
        (0..messages.max(marks.closes.into())).map(slot).collect()
    }

    /// Picks the number of messages for a Durable Streams request.
    fn messages(&self, random: &mut Rng) -> usize {
        match self.plan.format {
            Format::Json => pick(random, &[1, 1, 2, 3]),
            Format::Text => 1,
        }
    }

    /// Returns a request for this action. Falls back to an append if the action is not a request.
    pub(super) fn request(&mut self, random: &mut Rng, action: Action, name: Name) -> Request {
        let (action, name) = match action {
            Action::Create | Action::Fork => (action, self.stream(random, false)),
            // Do not summarize after a fault: an interrupted redaction could resume and withdraw the summary.
            Action::Summarize if self.is_failing() => (Action::Append, name),
            Action::Delete | Action::Summarize | Action::Withdraw if name == ROOT => {
                (Action::Append, name)
            }
            _ if self.model().logs[name].is_none() && !one_in(random, 4) => (Action::Create, name),
            _ => (action, name),
        };
        let change = match action {
            Action::Create | Action::Fork => {
                Change::Create(self.create(random, action == Action::Fork))
            }
            Action::Delete => Change::Delete,
            Action::RemoveBefore => Change::RemoveBefore(self.offset(random, name)),
            Action::Cut => Change::Cut {
                end: self.offset(random, name).max(1),
            },
            Action::Redact => Change::Redact(self.offset(random, name).saturating_sub(1)),
            Action::Compact => Change::Compact,
            Action::Summarize => {
                let at = self.bookmark(random, name);
                Change::Summarize(self.summarize(random, name, at))
            }
            Action::Withdraw => Change::Withdraw,
            Action::Position if one_in(random, 4) => Change::Follow(self.next_number()),
            Action::Position => Change::Position {
                reader: random.usize(..READERS),
                at: {
                    let at = self.bookmark(random, name);
                    (!one_in(random, 8)).then_some(at)
                },
            },
            // Sometimes delete a closed stream, because it refuses most other requests.
            _ if self.log(name).is_closed() && one_in(random, 4) => Change::Delete,
            _ if name != ROOT && action != Action::Close && self.plan.ships && random.bool() => {
                Change::Append(self.shipment(random, name))
            }
            _ => Change::Append(self.append(random, name, action == Action::Close)),
        };
        Request { name, change }
    }

    fn create(&mut self, random: &mut Rng, is_fork: bool) -> Create {
        let mut settings = Settings::default();
        // Choose durations that end far from a multiple of `TICK_MS`, even after a reader's wait is added.
        let seconds = Some(pick(random, &[5, 16, 709, 100_006]));
        match random.u8(..3) {
            0 if self.plan.has_expiry => settings.ttl_seconds = seconds,
            1 if self.plan.has_expiry => settings.lifetime_seconds = seconds,
            _ => {}
        }
        match random.u8(..3) {
            0 if self.plan.has_retention => settings.retain_bytes = Some(pick(random, &[200, 700])),
            _ if self.plan.has_retention => {
                settings.retain_seconds = Some(pick(random, &[16, 907]))
            }
            _ => {}
        }
        settings.compacts = self.plan.has_replicas && random.bool();
        let fork = is_fork.then(|| {
            let source = self.stream(random, true);
            let at = self.bookmark(random, source);
            let at = (!one_in(random, 3)).then_some(at);
            let offset = at.as_ref().map_or(usize::MAX, |at| at.offset);
            let (log, wanted) = (self.log(source), self.messages(random));
            let part = log.slots.get(offset..).and_then(|rest| rest.get(..wanted));
            let is_whole = |part: &[Slot]| {
                part.iter()
                    .all(|it| it.is_sound() && it.request == part[0].request)
            };
            Fork {
                source,
                at,
                messages: if part.is_some_and(is_whole) && random.bool() {
                    wanted
                } else {
                    0
                },
                value_bytes: match self.plan.format {
                    Format::Json => VALUE_BYTES,
                    Format::Text => random.usize(UNIQUE_BYTES..=VALUE_BYTES),
                },
            }
        });
        let messages = if random.bool() {
            self.messages(random)
        } else {
            0
        };
        let marks = Marks {
            closes: one_in(random, 20),
            ..Marks::default()
        };
        Create {
            id: self.next_number(),
            at_ms: self.time.now_ms,
            settings,
            fork,
            slots: self.slots(messages, marks, Durability::Synced),
        }
    }

    fn append(&mut self, random: &mut Rng, name: Name, closes: bool) -> Append {
        let log = self.log(name);
        let as_records = name == ROOT
            || !closes && one_in(random, if self.plan.numbers_records { 2 } else { 5 });
        let durability = match random.u8(..100) < self.plan.unsynced_percent {
            true => pick(random, &[Durability::Written, Durability::Buffered]),
            false => Durability::Synced,
        };
        let (mut marks, mut messages) = (Marks::default(), random.usize(1..=3));
        if !as_records {
            messages = if closes && random.bool() {
                0
            } else {
                self.messages(random)
            };
            marks.closes = closes;
            marks.producer = random.bool().then(|| producer(random, &log));
            let stream_seq = log.stream_seq().unwrap_or(0) + pick(random, &[0, 1, 1, 1]);
            marks.stream_seq = (messages > 0 && one_in(random, 5)).then_some(stream_seq);
        }
        let mut slots = self.slots(messages, marks, durability);
        let is_copied = as_records && log.settings.retain_seconds.is_some() && one_in(random, 3);
        for slot in slots.iter_mut().filter(|_| as_records) {
            slot.key = random.bool().then(|| random.u8(..2));
            if is_copied {
                slot.born_ms = START_MS - 1000 * DAY_MS;
            }
        }
        if as_records && self.plan.numbers_records && !is_copied && !one_in(random, 4) {
            let id = random.usize(..RECORD_PRODUCERS.len());
            let next = log.numbered(id).map_or(1, |it| it.0 + 1);
            // A retry, an overlap, the next batch, or one that skips sequences.
            let count = slots.len() as u64;
            let first =
                (next + 4).saturating_sub(pick(random, &[4 + count, 4 + count, 5, 4, 4, 4, 0]));
            for (slot, sequence) in slots.iter_mut().zip(first.max(1)..) {
                slot.marks.numbered = Some((id, sequence));
            }
        }
        let if_match = one_in(random, 8).then(|| self.bookmark(random, name));
        Append {
            slots,
            if_match: if_match.map(|at| {
                if as_records {
                    Bookmark::plain(at.offset)
                } else {
                    at
                }
            }),
            as_records,
            is_copied,
            after: None,
        }
    }

    /// Returns a batch from another log. It may repeat sequences or skip some, or rely on a lost record.
    fn shipment(&mut self, random: &mut Rng, name: Name) -> Append {
        let next = self.log(name).shipped().map_or(0, |it| it.0 + 1);
        let first = (next + pick(random, &[0, 1, 2, 2, 2, 2, 5])).saturating_sub(2);
        let mut slots = self.slots(random.usize(1..=2), Marks::default(), Durability::Synced);
        for (slot, sequence) in slots.iter_mut().zip(first..) {
            slot.marks.shipped = Some(sequence);
            slot.key = random.bool().then(|| random.u8(..2));
        }
        Append {
            slots,
            if_match: (self.plan.has_replicas && one_in(random, 4))
                .then(|| self.bookmark(random, name)),
            as_records: true,
            is_copied: false,
            after: next.checked_sub(pick(random, &[0, 1, 1, 1, 2, u64::MAX])),
        }
    }

    /// Starts a read. If it `races` with other requests, the bounds that it will see are unknown.
    pub(super) fn begin_read(&mut self, random: &mut Rng, name: Name, waits: bool, races: bool) {
        let route = match random.u8(..5) {
            _ if name == ROOT => Route::Records { waits },
            0 => Route::Records { waits },
            1 | 2 if waits => Route::LongPoll,
            _ if waits => Route::Events,
            _ => Route::CatchUp,
        };
        let (log, is_of_records) = (self.log(name), matches!(route, Route::Records { .. }));
        let at = |offset| match is_of_records {
            true => Bookmark::plain(offset),
            false => log.bookmark("", offset),
        };
        let mut named = None;
        let (start, from) = match random.u8(..8) {
            0 | 1 if !races && (is_of_records || log.end() == log.slots.len()) => {
                let reader = random.usize(..READERS);
                let position = log.readers[reader].unwrap_or(log.lowest);
                named = Some(log.lowest.saturating_sub(position));
                (
                    format!("reader=r{reader}"),
                    Some(at(position.max(log.lowest))),
                )
            }
            4 if !races && (is_of_records || random.bool()) => {
                let count = random.usize(..4);
                (
                    format!("last={count}"),
                    Some(at(log.first_of_last(count, is_of_records))),
                )
            }
            _ if is_of_records => {
                let offset = self.offset(random, name);
                (format!("from={offset}"), Some(at(offset)))
            }
            2 | 3 if !races => ("offset=-1".to_owned(), Some(at(log.lowest.min(log.end())))),
            4 if !races => ("offset=now".to_owned(), Some(at(log.end()))),
            2..=4 if !waits => ("offset=now".to_owned(), None),
            _ => {
                let bookmark = self.bookmark(random, name);
                (format!("offset={}", bookmark.text), Some(bookmark))
            }
        };
        let (base, rest) = match route {
            Route::CatchUp => ("stream", ""),
            Route::LongPoll => ("stream", "&live=long-poll"),
            Route::Events | Route::Follow => ("stream", "&live=sse"),
            Route::Records { waits: true } => ("records", "&wait_ms=5000"),
            Route::Records { waits: false } => ("records", pick(random, &["", "&bytes_max=100"])),
        };
        let call = Call::new("GET", format!("{}?{start}{rest}", path(base, name)));
        let call = call.header("accept", is_of_records.then_some(LINES));
        let is_slow = route == Route::Events && random.bool();
        // `/v1/follow` starts reading only when its response is polled, so it needs an explicit offset.
        let (route, call) = match route {
            Route::Events if !is_slow && start.starts_with("offset=0") && random.bool() => {
                let uri = format!("/v1/follow?stream={}&{start}", super::request::letter(name));
                (Route::Follow, Call::new("GET", uri))
            }
            _ => (route, call),
        };
        if waits || races {
            self.note(format_args!(
                "begin {call}{}",
                if is_slow { "(slow)" } else { "" }
            ));
        }
        self.readers.push(Reader {
            name,
            route,
            from: from.into_iter().collect(),
            named,
            is_slow,
            began_ms: self.time.now_ms,
            states: vec![self.model().logs[name].as_ref().map(Log::visible)],
            has_met_fault: false,
            progress: Progress::Asking(self.server().begin(&call)),
            call,
        });
    }
}

/// Returns a producer's next request, a retry, a gap, or a request of another epoch.
fn producer(random: &mut Rng, log: &Log) -> Producer {
    let id = random.u8(..PRODUCERS);
    let last = log.producer(id);
    let (epoch, next) = last.map_or((0, 0), |it| (it.epoch, it.seq + 1));
    let (epoch, seq) = match random.u8(..16) {
        0..4 => (epoch, next.saturating_sub(1)),
        4 => (epoch, next + 1),
        5 | 6 => (epoch + 1, 0),
        7 => (epoch.saturating_sub(1), next),
        _ => (epoch, next),
    };
    Producer { id, epoch, seq }
}
