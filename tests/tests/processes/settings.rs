//! Tests a log in a process that has closed its standard streams, has a file size limit, or is interrupted by signals.

use std::{
    env, fs,
    os::fd::{BorrowedFd, FromRawFd, OwnedFd},
    path::Path,
    process::{self, Command},
};

use libtest_mimic::Trial;
use proglog::{Durability, Log, NewRecord, Offset, Options, maintain::Compaction};
use proglog_engine::{Engine, Mode};
use proglog_tests::subject::{Kind, MAPPED, SUBJECTS};
use rustix::process::{Resource, Rlimit, setrlimit};
use tempfile::TempDir;

/// The environment variable that makes the test binary run a scenario. Its value is `TEST DIRECTORY`.
const CHILD: &str = "PROGLOG_SETTINGS_CHILD";

/// Opens the log with a name.
type Open<'a> = &'a dyn Fn(&str, Options) -> Box<dyn Engine>;
/// A name, and a program that takes the directory of its logs.
type Scenario = (&'static str, fn(&Path, Open<'_>));

const INTERRUPTED: &str = "interrupted_calls_are_repeated";
const SCENARIOS: [Scenario; 3] = [
    ("a_daemons_warning_overwrites_no_record", without_streams),
    ("preallocation_stays_below_the_size_limit", under_size_limit),
    (INTERRUPTED, with_all_file_calls),
];

#[allow(unsafe_code, reason = "no value owns the standard descriptors")]
fn without_streams(directory: &Path, open: Open<'_>) {
    let close_streams = || {
        for fd in 0..3 {
            // SAFETY: the descriptor is open, and the standard library tolerates closed streams.
            drop(unsafe { OwnedFd::from_raw_fd(fd) });
        }
    };
    let warn = || {
        for fd in 0..3 {
            let file = fs::read_link(format!("/proc/self/fd/{fd}")).unwrap();
            assert!(!file.starts_with(directory.canonicalize().unwrap()));
            // SAFETY: the descriptor is open, as its link shows.
            rustix::io::write(unsafe { BorrowedFd::borrow_raw(fd) }, b"warning").unwrap();
        }
    };
    close_streams();
    let log = open("log", Options::new().segment_bytes_max(1));
    for _ in 0..3 {
        log.append_batch(&[NewRecord::new("paid")]).unwrap();
        warn();
    }
    log.close().unwrap();
    // Now the next file that is opened is a store or an index.
    let log = open("log", Options::new().segment_bytes_max(1));
    close_streams();
    log.append_batch(&[NewRecord::new("paid")]).unwrap();
    log.close().unwrap();
    warn();
    let log = Log::open(directory.join("log"), Options::new()).unwrap();
    assert_eq!(log.scan(..).map(Result::unwrap).count(), 4);
}

fn under_size_limit(_: &Path, open: Open<'_>) {
    // The limit may also be lowered while a log is open.
    let early = open("early", Options::new());
    let limit = |bytes| {
        let (current, maximum) = (Some(bytes), None);
        setrlimit(Resource::Fsize, Rlimit { current, maximum }).unwrap();
    };
    let fill = |log: Box<dyn Engine>, value: &[u8], batches| {
        for _ in 0..batches {
            log.append_batch(&[NewRecord::new(value); 10]).unwrap();
        }
        log.close().unwrap();
    };
    limit(1 << 20);
    fill(early, &[7; 1000], 98);
    let written = Options::new().durability(Durability::Written);
    fill(open("mapped", written), &[7; 1000], 98);
    // This is less than an index preallocates.
    limit(10_000);
    fill(open("small", Options::new()), b"paid", 20);
}

fn with_all_file_calls(directory: &Path, open: Open<'_>) {
    let options = Options::new().segment_bytes_max(200);
    let log = open("new/log", options.clone());
    for _ in 0..30 {
        log.append_batch(&[NewRecord::new("paid").key("order")])
            .unwrap();
    }
    log.truncate_before(Offset(10)).unwrap();
    log.redact(Offset(15)).unwrap();
    log.truncate_after(Offset(27)).unwrap();
    log.compact(&Compaction::new()).unwrap();
    assert_eq!(log.verify().unwrap().damage().count(), 0);
    assert_eq!(log.generation(), 0, "the log was reopened");
    log.close().unwrap();
    let log = open("new/log", options.clone());
    assert_eq!(log.read(Offset(27)).unwrap().value(), b"paid");
    log.reset().unwrap();
    log.close().unwrap();
    let path = directory.join("new/log");
    let log = Log::open(path, options).unwrap();
    (0..10).for_each(|_| _ = log.append("paid").unwrap());
    let copied = log.snapshot(directory.join("copy")).unwrap();
    assert_eq!(copied, Offset(0)..Offset(10));
    log.remove().unwrap();
    // This fails unless the log's directory is gone.
    proglog::embed::system::uninterrupted(|| fs::remove_dir(directory.join("new"))).unwrap();
}

/// Returns a command under which every second file call of each kind fails with `EINTR`.
fn interrupting() -> Command {
    let calls = "statx,statfs,fstatfs,flock,openat2,pwrite64,ftruncate,fsync,fdatasync,linkat,\
                 ?mkdir,mkdirat,?rmdir,?unlink,unlinkat,?rename,?renameat,renameat2";
    let mut strace = Command::new("strace");
    strace.args(["-f", "-qq", "-o", "/dev/null"]);
    strace.arg(format!("--inject={calls}:error=EINTR:when=1+2"));
    // Spare the dynamic loader. A listing starts again after an interruption, so let it get to its end.
    strace.arg("--inject=openat,pread64,?fstat,?newfstatat:error=EINTR:when=20+3");
    strace.arg("--inject=getdents64:error=EINTR:when=1+7");
    strace.env_remove("LD_LIBRARY_PATH");
    strace
}

fn tests() -> impl Iterator<Item = (String, Kind, Scenario)> {
    let kinds = SUBJECTS.into_iter().chain([MAPPED]);
    let kinds = kinds.filter(|it| it.open_directory().is_some());
    kinds.flat_map(|kind| {
        SCENARIOS.map(|it| (format!("settings::{}::{}", it.0, kind.name), kind, it))
    })
}

/// If this process was started as the child, runs its scenario and exits. Otherwise does nothing.
pub(crate) fn run_child() {
    let Ok(child) = env::var(CHILD) else { return };
    let (name, directory) = child.split_once(' ').unwrap();
    let (_, kind, (_, program)) = tests().find(|it| it.0 == name).unwrap();
    let (directory, open) = (Path::new(directory), kind.open_directory().unwrap());
    program(directory, &|name, options| {
        open(&directory.join(name), Mode::Write, options).unwrap()
    });
    process::exit(0);
}

pub(crate) fn trials() -> impl Iterator<Item = Trial> {
    let can_run = |scenario| cfg!(feature = "external-tests") || scenario != INTERRUPTED;
    tests()
        .filter(move |it| can_run(it.2.0))
        .map(|(name, _, (scenario, _))| {
            Trial::test(name.clone(), move || {
                let (directory, program) = (TempDir::new()?, env::current_exe()?);
                let mut command = Command::new(&program);
                if scenario == INTERRUPTED {
                    command = interrupting();
                    command.arg(program);
                }
                let child = format!("{name} {}", directory.path().display());
                let ended = command.env(CHILD, child).output()?;
                assert_eq!(String::from_utf8_lossy(&ended.stderr), "");
                assert!(ended.status.success(), "{}", ended.status);
                Ok(())
            })
        })
}
