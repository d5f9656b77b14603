//! Checks that the requests of both servers appear to run one at a time.
//!
//! Each commit that changes a stream's records must be the model's outcome of a running request, once. Each answer
//! must be that outcome or, if the request has changed nothing, fit a state that existed while it ran.

use std::collections::{BTreeMap, BTreeSet};

use proglog::format::Frame;

use super::{
    database::{Row, Rows},
    model::{
        Action, Bookmark, CLOSING, NAMES, NEXT_OFFSET, Outcome, Request, Stamp, Stream, Streams,
        TTL_SECONDS,
    },
};
use crate::simulator::{
    client::Answer,
    simulation::{Checked, violation},
};

pub(super) const UNASKED_CHANGE: &str = "a commit changes a stream as no request may";
pub(super) const REPEATED_CHANGE: &str = "a request is carried out twice";
pub(super) const WRONG_READ: &str = "a read fits no state of its stream";

type Values = Vec<Option<u32>>;
/// A stream's id, and one of its records.
type Target = (Stamp, Stamp);

/// The model of the storage after one commit.
#[derive(Clone, Default)]
struct Moment {
    streams: Streams,
    /// The last deleted stream of each name.
    deleted: Streams,
    /// The names that deleted streams still occupy.
    reserved: Vec<&'static str>,
    /// The numbers of the requests that were carried out.
    applied: Vec<u32>,
    /// The acknowledged redactions.
    redacted: Vec<Target>,
}

struct Running {
    request: Request,
    server: usize,
    /// The index in `moments` of the state in which the request began.
    began: usize,
    began_ms: u64,
    /// The outcome of each commit of this request. There are several only after lost commits.
    outcomes: Vec<Outcome>,
    /// Whether a statement of its server has gone unanswered.
    has_fault: bool,
    has_lost_commits: bool,
}

pub(super) struct History {
    /// Every state so far, including lost ones. The last is the present.
    moments: Vec<Moment>,
    /// The rows after each commit that is not lost, with the index of their moment.
    commits: Vec<(Rows, usize)>,
    running: Vec<Running>,
    /// The records that a request may have asked to redact.
    targets: BTreeSet<Target>,
    /// The time of each stream's last use, by its id.
    used_ms: BTreeMap<Stamp, u64>,
    pub(super) bookmarks: BTreeMap<&'static str, Vec<Bookmark>>,
}

impl History {
    pub(super) fn new() -> Self {
        Self {
            moments: vec![Moment::default()],
            commits: Vec::new(),
            running: Vec::new(),
            targets: BTreeSet::new(),
            used_ms: BTreeMap::new(),
            bookmarks: BTreeMap::new(),
        }
    }

    pub(super) fn streams(&self) -> &Streams {
        &self.now().streams
    }

    fn now(&self) -> &Moment {
        self.moments.last().unwrap()
    }

    pub(super) fn begin(&mut self, server: usize, request: Request, now_ms: u64) {
        self.running.push(Running {
            request,
            server,
            began: self.moments.len() - 1,
            began_ms: now_ms,
            outcomes: Vec::new(),
            has_fault: false,
            has_lost_commits: false,
        });
    }

    pub(super) fn note_fault(&mut self, server: usize) {
        (self.running.iter_mut()).for_each(|it| it.has_fault |= it.server == server);
    }

    /// Undoes up to `count` commits, but never the first, which created the log at `/`. Returns the rows that remain.
    pub(super) fn lose(&mut self, count: usize) -> Rows {
        (self.commits).truncate(self.commits.len().saturating_sub(count).max(1));
        let (rows, moment) = self.commits.last().unwrap().clone();
        self.moments.push(self.moments[moment].clone());
        (self.running.iter_mut()).for_each(|it| it.has_lost_commits = true);
        rows
    }

    /// Checks a commit of `server`, after which the storage has `rows`.
    pub(super) fn commit(&mut self, server: usize, rows: &Rows, now_ms: u64) -> Checked {
        let targets = self.running.iter().flat_map(|it| self.targets_of(it));
        self.targets.extend(Vec::from_iter(targets));
        for name in NAMES {
            let row = rows.get(name).filter(|it| !it.is_pending);
            let stored = row.filter(|it| !it.has_ended).map(values_in);
            // Appends may share a commit.
            while self.streams().get(name).map(Stream::values) != stored {
                let moment = self.explain(server, name, stored.as_ref(), now_ms)?;
                self.moments.push(moment);
            }
        }
        let is_reserved = |name: &&str| rows.get(*name).is_some_and(|it| it.has_ended);
        let reserved = Vec::from_iter(NAMES.into_iter().filter(is_reserved));
        if reserved != self.now().reserved {
            let now = self.now().clone();
            self.moments.push(Moment { reserved, ..now });
        }
        self.commits.push((rows.clone(), self.moments.len() - 1));
        self.check_redactions(&self.now().redacted)
    }

