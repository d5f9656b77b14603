//! Appends continue during removals and other upkeep. Most tests stop the upkeep at a file operation, and act meanwhile.

use std::{
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::SeqCst},
        mpsc::channel,
    },
    task::{Context, Poll, Waker},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use proglog::{
    Clock, Durability, Error, Log, NewRecord, Offset, Options, Result, Retention,
    maintain::Compaction,
    storage::{Backend, MemoryBackend},
    testing::{Fault, FaultBackend},
};

use super::hooked::{Hooked, Moment};

/// After this time, a thread counts as blocked for ever.
const NEVER: Duration = Duration::from_secs(60);
const SEGMENTS: u64 = 40;

type Call = fn(&Log<Hooked>) -> Result<()>;
type Stop = (&'static str, &'static str, Box<dyn FnOnce() + Send>);

/// Each segment holds one record.
fn options() -> Options {
    Options::new().segment_bytes_max(1)
}

struct Scene {
    log: Log<Hooked>,
    files: MemoryBackend,
    stops: Arc<Mutex<Vec<Stop>>>,
}

impl Scene {
    /// Opens a log that has [`SEGMENTS`] segments.
    fn new(opened_with: Options) -> Self {
        let (files, stops) = (MemoryBackend::new(), Arc::<Mutex<Vec<Stop>>>::default());
        let log = Log::open_on(files.clone(), options()).unwrap();
        for _ in 0..SEGMENTS {
            log.append(NewRecord::new("old").key("key")).unwrap();
        }
        log.close().unwrap();
        let waiting = Arc::clone(&stops);
        let backend = Hooked::new(files.clone(), move |operation, file, _| {
            let is_due = |stop: &mut Stop| (stop.0, stop.1) == (operation, file);
            let due = waiting.lock().unwrap().extract_if(.., is_due).next();
            due.into_iter().for_each(|(.., act)| act());
        });
        let log = Log::open_on(backend, opened_with).unwrap();
        Self { log, files, stops }
    }

    fn before(
        &self,
        operation: &'static str,
        file: &'static str,
        act: impl FnOnce() + Send + 'static,
    ) {
        (self.stops.lock().unwrap()).push((operation, file, Box::new(act)));
    }

    fn spawn(&self, call: Call) -> JoinHandle<Result<()>> {
        let log = self.log.clone();
        thread::spawn(move || call(&log))
    }

    /// Runs `meanwhile` while `upkeep` is stopped before an operation. Panics if `meanwhile` waits for `upkeep`.
    fn during<T>(
        &self,
        (upkeep, operation, file): (Call, &'static str, &'static str),
        meanwhile: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let ((stop, stopped), (resume, resumed)) = (channel(), channel());
        self.before(operation, file, move || {
            stop.send(()).unwrap();
            resumed
                .recv_timeout(NEVER)
                .expect("a call waits for the upkeep");
        });
        let upkeep = self.spawn(upkeep);
        stopped.recv_timeout(NEVER).expect(file);
        let done = meanwhile();
        resume.send(()).unwrap();
        upkeep.join().unwrap().and(done)
    }
}

/// Returns the bases of the stores, and asserts that only gaps lie between them.
fn stores(files: &(impl Backend + Clone)) -> Vec<u64> {
    let names = files.list().unwrap();
    let base = |name: &String| name.strip_suffix(".store")?.parse::<u64>().ok();
    let mut bases = Vec::from_iter(names.iter().filter_map(base));
    bases.sort_unstable();
    let log = Log::open_read_only_on(files.clone(), options()).unwrap();
    let is_whole = |it: &[u64]| {
        it[0] + 1 == it[1]
            || log
                .locate(Offset(it[0] + 1))
                .is_ok_and(|it| it.gap.is_some())
    };
    assert!(bases.windows(2).all(is_whole), "{bases:?}");
    bases
}

const REMOVAL: (Call, &str, &str) = (|log| log.truncate_before(Offset(20)), "remove", "5.store");

fn append_in_each_way(log: &Log<Hooked>) -> Result<()> {
    for durability in [
        Durability::Buffered,
        Durability::Written,
        Durability::Synced,
    ] {
        let offset = log.append_with("new", durability)?;
        assert_eq!(log.read(offset)?.value(), b"new");
    }
    log.sync()
}

