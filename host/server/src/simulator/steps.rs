//! The steps of a run: requests, the passing of time, and what an operator does.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use fastrand::Rng;
use proglog::Durability;
use serde_json::Value;

use super::{
    audit::Depth,
    changes::PAGES_MAX,
    client::{Answer, Call},
    clock::{DAY_MS, HOUR_MS, TICK_MS},
    faults::{Fault, Outage},
    log::{Condition, Log, Summary},
    model::NAMES,
    plan::{Action, one_in, pick},
    reading::{LINES, Route},
    removals::content_of,
    request::{Change, Name, Request, path},
    simulation::{Checked, Simulation, violation},
};

/// Eleven minutes: just more than the time between two rounds of retention.
const ROUND_TICKS: u64 = 60;
const READERS_MAX: usize = 4;

/// One step of a run. Its seed and the model decide its action, so a run stays valid when steps are left out.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) seed: u64,
    pub(super) has_fault: bool,
}

impl Simulation {
    pub(super) fn step(&mut self, step: Step) -> Checked {
        let random = &mut Rng::with_seed(step.seed);
        let fault = Fault::new(&mut random.fork());
        let fault = step.has_fault.then_some(fault);
        let (action, name) = (self.plan.action(random), self.name(random));
        match action {
            Action::Read => self.begin_read(random, name, false, false),
            Action::Follow => {
                let waits = self.readers.len() < READERS_MAX;
                self.begin_read(random, name, waits, false);
            }
            Action::ServeSlowReaders => {}
            Action::Pass => {
                let ticks = pick(
                    random,
                    &[
                        1,
                        1,
                        1,
                        2,
                        4,
                        ROUND_TICKS,
                        7 * ROUND_TICKS,
                        140 * ROUND_TICKS,
                    ],
                );
                self.pass(random, ticks, fault)?;
            }
            Action::Trickle => (0..7).try_for_each(|_| {
                self.append_synced(name)?;
                self.settle(None, |_, _| Depth::Nothing)?;
                self.pass(random, ROUND_TICKS, None)
            })?,
            Action::Jump => self.jump(random)?,
            Action::Stop => self.stop(fault)?,
            Action::Kill => self.crash(Outage::Kill, fault)?,
            Action::CutPower => self.crash(Outage::PowerCut(random.u64(..1 << 32)), fault)?,
            Action::Damage => self.damage(random, name)?,
            Action::Move => self.move_directory(random, name)?,
            Action::Snapshot => self.take_snapshot(random)?,
            Action::Restore => self.restore(random, fault.is_some())?,
            Action::Import => self.import(name, self.stream(random, false))?,
            Action::Audit => self.settle(None, |_, _| Depth::Records)?,
            Action::Crowd if self.plan.fault_percent > 0 && one_in(random, 4) => {
                let fault = Fault::of_commit(random);
                self.change(random, action, name, Some(fault))?;
            }
            Action::Sight => drop(self.sight(name)?),
            Action::Reconnect => self.reconnect(random, name)?,
            Action::Summarize if !one_in(random, 4) => {
                self.sight(name)?;
                self.change(random, action, name, fault)?;
            }
            Action::Churn => self.churn()?,
            Action::StopAfterExpiry => self.stop_after_expiry(random)?,
            Action::Undelete => self.undelete(random, name)?,
            Action::Configure if random.bool() => self.limit_size(random, name)?,
            Action::Configure => self.configure(name)?,
            Action::Outlast => self.pass(random, 14 * ROUND_TICKS, fault)?,
            Action::FollowChanges => {
                let pages = pick(random, &[1, 2, PAGES_MAX, PAGES_MAX]);
                self.follow_changes(random, pages)?;
            }
            Action::SpoilCatalog => self.spoil_catalog(random)?,
            Action::Vanish => self.vanish(random, name)?,
            Action::CloseLogs => self.close_logs(),
            Action::Checkpoint => self.checkpoint(random, name)?,
            Action::BreakDirectory => self.break_directory(random)?,
            Action::DamageJournal => self.damage_journal(random)?,
            Action::LoseFromJournal => self.lose_from_journal(random)?,
            Action::RestartOnFullDisk => self.restart_on_full_disk(random)?,
            _ => self.change(random, action, name, fault)?,
        }
        self.server().check_accounts(false)?;
        self.check_no_alarm()?;
        self.remember_streams();
        self.advance(1);
        self.serve_readers(action == Action::ServeSlowReaders)
    }