    /// Returns the next state on the way to the `stored` values of a stream.
    fn explain(
        &mut self,
        server: usize,
        name: &'static str,
        stored: Option<&Values>,
        now_ms: u64,
    ) -> Checked<Moment> {
        let (mut next, stamp) = (self.now().clone(), self.moments.len());
        let (own, mut rule) = (next.streams.remove(name), UNASKED_CHANGE);
        if stored.is_none() {
            next.deleted.extend(own.clone().map(|it| (name, it)));
        }
        let is_step = |outcome: &Outcome| match (&own, &outcome.stream, stored) {
            _ if !outcome.is_change => false,
            (Some(old), Some(new), Some(stored)) if new.slots.len() > old.slots.len() => {
                stored.starts_with(&new.values())
            }
            (_, new, _) => new.as_ref().map(Stream::values).as_ref() == stored,
        };
        let is_cause = |it: &&mut Running| it.server == server && it.request.name == name;
        for running in self.running.iter_mut().filter(is_cause) {
            let (request, moments) = (&running.request, self.moments[running.began..].iter());
            let outcomes = moments.map(|it| request.outcome(own.as_ref(), &it.streams, stamp));
            match outcomes.rev().find(is_step) {
                None => {}
                Some(_) if next.applied.contains(&request.number) => rule = REPEATED_CHANGE,
                Some(outcome) => {
                    next.applied.push(request.number);
                    if let Some(stream) = &outcome.stream {
                        self.used_ms.entry(stream.id()).or_insert(running.began_ms);
                        next.streams.insert(name, stream.clone());
                    }
                    running.outcomes.push(outcome);
                    return Ok(next);
                }
            }
        }
        match (own.clone(), stored) {
            (Some(own), None) if self.may_expire(&own, now_ms) => return Ok(next),
            (Some(mut own), Some(stored)) => {
                for (slot, _) in own.slots.iter_mut().zip(stored).filter(|it| it.1.is_none()) {
                    let is_target = |&id: &Stamp| self.targets.contains(&(id, slot.stamp));
                    slot.value.take_if(|_| own.lineage.iter().any(is_target));
                }
                if own.values() == *stored {
                    next.streams.insert(name, own);
                    return Ok(next);
                }
            }
            _ => {}
        }
        let stored = serde_json::json!(stored);
        violation(rule, format_args!("{name} was {own:?}, and is {stored}"))
    }

    fn may_expire(&self, stream: &Stream, now_ms: u64) -> bool {
        stream.expires && now_ms >= self.used_ms[&stream.id()] + TTL_SECONDS * 1000
    }

    /// Returns the records that a redaction's offset has meant since the request began.
    fn targets_of(&self, running: &Running) -> BTreeSet<Target> {
        let Action::Redact(offset) = running.request.action else {
            return BTreeSet::new();
        };
        let target = |moment: &Moment| {
            let name = running.request.name;
            let deleted = moment
                .deleted
                .get(name)
                .filter(|_| moment.reserved.contains(&name));
            let stream = moment.streams.get(name).or(deleted)?;
            Some((stream.id(), stream.slots.get(offset)?.stamp))
        };
        (self.moments[running.began..].iter().filter_map(target)).collect()
    }

    fn check_redactions(&self, redacted: &[Target]) -> Checked {
        for (name, stream) in self.streams() {
            for slot in stream.slots.iter().filter(|it| it.value.is_some()) {
                if (stream.lineage.iter()).any(|&id| redacted.contains(&(id, slot.stamp))) {
                    let detail = format_args!("{:?} in {name}", slot.value);
                    return violation("a redacted value is still stored", detail);
                }
            }
        }
        Ok(())
    }

