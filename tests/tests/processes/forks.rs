//! Tests a log that is open during a `fork`. The fork happens in a child process, which has no other test's files.

use std::{
    env,
    fmt::Debug,
    fs,
    io::{self, Read},
    path::Path,
    process::{self, Command},
    sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    thread,
    time::{Duration, Instant},
};

use futures_lite::future::block_on;
use libtest_mimic::Trial;
use proglog::{
    AppendOptions, Clock, Durability, GapCause, Log, NewRecord, Offset, Options, Retention,
    Segment, format::Frames, maintain::Compaction, storage::FsBackend,
};
use proglog_engine::{Engine, ErrorKind, Mode};
use proglog_sandbox::{Limits, sandboxed};
use proglog_tests::subject::{MAPPED, SUBJECTS, files_in};
use tempfile::TempDir;

/// The environment variable that makes the test binary run a scenario. Its value is `TEST DIRECTORY`.
const CHILD: &str = "PROGLOG_FORKS_CHILD";
const RECORDS: u64 = 20;

static NOW_MS: AtomicU64 = AtomicU64::new(1_800_000_000_000);

/// A log's directory, and the engine that opens it.
struct Site<'a> {
    directory: &'a Path,
    open: proglog_tests::subject::OpenDirectory,
}

impl Site<'_> {
    fn open(&self, options: Options) -> Box<dyn Engine> {
        (self.open)(self.directory, Mode::Write, options).unwrap()
    }

    fn reader(&self) -> Box<dyn Engine> {
        (self.open)(self.directory, Mode::Read, Options::new()).unwrap()
    }

    fn assert_locked(&self) {
        let opened = (self.open)(self.directory, Mode::Write, Options::new());
        assert_eq!(opened.err().map(|e| e.kind()), Some(ErrorKind::Locked));
    }
}

/// A name, and a program that must leave a closed log with [`RECORDS`] records.
type Scenario = (&'static str, fn(&Site<'_>));

macro_rules! scenarios {
    ($($($part:ident)::+),* $(,)?) => { [$((stringify!($($part)::+), $($part)::+)),*] };
}

const FOR_ALL: [Scenario; 8] = scenarios![
    a_child_changes_nothing,
    a_child_never_waits_for_a_lost_thread,
    a_child_gives_up_its_descriptors,
    a_child_can_read_read_only,
    a_child_is_locked_out_while_its_parent_writes,
    a_daemon_opens_the_log_again,
    a_daemon_opens_the_log_before_it_drops_the_old_one,
    a_daemons_own_log_removes_expired_records,
];

/// The scenarios for what [`Engine`] lacks. They choose their own log.
const FOR_ONE: [Scenario; 5] = scenarios![
    native::a_child_cannot_await_or_remove,
    in_sandbox::a_child_cannot_await_or_remove,
    a_child_cannot_ship,
    a_child_cannot_write_through_its_parents_backend,
    a_childs_sandbox_has_a_time_limit_and_a_syncer,
];

fn a_child_changes_nothing(site: &Site<'_>) {
    let log = site.open(Options::new().durability(Durability::Buffered));
    append(&*log, 1);
    let mut subscription = log.subscribe(Offset(1));
    let (mut from_parent, to_child) = io::pipe().unwrap();
    if fork() {
        drop(to_child);
        from_parent.read_to_end(&mut Vec::new()).unwrap();
        let files = files_in(site.directory);
        assert_inherited(subscription.next_timeout(Duration::MAX));
        drop(subscription);
        assert_refuses_all(&*log);
        log.close().unwrap();
        assert_eq!(files_in(site.directory), files);
        process::exit(0);
    }
    drop(subscription);
    append(&*log, RECORDS - 1);
    log.sync().unwrap();
    drop(to_child);
    wait_for_child();
    site.assert_locked();
    log.close().unwrap();
}

