//! The model of a server: its logs, and what each request may do to them.

use proglog::Durability;

use super::{
    log::{Condition, Log, Marks, Producer, Slot, Summary},
    request::{Append, Change, Create, Name, ROOT, Request, Summarize},
};

/// The number of logs in the model: the streams, plus the log at `/`.
pub(super) const NAMES: usize = 5;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Model {
    pub(super) logs: [Option<Log>; NAMES],
}

/// The expected status, error kind and headers of an answer.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Expected {
    pub(super) statuses: &'static [u16],
    /// The kind of an error, if it matters.
    pub(super) kind: Option<&'static str>,
    /// Expected numeric headers, by name. For offsets, the life is ignored.
    pub(super) numbers: Vec<(&'static str, u64)>,
}

/// A possible answer, and the model after it.
pub(super) type Outcome = (Expected, Model);

pub(super) const NEXT: &str = "stream-next-offset";

fn status(statuses: &'static [u16]) -> Expected {
    Expected {
        statuses,
        kind: None,
        numbers: Vec::new(),
    }
}

fn error(statuses: &'static [u16], kind: &'static str) -> Expected {
    let kind = Some(kind);
    Expected {
        kind,
        ..status(statuses)
    }
}

fn corrupt() -> Expected {
    error(&[500], "corrupt")
}

impl Expected {
    fn with(mut self, name: &'static str, number: impl TryInto<u64>) -> Self {
        self.numbers.extend(number.try_into().map(|it| (name, it)));
        self
    }
}

impl Model {
    pub(super) fn new() -> Self {
        let mut logs = [const { None }; NAMES];
        logs[ROOT] = Some(Log::default());
        Self { logs }
    }

    /// Returns a log that requests can use.
    pub(super) fn live(&self, name: Name) -> Option<&Log> {
        let log = self.logs[name].as_ref();
        log.filter(|log| !log.is_deleted && !log.has_damaged_config)
    }

    pub(super) fn log(&mut self, name: Name) -> &mut Log {
        self.logs[name].as_mut().unwrap()
    }

    /// Returns the log on which the answer to a request depends: for a new fork, that is its source.
    pub(super) fn needed_by(&self, request: &Request) -> Name {
        match &request.change {
            Change::Create(Create {
                fork: Some(fork), ..
            }) if self.logs[request.name].is_none() => fork.source,
            _ => request.name,
        }
    }

    /// Returns the answer to any request for a name that has no usable log.
    pub(super) fn refusal(&self, name: Name) -> Option<Expected> {
        match &self.logs[name] {
            None => Some(error(&[404], "not_found")),
            Some(log) if log.has_damaged_config => Some(corrupt()),
            Some(log) if log.is_deleted => Some(error(&[410], "deleted")),
            Some(_) => None,
        }
    }

    /// Deletes a stream. Frees the names of all deleted streams that have no forks.
    pub(super) fn delete(&mut self, name: Name) {
        self.log(name).is_deleted = true;
        self.free_names();
    }

    pub(super) fn free_names(&mut self) {
        let is_free = |model: &Self, name: Name| {
            model.logs[name].as_ref().is_some_and(|log| {
                let has_forks = (model.logs.iter().flatten()).any(|it| it.source == Some(log.id));
                log.is_deleted && !has_forks
            })
        };
        while let Some(name) = (0..NAMES).find(|&name| is_free(self, name)) {
            self.logs[name] = None;
        }
    }

    fn descends_from(&self, log: &Log, ancestor: u32) -> bool {
        let source = (self.logs.iter().flatten()).find(|it| Some(it.id) == log.source);
        source.is_some_and(|it| it.id == ancestor || self.descends_from(it, ancestor))
    }

    fn changed(&self, name: Name, change: impl FnOnce(&mut Log)) -> Self {
        let mut model = self.clone();
        change(model.log(name));
        model
    }