    /// Ends a run with a full audit, a power cut, and another full audit.
    pub(super) fn finish(&mut self, seed: u64) -> Checked {
        self.serve_readers(true)?;
        self.settle(None, |_, _| Depth::Records)?;
        self.server().check_accounts(true)?;
        self.crash(Outage::PowerCut(seed >> 32), None)?;
        if self.plan.has_backend {
            self.follow_changes(&mut Rng::with_seed(seed), PAGES_MAX)?;
        }
        self.server().check_accounts(true)?;
        self.settle(None, |_, _| Depth::Records)?;
        (0..NAMES).try_for_each(|name| self.check_settings(name))?;
        self.server().load_catalog();
        self.check_no_alarm()?;
        self.check_losses(0)?;
        self.check_nothing_is_set_aside()
    }

    pub(super) fn change(
        &mut self,
        random: &mut Rng,
        action: Action,
        name: Name,
        fault: Option<Fault>,
    ) -> Checked {
        let mut requests = vec![self.request(random, action, name)];
        if action == Action::Together {
            for _ in 0..random.usize(1..=2) {
                let action = if random.bool() {
                    action
                } else {
                    self.plan.action(random)
                };
                requests.push(self.request(random, action, name));
            }
            if random.bool() {
                let waits = self.readers.len() < READERS_MAX && random.bool();
                self.begin_read(random, name, waits, true);
                self.server().run(random.usize(..3));
            }
        }
        if action == Action::Crowd {
            for other in [(); 2].map(|()| self.stream(random, true)) {
                if fault.is_none() || self.has_few_losses(name) && self.has_few_losses(other) {
                    requests.push(self.request(random, action, other));
                }
            }
        }
        self.inject(fault);
        let answers = self.send(&requests)?;
        let answered: Vec<_> = requests.iter().zip(&answers).collect();
        if !self.recover(random, fault, &answered)? {
            self.settle_after(&requests)?;
        }
        answered
            .iter()
            .for_each(|(request, answer)| self.inherit_bookmarks(request, answer));
        Ok(())
    }

    /// Copies the source's bookmarks to a new fork, which must accept them up to the fork offset.
    fn inherit_bookmarks(&mut self, request: &Request, answer: &Answer) {
        if let (Change::Create(create), 201) = (&request.change, answer.status)
            && let Some(fork) = &create.fork
            && let Some(source) = self.model().live(fork.source).map(|log| log.id)
            && self
                .model()
                .live(request.name)
                .is_some_and(|log| log.source == Some(source))
        {
            for mut bookmark in self.bookmarks[fork.source].clone() {
                let is_below = fork
                    .at
                    .as_ref()
                    .is_none_or(|at| bookmark.offset <= at.offset);
                if let Some((id, _)) = bookmark
                    .origin
                    .as_mut()
                    .filter(|it| it.0 == source && is_below)
                {
                    *id = create.id;
                    self.add_bookmark(request.name, bookmark);
                }
            }
        }
    }

    /// Runs the server until it is idle, and advances both its clock and the model's by `ms`.
    pub(super) fn advance(&mut self, ms: u64) {
        if ms > 1 {
            self.server().load_catalog();
        }
        self.server().pass(ms);
        self.time.pass(ms);
    }

    fn pass(&mut self, random: &mut Rng, ticks: u64, fault: Option<Fault>) -> Checked {
        let rounds = if ticks < ROUND_TICKS {
            ticks
        } else {
            (ticks / ROUND_TICKS).min(7)
        };
        for round in 1..=rounds {
            let ms = self.time.until_tick_ms(ticks / rounds);
            self.note(format_args!(
                "{} s pass; tidy",
                ticks / rounds * TICK_MS / 1000
            ));
            // A reader that waits through the whole interval keeps its stream from expiring.
            let end_ms = self.time.now_ms + ms;
            let waiting = self.readers.iter().filter(|it| {
                let is_waiting =
                    !it.is_slow && !it.has_met_fault && end_ms < it.began_ms + it.route.wait_ms();
                is_waiting && (it.route == Route::LongPoll || ms <= TICK_MS)
            });
            for name in waiting.map(|it| it.name).collect::<Vec<_>>() {
                self.update(name, |log| log.used_ms = (end_ms, end_ms));
            }
            self.advance(ms);
            self.tidy(random, fault.filter(|_| round == rounds))?;
        }
        Ok(())
    }