fn a_child_never_waits_for_a_lost_thread(site: &Site<'_>) {
    let retention = Retention::new().bytes_max(1 << 14);
    let options = Options::new()
        .segment_bytes_max(1 << 12)
        .durability(Durability::Written)
        .sync_interval(Duration::from_millis(1))
        .retention(retention.age_max(Duration::from_secs(8)));
    let (log, is_done) = (site.open(options), AtomicBool::new(false));
    let work: [fn(&dyn Engine); 3] = [
        |log| append(log, 1),
        |log| log.sync().unwrap(),
        |log| _ = log.scan(log.lowest_offset().unwrap()).count(),
    ];
    thread::scope(|scope| {
        for work in work {
            let (log, is_done) = (&*log, &is_done);
            scope.spawn(move || {
                while !is_done.load(SeqCst) {
                    work(log);
                }
            });
        }
        for _ in 0..40 {
            if fork() {
                assert_refuses_all(&*log);
                let _ = log.close_anyway();
                process::exit(0);
            }
            wait_for_child();
        }
        is_done.store(true, SeqCst);
    });
    for round in 0..40 {
        append(&*log, 40);
        // Only the log's own threads are busy now.
        if fork() {
            match round % 2 {
                0 => log.close().unwrap(),
                _ => drop(log),
            }
            process::exit(0);
        }
        wait_for_child();
    }
    site.assert_locked();
    log.reset().unwrap();
    append(&*log, RECORDS);
    log.close().unwrap();
}

fn a_child_gives_up_its_descriptors(site: &Site<'_>) {
    let is_open = || {
        let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
        let mut files = descriptors.flat_map(|it| fs::read_link(it.path()));
        files.any(|it| it.starts_with(site.directory.canonicalize().unwrap()))
    };
    let log = site.open(Options::new());
    if fork() {
        assert!(is_open());
        drop(log);
        assert!(!is_open());
        process::exit(0);
    }
    wait_for_child();
    append(&*log, RECORDS);
    log.close().unwrap();
}

fn a_child_can_read_read_only(site: &Site<'_>) {
    let log = site.open(Options::new());
    let inherited = site.reader();
    append(&*log, RECORDS);
    if fork() {
        inherited.refresh().unwrap();
        for reader in [inherited, site.reader()] {
            assert_eq!(reader.scan(Offset(0)).flatten().count() as u64, RECORDS);
            reader.close().unwrap();
        }
        process::exit(0);
    }
    wait_for_child();
    log.close().unwrap();
}

fn a_child_is_locked_out_while_its_parent_writes(site: &Site<'_>) {
    let log = site.open(Options::new());
    if fork() {
        drop(log);
        site.assert_locked();
        process::exit(0);
    }
    append(&*log, RECORDS);
    wait_for_child();
    log.close().unwrap();
}

fn a_daemon_opens_the_log_again(site: &Site<'_>) {
    let log = site.open(Options::new());
    append(&*log, RECORDS - 1);
    daemonize();
    drop(log);
    let log = site.open(Options::new());
    append(&*log, 1);
    log.close().unwrap();
}

fn a_daemon_opens_the_log_before_it_drops_the_old_one(site: &Site<'_>) {
    let inherited = site.open(Options::new());
    append(&*inherited, 1);
    daemonize();
    daemonize();
    let log = site.open(Options::new());
    append(&*log, RECORDS - 1);
    inherited.close().unwrap();
    assert!(proglog::storage::DirectoryLock::acquire(site.directory).is_err());
    log.close().unwrap();
}

fn a_daemons_own_log_removes_expired_records(site: &Site<'_>) {
    let options = Options::new()
        .retention(Retention::new().age_max(Duration::from_secs(8)))
        .clock(Clock::custom(|| NOW_MS.load(SeqCst)));
    let inherited = site.open(options.clone());
    daemonize();
    drop(inherited);
    let log = site.open(options);
    append(&*log, 1);
    NOW_MS.fetch_add(9000, SeqCst);
    wait_until(|| log.lowest_offset().unwrap() > Offset(0));
    append(&*log, RECORDS);
    log.close().unwrap();
}