    /// Returns every possible outcome of a request on a disk without faults. New records are not durable yet: only an
    /// answer [confirms](Log::confirm) them.
    pub(super) fn outcomes(&self, request: &Request) -> Vec<Outcome> {
        let name = request.name;
        let refused = |expected| (expected, self.clone());
        let log = match (&request.change, &self.logs[name], self.refusal(name)) {
            (Change::Create(create), ..) => return self.create(name, create),
            (Change::Delete, Some(log), _) if !log.is_deleted => log,
            (&Change::Redact(offset), log, _) if log.as_ref().is_none_or(|it| it.is_deleted) => {
                return self.redact_removed(name, offset);
            }
            (_, _, Some(refusal)) => return vec![refused(refusal)],
            (_, log, None) => log.as_ref().unwrap(),
        };
        let done =
            |statuses, change: &dyn Fn(&mut Log)| (status(statuses), self.changed(name, change));
        let outside = || refused(status(&[404, 409, 410]));
        let mut outcomes = Vec::new();
        match request.change {
            Change::Create(_) => unreachable!(),
            Change::Delete => {
                let mut model = self.clone();
                model.delete(name);
                outcomes.push((status(&[204]), model));
            }
            Change::Append(ref append) => return self.append(name, log, append),
            Change::RemoveBefore(offset) if offset > log.slots.len() => outcomes.push(outside()),
            Change::RemoveBefore(offset) => {
                outcomes.push(done(&[200], &|log| {
                    log.removable = log.removable.max(offset)
                }));
            }
            Change::Cut { end } if end >= log.end() => outcomes.push(refused(status(&[200]))),
            Change::Cut { end } => {
                if end >= log.lowest {
                    let mut cut = log.clone();
                    cut.cut(end);
                    cut.replay();
                    for state in cut.after_forgetting() {
                        outcomes.push(done(&[200], &|log| log.clone_from(&state)));
                    }
                }
                outcomes.extend(log.may_lack(end).then(outside));
            }
            Change::Redact(offset) => {
                let slot = log.slots.get(offset).filter(|_| offset >= log.lowest);
                let condition = slot.map_or(Condition::Removed, |slot| slot.condition);
                if condition != Condition::Removed || log.is_summarized(offset) {
                    outcomes = self.redact(name, offset, Log::has_damage);
                    outcomes.extend(log.has_damage().then(|| refused(corrupt())));
                }
                let may_lack = condition != Condition::Sound || log.may_lack(offset);
                let was_removed =
                    (log.slots.get(offset)).is_none_or(|it| it.condition == Condition::Removed);
                let is_held = log.is_summarized(offset) && log.has_sure_summary() && !was_removed;
                outcomes.extend((may_lack && !is_held).then(outside));
            }
            Change::Summarize(ref summarize) => return self.summarize(name, log, summarize),
            Change::Withdraw => outcomes.push(done(&[204], &|log| log.summary = None)),
            Change::Compact => outcomes.push(done(&[200], &Log::compact)),

            Change::Follow(number) => {
                outcomes.push(done(&[200], &|log| log.followed = Some(number)))
            }
            Change::Position { reader, ref at } => {
                let (may, must) = at.as_ref().map_or((true, true), |at| log.accepts(at));
                let offset = at.as_ref().map(|at| at.offset);
                // A reader's position may also be just past the close marker.
                if log.has_damaged_readers {
                    outcomes.push(refused(corrupt()));
                } else if may || offset == Some(log.slots.len()) && log.end() < log.slots.len() {
                    outcomes.push(done(&[204], &|log| log.readers[reader] = offset));
                }
                outcomes.extend((!must).then(|| refused(error(&[409], "offset_out_of_range"))));
            }
        }
        outcomes
    }

    /// Returns the states that a half-finished request can leave. A redaction may have only withdrawn the summary. A
    /// cut of the log at `/` is not atomic, and may have removed only some segments.
    pub(super) fn partial_outcomes(&self, request: &Request) -> Vec<Self> {
        if let (&Change::Redact(offset), Some(log)) = (&request.change, self.live(request.name))
            && log.is_summarized(offset)
        {
            return vec![self.changed(request.name, |log| log.summary = None)];
        }
        let (ROOT, &Change::Cut { end }, Some(log)) =
            (request.name, &request.change, self.live(ROOT))
        else {
            return Vec::new();
        };
        let before_gap = log
            .slots
            .iter()
            .take(end)
            .rposition(|it| it.condition != Condition::Removed);
        let ends = before_gap.map_or(0, |at| at + 1).max(log.lowest)..=log.slots.len();
        let cut_to = |kept| {
            self.changed(ROOT, |log| {
                log.cut(kept);
                log.replay();
                // A cut syncs first, so records below `end` survive. Reopening may turn the others into a gap.
                (log.written, log.synced) = (kept.min(end), kept.min(end));
            })
        };
        let mut states = Vec::from_iter(ends.clone().map(cut_to));
        // Add states in which cut records became a gap, but the server still remembers their producers.
        let gaps = ends.flat_map(|kept| (end..kept).map(move |first| first..kept));
        for gap in gaps.filter(|it| {
            log.slots[it.clone()]
                .iter()
                .any(|it| it.marks.numbered.is_some())
        }) {
            let mut model = cut_to(gap.end);
            for slot in &mut model.log(ROOT).slots[gap] {
                (slot.condition, slot.is_forgettable) = (Condition::Removed, true);
            }
            model.log(ROOT).confirm(Durability::Synced);
            states.push(model);
        }
        states
    }