#[test]
fn appends_begin_segments_and_sync_during_upkeep() -> Result<()> {
    let retain: Call = |log| log.enforce_retention_with(&Retention::new().bytes_max(200), None);
    let compact: Call = |log| log.compact(&Compaction::new()).map(drop);
    let list: Call = |log| {
        assert!(!log.segments().is_empty());
        Ok(())
    };
    for upkeep in [
        REMOVAL,
        (
            |log| log.truncate_before(Offset(SEGMENTS)),
            "remove",
            "39.store",
        ),
        (retain, "remove", "5.store"),
        (compact, "rename", "5.store.rewritten"),
        (
            |log| log.redact(Offset(5)).map(drop),
            "rename",
            "5.store.rewritten",
        ),
        (|log| log.verify().map(drop), "read", "5.store"),
        (list, "len", "5.store"),
    ] {
        // With retention, each of the appends also tries to remove segments.
        let retention = Retention::new().bytes_max(1 << 30);
        let is_removal = upkeep.1 == "remove";
        let scene = Scene::new(if is_removal {
            options().retention(retention)
        } else {
            options()
        });
        scene.during(upkeep, || append_in_each_way(&scene.log))?;
        let kept = Vec::from_iter(scene.log.segments().iter().map(|it| it.base.0));
        assert_eq!(stores(&scene.files), kept);
        assert_eq!(kept.last(), Some(&(SEGMENTS + 2)));
        assert!(scene.log.verify()?.is_sound());
    }
    Ok(())
}

#[test]
fn unsynced_appends_continue_while_a_removal_seals() -> Result<()> {
    let removals: [Call; 2] = [
        |log| log.truncate_before(log.next_offset()),
        |log| log.redact(Offset(SEGMENTS)).map(drop),
    ];
    for removal in removals {
        let scene = Scene::new(options().durability(Durability::Written));
        scene.log.append("unsynced")?;
        let offset = scene.during((removal, "sync", "40.store"), || scene.log.append("new"))?;
        assert_eq!(scene.log.read(offset)?.value(), b"new");
    }
    Ok(())
}

#[test]
fn other_changes_wait_for_a_removal_without_stopping_appends() -> Result<()> {
    let changes: [Call; 7] = [
        |log| log.truncate_before(Offset(10)),
        |log| log.truncate_before(Offset(30)),
        |log| log.truncate_after(Offset(25)),
        Log::reset,
        |log| log.compact(&Compaction::new()).map(drop),
        |log| log.apply_gaps(&[]).map(drop),
        |log| log.clone().close(),
    ];
    for (n, change) in changes.into_iter().enumerate() {
        let scene = Scene::new(options());
        let change = scene.during(REMOVAL, || {
            let change = scene.spawn(change);
            // Give the change a chance to overtake the removal.
            thread::sleep(Duration::from_millis(50));
            append_in_each_way(&scene.log)?;
            assert!(!change.is_finished(), "change {n}");
            assert_eq!(stores(&scene.files), Vec::from_iter(5..SEGMENTS + 3));
            let follower = Log::open_read_only_on(scene.files.clone(), options())?;
            assert_eq!(follower.scan(..).flatten().count(), 38);
            Ok(change)
        })?;
        change.join().unwrap()?;
        assert_eq!(stores(&scene.files)[0], scene.log.lowest_offset().0);
    }
    Ok(())
}

#[test]
fn a_removal_after_a_failed_one_leaves_no_hole() -> Result<()> {
    for fault in [Fault::Error, Fault::Full] {
        for operation in 0..20 {
            let files = FaultBackend::new();
            let log = Log::open_on(files.clone(), options())?;
            for _ in 0..8 {
                log.append("old")?;
            }
            files.fail(files.operations() + operation, fault);
            let first = log.truncate_before(Offset(4));
            let lowest = stores(&files.power_cut(operation))[0];
            assert!(first.is_err() || lowest == 4);
            files.heal();
            let second = log.truncate_before(Offset(6));
            assert_eq!(second.is_ok(), stores(&files)[0] == 6);
        }
    }
    let scene = Scene::new(options());
    scene.before("remove", "5.store", || panic!("for the test"));
    assert!(scene.spawn(REMOVAL.0).join().is_err());
    let second = scene.log.truncate_before(Offset(30));
    assert!(matches!(second, Err(Error::Poisoned { .. })));
    assert_eq!(stores(&scene.files)[0], 5);
    Ok(())
}

#[test]
fn retention_keeps_a_record_that_is_appended_during_its_search() -> Result<()> {
    static NOW_MS: AtomicU64 = AtomicU64::new(0);
    let retain: Call = |log| {
        let retention = Retention::new().age_max(Duration::from_secs(60));
        log.enforce_retention_with(&retention, None)
    };
    // Append before each read of the active segment in turn.
    for reads in 0.. {
        let (files, moment) = (MemoryBackend::new(), Moment::default());
        let options = Options::new().clock(Clock::custom(|| NOW_MS.load(SeqCst)));
        NOW_MS.store(1_700_000_000_000, SeqCst);
        Log::open_on(files.clone(), options.clone())?.append("old")?;
        NOW_MS.fetch_add(3_600_000, SeqCst);
        let counted = moment.clone();
        let backend = Hooked::new(files, move |operation, file, _| {
            if (operation, file) == ("read", "0.store") {
                counted.pass();
            }
        });
        let log = Log::open_on(backend, options)?;
        let appender = log.clone();
        moment.set(reads, move || assert!(appender.append("young").is_ok()));
        retain(&log)?;
        if !moment.is_over() {
            assert!(reads > 0 && log.lowest_offset() == Offset(1));
            break;
        }
        assert_eq!(log.read(Offset(1))?.value(), b"young");
    }
    Ok(())
}