macro_rules! for_log {
    ($name:ident, $log:ty) => {
        mod $name {
            use super::*;

            pub(super) fn a_child_cannot_await_or_remove(site: &Site<'_>) {
                let log = <$log>::open(site.directory, Options::new()).unwrap();
                let records = (0..RECORDS).map(|_| "paid");
                let pending = log.append_batch_async(records, AppendOptions::new());
                if fork() {
                    let copy = site.directory.join("copy");
                    assert_inherited(block_on(pending));
                    assert_inherited(block_on(log.append_async("no")));
                    assert_inherited(log.reserve(1 << 20));
                    assert_inherited(log.apply_gaps(&[]));
                    assert_inherited(log.append_drafts(&mut [], AppendOptions::new()));
                    assert_inherited(log.append_verbatim(&[], AppendOptions::new()));
                    assert_inherited(log.check_poisoned());
                    assert_inherited(log.snapshot(&copy));
                    assert_inherited(log.clone().remove());
                    assert!(!copy.exists());
                    drop(log);
                    process::exit(0);
                }
                block_on(pending).unwrap();
                wait_for_child();
                log.close().unwrap();
            }
        }
    };
}

for_log!(native, Log);
for_log!(in_sandbox, sandboxed::Log);

fn a_child_cannot_ship(site: &Site<'_>) {
    let log = Log::open(site.directory, Options::new()).unwrap();
    let other = Log::open(site.directory.join("other"), Options::new()).unwrap();
    append(&log, RECORDS);
    if fork() {
        assert_inherited(log.ship_with(|_, _| Ok::<_, proglog::Error>(())));
        assert_inherited(log.undelivered());
        let own = Log::open(site.directory.join("own"), Options::new()).unwrap();
        append(&own, 1);
        assert_inherited(own.ship_to(&other));
        process::exit(0);
    }
    wait_for_child();
    assert_eq!(log.undelivered().unwrap(), RECORDS);
    log.close().unwrap();
}

fn a_child_cannot_write_through_its_parents_backend(site: &Site<'_>) {
    let files = FsBackend::open(site.directory).unwrap();
    let other = FsBackend::open(site.directory.join("other")).unwrap();
    let mut segment = Segment::open(&other, Offset(0), &Options::new()).unwrap();
    if fork() {
        assert_inherited(Log::open_files(files, Options::new()));
        assert_inherited(segment.append(&"no".into()).and_then(|_| segment.close()));
        process::exit(0);
    }
    wait_for_child();
    let log = Log::open_files(files, Options::new()).unwrap();
    append(&log, RECORDS);
    log.close().unwrap();
}

fn a_childs_sandbox_has_a_time_limit_and_a_syncer(site: &Site<'_>) {
    let has_syncer = || {
        let threads = fs::read_dir("/proc/self/task").unwrap().flatten();
        let mut names = threads.flat_map(|it| fs::read_to_string(it.path().join("comm")));
        names.any(|it| it.trim() == "proglog-syncer")
    };
    let check = |name| {
        let directory = site.directory.join(name);
        let options = Options::new().durability(Durability::Written);
        let log = sandboxed::Log::open(&directory, options.clone()).unwrap();
        wait_until(|| log.append(&[1; 256 << 10]).is_ok() && has_syncer());
        log.close().unwrap();
        // With this limit, a call fails if the ticker ticks during it.
        let mut limits = Limits::of(&options);
        limits.call_timeout = Duration::ZERO;
        wait_until(|| {
            let log =
                sandboxed::Log::open_read_only_with_limits(&directory, options.clone(), limits);
            let read = log.and_then(|log| {
                (0..20).try_for_each(|_| log.read_batch(Offset(0), 4 << 20).map(drop))
            });
            read.is_err_and(|e| e.to_string().contains("took more than"))
        });
    };
    check("parent");
    if fork() {
        check("child");
        process::exit(0);
    }
    wait_for_child();
    append(&*site.open(Options::new()), RECORDS);
}

