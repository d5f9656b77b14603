//! What goes wrong in a run, and how clients and the operator carry on afterwards.

use std::path::{Path, PathBuf};

use fastrand::Rng;
use proglog::{Access, Backend, BackendFile, Durability, FaultBackend, Frame, Frames};
use proglog_engine::reopening::PAUSE;

use super::{
    audit::{Depth, Safe},
    client::{Answer, Call},
    log::{Condition, Log, Marks, Slot, UNIQUE_BYTES},
    model::NAMES,
    plan::{Action, one_in, pick},
    request::{Append, Change, Name, ROOT, Request, letter, path},
    server::{DIRECTORY, Server},
    simulation::{Checked, Simulation, violation},
    volume::DiskFault,
    warnings::warnings,
};
use crate::home::disk::Disk;

const MOVED: &str = "/moved";

/// A fault that strikes in the middle of a step.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fault {
    /// How many changes to the disk succeed before it.
    after: u64,
    kind: DiskFault,
    /// What a crash is.
    outage: Outage,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Outage {
    Kill,
    /// With the seed that decides what is lost.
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
                DiskFault::Once(proglog::Fault::Error),
            ),
            2 => (
                random.u64(..=after_max),
                DiskFault::Once(proglog::Fault::Half),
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
}

impl Simulation {
    pub(super) fn inject(&mut self, fault: Option<Fault>) {
        if let Some(Fault { after, kind, .. }) = fault {
            self.note(format_args!(
                "{kind:?} after {after} operations of the disk"
            ));
            self.disk.volume().plan(after, kind);
        }
    }