    fn summarize(&self, name: Name, log: &Log, request: &Summarize) -> Vec<Outcome> {
        let refused = |expected| (expected, self.clone());
        let (at, offset) = (&request.at, request.at.offset);
        // The model does not track the revision's value, only when it must have changed.
        let mut outcomes = vec![refused(error(&[412], "conflict"))];
        let (may, must) = log.accepts(at);
        outcomes.extend((!must).then(|| refused(error(&[409], "offset_out_of_range"))));
        let is_removed =
            |it: &Slot| it.condition == Condition::Removed && request.made_of.contains(&it.message);
        let is_outdated =
            log.slots.iter().any(is_removed) || log.has_sure_summary() && log.is_summarized(offset);
        if (may || offset == log.slots.len() && log.end() < offset)
            && offset >= log.lowest
            && !is_outdated
        {
            let stored = self.changed(name, |log| {
                let content = request.content.clone();
                log.summary = Some(Summary { offset, content });
                log.confirm(Durability::Synced);
                if !request.keeps_history {
                    log.removable = log.removable.max(offset);
                }
            });
            outcomes.push((status(&[200]).with("offset", offset), stored));
        }
        outcomes
    }

    fn append(&self, name: Name, log: &Log, append: &Append) -> Vec<Outcome> {
        let refused = |expected| (expected, self.clone());
        if let Some(sequence) = append.marks().shipped {
            let last = log.shipped().map(|it| it.0);
            let new = append.slots.iter().filter(|it| it.marks.shipped > last);
            let mut model = self.changed(name, |log| log.slots.extend(new));
            let (highest, offset) = model.log(name).shipped().unwrap();
            let shipped = status(&[200])
                .with("sequence", highest)
                .with("offset", offset);
            if append.after > last {
                return vec![refused(error(&[409], "producer_gap"))];
            } else if Some(sequence) <= last {
                return vec![(shipped, model)];
            } else if log.is_closed() {
                return vec![refused(error(&[409], "closed"))];
            }
            let (may, must) = is_at_end(log, append);
            let conflict = (!must).then(|| refused(error(&[412], "conflict")));
            return may
                .then_some((shipped, model))
                .into_iter()
                .chain(conflict)
                .collect();
        }
        let mut outcomes = Vec::new();
        if let Some((id, first)) = append.slots[0].marks.numbered
            && log.numbered(id).is_some_and(|last| first <= last.0)
        {
            outcomes.extend(repeated(log, append).into_iter().map(refused));
            let mut forgetful = self.clone();
            if forgetful.log(name).forget_numbered(id) {
                outcomes.extend(forgetful.append(name, forgetful.live(name).unwrap(), append));
            }
            return outcomes;
        }
        if let Some(expected) = verdict(log, append) {
            return vec![refused(expected)];
        }
        let (may, must) = is_at_end(log, append);
        if may {
            let mut model = self.changed(name, |log| log.slots.extend(&append.slots));
            let tells_producer = append.has_messages() && append.marks().producer.is_some();
            let expected = match append.as_records || tells_producer {
                true => status(&[200]),
                false => status(&[204]),
            };
            outcomes.push((expected.with(NEXT, model.log(name).end()), model));
        }
        outcomes.extend((!must).then(|| refused(error(&[409, 412], "conflict"))));
        outcomes
    }

