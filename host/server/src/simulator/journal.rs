//! Steps that test the journal: checkpoints interleaved with requests and faults, an unwritable stream, and damage.

use std::{path::PathBuf, slice};

use fastrand::Rng;

use super::{
    audit::Depth,
    client::{Answer, Call},
    damage::directory,
    faults::{Fault, Outage},
    model::NAMES,
    plan::{Action, one_in, pick},
    request::{Change, Name, Request, path},
    simulation::{Checked, Simulation, violation},
    volume::DiskFault,
    warnings::warnings,
};
use crate::{Result, storage::home::disk::Disk};

pub(super) const JOURNAL: &str = "/server/streams/.journal";
/// The request limit during one checkpoint. It bounds the number of possible model states.
const REQUESTS_BETWEEN_MAX: usize = 3;

impl Simulation {
    /// Runs a checkpoint. As in production, requests may arrive between any two of its steps.
    pub(super) fn checkpoint(&mut self, random: &mut Rng, name: Name) -> Checked {
        // Sometimes close the logs, as a busy server does: checkpoints write closed logs through separate code.
        if random.bool() {
            self.close_logs();
            self.change(random, Action::Crowd, name, None)?;
        }
        let has_fault = self.plan.fault_percent > 0 && random.bool();
        let fault = has_fault.then(|| Fault::of_checkpoint(random));
        let (is_busy, mut sent, mut checked) = (random.bool(), Vec::new(), Ok(()));
        self.inject(fault);
        let done = self.run_checkpoint(|this| {
            this.note("    a step of the checkpoint ends");
            let may_send = is_busy && checked.is_ok() && !this.disk.volume().is_crashed;
            let name = this.stream(random, true);
            if may_send
                && sent.len() < REQUESTS_BETWEEN_MAX
                && one_in(random, 3)
                && (fault.is_none() || this.has_few_losses(name))
            {
                checked = this.send_between(random, name).map(|it| sent.push(it));
            }
        });
        checked?;
        if !self.is_failing() && !matches!(done, Ok(true)) {
            return violation("a checkpoint fails", format_args!("{done:?}"));
        }
        let answered: Vec<_> = sent.iter().map(|it| (&it.0, &it.1)).collect();
        if !self.recover(random, fault, &answered)? {
            let requests: Vec<_> = sent.into_iter().map(|it| it.0).collect();
            self.settle_after(&requests)?;
        }
        Ok(())
    }

    /// Runs a checkpoint on a disk without faults.
    pub(super) fn empty_journal(&mut self) -> Checked {
        match self.run_checkpoint(|_| ()) {
            Ok(true) => Ok(()),
            done => violation("a checkpoint fails", format_args!("{done:?}")),
        }
    }

    pub(super) fn close_logs(&mut self) {
        self.note("the server runs short of descriptors, and closes its logs");
        self.server().close_logs();
    }

    fn run_checkpoint(&mut self, mut between: impl FnMut(&mut Self)) -> Result<bool> {
        self.note("a checkpoint begins");
        let (journal, runtime) = (self.server().journal(), self.server().runtime());
        let _entered = runtime.enter();
        let done = journal.run_checkpoint(&mut || between(self));
        self.note(format_args!("the checkpoint ends with {done:?}"));
        done
    }

    fn send_between(&mut self, random: &mut Rng, name: Name) -> Checked<(Request, Answer)> {
        let action = match self.plan.action(random) {
            // Avoid redactions: they wait for the checkpoint to end, which would deadlock here.
            Action::Redact => Action::Append,
            action => action,
        };
        if action == Action::CloseLogs {
            self.close_logs();
        }
        if matches!(action, Action::Read | Action::Follow) && !self.is_failing() {
            self.begin_read(random, name, false, true);
        }
        let request = self.request(random, action, name);
        let answer = self.send(slice::from_ref(&request))?.remove(0);
        Ok((request, answer))
    }

