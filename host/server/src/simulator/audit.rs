//! Determines which candidate model matches the server, using requests that change no data.

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use serde_json::Value;

use super::{
    client::{Answer, Call},
    clock::{SECOND_MS, START_MS},
    log::{Condition, Log, Marks, PRODUCERS, READERS, RECORD_PRODUCERS},
    model::{Model, NAMES, NEXT},
    reading::{LINES, records},
    removals::{check_removals, removals},
    request::{Name, ROOT, SHIP, path},
    simulation::{Checked, Simulation, violation},
};

/// An upper bound on the size of one request's records.
const REQUEST_BYTES_MAX: u64 = 300;
/// The longest time between two rounds of retention, because the simulator calls `tidy` only every eleven minutes.
const RETENTION_ROUND_MS: u64 = 21 * 60 * SECOND_MS;

/// How much of a log to compare. Reading opens and syncs a stream, which may hide a fault, so read only when necessary.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Depth {
    Nothing,
    Existence,
    Bounds,
    /// The bounds, and whether a removal by size or offset has gone as far as it should.
    Sizes,
    Records,
}

/// Returns how many of a log's slots must survive a crash.
pub(super) type Safe = fn(&Log) -> usize;

/// Caches the server's answers, so that each request is sent once for all models.
struct Audit<'a> {
    simulation: &'a Simulation,
    answers: Vec<(Call, Answer)>,
}

impl Simulation {
    /// Keeps the one model that the server agrees with. Compares each log at least to the depth that `wanted` gives.
    pub(super) fn settle(
        &mut self,
        safe: Option<Safe>,
        wanted: impl Fn(Name, &Log) -> Depth,
    ) -> Checked {
        let mut audit = Audit {
            simulation: self,
            answers: Vec::new(),
        };
        let mut failures = Vec::new();
        let agreed = self.models.iter().find_map(|model| {
            let checked = audit.model(model.clone(), safe, &wanted);
            checked.map_err(|failure| failures.push(failure)).ok()
        });
        let answers = audit.answers;
        let Some(mut model) = agreed else {
            for (call, answer) in &answers[answers.len().saturating_sub(3)..] {
                self.note(format_args!("    audit: {call} -> {answer}"));
            }
            let details: Vec<_> = (failures
                .iter()
                .map(|it| format!("{}: {}", it.rule, it.detail)))
            .collect();
            return violation(failures.pop().unwrap().rule, details.join("\nor "));
        };
        for other in &self.models {
            for logs in model.logs.iter_mut().zip(&other.logs) {
                if let (Some(log), Some(other)) = logs {
                    log.doubt_removed(other);
                }
            }
        }
        self.show_to_readers(&model);
        (self.models, self.may_lose) = (vec![model], false);
        for (call, answer) in answers.iter().filter(|it| it.0.method == "HEAD") {
            let name = (0..NAMES).find(|&name| head(name) == *call);
            self.keep_bookmark(name.unwrap(), answer);
        }
        Ok(())
    }

    pub(super) fn look_at(&mut self, name: Name, depth: Depth) -> Checked {
        self.settle(
            None,
            |of, _| if of == name { depth } else { Depth::Nothing },
        )
    }

    /// Returns whether a log's content is uncertain: the models disagree, or compaction may have removed a record.
    pub(super) fn is_in_doubt(&self, name: Name) -> bool {
        let log = &self.model().logs[name];
        let is_obsolete = |log: &Log| {
            log.slots
                .iter()
                .any(|it| it.condition == Condition::Obsolete)
        };
        self.models.iter().any(|it| it.logs[name] != *log) || log.as_ref().is_some_and(is_obsolete)
    }
}

fn head(name: Name) -> Call {
    Call::new("HEAD", path("stream", name))
}