    /// Ends a fault that was injected. Returns whether it has struck; then the model is settled.
    pub(super) fn recover(
        &mut self,
        random: &mut Rng,
        fault: Option<Fault>,
        answered: &[(&Request, &Answer)],
    ) -> Checked<bool> {
        let Some(fault) = fault else {
            return Ok(false);
        };
        // Work that follows an answer meets the fault too.
        self.advance(1);
        if !self.is_failing() {
            self.disk.volume().heal();
            return Ok(false);
        }
        if let DiskFault::Crash = fault.kind {
            let again = one_in(random, 4).then(|| Fault::new(random));
            return self.crash(fault.outage, again).map(|()| true);
        }
        self.may_lose = true;
        self.readers
            .iter_mut()
            .for_each(|it| it.has_met_fault = true);
        if let DiskFault::Full { .. } = fault.kind {
            self.make_room(random)?;
        }
        self.note("the disk works again; tidy");
        self.disk.volume().heal();
        self.time.undisturbed_ms = self.time.now_ms;
        self.server().tidy();
        self.expire_unobserved();
        // The outcome of a failed request stays open until a later one is acknowledged.
        for (request, _) in answered.iter().filter(|it| it.1.status >= 500) {
            let is_repeated = match request.change {
                Change::Position { .. } => true,
                // Only a client can finish this, because the server does not know the stream.
                Change::Delete
                    if self.models.iter().any(|it| {
                        it.logs[request.name]
                            .as_ref()
                            .is_some_and(|log| log.has_damaged_config)
                    }) =>
                {
                    true
                }
                Change::Create(_) | Change::Delete => random.bool(),
                _ => false,
            };
            if is_repeated {
                let mut request = (*request).clone();
                if let Change::Create(create) = &mut request.change {
                    // The first attempt may have left files, which are no copies of this stream's records.
                    create
                        .slots
                        .iter_mut()
                        .for_each(|slot| slot.message = self.next_number());
                }
                self.send(&[request])?;
            }
        }
        for name in 0..NAMES {
            let is_open = |log: &Log| log.synced < log.slots.len() || log.may_lack(log.lowest);
            if self.is_in_doubt(name) || self.model().live(name).is_some_and(is_open) {
                self.append_synced(name)?;
            }
        }
        let is_unsure = |log: &Log| log.may_forget() || log.settings.retains();
        let depth = |_, log: &_| {
            if is_unsure(log) {
                Depth::Records
            } else {
                Depth::Existence
            }
        };
        self.settle(None, depth).map(|()| true)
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

    /// Appends a message durably, or repeats the closing of a stream.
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
            });
            if self.send(&[Request { name, change }])?[0].status != 409 {
                break;
            }
        }
        Ok(())
    }

    /// Removes old messages or a stream from a full disk.
    fn make_room(&mut self, random: &mut Rng) -> Checked {
        let (name, action) = (
            self.stream(random, true),
            pick(random, &[Action::RemoveBefore, Action::Delete]),
        );
        if self.models.iter().any(|model| model.live(name).is_none()) {
            return Ok(());
        }
        self.disk.volume().waited += PAUSE;
        let request = self.request(random, action, name);
        match &*self.send(&[request])? {
            [answer] if answer.status >= 500 => {
                violation("nothing can be removed from a full disk", answer)
            }
            _ => Ok(()),
        }
    }

    /// Drops the server. Nothing that it does meanwhile reaches the disk.
    pub(super) fn end_process(&mut self) {
        self.disk.volume().strike(DiskFault::Crash);
        self.readers.clear();
        self.server = None;
        self.disk.volume().heal();
    }

    pub(super) fn start(&mut self) -> Checked {
        self.time.restart();
        let started = Server::start(&self.disk, self.plan.segment_bytes);
        self.server = Some(started.or_else(|error| violation("the server does not start", error))?);
        Ok(())
    }

    /// Starts the server, and looks only at the logs that may have changed. The others stay closed.
    pub(super) fn start_and_settle(&mut self, safe: Safe) -> Checked {
        self.start()?;
        let may_expire = |log: &Log| log.is_expired(&self.time).0;
        if self.may_lose
            || self.models.len() > 1
            || self.model().logs.iter().flatten().any(may_expire)
        {
            self.server().tidy();
        }
        self.settle(Some(safe), |_, log| match log.settings.retains() {
            _ if log.may_forget() => Depth::Records,
            true => Depth::Bounds,
            false => Depth::Nothing,
        })
    }

    /// Ends the server suddenly, and starts it again. A fault may strike during a first attempt.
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
        self.may_lose |= self.is_failing() || again.is_some();
        strike(self, outage);
        if let Some(fault) = again {
            self.inject(Some(Fault {
                kind: DiskFault::Crash,
                ..fault
            }));
            if let Ok(server) = Server::start(&self.disk, self.plan.segment_bytes) {
                server.tidy();
                for name in 0..NAMES {
                    server.finish(server.begin(&Call::new("GET", path("info", name))));
                }
                self.server = Some(server);
            }
            strike(self, fault.outage);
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

    fn shut_down(&mut self, fault: Option<Fault>) -> Checked {
        self.inject(fault);
        self.note("stop");
        match self.server().stop() {
            Ok(()) if !self.is_failing() => {
                (0..NAMES)
                    .for_each(|name| self.update(name, |log| log.confirm(Durability::Synced)));
            }
            Err(error) if !self.is_failing() => {
                return violation("the server does not stop", error);
            }
            _ => {}
        }
        self.may_lose |= self.is_failing();
        self.end_process();
        Ok(())
    }

    /// Moves the directory of the running server, sends a request, and starts a server on the moved files.
    pub(super) fn move_directory(&mut self, random: &mut Rng, name: Name) -> Checked {
        self.note("the server's directory is moved");
        let [old, new] = [DIRECTORY, MOVED].map(Path::new);
        self.disk.rename(old, new).unwrap();
        self.is_moved = true;
        for _ in 0..2 {
            let action = self.plan.action(random);
            let request = self.request(random, action, name);
            self.send(&[request])?;
        }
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

    /// Flips one bit of a record or of a metadata file, while the server is stopped.
    pub(super) fn damage(&mut self, random: &mut Rng, name: Name) -> Checked {
        let Some(log) = self.model().live(name).cloned() else {
            return Ok(());
        };
        // Damage to a record that the index does not confirm yet looks like a torn write. Opening the log confirms all.
        self.settle(None, |of, _| {
            if of == name {
                Depth::Bounds
            } else {
                Depth::Nothing
            }
        })?;
        self.shut_down(None)?;
        let files = self.disk.volume().files(&directory(name)).unwrap();
        // Disks decay slowly, so the operating system has written the index by now.
        for index in files
            .list()
            .unwrap()
            .iter()
            .filter(|it| it.ends_with(".index"))
        {
            files.open(index, Access::Write).unwrap().sync().unwrap();
        }
        let file = pick(
            random,
            &[
                "state.json",
                "state.json",
                "stream.json",
                "readers.json",
                "",
                "",
                "",
                "",
            ],
        );
        let offset = log.slots.len().saturating_sub(random.usize(1..8));
        // A second flip could undo the first.
        if let Some(content) = files
            .get(file)
            .filter(|_| file != "readers.json" || !log.has_damaged_readers)
        {
            self.flip(random, &files, name, file, 0..content.len());
            self.doubt_file(name, file);
        } else if let Some((store, bytes)) = find_frame(&files, offset) {
            self.flip(random, &files, name, &store, bytes);
            self.update(name, |log| {
                (
                    log.slots[offset].condition,
                    log.slots[offset].is_forgettable,
                ) = (Condition::Damaged, true);
            });
        }
        let warned = warnings();
        self.start_and_settle(|log| log.synced)?;
        let marks = |log: &Log| log.slots.iter().map(|slot| slot.marks).collect::<Vec<_>>();
        let has_forgotten = self
            .model()
            .live(name)
            .is_some_and(|now| marks(now) != marks(&log));
        match has_forgotten && warnings() == warned {
            true => violation("damage makes a stream forget, and nothing is logged", file),
            false => Ok(()),
        }
    }

    fn flip(
        &mut self,
        random: &mut Rng,
        files: &FaultBackend,
        name: Name,
        file: &str,
        bytes: std::ops::Range<usize>,
    ) {
        // The lengths of some files depend on random ids, so the choices after this one must not.
        let (at, bit) = (
            bytes.start + usize::from(random.u16(..)) % bytes.len(),
            random.u8(..8),
        );
        self.note(format_args!(
            "bit {bit} of byte {at} in {:?} is flipped",
            directory(name).join(file)
        ));
        let (byte, file) = (
            files.get(file).unwrap()[at],
            files.open(file, Access::Write).unwrap(),
        );
        file.write_at(&[byte ^ (1 << bit)], at as u64).unwrap();
        file.sync().unwrap();
    }

    /// Adds the model in which the server has noticed that a file is damaged. In the other, the flip has changed nothing
    /// that matters.
    fn doubt_file(&mut self, name: Name, file: &str) {
        let (mut model, number) = (self.model().clone(), self.next_number());
        let log = model.log(name);
        match file {
            "readers.json" => log.has_damaged_readers = true,
            "stream.json" => {
                // Nobody knows any more how the stream is related to others.
                (log.has_damaged_config, log.source) = (true, None);
                let id = Some(log.id);
                (model.logs.iter_mut().flatten().filter(|it| it.source == id))
                    .for_each(|it| it.source = None);
                model.free_names();
            }
            _ => {
                log.vouches_from = number;
                for (offset, slot) in log.slots.iter_mut().enumerate() {
                    slot.is_forgettable |= offset < log.lowest || !slot.is_sound();
                }
                self.models.clear();
            }
        }
        self.models.push(model);
    }

    /// Returns the name of a file of the server that has a record's value.
    pub(super) fn file_with(&self, slot: &Slot) -> Option<String> {
        let value = slot.value();
        let unique = value.as_bytes().get(..UNIQUE_BYTES)?;
        let volume = self.disk.volume();
        let mut files = volume
            .files_below(volume.find(DIRECTORY.as_ref()).ok()?)
            .into_iter();
        let found = files.find(|(files, name)| {
            files
                .get(name)
                .unwrap()
                .windows(UNIQUE_BYTES)
                .any(|it| it == unique)
        });
        found.map(|(_, name)| name)
    }
}

fn directory(name: Name) -> PathBuf {
    match name {
        ROOT => DIRECTORY.into(),
        name => format!("{DIRECTORY}/streams/{}", letter(name)).into(),
    }
}

/// Returns the store that has a record, and the record's bytes in it.
fn find_frame(files: &FaultBackend, offset: usize) -> Option<(String, std::ops::Range<usize>)> {
    let stores = files
        .list()
        .unwrap()
        .into_iter()
        .filter(|name| name.ends_with(".store"));
    stores.into_iter().find_map(|store| {
        let (mut frames, mut position) = (Frames::new(files.get(&store)?), 0);
        loop {
            let frame = frames.next_frame()?.ok()?;
            let bytes = position..position + frame.bytes().len();
            if matches!(&frame, Frame::Record(record) if record.offset().0 == offset as u64) {
                return Some((store, bytes));
            }
            position = bytes.end;
        }
    })
}
