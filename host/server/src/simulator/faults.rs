//! Injects faults, and recovers from them as clients and an operator would.

use std::{mem, path::Path, slice};

use fastrand::Rng;
use proglog::Durability;
use proglog_engine::reopening::PAUSE;

use super::{
    audit::{Depth, Safe},
    client::{Answer, Call},
    journal::JOURNAL,
    log::{Log, Marks},
    model::NAMES,
    plan::{Action, one_in, pick},
    request::{Append, Change, Name, ROOT, Request, path},
    server::{DIRECTORY, Server},
    simulation::{Checked, Simulation, violation},
    volume::DiskFault,
};
use crate::storage::home::disk::Disk;

const MOVED: &str = "/moved";
/// `send_meanwhile` stops above this many models, because each request after a fault multiplies their number.
const MODELS_MEANWHILE_MAX: usize = 60;

/// A fault that is triggered in the middle of a step.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fault {
    /// How many disk operations succeed before the fault.
    after: u64,
    kind: DiskFault,
    /// Whether a crash is a kill or a power cut.
    outage: Outage,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Outage {
    Kill,
    /// Holds the seed that selects which unsynced data is lost.
    PowerCut(u64),
}

impl Fault {
    pub(super) fn new(random: &mut Rng) -> Self {
        let after_max = pick(random, &[1, 4, 12, 40]);
        let free_bytes = pick(random, &[0, 0, 20, 150]);
        let power_cut = Outage::PowerCut(random.u64(..1 << 32));
        let (after, kind) = match random.u8(..8) {
            0 | 1 => (
                random.u64(..=after_max),
                DiskFault::Once(proglog::testing::Fault::Error),
            ),
            2 => (
                random.u64(..=after_max),
                DiskFault::Once(proglog::testing::Fault::Half),
            ),
            3 => (random.u64(..=after_max) / 2, DiskFault::Full { free_bytes }),
            _ => (random.u64(..=after_max), DiskFault::Crash),
        };
        let outage = pick(random, &[Outage::Kill, power_cut]);
        Self {
            after,
            kind,
            outage,
        }
    }

    /// Returns a fault at a random point within the next `operations` disk operations.
    pub(super) fn within(random: &mut Rng, operations: u64) -> Self {
        let after = random.u64(..=operations);
        Self {
            after,
            ..Self::new(random)
        }
    }

    /// Returns a fault that fails the next commit's sync.
    pub(super) fn of_commit(random: &mut Rng) -> Self {
        Self {
            after: 0,
            kind: DiskFault::FailedSync,
            ..Self::new(random)
        }
    }

    /// Returns a fault for a checkpoint. Compared with `new`, it tends to trigger later, and more often fails a sync.
    pub(super) fn of_checkpoint(random: &mut Rng) -> Self {
        let (fault, operations) = (Self::new(random), pick(random, &[8, 25, 60]));
        let (after, kind) = match one_in(random, 3) {
            true => (random.u64(..operations / 4), DiskFault::FailedSync),
            false => (random.u64(..operations), fault.kind),
        };
        Self {
            after,
            kind,
            ..fault
        }
    }
}

impl Simulation {
    pub(super) fn inject(&mut self, fault: Option<Fault>) {
        if let Some(Fault {
            after, mut kind, ..
        }) = fault
        {
            if let (DiskFault::Full { free_bytes }, true) = (kind, self.plan.has_inodes) {
                let free_inodes = free_bytes.div_ceil(50);
                kind = DiskFault::NoInodes { free_inodes };
            }
            self.plan_fault(after, kind);
        }
    }

    pub(super) fn plan_fault(&mut self, after: u64, kind: DiskFault) {
        self.note(format_args!(
            "{kind:?} after {after} operations of the disk"
        ));
        self.disk.volume().plan(after, kind);
    }

    /// Clears a fault that has failed no operation. It may still have kept the server from reserving its spare space.
    pub(super) fn clear_harmless_fault(&mut self) {
        let mut volume = self.disk.volume();
        self.lacks_spare |= volume.is_nearly_full() && !volume.has_spare();
        volume.heal();
    }

