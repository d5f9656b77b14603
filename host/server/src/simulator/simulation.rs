//! Sends requests to a server, and keeps the model states that are consistent with its answers.

use std::{collections::BTreeMap, fmt::Display, path::PathBuf, thread};

use proglog::Durability;

use super::{
    audit::Depth,
    changes::Backend,
    client::{Answer, Call},
    clock::Time,
    disk::SimulatedDisk,
    log::{Bookmark, Log, Slot},
    model::{Model, NAMES, NEXT},
    plan::Plan,
    reading::Reader,
    removals::Sight,
    request::{Change, Name, Request},
    server::Server,
};

/// The server has broken a rule.
#[derive(Debug)]
pub(super) struct Violation {
    /// Identifies the kind of failure, so that shrinking does not drift to a different one.
    pub(super) rule: String,
    pub(super) detail: String,
}

pub(super) type Checked<T = ()> = Result<T, Violation>;

pub(super) fn violation<T>(rule: impl Into<String>, detail: impl Display) -> Checked<T> {
    let (rule, detail) = (rule.into(), detail.to_string());
    Err(Violation { rule, detail })
}

pub(super) struct Simulation {
    pub(super) plan: Plan,
    pub(super) disk: SimulatedDisk,
    pub(super) server: Option<Server>,
    pub(super) time: Time,
    /// All states that explain the answers so far. Between two steps there is one.
    pub(super) models: Vec<Model>,
    /// The state at the time of the snapshot, if there is one.
    pub(super) snapshot: Option<Model>,
    /// The cursors from earlier responses, oldest first.
    pub(super) bookmarks: [Vec<Bookmark>; NAMES],
    /// The states that replicas have seen, oldest first.
    pub(super) sights: [Vec<Sight>; NAMES],
    pub(super) readers: Vec<Reader>,
    pub(super) backend: Backend,
    /// When the directory of each removed stream was first seen.
    pub(super) removed: BTreeMap<PathBuf, u64>,
    /// The records of each stream that has existed, by its id, and when it was first seen to be removed.
    pub(super) former: BTreeMap<u32, (Vec<Slot>, Option<u64>)>,
    /// The last number assigned. Messages and streams share this counter.
    pub(super) number: u32,
    /// The value of `number` at the last server start.
    pub(super) started_at: u32,
    pub(super) is_moved: bool,
    /// Whether the disk was too full to reserve the spare space, and the server has not been tidied since.
    pub(super) lacks_spare: bool,
    /// Whether the last requests were sent together.
    is_crowded: bool,
    /// Whether a log may have failed, so that it loses unsynced records when it is opened again.
    pub(super) may_lose: bool,
    /// Whether to call `tidy_server` after the next start, to clean up after a fault.
    pub(super) needs_tidy: bool,
    /// The requests and faults so far, if tracing is on.
    pub(super) trace: Option<Vec<String>>,
}

impl Simulation {
    pub(super) fn new(plan: Plan, traces: bool) -> Self {
        Self {
            disk: SimulatedDisk::new(&plan),
            plan,
            server: None,
            time: Time::new(),
            models: vec![Model::new()],
            snapshot: None,
            bookmarks: Default::default(),
            sights: Default::default(),
            readers: Vec::new(),
            backend: Backend::default(),
            removed: BTreeMap::new(),
            former: BTreeMap::new(),
            number: 0,
            started_at: 0,
            is_moved: false,
            lacks_spare: false,
            is_crowded: false,
            may_lose: false,
            needs_tidy: false,
            trace: traces.then(Vec::new),
        }
    }

    pub(super) fn server(&self) -> &Server {
        self.server.as_ref().unwrap()
    }

    /// Runs the server's background work.
    pub(super) fn tidy_server(&mut self) {
        self.expect_compactions();
        self.server().tidy();
        self.lacks_spare &= self.disk.volume().is_nearly_full();
    }

    pub(super) fn model(&self) -> &Model {
        &self.models[0]
    }

    /// Changes a log in each model that has it.
    pub(super) fn update(&mut self, name: Name, change: impl FnMut(&mut Log)) {
        let logs = self.models.iter_mut().map(|model| &mut model.logs[name]);
        logs.flatten().for_each(change);
    }

    pub(super) fn note(&mut self, what: impl Display) {
        if let Some(trace) = &mut self.trace {
            trace.push(what.to_string());
        }
    }

    /// Returns whether a fault is in effect, so that 5xx responses are acceptable.
    pub(super) fn is_failing(&self) -> bool {
        self.is_moved || self.disk.volume().has_failed
    }

    pub(super) fn ask(&self, call: &Call) -> Answer {
        self.server().finish(self.server().begin(call))
    }

