//! Takes snapshots, interrupts them, and restores them.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use fastrand::Rng;
use proglog::Backend;

use super::{
    client::Call,
    faults::{Fault, Outage},
    model::NAMES,
    plan::{Plan, one_in},
    server::{DIRECTORY, home},
    simulation::{Checked, Simulation, violation},
};
use crate::{DirectoryCopy, Result, home::disk::Disk};

const SNAPSHOT: &str = "/snapshot";
/// The directory of a second snapshot of the same state, taken with an injected fault.
const STRUCK: &str = "/struck";

impl Simulation {
    pub(super) fn take_snapshot(&mut self, random: &mut Rng) -> Checked {
        let mut logs = self.model().logs.iter().flatten();
        if logs.any(|it| it.has_damaged_config) {
            return Ok(());
        }
        // Run the checkpoint that a real snapshot would wait for: the simulated server has no background thread.
        self.empty_journal()?;
        self.note("snapshot");
        if self.snapshot.is_some() {
            self.disk.remove_directory(SNAPSHOT.as_ref()).unwrap();
        }
        let before = self.disk.volume().operations;
        if let Err(error) = self.copy_to(SNAPSHOT) {
            return violation("a snapshot fails", error);
        }
        self.snapshot = Some(self.model().clone());
        let operations = self.disk.volume().operations - before;
        match self.plan.fault_percent {
            0 => Ok(()),
            _ => self.interrupt_copy(random, operations),
        }
    }

    /// Repeats the snapshot with a fault, and perhaps a power cut. The copy must be whole, or be refused.
    fn interrupt_copy(&mut self, random: &mut Rng, operations: u64) -> Checked {
        let whole = self.files_in(SNAPSHOT.as_ref());
        let fault = Fault::within(random, operations + operations / 4);
        self.inject(Some(fault));
        let copied = self.copy_to(STRUCK);
        self.note(format_args!("another snapshot -> {copied:?}"));
        self.disk.volume().heal();
        if !one_in(random, 3) {
            self.crash(Outage::PowerCut(random.u64(..1 << 32)), None)?;
        }
        if self.files_in(SNAPSHOT.as_ref()) != whole {
            return violation("a power cut changes a finished snapshot", "");
        }
        let found = self.files_in(STRUCK.as_ref());
        let is_refused = home(&self.disk, STRUCK).check_finished().is_err();
        let has_log = found.keys().any(|it| it.ends_with(".store"));
        if (copied.is_ok() || has_log && !is_refused) && (is_refused || found != whole) {
            let differing = whole.keys().filter(|it| found.get(*it) != whole.get(*it));
            let detail = format!("missing or different: {:?}", Vec::from_iter(differing));
            return violation("an interrupted copy passes for whole", detail);
        }
        if self.disk.identity(STRUCK.as_ref()).is_some() {
            self.disk.remove_directory(STRUCK.as_ref()).unwrap();
            self.disk.sync_directory("/".as_ref()).unwrap();
        }
        Ok(())
    }

    fn copy_to(&self, path: &str) -> Result<()> {
        let disk = Arc::new(self.disk.clone());
        // Enter the simulator's runtime, which makes the copy single-threaded and so deterministic.
        let runtime = self.server().runtime();
        let _entered = runtime.enter();
        let mut copy = DirectoryCopy::within(disk, DIRECTORY.as_ref(), path.as_ref())?;
        copy.copy_log()?;
        copy.copy_streams(&|_, _| ())?;
        copy.finish()
    }

    /// Returns the contents of the files below a directory, by their paths within it.
    fn files_in(&self, directory: &Path) -> BTreeMap<String, Vec<u8>> {
        let mut found = BTreeMap::new();
        let Ok(files) = self.disk.volume().files(directory) else {
            return found;
        };
        for name in files.list().unwrap() {
            match name.strip_suffix('/') {
                Some(below) => found.extend(
                    (self.files_in(&directory.join(below)).into_iter())
                        .map(|(file, content)| (format!("{name}{file}"), content)),
                ),
                None => drop(found.insert(name.clone(), files.get(&name).unwrap())),
            }
        }
        found
    }

    pub(super) fn restore(&mut self) -> Checked {
        let Some(model) = self.snapshot.take() else {
            return Ok(());
        };
        self.note("kill; restore the snapshot");
        self.end_process();
        self.disk.remove_directory(DIRECTORY.as_ref()).unwrap();
        self.disk
            .rename(SNAPSHOT.as_ref(), DIRECTORY.as_ref())
            .unwrap();
        self.disk.sync_directory("/".as_ref()).unwrap();
        self.time.pass(self.time.until_tick_ms(1));
        // To the restored server, the time since the snapshot may look like a jump.
        self.time.has_jumped = true;
        (self.models, self.needs_tidy) = (vec![model], true);
        let number = self.next_number();
        (0..NAMES).for_each(|name| self.update(name, |log| log.vouches_from = number));
        self.start_and_settle(|log| log.written)
    }
}

#[test]
fn the_streams_of_a_snapshot_share_their_syncs() {
    let [few, many] = [3, 30].map(|streams| {
        let mut plan = Plan::new(&mut Rng::with_seed(0));
        plan.has_shared_sync = true;
        let mut simulation = Simulation::new(plan, false);
        simulation.start().unwrap();
        for stream in 0..streams {
            let create = Call::new("PUT", format!("/v1/stream/{stream}")).body("1".to_owned());
            assert_eq!(simulation.ask(&create).status, 201);
        }
        let before = simulation.disk.volume().syncs;
        simulation.copy_to(SNAPSHOT).unwrap();
        simulation.disk.volume().syncs - before
    });
    assert_eq!(few, many);
}