    /// Clears an injected fault. If it was triggered, settles the model and returns `true`.
    pub(super) fn recover(
        &mut self,
        random: &mut Rng,
        fault: Option<Fault>,
        answered: &[(&Request, &Answer)],
    ) -> Checked<bool> {
        let Some(fault) = fault else {
            return Ok(false);
        };
        // Run the server's follow-up work while the fault is still armed.
        self.advance(1);
        if !self.is_failing() {
            self.clear_harmless_fault();
            return Ok(false);
        }
        let failed = answered.iter().filter(|it| it.1.status >= 500);
        let mut failed: Vec<_> = failed.map(|it| it.0.clone()).collect();
        if !matches!(fault.kind, DiskFault::Crash) {
            self.may_lose = true;
            self.readers
                .iter_mut()
                .for_each(|it| it.has_met_fault = true);
            self.expire_unobserved();
            let name = answered.first().map_or(ROOT, |it| it.0.name);
            failed.extend(self.send_meanwhile(random, name)?);
            if let DiskFault::Full { .. } = fault.kind {
                self.make_room(random)?;
            }
            if !one_in(random, 4) {
                return self.carry_on(random, failed).map(|()| true);
            }
        }
        let again = one_in(random, 4).then(|| Fault::new(random));
        self.crash(fault.outage, again).map(|()| true)
    }

    /// Sends a few requests while the effects of a fault are still unknown. Returns those that fail.
    pub(super) fn send_meanwhile(&mut self, random: &mut Rng, name: Name) -> Checked<Vec<Request>> {
        let mut failed = Vec::new();
        for _ in 0..random.usize(..3) {
            if self.models.len() > MODELS_MEANWHILE_MAX {
                break;
            }
            self.disk.volume().waited += PAUSE * random.u32(..2);
            let action = self.plan.action(random);
            let request = self.request(random, action, name);
            if self.send(slice::from_ref(&request))?[0].status >= 500 {
                failed.push(request);
            }
        }
        Ok(failed)
    }

    /// Repairs the disk without a restart. A failed request's outcome is unknown until a later request is acknowledged,
    /// so this appends to each log whose state is uncertain.
    pub(super) fn carry_on(&mut self, random: &mut Rng, failed: Vec<Request>) -> Checked {
        self.note("the disk works again; tidy");
        self.disk.volume().heal();
        self.time.undisturbed_ms = self.time.now_ms;
        self.tidy_server();
        for mut request in failed {
            let mut logs = self.models.iter().flat_map(|it| &it.logs[request.name]);
            let is_repeated = match &mut request.change {
                Change::Position { .. } | Change::Follow(_) => true,
                // Always retry if `stream.json` is damaged: the server cannot finish that deletion by itself.
                Change::Delete => logs.any(|log| log.has_damaged_config) || random.bool(),
                Change::Create(create) => {
                    // Renumber the messages, so that files left by the first attempt are not mistaken for copies.
                    (create.slots.iter_mut()).for_each(|slot| slot.message = self.next_number());
                    random.bool()
                }
                _ => false,
            };
            if is_repeated {
                self.send(&[request])?;
            }
        }
        for name in 0..NAMES {
            let is_open = |log: &Log| log.synced < log.slots.len() || log.may_lack(log.lowest);
            if self.is_in_doubt(name) || self.model().live(name).is_some_and(is_open) {
                self.append_synced(name)?;
            }
        }
        self.settle(None, |_, log| {
            match log.may_forget() || log.settings.retains() {
                true => Depth::Records,
                false => Depth::Existence,
            }
        })
    }

    /// Adds the models in which streams have expired, for requests that are sent before the model is settled.
    fn expire_unobserved(&mut self) {
        for name in 0..NAMES {
            for mut model in self.models.clone() {
                if model
                    .live(name)
                    .is_some_and(|log| log.is_expired(&self.time).0)
                {
                    model.delete(name);
                    self.models.push(model);
                }
            }
        }
    }

    /// Appends a message durably. If the stream is closed, sends another close request instead.
    pub(super) fn append_synced(&mut self, name: Name) -> Checked {
        for closes in [false, true] {
            let marks = Marks {
                closes,
                ..Marks::default()
            };
            let change = Change::Append(Append {
                slots: self.slots((!closes).into(), marks, Durability::Synced),
                if_match: None,
                as_records: name == ROOT,
                is_copied: false,
                after: None,
            });
            if self.send(&[Request { name, change }])?[0].status != 409 {
                break;
            }
        }
        Ok(())
    }

    /// Checks that old messages or a stream can be removed while the disk is full.
    fn make_room(&mut self, random: &mut Rng) -> Checked {
        let (name, action) = (
            self.stream(random, true),
            pick(random, &[Action::RemoveBefore, Action::Delete]),
        );
        // Spare space is reserved with the first stream, so it may be missing if this step created that stream.
        let is_older = |log: &Log| log.created_ms + 1 < self.time.now_ms;
        if !self
            .models
            .iter()
            .all(|model| model.live(name).is_some_and(is_older))
        {
            return Ok(());
        }
        self.disk.volume().waited += PAUSE;
        let request = self.request(random, action, name);
        self.remove_on_full_disk(request).map(drop)
    }