impl Audit<'_> {
    fn ask(&mut self, call: Call) -> Answer {
        if let Some((_, answer)) = self.answers.iter().find(|it| it.0 == call) {
            return answer.clone();
        }
        let answer = self.simulation.ask(&call);
        self.answers.push((call, answer.clone()));
        answer
    }

    fn model(
        &mut self,
        mut model: Model,
        safe: Option<Safe>,
        wanted: &impl Fn(Name, &Log) -> Depth,
    ) -> Checked<Model> {
        let has_expired = self.expire(&mut model)?;
        for name in 0..NAMES {
            let depth = match &model.logs[name] {
                _ if self.simulation.is_in_doubt(name) => Depth::Records,
                Some(log) => wanted(name, log),
                None => wanted(name, &Log::default()),
            };
            let depth = depth.max(if has_expired {
                Depth::Existence
            } else {
                Depth::Nothing
            });
            if let Some(refusal) = model.refusal(name) {
                let status = (depth > Depth::Nothing).then(|| self.ask(head(name)).status);
                if let Some(status) = status.filter(|it| !refusal.statuses.contains(it)) {
                    let rule =
                        format!("HEAD is answered with {status}, not {:?}", refusal.statuses);
                    return violation(rule, path("stream", name));
                }
                continue;
            }
            let log = model.log(name);
            let states = safe.map_or_else(|| vec![log.clone()], |safe| log.losses(safe(log)));
            let depth = if states.len() > 1 {
                Depth::Records
            } else {
                depth
            };
            let mut checked = states.into_iter().map(|state| self.log(name, state, depth));
            let first = checked.next().unwrap();
            *log = first.or_else(|failure| checked.find_map(Result::ok).ok_or(failure))?;
        }
        Ok(model)
    }

    /// Deletes from the model the streams that the server has legitimately expired. Returns whether there were any.
    fn expire(&mut self, model: &mut Model) -> Checked<bool> {
        let mut has_expired = false;
        for name in 0..NAMES {
            let expiry = model
                .live(name)
                .map(|log| log.is_expired(&self.simulation.time));
            let Some((true, must)) = expiry else {
                continue;
            };
            if matches!(self.ask(head(name)).status, 404 | 410) {
                model.delete(name);
                has_expired = true;
            } else if must {
                return violation("a stream outlives its expiry", path("stream", name));
            }
        }
        Ok(has_expired)
    }

    fn log(&mut self, name: Name, mut log: Log, mut depth: Depth) -> Checked<Log> {
        if log.removable > log.lowest {
            depth = depth.max(Depth::Bounds);
        }
        let mut check = || {
            if name != ROOT && matches!(depth, Depth::Existence | Depth::Records) {
                self.end(name, &mut log)?;
            }
            // Probe the writers before checking the bounds, because even a refused append may trigger retention.
            if depth == Depth::Records && name != ROOT && !log.is_closed() {
                self.writers(name, &mut log)?;
            }
            if depth == Depth::Records && name != ROOT && self.simulation.plan.ships {
                self.source(name, &mut log)?;
            }
            if depth == Depth::Records && self.simulation.plan.numbers_records {
                self.record_producers(name, &mut log)?;
            }
            if depth >= Depth::Bounds {
                self.bounds(name, &mut log, depth == Depth::Sizes)?;
            }
            if depth == Depth::Records {
                self.records(name, &mut log)?;
                self.readers(name, &log)?;
            }
            if depth == Depth::Records && name != ROOT && self.simulation.plan.has_replicas {
                let summary = self.ask(Call::new("GET", path("summary", name)));
                check_removals(&log, &self.ask(removals(name)).json(), &summary)?;
            }
            Ok(())
        };
        match check() {
            Ok(()) => Ok(log),
            Err(rule) => {
                let rule: String = rule;
                violation(
                    rule,
                    format_args!("{}: {}", path("records", name), log.describe()),
                )
            }
        }
    }

    fn end(&mut self, name: Name, log: &mut Log) -> Result<(), String> {
        let head = self.ask(head(name));
        require(head.status == 200, || {
            format!("HEAD is answered with {}, not 200", head.status)
        })?;
        let has = |name, value| head.number(name).map(|it| it as u64) == value;
        let settings = log.settings;
        let has_settings = has("stream-ttl", settings.ttl_seconds)
            && has("stream-retain-bytes", settings.retain_bytes)
            && has(
                "stream-retain-seconds",
                log.retain_seconds.or(settings.retain_seconds),
            )
            && head.header("stream-compact").is_some() == settings.compacts
            && head.header("stream-expires-at").is_some() == settings.lifetime_seconds.is_some();
        require(has_settings, || "the stream has other settings")?;
        let is_closed = head.header("stream-closed").is_some();
        if !is_closed && log.is_closed() {
            log.forget(|marks| marks.closes, |marks| marks.closes = false);
        }
        let end = head.number(NEXT).unwrap_or_default();
        require(end >= log.end(), || "messages are missing from the end")?;
        require(end == log.end(), || "the stream ends too late")?;
        require(is_closed == log.is_closed(), || "the closure is wrong")
    }

    fn bounds(&mut self, name: Name, log: &mut Log, is_exact: bool) -> Result<(), String> {
        let answer = self.ask(Call::new("GET", path("info", name)));
        require(answer.status == 200, || {
            format!("/v1/info is answered with {}", answer.status)
        })?;
        let (info, time, plan) = (answer.json(), &self.simulation.time, &self.simulation.plan);
        let number = |value: &Value| usize::try_from(value.as_u64().unwrap()).unwrap();
        let lowest = number(&info["lowest_offset"]);
        require(
            info["next_offset"] == log.slots.len(),
            || "the log ends elsewhere",
        )?;
        require(lowest >= log.lowest, || "removed segments are back")?;

        let segments = info["segments"].as_array().unwrap();
        let bytes: u64 = (segments.iter().filter_map(|it| it["store_bytes"].as_u64())).sum();
        let segment_bytes = plan.segment_bytes + REQUEST_BYTES_MAX;
        let is_by_size =
            (log.settings.retain_bytes).is_some_and(|max| !is_exact || bytes + segment_bytes > max);
        let retain_ms = log.settings.retain_seconds.map(|it| it * SECOND_MS);
        let removed = &log.slots[log.removable.max(log.lowest).min(lowest)..lowest];
        let ends_with_import =
            (removed.iter().rfind(|it| it.is_sound())).is_some_and(|it| it.born_ms < START_MS);
        for slot in removed {
            // Retention ignores a far-future timestamp, and removes that record along with the next expired one.
            let is_old = retain_ms.is_some_and(|ms| {
                time.age_max_ms(slot.born_ms) >= ms
                    || ends_with_import && time.was_corrected_since(slot.born_ms)
            });
            require(
                !slot.is_sound() || is_old || is_by_size,
                || "a record is removed before its time",
            )?;
        }
        if is_exact {
            let is_due = |it: &Value| (lowest + 1..=log.removable).contains(&number(&it["base"]));
            require(
                !segments.iter().any(is_due),
                || "?before has left a segment",
            )?;
            let is_grown = log.removable <= log.lowest && log.slots.len() > log.lowest;
            let bytes_max = log
                .settings
                .retain_bytes
                .filter(|_| is_grown && log.source.is_none());
            let is_small = bytes_max.is_none_or(|max| bytes <= 3 * (max + segment_bytes));
            require(is_small, || "retention by size does not keep up")?;
        }
        let first = log.slots[lowest..].iter().find(|slot| slot.is_sound());
        if let (Some(first), Some(ms)) = (first.filter(|it| it.born_ms >= START_MS), retain_ms) {
            let since_ms = first.born_ms.max(log.created_ms).max(time.undisturbed_ms);
            let is_young = time.age_min_ms(since_ms) <= ms + ms / 4 + 2 * RETENTION_ROUND_MS;
            // A closing record may stay for the sake of a summary.
            require(
                is_young || log.has_damage() || lowest == log.end(),
                || "retention by age does not keep up",
            )?;
        }
        if retain_ms.is_some() {
            self.final_summary(name, log, lowest)?;
        }
        (log.lowest, log.removable, log.used_ms.1) = (lowest, lowest, time.now_ms);
        log.sync_to(lowest);
        log.summary.take_if(|it| it.offset < lowest);
        Ok(())
    }

    /// Checks that a summary of all messages moves past the closing record before that record expires.
    fn final_summary(&mut self, name: Name, log: &mut Log, lowest: usize) -> Result<(), String> {
        let (end, next) = (log.end(), log.slots.len());
        let may_go = log.removable > end || log.settings.retain_bytes.is_some() || log.has_damage();
        let Some(summary) = (log.summary.as_mut()).filter(|it| it.offset == end && end < next)
        else {
            return Ok(());
        };
        if self
            .ask(Call::new("GET", path("summary", name)))
            .number(NEXT)
            == Some(next)
        {
            summary.offset = next;
        }
        require(
            summary.offset >= lowest || may_go,
            || "a final summary expires",
        )
    }

    fn records(&mut self, name: Name, log: &mut Log) -> Result<(), String> {
        let mut from = log.lowest;
        while from < log.slots.len() {
            let call = Call::new("GET", format!("{}?from={from}", path("records", name)));
            let answer = self.ask(call.header("accept", Some(LINES)));
            if answer.status == 500 && answer.kind() == "corrupt" {
                let before = log.slots[from..].iter_mut();
                for slot in before.take_while(|it| {
                    matches!(it.condition, Condition::Obsolete | Condition::Removed)
                }) {
                    slot.condition = Condition::Removed;
                }
                let damaged = (log.damage_from(from)).ok_or("a sound record cannot be read")?;
                let is_named = |it| answer.body.contains(&format!("record {it} is damaged"));
                require(
                    !(from..damaged).any(is_named),
                    || "a removed record is reported as damaged",
                )?;
                from = damaged + 1;
                continue;
            }
            let next = answer
                .number("next-offset")
                .filter(|&next| from < next && next <= log.slots.len());
            let next = next.ok_or_else(|| {
                format!("/v1/records answers {} and no next offset", answer.status)
            })?;
            let mut found = records(&answer.body).into_iter().peekable();
            for (offset, slot) in log.slots[..next].iter_mut().enumerate().skip(from) {
                let value = found.next_if(|it| it.0 == offset).map(|it| it.1);
                if slot.condition == Condition::Obsolete {
                    slot.condition = value
                        .as_ref()
                        .map_or(Condition::Removed, |_| Condition::Sound);
                }
                let is_removed = slot.condition == Condition::Removed;
                require(is_removed || value.is_some(), || "a record is missing")?;
                require(
                    !is_removed || value.is_none(),
                    || "a removed record is served",
                )?;
                let is_right = value.is_none_or(|it| it == self.simulation.plan.format.value(slot));
                require(is_right, || "an offset has another record")?;
            }
            from = next;
        }
        // The server serves a record only once it has its requested durability, so mark the records as synced.
        log.sync_to(log.synced_if_served());
        Ok(())
    }

    fn readers(&mut self, name: Name, log: &Log) -> Result<(), String> {
        for reader in 0..READERS {
            let answer = self.ask(Call::new("GET", path(&format!("readers/r{reader}"), name)));
            let is_right = match log.readers[reader] {
                _ if log.has_damaged_readers => answer.status == 500 && answer.kind() == "corrupt",
                None => answer.status == 404,
                // Clamp the position to the log's end, as the server does before the next append.
                Some(offset) => {
                    answer.json()["offset"]
                        .as_u64()
                        .map(|it| it.min(log.slots.len() as u64))
                        == Some(offset as u64)
                }
            };
            require(is_right, || "a named reader's position is wrong")?;
        }
        if let Some(number) = log.followed {
            let call = Call::new("POST", path("positions", name));
            let answer = self.ask(call.body(r#"{"origins":[""]}"#.to_owned()));
            let is_right = answer.json()["files"][0]["path"] == *number.to_string();
            require(is_right, || "a followed file's position is wrong")?;
        }
        Ok(())
    }

    /// Checks the last shipped record against the model, by sending a ship request without records.
    fn source(&mut self, name: Name, log: &mut Log) -> Result<(), String> {
        let answer = self.ask(Call::new("POST", path(SHIP, name))).json();
        let last = answer["sequence"].as_u64().zip(answer["offset"].as_u64());
        while log.shipped().map(|it| (it.0, it.1 as u64)) != last {
            let is_forgotten = log.forget(|it| it.shipped.is_some(), |it| it.shipped = None);
            require(is_forgotten, || "a source's last record is wrong")?;
        }
        Ok(())
    }

    /// Compares the last record of each producer, and the position of the followed file.
    fn record_producers(&mut self, name: Name, log: &mut Log) -> Result<(), String> {
        let may_forget = log.slots.iter().any(|it| it.is_forgettable);
        for (id, text) in RECORD_PRODUCERS.iter().enumerate() {
            let query = format!("?producer={}", BASE64_URL_SAFE_NO_PAD.encode(text));
            let last = self
                .ask(Call::new("GET", path("info", name) + &query))
                .json()["producer"]
                .take();
            let last = last["sequence"].as_u64().zip(last["offset"].as_u64());
            while log.numbered(id).map(|it| (it.0, it.1 as u64)) != last {
                require(
                    log.forget_numbered(id),
                    || "a producer's last record is wrong",
                )?;
            }
        }
        let call = Call::new("POST", path("positions", name));
        let files = self.ask(call.body(r#"{"origins":[""]}"#.to_owned())).json();
        let (found, sequence) = (
            files["files"][0]["sequence"].as_u64().unwrap_or(0),
            log.numbered(0).map_or(0, |it| it.0),
        );
        // `positions.json` may still have a sequence that the state lost through damage.
        require(
            found == sequence || may_forget && found > sequence,
            || "a followed file's sequence is wrong",
        )
    }

    /// Checks the producers and `Stream-Seq` against the model, by sending appends that must be refused.
    fn writers(&mut self, name: Name, log: &mut Log) -> Result<(), String> {
        let call = Call::new("POST", path("stream", name) + "?durability=buffered");
        let call = call.header(
            "content-type",
            Some(self.simulation.plan.format.content_type()),
        );
        let call = call.body("0".to_owned());
        for id in 0..PRODUCERS {
            loop {
                let last = log.producer(id);
                let probe = (call.clone().header("producer-id", Some(format!("p{id}"))))
                    .header("producer-epoch", Some(last.map_or(0, |it| it.epoch)))
                    .header("producer-seq", Some(u32::MAX));
                let expected = self.ask(probe).number("producer-expected-seq");
                if expected.map(|it| it as u64) == Some(last.map_or(0, |it| it.seq + 1)) {
                    break;
                }
                let has_it = |marks: &Marks| marks.producer.is_some_and(|it| it.id == id);
                require(
                    log.forget(has_it, |marks| marks.producer = None),
                    || "a producer's state is wrong",
                )?;
            }
        }
        let mut is_too_low = |seq: u32| {
            let probe = call.clone().header("stream-seq", Some(format!("{seq:05}")));
            self.ask(probe.header("if-match", Some("0_99999"))).kind() == "stream_seq"
        };
        while log.stream_seq().is_some_and(|seq| !is_too_low(seq)) {
            let is_forgotten = log.forget(|it| it.stream_seq.is_some(), |it| it.stream_seq = None);
            require(is_forgotten, || "Stream-Seq is forgotten")?;
        }
        let next = log.stream_seq().map_or(0, |seq| seq + 1);
        require(!is_too_low(next), || "Stream-Seq is too high")
    }
}

pub(super) fn require<T: Into<String>>(
    holds: bool,
    rule: impl FnOnce() -> T,
) -> Result<(), String> {
    if holds { Ok(()) } else { Err(rule().into()) }
}