#[test]
fn a_verification_skips_what_is_removed_meanwhile() -> Result<()> {
    let log = Scene::new(options()).log;
    let mut steps = pin!(log.verify_in_steps());
    loop {
        if let Poll::Ready(report) = steps.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            assert_eq!(report?.segments.len(), 1 + 20);
            return Ok(());
        }
        log.truncate_before(Offset(20))?;
    }
}

#[test]
fn without_threads_an_append_leaves_a_long_backlog_to_later_ones() -> Result<()> {
    let scene = Scene::new(options().retention(Retention::new().bytes_max(1)));
    for lowest in [32, SEGMENTS + 1] {
        scene.log.append("new")?;
        assert_eq!(stores(&scene.files)[0], lowest);
    }
    Ok(())
}

#[test]
fn without_threads_an_append_seals_at_most_one_segment() -> Result<()> {
    let log = Log::open_on(MemoryBackend::new(), options())?;
    for n in 0..20_u64 {
        log.append_with("new", Durability::Written)?;
        assert_eq!(log.durable_offset().0, n.saturating_sub(3));
    }
    Ok(())
}

#[test]
fn an_append_waits_for_only_one_of_the_segments_that_another_thread_seals() -> Result<()> {
    let scene = Scene::new(options().durability(Durability::Written));
    scene.log.append("new")?;
    scene.log.sync()?;
    scene.log.append("new")?;
    scene.log.append("new")?;
    scene.log.append("new")?;
    // The fourth full segment makes this append wait, while the sync is sealing the first.
    let (log, (send, appended)) = (scene.log.clone(), channel());
    scene.before("is removed", "40.store", move || {
        let appender = log.clone();
        thread::spawn(move || send.send(appender.append("new")));
        wait_until(|| log.segments().len() == 45);
        thread::sleep(Duration::from_millis(50));
    });
    scene.during((Log::sync, "sync", "41.store"), || appended.recv().unwrap())?;
    Ok(())
}

fn wait_until(mut is_done: impl FnMut() -> bool) {
    let began = Instant::now();
    while !is_done() {
        assert!(began.elapsed() < NEVER, "a call waits for the upkeep");
        thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn interval_syncs_and_awaited_appends_do_not_wait_for_retention() -> Result<()> {
    static GATE: Mutex<()> = Mutex::new(());
    let directory = tempfile::tempdir().unwrap();
    let log = Log::open(directory.path(), options())?;
    log.append("old")?;
    log.append("old")?;
    log.close()?;
    // Retention waits in the clock, which records without a timestamp do not need.
    let clock = Clock::custom(|| {
        if thread::current().name() == Some("proglog") {
            drop(GATE.lock());
        }
        1
    });
    // Each segment gets one record, and all are far too small to make an append wait for room.
    let options = Options::new()
        .segment_bytes_max(10_000)
        .index_bytes_max(12)
        .retention(Retention::new().bytes_max(1).age_max(NEVER))
        .clock(clock)
        .sync_interval(Duration::from_millis(1));
    let gate = GATE.lock();
    // Bind the gate last, so that a failed assertion opens it before the log waits for its threads.
    let (log, gate) = (Log::open(directory.path(), options)?, gate);
    let record = NewRecord::new("new").timestamp_ms(0);
    for _ in 0..3 {
        let offset = log.append_with(record, Durability::Buffered)?;
        wait_until(|| log.durable_offset() > offset);
    }
    let mut awaited = pin!(log.append_async(record));
    let mut context = Context::from_waker(Waker::noop());
    wait_until(|| awaited.as_mut().poll(&mut context).is_ready());
    assert_eq!(log.lowest_offset(), Offset(0));
    drop(gate);
    wait_until(|| log.lowest_offset() == Offset(5));
    log.close()
}

#[test]
fn a_snapshot_during_a_removal_has_no_hole() -> Result<()> {
    let root = tempfile::tempdir().unwrap();
    let log = Log::open(root.path().join("log"), options())?;
    for _ in 0..SEGMENTS {
        log.append_with("old", Durability::Written)?;
    }
    let copy = root.path().join("copy");
    let offsets = thread::scope(|scope| {
        scope.spawn(|| log.truncate_before(Offset(SEGMENTS - 2)).unwrap());
        wait_until(|| log.lowest_offset() > Offset(0));
        log.snapshot(&copy)
    })?;
    let report = Log::open(copy, options())?.verify()?;
    assert!(report.is_sound() && offsets.start.0 <= SEGMENTS - 2);
    assert_eq!(report.records(), SEGMENTS - offsets.start.0);
    Ok(())
}