    /// Checks the answer to a request. `None` means that its server was killed.
    pub(super) fn finish(&mut self, number: u32, answer: Option<&Answer>) -> Checked {
        let at = (self.running.iter()).position(|it| it.request.number == number);
        let running = self.running.remove(at.unwrap());
        let targets = Vec::from_iter(self.targets_of(&running));
        self.targets.extend(&targets);
        let may_fail = running.has_fault || running.has_lost_commits;
        let Some(answer) = answer.filter(|it| !(it.status == 503 && may_fail)) else {
            return Ok(());
        };
        let (request, moments) = (&running.request, &self.moments[running.began..]);
        let mut outcomes = running.outcomes.clone();
        if !self.now().applied.contains(&number) {
            let outcome =
                |it: &Moment| request.outcome(it.streams.get(request.name), &it.streams, 0);
            outcomes.extend(moments.iter().map(outcome).filter(|it| !it.is_change));
        }
        outcomes.retain(|it| request.is_answered_by(answer, it));
        if outcomes.is_empty() && !self.is_excused(&running, answer) {
            let rule = match request.action {
                Action::Read(_) => WRONG_READ,
                _ => "an answer fits no state of its stream",
            };
            let states = Vec::from_iter(moments.iter().map(|it| &it.streams));
            return violation(rule, format_args!("request {number} ran in {states:?}"));
        }
        if !answer.is_success() {
            return Ok(());
        }
        self.learn(&running, answer, &outcomes);
        if let (&[target], false) = (&targets[..], running.has_lost_commits) {
            // Only the present state gets the promise, so it ends if the commits before this answer are lost.
            let mut now = self.now().clone();
            now.redacted.push(target);
            self.moments.push(now);
        }
        self.check_redactions(&self.now().redacted)
    }

    /// Returns whether an answer is right although it fits no single state.
    fn is_excused(&self, running: &Running, answer: &Answer) -> bool {
        let (request, moments) = (&running.request, &self.moments[running.began..]);
        let states = Vec::from_iter(moments.iter().map(|it| it.streams.get(request.name)));
        let is_reserved = moments.iter().any(|it| it.reserved.contains(&request.name));
        let is_applied = self.now().applied.contains(&request.number);
        match request.action {
            // The server may miss a stream that lost commits restore or replace during the request.
            _ if answer.status == 404 && running.has_lost_commits && !is_applied => true,
            Action::Create { .. } | Action::Fork { .. } if !is_applied => {
                // A fork looks at its name and at its source at different times.
                let is_refused = |it: &Moment| {
                    let outcome = request.outcome(None, &it.streams, 0);
                    !outcome.is_change && request.is_answered_by(answer, &outcome)
                };
                is_reserved && answer.kind() == "deleted"
                    || states.iter().any(Option::is_none) && moments.iter().any(is_refused)
            }
            // A deletion may find the stream expired, or find its own work done after a lost answer.
            Action::Delete if is_applied => {
                let has_expired = |it: &&Stream| self.may_expire(it, running.began_ms);
                matches!(answer.status, 404 | 410)
                    && (running.has_fault || states.iter().flatten().any(has_expired))
            }
            // A deleted stream's records can be redacted in its forks until they are erased.
            Action::Redact(_) if is_reserved && answer.status == 200 => true,
            // If the stream disappears meanwhile, these may change it afterwards, or miss it after their change.
            Action::Cut(_) | Action::Redact(_) => {
                let has_gone = |it: &[Option<&Stream>]| {
                    it[0].is_some_and(|old| it[1].is_none_or(|new| new.id() != old.id()))
                };
                matches!(answer.status, 200 | 404 | 410) && states.windows(2).any(has_gone)
            }
            // A read may leave out a value that was redacted after it had found the stream's end.
            Action::Read(_) => states.iter().flatten().any(|&early| {
                states.iter().flatten().any(|late| {
                    let mut seen = early.clone();
                    let slots = seen.slots.iter_mut().zip(&late.slots);
                    (slots.filter(|it| it.0.stamp == it.1.stamp && it.1.value.is_none()))
                        .for_each(|it| it.0.value = None);
                    request.is_answered_by(answer, &request.outcome(Some(&seen), self.streams(), 0))
                })
            }),
            _ => false,
        }
    }

    /// Notes a stream's use, and the answer's cursor, unless the `outcomes` that fit the answer disagree on them.
    fn learn(&mut self, running: &Running, answer: &Answer, outcomes: &[Outcome]) {
        let streams = outcomes.iter().filter_map(|it| it.stream.as_ref());
        let ends = BTreeSet::from_iter(streams.map(|it| (it.id(), it.stamp_before(it.end()))));
        if let (Some(text), Some(&(id, last)), 1) =
            (answer.header(NEXT_OFFSET), ends.first(), ends.len())
        {
            let (text, offset) = (text.to_owned(), answer.number(NEXT_OFFSET).unwrap());
            let bookmarks = self.bookmarks.entry(running.request.name).or_default();
            bookmarks.push(Bookmark { text, offset, last });
            if outcomes[0].is_change || matches!(running.request.action, Action::Read(_)) {
                self.used_ms.insert(id, running.began_ms);
            }
        }
    }
}

fn values_in(row: &Row) -> Values {
    let value = |(frame, _): &(Frame, u64)| match frame {
        Frame::Record(record) => Some(serde_json::from_slice(record.value()).unwrap_or(CLOSING)),
        Frame::Gap(_) => None,
    };
    row.frames.iter().map(value).collect()
}
