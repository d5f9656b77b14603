//! Tests a log that is open during a `fork`. The fork happens in a child process, which has no other test's files.

use std::{
    env,
    io::{self, Read},
    path::Path,
    process::{self, Command},
    sync::atomic::{AtomicU64, Ordering::SeqCst},
    time::{Duration, Instant},
};

use futures_lite::future::block_on;
use libtest_mimic::Trial;
use proglog::{AppendOptions, Clock, GapCause, NewRecord, Offset, Options, Retention};
use proglog_host::{Engine, ErrorKind, Mode};
use proglog_tests::subject::{OpenDirectory, SUBJECTS};
use tempfile::TempDir;

/// The environment variable that makes the test binary run a scenario. Its value is `TEST DIRECTORY`.
const CHILD: &str = "PROGLOG_FORKS_CHILD";
const RECORDS: u64 = 20;

type Open<'a> = &'a dyn Fn() -> proglog_host::Result<Box<dyn Engine>>;
/// A name, and a program that must leave [`RECORDS`] records.
type Scenario = (&'static str, fn(Open<'_>));

const SCENARIOS: [Scenario; 8] = [
    ("a_forked_child_drops_the_log", |open| {
        beside_parent(open, drop)
    }),
    ("a_forked_child_reads_syncs_and_closes", |open| {
        beside_parent(open, |log| {
            log.read(Offset(0)).unwrap();
            log.verify().unwrap();
            log.sync().unwrap();
            log.close().unwrap();
        });
    }),
    ("a_forked_child_makes_calls_that_change_nothing", |open| {
        beside_parent(open, |log| {
            log.enforce_retention().unwrap();
            log.truncate_before(Offset(0)).unwrap();
            log.truncate_after(Offset(RECORDS)).unwrap();
            log.skip_to_because(Offset(1), GapCause::Skipped).unwrap();
            log.append_batch(&[]).unwrap();
            let if_empty = AppendOptions::new().expected_next_offset(0);
            log.append_batch_with(&["no".into()], if_empty).unwrap_err();
        });
    }),
    ("a_daemon_only_removes_a_record", |open| {
        let log = open().unwrap();
        append(&*log, RECORDS + 1);
        let log = daemonize(log);
        log.truncate_after(Offset(RECORDS - 1)).unwrap();
        log.close().unwrap();
    }),
    ("a_daemon_keeps_writing", |open| {
        let log = daemonize(open().unwrap());
        append(&*log, RECORDS);
        log.close().unwrap();
    }),
    (
        "a_daemon_that_has_written_unlocks_beside_its_parent",
        |open| {
            let log = open().unwrap();
            if fork() {
                append(&*log, RECORDS);
                log.close().unwrap();
                open().unwrap().close().unwrap();
                process::exit(0);
            }
            wait_for_child();
            process::exit(0);
        },
    ),
    ("a_daemon_opens_the_log_again", |open| {
        let log = open().unwrap();
        append(&*log, RECORDS - 1);
        daemonize(log).close().unwrap();
        let log = open().unwrap();
        append(&*log, 1);
        log.close().unwrap();
    }),
    ("a_daemon_takes_over_a_busy_log", |open| {
        let log = open().unwrap();
        append(&*log, RECORDS - 1);
        let log = daemonize(log);
        append(&*log, 1);
        log.close().unwrap();
    }),
];