fn assert_refuses_all(log: &dyn Engine) {
    let first = Offset(0);
    assert_inherited(log.append_batch(&[NewRecord::new("no")]));
    assert_inherited(log.append_batch(&[NewRecord::new("no").producer("till", 1)]));
    assert_inherited(log.append_batch(&[]));
    assert_inherited(log.append_frames(Frames::default()));
    assert_inherited(log.skip_to_because(Offset(1 << 40), GapCause::Skipped));
    assert_inherited(log.sync());
    assert_inherited(log.truncate_before(first));
    assert_inherited(log.truncate_after(first));
    assert_inherited(log.reset());
    assert_inherited(log.compact(&Compaction::new()));
    assert_inherited(log.redact(first));
    assert_inherited(log.enforce_retention());
    assert_inherited(log.enforce_retention_with(&Retention::new().bytes_max(1), None));
    assert_inherited(log.retained_from(&Retention::new(), None));
    assert_inherited(log.producer_last(b"till"));
    assert_inherited(log.read(first));
    assert_inherited(log.read_batch(first, 100));
    assert_inherited(log.locate(first));
    assert_inherited(log.first_since(0));
    assert_inherited(log.verify());
    assert_inherited(log.refresh());
    assert_inherited(log.subscribe(first).next_timeout(Duration::MAX));
    assert!(log.scan(first).all(|it| it.is_err()));
    assert!(log.check().is_none_or(|it| it.is_err()));
    assert!(log.segments().unwrap_or_default().is_empty());
    assert!(log.limitations().is_empty() && log.clock_ahead().is_none());
}

#[track_caller]
fn assert_inherited<T: Debug>(result: Result<T, impl ToString>) {
    let message = result.unwrap_err().to_string();
    assert!(
        message.contains("before a fork") && message.contains("open it again"),
        "{message}"
    );
}

fn append(log: &dyn Engine, records: u64) {
    for _ in 0..records {
        log.append_batch(&[NewRecord::new("paid")]).unwrap();
    }
}

fn wait_until(condition: impl Fn() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed().as_secs() < 60, "it never happens");
        thread::sleep(Duration::from_millis(10));
    }
}

/// Returns in a child, whose parent may still be exiting.
fn daemonize() {
    if !fork() {
        process::exit(0);
    }
}

/// Returns `true` in the child, which is killed if it hangs.
#[allow(unsafe_code, reason = "the calls have no safe functions")]
fn fork() -> bool {
    // SAFETY: other threads only use the log, and glibc's allocator works after a fork.
    let child = unsafe { libc::fork() };
    assert!(child >= 0);
    if child == 0 {
        // SAFETY: the call takes no pointers.
        unsafe { libc::alarm(120) };
    }
    child == 0
}

fn wait_for_child() {
    let (_, status) = rustix::process::wait(rustix::process::WaitOptions::empty())
        .unwrap()
        .unwrap();
    assert_eq!(status.exit_status(), Some(0));
}

/// The name of each test, its engine, and its program.
fn tests() -> impl Iterator<Item = (String, proglog_tests::subject::OpenDirectory, Scenario)> {
    let has_threads = |name| ["fs_mmap", "wasm", "sandboxed"].contains(&name);
    let kinds = SUBJECTS.into_iter().filter(move |it| has_threads(it.name));
    let for_all = kinds.chain([MAPPED]).flat_map(|kind| {
        let open = kind.open_directory().unwrap();
        FOR_ALL.map(|it| (format!("forks::{}::{}", it.0, kind.name), open, it))
    });
    let open = MAPPED.open_directory().unwrap();
    for_all.chain(FOR_ONE.map(|it| (format!("forks::{}", it.0.replace(' ', "")), open, it)))
}

/// If this process was started as the child, runs its scenario and exits. Otherwise does nothing.
pub(crate) fn run_child() {
    let Ok(child) = env::var(CHILD) else { return };
    let (name, directory) = child.split_once(' ').unwrap();
    let (_, open, (_, program)) = tests().find(|it| it.0 == name).unwrap();
    let directory = Path::new(directory);
    program(&Site { directory, open });
    process::exit(0);
}

pub(crate) fn trials() -> impl Iterator<Item = Trial> {
    tests().map(|(name, ..)| {
        Trial::test(name.clone(), move || {
            let directory = TempDir::new()?;
            let child = format!("{name} {}", directory.path().display());
            // This waits for a daemon too, because it inherits the pipes.
            let ended = Command::new(env::current_exe()?)
                .env(CHILD, child)
                .output()?;
            assert_eq!(String::from_utf8_lossy(&ended.stderr), "");
            assert!(ended.status.success());
            let log = Log::open(&directory, Options::new())?;
            assert_eq!(log.scan(..).map(Result::unwrap).count() as u64, RECORDS);
            assert!(
                log.recovery_report().segments.is_empty(),
                "the log was not closed"
            );
            Ok(())
        })
    })
}