    fn create(&self, name: Name, create: &Create) -> Vec<Outcome> {
        let refused = |expected| (expected, self.clone());
        let closes = create.slots.last().is_some_and(|slot| slot.marks.closes);
        match &self.logs[name] {
            Some(log) if log.has_damaged_config => return vec![refused(corrupt())],
            Some(log) if log.is_deleted => return vec![refused(error(&[409], "deleted"))],
            Some(log) => {
                let is_plain = create.fork.is_none() && !log.settings.expires();
                let is_like = create.settings == log.settings && closes == log.is_closed();
                return vec![refused(match is_plain && log.id == create.id {
                    _ if closes != log.is_closed() => error(&[409], "exists"),
                    true if is_like => status(&[200]),
                    _ => status(&[200, 409]),
                })];
            }
            None => {}
        }
        let mut log = Log {
            id: create.id,
            settings: create.settings,
            created_ms: create.at_ms,
            born_ms: create.at_ms,
            used_ms: (create.at_ms, create.at_ms),
            ..Log::default()
        };
        let (mut outcomes, mut may_lack_summary) = (Vec::new(), false);
        if let Some(fork) = &create.fork {
            let source = match (self.live(fork.source), &self.logs[fork.source]) {
                (Some(source), _) => source,
                (None, Some(it)) if !it.has_damaged_config => return vec![refused(status(&[409]))],
                (None, _) => return vec![refused(self.refusal(fork.source).unwrap())],
            };
            let at = fork.at.as_ref().map(|at| source.resolved(at));
            let offset = at.as_ref().map_or(source.end(), |at| at.offset);
            let (may, must) = at.as_ref().map_or((true, true), |at| source.accepts(at));
            let part = source.slots[..source.end()].get(offset..offset + fork.messages);
            let is_whole = |part: &&[Slot]| {
                let is_fit = |it: &Slot| {
                    matches!(it.condition, Condition::Sound | Condition::Obsolete)
                        && it.value_bytes >= fork.value_bytes
                };
                part.iter()
                    .all(|it| is_fit(it) && it.request == part[0].request)
                    && offset >= source.lowest.min(source.end())
            };
            let part = part.filter(is_whole).filter(|_| may);
            let may_lack = offset < source.lowest || source.may_lack(offset);
            let lacks_history = offset < source.end()
                && source.is_summarized(offset)
                && (source.lowest > 0 || source.may_lack(0));
            let part =
                part.filter(|_| !(lacks_history && source.lowest > 0 && source.has_sure_summary()));
            if part.is_none_or(|it| !it.iter().all(Slot::is_sound))
                || !must
                || may_lack
                || lacks_history
            {
                outcomes.push(refused(status(&[400, 404, 409, 410])));
            }
            let Some(part) = part else {
                outcomes.extend(source.has_damage().then(|| refused(corrupt())));
                return outcomes;
            };
            log.slots = source.slots[..offset].to_vec();
            log.slots.extend(part.iter().map(|&slot| Slot {
                value_bytes: fork.value_bytes,
                request: create.id,
                key: None,
                condition: Condition::Sound,
                born_ms: create.at_ms,
                ..slot
            }));
            // A fork knows only the producers of the records that it inherits.
            for (at, slot) in log.slots.iter_mut().enumerate() {
                let is_there = matches!(slot.condition, Condition::Sound | Condition::Obsolete);
                let numbered = (slot.marks.numbered)
                    .filter(|_| is_there && (source.lowest..offset).contains(&at));
                slot.marks = Marks {
                    numbered,
                    ..Marks::default()
                };
                slot.is_forgettable |= !slot.is_sound() || source.may_lack(at);
            }
            (log.source, log.vouches_from) = (Some(source.id), source.vouches_from);
            // A summary after the closing record is also the state at the end.
            let summary = source.summary.clone().map(|it| Summary {
                offset: it.offset.min(source.end()),
                ..it
            });
            log.summary = summary.filter(|it| it.offset <= offset);
            may_lack_summary = log.summary.is_some() && !source.has_sure_summary();
            log.lowest = source.lowest.min(offset);
            log.removable = (0..offset).filter(|&it| source.may_lack(it)).count();
            if !log.settings.expires() {
                log.settings.ttl_seconds = source.settings.ttl_seconds;
                log.settings.lifetime_seconds = source.settings.lifetime_seconds;
                log.born_ms = source.born_ms;
            }
        }
        log.slots.extend(&create.slots);
        // A stream is created whole or not at all.
        log.confirm(Durability::Synced);
        let (expected, mut model) = (status(&[201]).with(NEXT, log.end()), self.clone());
        model.logs[name] = Some(log);
        let without = may_lack_summary.then(|| model.changed(name, |log| log.summary = None));
        outcomes.extend(
            [model]
                .into_iter()
                .chain(without)
                .map(|it| (expected.clone(), it)),
        );
        outcomes
    }

    /// Redacts a record of a removed stream. The model does not know what the server still keeps of it.
    fn redact_removed(&self, name: Name, offset: usize) -> Vec<Outcome> {
        let mut outcomes = vec![
            (status(&[404, 410]), self.clone()),
            (corrupt(), self.clone()),
        ];
        match &self.logs[name] {
            None => outcomes.push((status(&[200]), self.clone())),
            Some(log) if offset < log.slots.len() => {
                outcomes.extend(self.redact(name, offset, Log::has_damage))
            }
            Some(_) => {}
        }
        outcomes
    }