    /// Sends a removal, which may fail only if the server has no spare space.
    pub(super) fn remove_on_full_disk(&mut self, request: Request) -> Checked<Answer> {
        let answer = self.send(&[request])?.remove(0);
        match answer.status >= 500 && !self.lacks_spare {
            true => violation("nothing can be removed from a full disk", answer),
            false => Ok(answer),
        }
    }

    /// Simulates a kill: drops the server, and discards any writes made by its destructors.
    pub(super) fn end_process(&mut self) {
        self.disk.volume().strike(DiskFault::Crash);
        self.readers.clear();
        self.server = None;
        self.disk.volume().heal();
    }

    pub(super) fn start(&mut self) -> Checked {
        self.time.restart();
        self.started_at = self.number;
        let started = Server::start(&self.disk, &self.plan);
        self.server = Some(started.or_else(|error| violation("the server does not start", error))?);
        Ok(())
    }

    /// Starts the server, and audits only the logs that may have changed. The others stay closed.
    pub(super) fn start_and_settle(&mut self, safe: Safe) -> Checked {
        self.start()?;
        let may_expire = |log: &Log| log.is_expired(&self.time).0;
        if mem::take(&mut self.needs_tidy)
            || self.models.len() > 1
            || self.model().logs.iter().flatten().any(may_expire)
        {
            self.tidy_server();
        }
        self.settle(Some(safe), |_, log| match log.settings.retains() {
            _ if log.may_forget() => Depth::Records,
            true => Depth::Bounds,
            false => Depth::Nothing,
        })
    }

    /// Crashes and restarts the server. If `again` is set, that fault interrupts a first attempt to restart.
    pub(super) fn crash(&mut self, outage: Outage, again: Option<Fault>) -> Checked {
        let mut has_lost_unsynced = self.may_lose && !self.disk.volume().is_crashed;
        let mut strike = |this: &mut Self, outage| {
            this.note(format_args!("{outage:?}"));
            this.end_process();
            if let Outage::PowerCut(seed) = outage {
                this.disk.volume().cut_power(seed);
                has_lost_unsynced = true;
            }
        };
        self.needs_tidy = self.is_failing() || again.is_some();
        strike(self, outage);
        if let Some(fault) = again {
            // Without a journal to replay, startup writes little, so inject only crashes.
            let kind = self.plan.journal.map_or(DiskFault::Crash, |_| fault.kind);
            self.inject(Some(Fault { kind, ..fault }));
            if let Ok(server) = Server::start(&self.disk, &self.plan) {
                self.expect_compactions();
                server.tidy();
                for name in 0..NAMES {
                    server.finish(server.begin(&Call::new("GET", path("info", name))));
                }
                self.server = Some(server);
            }
            let has_lost = self.is_failing() && !self.disk.volume().is_crashed;
            strike(self, fault.outage);
            has_lost_unsynced |= has_lost;
        }
        self.start_and_settle(if has_lost_unsynced {
            |log| log.synced
        } else {
            |log| log.written
        })
    }

    /// Stops the server, and starts it again.
    pub(super) fn stop(&mut self, fault: Option<Fault>) -> Checked {
        self.shut_down(fault)?;
        self.start_and_settle(|log| log.synced)
    }

    pub(super) fn shut_down(&mut self, fault: Option<Fault>) -> Checked {
        self.inject(fault);
        self.note("stop");
        match self.server().stop() {
            Ok(()) if !self.is_failing() => {
                if self.disk.identity(JOURNAL.as_ref()).is_some() {
                    return violation("a stop leaves the journal", "");
                }
                // Count a log as synced only if this process appended to it: a stop does not sync unopened logs.
                let started_at = self.started_at;
                let confirm = |log: &mut Log| {
                    if log.slots.last().is_some_and(|it| it.message > started_at) {
                        log.confirm(Durability::Synced);
                    }
                };
                (0..NAMES).for_each(|name| self.update(name, confirm));
            }
            Err(error) if !self.is_failing() => {
                return violation("the server does not stop", error);
            }
            _ => {}
        }
        self.needs_tidy = self.is_failing();
        self.end_process();
        Ok(())
    }

    /// Moves the directory of the running server, sends requests, and starts a server on the moved files.
    pub(super) fn move_directory(&mut self, random: &mut Rng, name: Name) -> Checked {
        self.note("the server's directory is moved");
        let [old, new] = [DIRECTORY, MOVED].map(Path::new);
        self.disk.rename(old, new).unwrap();
        self.is_moved = true;
        self.send_meanwhile(random, name)?;
        self.note("kill; start in the moved directory");
        self.end_process();
        self.is_moved = false;
        if self.disk.identity(old).is_some() {
            self.disk.remove_directory(old).unwrap();
        }
        self.disk.rename(new, old).unwrap();
        self.disk.sync_directory("/".as_ref()).unwrap();
        self.start_and_settle(|log| log.synced)
    }
}