/// A scenario for what only `Log` and its sandboxed twin have. Its program takes the directory.
type NativeScenario = (&'static str, fn(&str));

const NATIVE: [NativeScenario; 6] = [
    (
        "a_child_appends_nothing_to_an_old_log",
        native::nothing_in_child,
    ),
    (
        "a_child_appends_nothing_to_an_old_log::sandboxed",
        in_sandbox::nothing_in_child,
    ),
    (
        "a_daemon_queues_appends_and_closes",
        native::queue_in_daemon,
    ),
    ("a_daemon_removes_expired_records", native::expire_in_daemon),
    (
        "a_daemon_queues_appends_and_closes::sandboxed",
        in_sandbox::queue_in_daemon,
    ),
    (
        "a_daemon_removes_expired_records::sandboxed",
        in_sandbox::expire_in_daemon,
    ),
];

/// Lets a child do `work` with its copy of the log, after the parent has appended to its own.
fn beside_parent(open: Open<'_>, work: fn(Box<dyn Engine>)) {
    let log = open().unwrap();
    append(&*log, 1);
    let (mut from_parent, to_child) = io::pipe().unwrap();
    if fork() {
        drop(to_child);
        from_parent.read_to_end(&mut Vec::new()).unwrap();
        work(log);
        process::exit(0);
    }
    append(&*log, RECORDS - 1);
    drop(to_child);
    wait_for_child();
    assert_eq!(open().err().map(|e| e.kind()), Some(ErrorKind::Locked));
    log.close().unwrap();
}

macro_rules! daemons {
    ($name:ident, $log:ty) => {
        mod $name {
            use super::*;

            pub(super) fn nothing_in_child(directory: &str) {
                static NOW_MS: AtomicU64 = AtomicU64::new(1_800_000_000_000);
                let options = Options::new()
                    .retention(Retention::new().age_max(Duration::from_secs(8)))
                    .clock(Clock::custom(|| NOW_MS.load(SeqCst)));
                let log = <$log>::open(directory, options).unwrap();
                append(&log, 1);
                if fork() {
                    NOW_MS.fetch_add(9000, SeqCst);
                    log.append_batch::<&str>([]).unwrap();
                    block_on(log.append_batch_async::<&str>([], AppendOptions::new())).unwrap();
                    let if_empty = AppendOptions::new().expected_next_offset(0);
                    log.append_with("no", if_empty).unwrap_err();
                    // Wait for longer than timed retention would.
                    std::thread::sleep(Duration::from_millis(1500));
                    drop(log);
                    process::exit(0);
                }
                append(&log, RECORDS - 1);
                wait_for_child();
                <$log>::open(directory, Options::new()).unwrap_err();
                log.close().unwrap();
            }

            pub(super) fn queue_in_daemon(directory: &str) {
                let log = <$log>::open(directory, Options::new()).unwrap();
                // Start the thread that the fork will lose.
                block_on(log.append_async("paid")).unwrap();
                let log = daemonize(log);
                block_on(log.append_async("paid")).unwrap();
                drop(log.append_batch_async((2..RECORDS).map(|_| "paid"), AppendOptions::new()));
                log.close().unwrap();
            }

            pub(super) fn expire_in_daemon(directory: &str) {
                static NOW_MS: AtomicU64 = AtomicU64::new(1_800_000_000_000);
                let options = Options::new()
                    .retention(Retention::new().age_max(Duration::from_secs(8)))
                    .clock(Clock::custom(|| NOW_MS.load(SeqCst)));
                let log = daemonize(<$log>::open(directory, options).unwrap());
                log.append("soon too old").unwrap();
                NOW_MS.fetch_add(9000, SeqCst);
                let began = Instant::now();
                while log.lowest_offset() == Offset(0) {
                    assert!(began.elapsed().as_secs() < 60, "the record was not removed");
                    std::thread::sleep(Duration::from_millis(10));
                }
                append(&log, RECORDS);
                log.close().unwrap();
            }
        }
    };
}

daemons!(native, proglog::Log);
daemons!(in_sandbox, proglog_sandbox::sandboxed::Log);

/// Returns in a child whose parent has exited.
fn daemonize<T>(log: T) -> T {
    let parent = process::id();
    if !fork() {
        process::exit(0);
    }
    while std::os::unix::process::parent_id() == parent {
        std::thread::sleep(Duration::from_millis(1));
    }
    log
}

fn append(log: &dyn Engine, records: u64) {
    for _ in 0..records {
        log.append_batch(&[NewRecord::new("paid")]).unwrap();
    }
}

/// Returns `true` in the child.
#[allow(unsafe_code, reason = "the call has no safe function")]
fn fork() -> bool {
    // Let the log's threads reach their wait, in which they hold no lock.
    std::thread::sleep(Duration::from_millis(200));
    // SAFETY: only the log has other threads, and glibc's allocator works after a fork.
    let child = unsafe { libc::fork() };
    assert!(child >= 0);
    child == 0
}

fn wait_for_child() {
    let (_, status) = rustix::process::wait(rustix::process::WaitOptions::empty())
        .unwrap()
        .unwrap();
    assert_eq!(status.exit_status(), Some(0));
}

/// The name of each test, its engine, its options, and its program.
fn tests() -> impl Iterator<Item = (String, OpenDirectory, Options, Scenario)> {
    // A background thread runs for five seconds after a segment has ended.
    let with_thread = Options::new().segment_bytes_max(200);
    let logs = [
        ("native", "fs_mmap", Options::new()),
        ("native_with_thread", "fs_mmap", with_thread),
        ("wasm", "wasm", Options::new()),
        ("sandboxed", "sandboxed", Options::new()),
    ];
    logs.into_iter().flat_map(|(log, subject, options)| {
        let kind = SUBJECTS.iter().find(|it| it.name == subject).unwrap();
        let open = kind.open_directory().unwrap();
        SCENARIOS.map(|it| (format!("{}::{log}", it.0), open, options.clone(), it))
    })
}

/// If this process was started as the child, runs its scenario and exits. Otherwise does nothing.
pub(crate) fn run_child() {
    let Ok(child) = env::var(CHILD) else { return };
    let (name, directory) = child.split_once(' ').unwrap();
    if let Some((_, program)) = NATIVE.iter().find(|it| it.0 == name) {
        program(directory);
        process::exit(0);
    }
    let (_, open, options, (_, program)) = tests().find(|it| it.0 == name).unwrap();
    program(&|| open(Path::new(directory), Mode::Write, options.clone()));
    process::exit(0);
}

pub(crate) fn trials() -> impl Iterator<Item = Trial> {
    let names = tests()
        .map(|it| it.0)
        .chain(NATIVE.map(|it| it.0.to_owned()));
    names.map(|name| {
        Trial::test(name.clone(), move || {
            let directory = TempDir::new()?;
            let child = format!("{name} {}", directory.path().display());
            // This waits for a daemon too, because it inherits the pipes.
            let ended = Command::new(env::current_exe()?)
                .env(CHILD, child)
                .output()?;
            assert_eq!(String::from_utf8_lossy(&ended.stderr), "");
            assert!(ended.status.success());
            let log = proglog::Log::open(&directory, Options::new())?;
            assert_eq!(log.scan(..).map(Result::unwrap).count() as u64, RECORDS);
            assert!(
                log.recovery_report().segments.is_empty(),
                "the log was not closed"
            );
            Ok(())
        })
    })
}