    /// Starts requests together, and checks that they were carried out in some order.
    pub(super) fn send(&mut self, requests: &[Request]) -> Checked<Vec<Answer>> {
        let calls: Vec<_> = (requests.iter().map(|it| it.call(self.plan.format))).collect();
        let answers = match requests {
            [only] if matches!(only.change, Change::Delete) => {
                vec![self.ask_beside_changes(&calls[0])?]
            }
            _ => {
                let begun: Vec<_> = calls.iter().map(|it| self.server().begin(it)).collect();
                (begun.into_iter().map(|it| self.server().finish(it))).collect()
            }
        };
        for (at, (call, answer)) in calls.iter().zip(&answers).enumerate() {
            let with = if at > 0 { "and at the same time " } else { "" };
            self.note(format_args!("{with}{call} -> {answer}"));
        }
        self.may_lose |= self.is_failing();
        self.is_crowded = requests.len() > 1;
        let pairs: Vec<_> = requests.iter().zip(&answers).collect();
        let explained = self.explain(&self.models.clone(), &pairs);
        if explained.is_empty() {
            return self.unexplained(&pairs);
        }
        self.models = explained;
        for (request, answer) in pairs {
            self.note_use(request, answer);
            self.check_copies(request, answer, requests.len() == 1)?;
        }
        if let ([request], [answer], [_]) = (requests, &*answers, &*self.models) {
            self.keep_bookmark(request.name, answer);
        }
        Ok(answers)
    }

    /// Tries every order of these requests, and returns the resulting models that match the answers.
    fn explain(&mut self, models: &[Model], pairs: &[(&Request, &Answer)]) -> Vec<Model> {
        if pairs.is_empty() {
            return models.to_vec();
        }
        let mut explained = Vec::new();
        for first in 0..pairs.len() {
            let mut rest = pairs.to_vec();
            let (request, answer) = rest.remove(first);
            let mut after = Vec::new();
            for model in models {
                let hides_earlier_state = match &request.change {
                    Change::Delete | Change::Cut { .. } | Change::Redact(_) => true,
                    Change::Append(append) => append.slots.iter().any(|it| it.marks.closes),
                    _ => false,
                };
                if hides_earlier_state && self.may_lose {
                    // Readers may have seen a failed append. Allow that now: after this request, no audit can tell.
                    let mut durable = model.clone();
                    (durable.logs[request.name].iter_mut())
                        .for_each(|log| log.confirm(Durability::Synced));
                    self.show_to_readers(&durable);
                }
                if let (Change::Delete, Some(log)) = (&request.change, model.live(request.name))
                    && log.removable > log.lowest
                {
                    // Readers may have seen the removal. Allow that now: after the deletion, no audit can tell.
                    let mut removed = model.clone();
                    removed.log(request.name).lowest = log.removable;
                    self.show_to_readers(&removed);
                }
                add_new(&mut after, self.apply_after_loss(model, request, answer));
            }
            after.iter().for_each(|model| self.show_to_readers(model));
            add_new(&mut explained, self.explain(&after, &rest));
        }
        explained
    }

    /// Like `apply`, but after a fault also tries each state in which the log has lost unsynced records.
    fn apply_after_loss(&self, model: &Model, request: &Request, answer: &Answer) -> Vec<Model> {
        let name = model.needed_by(request);
        let Some(log) = model.live(name).filter(|_| self.may_lose) else {
            return self.apply(model.clone(), request, answer);
        };
        let with = |mut model: Model, log: &Log| {
            model.logs[name] = Some(log.clone());
            model
        };
        let mut after = Vec::new();
        for state in log.losses(log.synced) {
            for model in self.apply(with(model.clone(), &state), request, answer) {
                // Also keep the state without the loss: a failed log may only be hiding records until it is reopened.
                let only_looks =
                    matches!(request.change, Change::Create(_)) || !answer.is_success();
                if only_looks && model.logs[name].as_ref() == Some(&state) {
                    after.push(with(model.clone(), log));
                }
                after.push(model);
            }
        }
        after
    }

    fn apply(&self, model: Model, request: &Request, answer: &Answer) -> Vec<Model> {
        let mut outcomes = model.outcomes(request);
        if let Change::Redact(offset) = request.change
            && self.is_failing()
            && model.logs[request.name].is_some()
            && answer.json()["copies_left"] == true
            && outcomes.iter().any(|(expected, _)| answer.is_as(expected))
        {
            // `copies_left` means that a fork may have failed to open, and may still have the record.
            outcomes = model.redact(request.name, offset, |_| true);
        }
        let outcomes = outcomes.into_iter();
        if (500..600).contains(&answer.status) && self.is_failing() {
            let partial = model.partial_outcomes(request);
            return [model]
                .into_iter()
                .chain(outcomes.map(|it| it.1))
                .chain(partial)
                .collect();
        }
        // The server may refuse with `disk_full` as a precaution, before any write has failed.
        let frees_space = matches!(request.change, Change::Delete | Change::RemoveBefore(_));
        if answer.kind() == "disk_full" && !frees_space && self.disk.volume().is_nearly_full() {
            return vec![model];
        }
        // A request that races with a deletion may get `not_found` instead of `deleted`, even if forks remain.
        let is_deleted = model.logs[request.name]
            .as_ref()
            .is_some_and(|log| log.is_deleted);
        if self.is_crowded && is_deleted && answer.kind() == "not_found" {
            return vec![model];
        }
        // A fault may delay freeing the name of a deleted stream whose last fork has gone.
        if self.is_failing() && model.logs[request.name].is_none() && answer.kind() == "deleted" {
            return vec![model];
        }
        let confirmed = |mut after: Model| {
            if let Some(log) = (after.logs[request.name].as_mut()).filter(|_| answer.is_success()) {
                confirm(&request.change, &model.logs[request.name], log);
            }
            after
        };
        let fitting = outcomes.filter(|(expected, _)| answer.is_as(expected));
        fitting.map(|(_, after)| confirmed(after)).collect()
    }