    /// Fails all writes to one stream's directory. Other streams must keep working, and the journal must not grow.
    pub(super) fn break_directory(&mut self, random: &mut Rng) -> Checked {
        let broken = self.stream(random, true);
        if self.model().live(broken).is_none() {
            return Ok(());
        }
        self.append_synced(broken)?;
        self.note(format_args!("{:?} fails from now on", directory(broken)));
        self.disk.volume().broken = Some(directory(broken));
        let mut failed = Vec::new();
        for round in 0..random.usize(1..=3) {
            // The checkpoint may fail in round 0, when the file system sync reports the broken stream's error.
            let done = self.run_checkpoint(|_| ());
            // Allow two parts: the newest one, and its twin, which holds backup copies of some entries.
            if round > 0 && (done.is_err() || self.parts().len() > 2) {
                return violation("one stream keeps old parts in the journal", "");
            }
            let name = self.stream(random, true);
            let request = self.request(random, Action::Append, name);
            if !matches!(request.change, Change::Append(_)) || !self.has_few_losses(name) {
                continue;
            }
            let answer = self.send(slice::from_ref(&request))?.remove(0);
            let is_behind = name == broken && round > 0 && matches!(done, Ok(false));
            if is_behind && answer.is_success() {
                return violation("a stream that no checkpoint can write takes appends", "");
            }
            if answer.status >= 500 {
                if name != broken && self.model().live(name).is_some() {
                    return violation("one stream's directory stops another stream", "");
                }
                failed.push(request);
            }
        }
        self.may_lose = true;
        (self.readers.iter_mut()).for_each(|it| it.has_met_fault = true);
        failed.extend(self.send_meanwhile(random, broken)?);
        let power_cut = Outage::PowerCut(random.u64(..1 << 32));
        match pick(random, &[None, Some(Outage::Kill), Some(power_cut)]) {
            Some(outage) => self.crash(outage, None),
            None => self.carry_on(random, failed),
        }
    }

    /// Flips one bit in a journal entry. The server must report the damage, and may lose only that entry's messages.
    pub(super) fn damage_journal(&mut self, random: &mut Rng) -> Checked {
        // Restart, so that the replay confirms all entries. Damage to an unconfirmed entry looks like a torn write.
        self.crash(Outage::Kill, None)?;
        let entries = self.entries();
        if entries.is_empty() {
            return Ok(());
        }
        let entry = entries[random.usize(..entries.len())].clone();
        self.note("kill");
        self.end_process();
        self.flip(random, &entry.part, &entry.store, entry.bytes.clone());
        self.doubt_entries(&entries, &[entry]);
        let warned = warnings();
        self.start()?;
        if warnings() == warned {
            return violation("damage to the journal is not reported", "");
        }
        // Run background work now, so that no stream still depends on this journal if it is damaged again.
        self.tidy_server();
        self.settle(Some(|log| log.written), |_, _| Depth::Records)
    }

    /// Restarts the server twice on a full disk. Checks that reads return the same results as after space is freed.
    pub(super) fn restart_on_full_disk(&mut self, random: &mut Rng) -> Checked {
        let reads = [
            ("HEAD", "stream", ""),
            ("GET", "stream", "?offset=-1"),
            ("GET", "stream", "?last=2"),
            ("GET", "records", "?since=0"),
            ("GET", "records", "?reader=r0"),
            ("GET", "info", ""),
        ];
        let mut calls = Vec::new();
        for (name, (method, route, query)) in (1..NAMES).flat_map(|name| reads.map(|it| (name, it)))
        {
            calls.push(Call::new(method, path(route, name) + query));
        }
        random.shuffle(&mut calls);
        let mut answers = Vec::new();
        for _ in 0..2 {
            let free_bytes = pick(random, &[0, 0, 20, 150, 500]);
            let free_inodes = pick(random, &[0, 0, 1, 2, 3]);
            let mut faults = vec![DiskFault::Full { free_bytes }];
            if self.plan.has_inodes {
                faults.truncate(random.usize(..2));
                faults.push(DiskFault::NoInodes { free_inodes });
            }
            self.note(format_args!("kill; start with {faults:?}"));
            self.end_process();
            (faults.into_iter()).for_each(|it| self.disk.volume().strike(it));
            self.start()?;
            if !one_in(random, 4) {
                let _ = self.run_checkpoint(|_| ());
            }
            answers.extend(calls.iter().map(|call| (call, self.ask(call))));
        }
        self.disk.volume().heal();
        for (call, answer) in answers {
            let later = self.ask(call);
            // Do not compare the body of `/v1/info`, which includes file sizes.
            let is_info = later.json().get("segments").is_some();
            if answer.status != later.status
                || later.is_success() && !is_info && answer.body != later.body
            {
                let detail = format_args!("{call} -> {answer}, and with room {later}");
                return violation("a full disk changes a read after a restart", detail);
            }
        }
        self.end_process();
        self.needs_tidy = true;
        self.start_and_settle(|log| log.synced)
    }

    /// Checks that no `damaged-journal` file exists. Only external changes to a stream's files may cause one.
    pub(super) fn check_nothing_is_set_aside(&self) -> Checked {
        let files = self.disk.volume().files_below(0);
        match files.iter().find(|it| it.1.contains("damaged-journal")) {
            Some((_, file)) => violation("the journal disagrees with a stream's files", file),
            None => Ok(()),
        }
    }

    pub(super) fn parts(&self) -> Vec<PathBuf> {
        let mut parts = (self.disk.subdirectories(JOURNAL.as_ref())).unwrap_or_default();
        parts.retain(|it| it.extension().is_none());
        parts
    }
}