    /// Removes a record from a stream and its forks. A fork may keep the record if `may_fail` returns `true` for it.
    pub(super) fn redact(
        &self,
        name: Name,
        offset: usize,
        may_fail: fn(&Log) -> bool,
    ) -> Vec<Outcome> {
        let log = self.logs[name].as_ref().unwrap();
        let remove = |log: &mut Log| {
            log.slots[offset].condition = Condition::Removed;
            log.summary.take_if(|it| offset < it.offset);
        };
        let mut models = vec![self.changed(name, remove)];
        for (name, fork) in self.logs.iter().enumerate() {
            let has_it = |fork: &&Log| {
                let message = fork.slots.get(offset).map(|slot| slot.message);
                self.descends_from(fork, log.id) && message == Some(log.slots[offset].message)
            };
            if let Some(fork) = fork.as_ref().filter(has_it) {
                // The fork may keep its summary if the record was already redacted there before the summary was made.
                let was_removed = fork.slots[offset].condition == Condition::Removed;
                let is_unaffected =
                    |it: &Summary| !it.content.contains(&fork.slots[offset].value());
                let spared = if may_fail(fork)
                    || was_removed && fork.summary.as_ref().is_some_and(is_unaffected)
                {
                    models.clone()
                } else {
                    Vec::new()
                };
                models.iter_mut().for_each(|model| remove(model.log(name)));
                models.extend(spared);
            }
        }
        models.into_iter().map(|it| (status(&[200]), it)).collect()
    }
}

/// Returns whether an append's `If-Match` may hold, and whether it must.
fn is_at_end(log: &Log, append: &Append) -> (bool, bool) {
    match &append.if_match {
        Some(at) if at.offset != log.end() => (false, false),
        Some(at) => log.accepts(at),
        None => (true, true),
    }
}

/// Returns the possible answers to records with sequences that their producer has already used. A retry of its last
/// batch must get the first attempt's offsets as long as the log has that batch.
fn repeated(log: &Log, append: &Append) -> Vec<Expected> {
    let wanted = Vec::from_iter(append.slots.iter().map(|it| it.marks.numbered));
    let count = wanted.len();
    // Tolerate a missing record in mid-batch: a fork inherits no sequence for it.
    let fits = |(at, it): (usize, &Slot)| {
        it.marks.numbered == wanted[at] || !it.is_sound() && (1..count - 1).contains(&at)
    };
    let start = (log.slots.windows(count)).rposition(|it| it.iter().enumerate().all(fits));
    let is_sure = |start: &usize| {
        let (batch, last) = (
            &log.slots[*start..start + count],
            log.numbered(wanted[0].unwrap().0),
        );
        let of_request = log.slots.iter().filter(|it| it.request == batch[0].request);
        of_request.eq(batch)
            && batch.iter().all(Slot::is_sound)
            && last.is_some_and(|it| it.1 + 1 == start + count)
            && *start >= log.lowest
            && !log.may_lack(*start)
    };
    let conflict = (start.filter(is_sure).is_none()).then(|| error(&[409], "sequence_conflict"));
    let retry = start.map(|it| status(&[200]).with("offset", it).with(NEXT, it + count));
    retry.into_iter().chain(conflict).collect()
}

/// Returns the answer that Durable Streams requires for a refused or repeated append.
fn verdict(log: &Log, append: &Append) -> Option<Expected> {
    let marks = append.marks();
    let repeated = || status(&[204]).with(NEXT, log.end());
    if log.is_closed() {
        let closed_by = log.slots.last()?.marks.producer;
        let is_repeated = match marks.producer {
            None => !append.has_messages(),
            producer => producer == closed_by,
        };
        return Some(if is_repeated {
            repeated()
        } else {
            error(&[409], "closed")
        });
    }
    if let Some(Producer { id, epoch, seq }) = marks.producer {
        let expected = match log.producer(id) {
            Some(last) if epoch < last.epoch => {
                return Some(error(&[403], "old_epoch").with("producer-epoch", last.epoch));
            }
            Some(last) if epoch > last.epoch && seq > 0 => return Some(status(&[400])),
            Some(last) if epoch == last.epoch && seq <= last.seq => {
                return Some(repeated().with("producer-seq", last.seq));
            }
            Some(last) if epoch == last.epoch => last.seq + 1,
            _ => 0,
        };
        if seq != expected {
            return Some(error(&[409], "producer_gap").with("producer-expected-seq", expected));
        }
    }
    let is_old = marks.stream_seq.is_some() && marks.stream_seq <= log.stream_seq();
    is_old.then(|| error(&[409], "stream_seq"))
}