    fn unexplained<T>(&self, pairs: &[(&Request, &Answer)]) -> Checked<T> {
        let [(request, answer)] = pairs else {
            return violation("no order of the requests explains their answers", "");
        };
        let outcomes = self.model().outcomes(request);
        let expected: Vec<_> = outcomes.iter().map(|it| &it.0).collect();
        let change = format!("{:?}", request.change);
        let change = change.split(['(', ' ']).next().unwrap();
        let (status, kind) = (answer.status, answer.kind());
        let log = self.model().logs[request.name].as_ref().map(Log::describe);
        violation(
            format!(
                "{change} is answered with {status} {kind}, not {:?}",
                expected[0].statuses
            ),
            format_args!("expected {expected:?} of {log:?}"),
        )
    }

    fn note_use(&mut self, request: &Request, answer: &Answer) {
        let now_ms = self.time.now_ms;
        let is_sure = answer.is_success() && matches!(request.change, Change::Append(_));
        for name in 0..NAMES {
            if name == request.name
                || matches!(request.change, Change::Create(_) | Change::Redact(_))
            {
                self.update(name, |log| log.used_ms.1 = now_ms);
            }
        }
        if is_sure {
            self.update(request.name, |log| log.used_ms.0 = now_ms);
        }
    }

    /// If a redaction reports that no copy is left, checks this by searching all stream files.
    fn check_copies(&mut self, request: &Request, answer: &Answer, is_alone: bool) -> Checked {
        let Change::Redact(offset) = request.change else {
            return Ok(());
        };
        if !is_alone || answer.json()["copies_left"] != false {
            return Ok(());
        }
        let file_of =
            |model: &Model| self.file_with(&model.logs[request.name].as_ref()?.slots[offset]);
        let clean = Vec::from_iter(
            self.models
                .iter()
                .filter(|it| file_of(it).is_none())
                .cloned(),
        );
        if clean.is_empty() {
            let file = file_of(self.model()).unwrap();
            return violation("copies_left is false, but a file has the record", file);
        }
        self.models = clean;
        Ok(())
    }

    pub(super) fn keep_bookmark(&mut self, name: Name, answer: &Answer) {
        if let (Some(log), Some(text), Some(offset)) = (
            self.model().live(name),
            answer.header(NEXT),
            answer.number(NEXT),
        ) && offset == log.end()
        {
            let bookmark = log.bookmark(text, offset);
            self.add_bookmark(name, bookmark);
        }
    }

    pub(super) fn add_bookmark(&mut self, name: Name, bookmark: Bookmark) {
        add_new(&mut self.bookmarks[name], [bookmark]);
    }

    /// Audits the effects of `requests` that their answers do not show, such as retention. Assumes no disk fault.
    pub(super) fn settle_after(&mut self, requests: &[Request]) -> Checked {
        self.settle(None, |name, log| {
            let mut own = requests.iter().filter(|it| it.name == name).peekable();
            let is_used = own.peek().is_some();
            let is_cut = own.any(|it| matches!(it.change, Change::Cut { .. }));
            match requests {
                _ if is_cut && log.may_forget() => Depth::Records,
                [
                    Request {
                        change: Change::Append(_) | Change::RemoveBefore(_) | Change::Summarize(_),
                        ..
                    },
                ] if is_used && (log.settings.retains() || log.removable > log.lowest) => {
                    Depth::Sizes
                }
                _ if is_used && log.settings.retains() => Depth::Bounds,
                _ => Depth::Nothing,
            }
        })
    }
}

impl Drop for Simulation {
    /// Prints the trace of a script that fails.
    fn drop(&mut self) {
        if let Some(trace) = self.trace.as_ref().filter(|_| thread::panicking()) {
            eprintln!("  {}", trace.join("\n  "));
        }
    }
}

/// Marks as durable the records that a successful `change` guarantees.
fn confirm(change: &Change, before: &Option<Log>, log: &mut Log) {
    match change {
        Change::Append(append) => log.confirm(append.slots[0].durability),
        Change::Redact(offset) => log.sync_to(offset + 1),
        Change::Cut { .. } if before.as_ref() == Some(log) => {}
        Change::Cut { .. } | Change::Compact => log.confirm(Durability::Synced),
        Change::Position { at: Some(at), .. } => log.sync_to(at.offset),
        _ => {}
    }
}

pub(super) fn add_new<T: PartialEq>(all: &mut Vec<T>, more: impl IntoIterator<Item = T>) {
    for item in more {
        if !all.contains(&item) {
            all.push(item);
        }
    }
}
