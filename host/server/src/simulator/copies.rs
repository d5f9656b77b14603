//! Takes snapshots, interrupts them, and restores them.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use fastrand::Rng;
use proglog::storage::Backend;
use tokio::runtime::Builder;

use super::{
    client::Call,
    faults::{Fault, Outage},
    model::NAMES,
    plan::{Plan, one_in},
    server::{DIRECTORY, Server, home},
    simulation::{Checked, Simulation, violation},
    volume::DiskFault,
};
use crate::{
    DirectoryCopy, Result,
    log::JournalLimits,
    metadata::{config::Config, manifest},
    storage::{
        directory::{Entry, ServerDirectory},
        home::{
            CONFIG_FILE,
            disk::{Disk, failed},
        },
    },
    tools::backup::{
        restore::{staging, swap},
        snapshot::Source,
    },
};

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
        self.cut_snapshot_short(&mut random.clone())?;
        match self.plan.fault_percent {
            0 => Ok(()),
            _ => self.interrupt_copy(random, operations),
        }
    }

    /// Takes any one file, or its end, out of the snapshot for a moment. Its manifest must show that, and nothing else.
    fn cut_snapshot_short(&mut self, random: &mut Rng) -> Checked {
        let lacks = || {
            manifest::lacks(&home(&self.disk, SNAPSHOT))
                .unwrap()
                .map(|it| it.len())
        };
        let mut files = self.files_in(SNAPSHOT.as_ref());
        if !files.keys().any(|it| it.ends_with(CONFIG_FILE)) {
            return Ok(());
        }
        files.retain(|it, _| !it.ends_with(manifest::SIGN));
        let file = Path::new(SNAPSHOT).join(random.choice(files.keys()).unwrap());
        let aside = file.with_file_name("aside");
        self.disk.rename(&file, &aside).unwrap();
        let content = self.disk.read(&aside).unwrap();
        if random.bool() && !content.is_empty() && file.extension() != Some("index".as_ref()) {
            self.disk
                .write(&file, &content[..random.usize(..content.len().div_ceil(2))])
                .unwrap();
        }
        let without = lacks();
        self.disk.rename(&aside, &file).unwrap();
        self.disk.sync_directory(file.parent().unwrap()).unwrap();
        match (without, lacks()) {
            (Some(1), Some(0)) => Ok(()),
            found => violation("a manifest is wrong", format!("{file:?}: {found:?}")),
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
        // A fault can keep a size or an end out of the manifest.
        let [found, whole] = [found, whole].map(|mut files| {
            files
                .entry(manifest::FILE.to_owned())
                .and_modify(Vec::clear);
            files
        });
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
        let disk: Arc<dyn Disk> = Arc::new(self.disk.clone());
        // Enter the simulator's runtime, which makes the copy single-threaded and so deterministic.
        let runtime = self.server().runtime();
        let _entered = runtime.enter();
        let mut copy = DirectoryCopy::within(Source::on(&disk, DIRECTORY.as_ref()), path.as_ref())?;
        copy.add_manifest();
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

    /// Restores the snapshot in place, or only one stream of it.
    fn restore_files(&mut self, only: Option<&str>) -> Result<()> {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        let (_entered, [from, to]) = (
            runtime.enter(),
            [SNAPSHOT, DIRECTORY].map(|it| home(&self.disk, it)),
        );
        let path = format!("{DIRECTORY}/{}", staging::DIRECTORY);
        let remove_staged = || match self.disk.exists(path.as_ref())? {
            true => self.disk.remove(path.as_ref()),
            false => Ok(()),
        };
        remove_staged().map_err(|it| failed("remove", path.as_ref(), &it))?;
        let staged = home(&self.disk, &path);
        if let Some(name) = only {
            let stream = home(&self.disk, &format!("{SNAPSHOT}/streams/{name}"));
            staging::copy_stream(&stream, &staged)?;
            swap::replace_stream(&staged, &Config::read(&stream)?.unwrap(), &to)?;
        } else {
            let streams = ServerDirectory(&from).streams()?;
            let paths = Vec::from_iter(streams.iter().map(|it| it.path().unwrap().to_owned()));
            staging::copy_all(&from, &paths, &staged, &|_, _| ())?;
            swap::replace_all(
                &staged,
                &streams.iter().map(Entry::directory_name).collect(),
                &to,
            )?;
        }
        // Ignore errors, as a real restore does.
        let _ = remove_staged();
        Ok(())
    }

    /// Returns the directories of the removed streams.
    fn removed_directories(&self) -> Vec<Entry> {
        let mut entries = ServerDirectory(&home(&self.disk, DIRECTORY))
            .scan()
            .unwrap();
        entries.retain(|it| it.removed().is_some());
        entries
    }

    /// If `is_struck`, a fault interrupts the first attempt.
    pub(super) fn restore(&mut self, random: &mut Rng, is_struck: bool) -> Checked {
        let Some(model) = self.snapshot.take() else {
            return Ok(());
        };
        self.note("kill; restore the snapshot");
        self.end_process();
        if is_struck {
            self.inject(Some(Fault::within(random, 100)));
            let restored = self.restore_files(None);
            self.note(format_args!(
                "-> {restored:?}; cut the power; restore again"
            ));
            self.disk.volume().heal();
            self.disk.volume().cut_power(random.u64(..1 << 32));
        }
        (self.restore_files(None)).or_else(|it| violation("a restore fails", it))?;
        self.disk.volume().cut_power(random.u64(..1 << 32));
        // The model knows only the snapshot's streams, so erase those that the restore has kept.
        for kept in self.removed_directories() {
            let path = kept.path().unwrap();
            self.disk.remove_directory(path).unwrap();
            self.disk.sync_directory(path.parent().unwrap()).unwrap();
        }
        self.disk.remove_directory(SNAPSHOT.as_ref()).unwrap();
        self.disk.sync_directory("/".as_ref()).unwrap();
        self.former.clear();
        self.backend.may_reset = true;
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
        let mut plan = Plan::plain();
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

/// Returns a stopped server whose journal has records that are newer than its snapshot.
fn server_ahead_of_its_snapshot(has_shared_sync: bool) -> Simulation {
    let mut plan = Plan::plain();
    plan.journal = Some(JournalLimits {
        few_logs: 0,
        ..JournalLimits::default()
    });
    plan.has_shared_sync = has_shared_sync;
    let mut simulation = Simulation::new(plan, false);
    simulation.start().unwrap();
    let send = |simulation: &Simulation, method, name, body: &str| {
        let call = Call::new(method, format!("/v1/stream/{name}"))
            .header("content-type", Some("text/plain"));
        assert!(simulation.ask(&call.body(body.to_owned())).is_success());
    };
    ["a", "b", "c"]
        .iter()
        .for_each(|name| send(&simulation, "PUT", name, "old"));
    simulation.empty_journal().unwrap();
    simulation.copy_to(SNAPSHOT).unwrap();
    send(&simulation, "DELETE", &"c", "");
    send(&simulation, "PUT", &"d", "new");
    ["a", "b"]
        .iter()
        .for_each(|name| send(&simulation, "POST", name, "new"));
    simulation.end_process();
    simulation
}

/// Returns the content of each stream, or `None` if the server refuses the directory.
fn served(simulation: &mut Simulation) -> Option<[String; 4]> {
    simulation.server = Some(Server::start(&simulation.disk, &simulation.plan).ok()?);
    let found = ["a", "b", "c", "d"].map(|name| {
        let answer = simulation.ask(&Call::new("GET", format!("/v1/stream/{name}?offset=-1")));
        if answer.status == 404 {
            "-".to_owned()
        } else {
            answer.body
        }
    });
    simulation.end_process();
    Some(found)
}

#[test]
fn an_interrupted_restore_leaves_the_old_state_or_the_new_one_or_is_refused() {
    let before = ["oldnew", "oldnew", "-", "new"];
    let restores = [
        (None, ["old", "old", "old", "-"]),
        (Some("a"), ["old", "oldnew", "-", "new"]),
        (Some("c"), ["oldnew", "oldnew", "old", "new"]),
    ];
    let faults = [
        DiskFault::Crash,
        DiskFault::Once(proglog::testing::Fault::Error),
    ];
    for ((only, after), fault) in restores
        .into_iter()
        .flat_map(|it| faults.map(|fault| (it, fault)))
    {
        let (mut refusals, stride) = (0, proglog_seeds::stride());
        for step in (0..).step_by(stride) {
            let mut was_struck = false;
            for power_cut in [None, Some(step), Some(step + 1000)] {
                let simulation = &mut server_ahead_of_its_snapshot(step % 2 == 0);
                simulation.disk.volume().plan(step, fault);
                let is_done = simulation.restore_files(only).is_ok();
                was_struck |= simulation.is_failing();
                simulation.disk.volume().heal();
                power_cut.inspect(|&seed| simulation.disk.volume().cut_power(seed));
                let what = format!("{only:?}, {fault:?} at step {step}, power cut {power_cut:?}");
                match served(simulation) {
                    Some(found) => assert!(
                        found == after || found == before && !is_done,
                        "{what}: {found:?}"
                    ),
                    None if is_done => panic!("{what}: a finished restore is refused"),
                    None => refusals += 1,
                }
                simulation.restore_files(only).expect(&what);
                if only.is_none() {
                    // The journal had the newest records of `a` and `b`, and all of `d`.
                    let has_new = |it: &&Entry| {
                        let store = simulation.disk.read(&it.path().unwrap().join("0.store"));
                        store.is_ok_and(|it| it.windows(3).any(|it| it == b"new"))
                    };
                    let kept = simulation
                        .removed_directories()
                        .iter()
                        .filter(has_new)
                        .count();
                    assert_eq!(kept, 3, "{what}");
                }
                assert_eq!(served(simulation).expect(&what), after, "{what}");
            }
            if !was_struck {
                break;
            }
        }
        // A shortened run can step over the few operations that leave a refused state.
        let has_reached = refusals > 10 || stride > 1;
        assert!(has_reached, "{only:?}: the steps were not reached");
    }
}