    pub(super) fn tidy(&mut self, random: &mut Rng, fault: Option<Fault>) -> Checked {
        let now_ms = self.time.now_ms;
        for name in self.readers.iter().map(|it| it.name).collect::<Vec<_>>() {
            self.update(name, |log| log.used_ms.1 = now_ms);
        }
        self.inject(fault);
        self.tidy_server();
        if !self.recover(random, fault, &[])? {
            self.check_removed_files()?;
            self.settle(None, |_, log| match log.settings.retains() {
                _ if log.may_forget() => Depth::Records,
                true => Depth::Bounds,
                false if log.settings.expires() => Depth::Existence,
                false => Depth::Nothing,
            })?;
        }
        self.advance(1);
        self.serve_readers(false)
    }

    fn jump(&mut self, random: &mut Rng) -> Checked {
        // Round the jumps down to whole ticks.
        let [year, hour] = [365 * DAY_MS, HOUR_MS].map(|ms| (ms / TICK_MS * TICK_MS).cast_signed());
        match pick(
            random,
            &[Some(year), Some(year), Some(hour), Some(-hour), None],
        ) {
            Some(ms) => self.time.jump(ms),
            None => self.time.correct(),
        }
        let skew_seconds = self.time.skew_ms / 1000;
        self.note(format_args!("the clock is set {skew_seconds} s ahead"));
        if one_in(random, 3) {
            self.stop(None)?;
        }
        self.tidy(random, None)
    }

    /// Copies the records of a log into a new stream, as `proglog export` and `import` do. The messages get new numbers,
    /// so that a search for copies of a redacted record does not find these.
    fn import(&mut self, from: Name, to: Name) -> Checked {
        let source = self.model().live(from).filter(|log| !log.has_damage());
        let (Some(source), None) = (source.cloned(), &self.model().logs[to]) else {
            return Ok(());
        };
        let (format, now_ms) = (self.plan.format, self.time.now_ms);
        self.update(from, |log| log.used_ms.1 = now_ms);
        let mut lines = Vec::new();
        let mut next = source.lowest;
        while next < source.slots.len() {
            let call = Call::new("GET", format!("{}?from={next}", path("records", from)));
            let answer = self.succeed(call.header("accept", Some(LINES)))?;
            lines.extend(
                answer
                    .body
                    .lines()
                    .map(|it| serde_json::from_str::<Value>(it).unwrap()),
            );
            next = answer.number("next-offset").unwrap().max(next + 1);
        }
        let create = Call::new("PUT", path("stream", to));
        self.succeed(create.header("content-type", Some(format.content_type())))?;
        let mut copy = Log {
            id: self.next_number(),
            slots: source.slots,
            ..Log::default()
        };
        let mut lines = lines.into_iter().peekable();
        let post = |query: String| {
            Call::new(
                "POST",
                format!("{}?copied=true{query}", path("records", to)),
            )
        };
        for (offset, slot) in copy.slots.iter_mut().enumerate() {
            slot.message = self.next_number();
            slot.request = slot.message;
            match lines.next_if(|line| line["offset"] == offset) {
                Some(mut line) => {
                    line["value"] = BASE64_STANDARD.encode(format.value(slot)).into();
                    self.succeed(post(String::new()).body(line.to_string()))?;
                }
                None => {
                    slot.condition = Condition::Removed;
                    slot.may_be_compacted = true;
                    if offset + 1 == next
                        || lines.peek().is_some_and(|it| it["offset"] == offset + 1)
                    {
                        self.succeed(post(format!("&skip_to={}", offset + 1)))?;
                    }
                }
            }
        }
        let mut effects = self.succeed(Call::new("GET", path("effects", from)))?.body;
        if let Some(Summary { offset, content }) = source.summary {
            let renumbered = format!("{}:{}", copy.id, content_of(&copy.slots[..offset]));
            let [old, new] = [&content, &renumbered].map(|it| BASE64_STANDARD.encode(it));
            effects = effects.replace(&old, &new);
            copy.summary = Some(Summary {
                offset,
                content: renumbered,
            });
        }
        self.succeed(Call::new("POST", path("effects", to)).body(effects))?;
        copy.confirm(Durability::Synced);
        self.models[0].logs[to] = Some(copy);
        self.look_at(from, Depth::Records)?;
        self.look_at(to, Depth::Records)?;
        // Only the latest marks of removed records are exported, so a cut of the copy cannot restore earlier ones.
        self.update(to, |log| {
            (log.slots[..source.lowest].iter_mut()).for_each(|slot| slot.is_forgettable = true);
        });
        Ok(())
    }

    fn succeed(&mut self, call: Call) -> Checked<Answer> {
        let answer = self.ask(&call);
        self.note(format_args!("{call} -> {answer}"));
        match answer.is_success() {
            true => Ok(answer),
            false => violation("an export cannot be imported", call),
        }
    }
}
