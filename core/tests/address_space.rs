//! Logs leave address space to the rest of the program. The limit is the process's, so this test has its own.
#![cfg(target_os = "linux")]

use proglog::{Durability, Log, Offset, Options, Result};
use rustix::process::{Resource, getrlimit, setrlimit};

#[test]
fn many_logs_work_in_two_gibibytes_and_leave_room() -> Result<()> {
    let mut limit = getrlimit(Resource::As);
    limit.current = Some(2 << 30);
    setrlimit(Resource::As, limit).unwrap();
    let root = tempfile::tempdir().unwrap();
    let mut logs = Vec::new();
    for number in 0..100 {
        let files = || proglog::storage::FsBackend::open(root.path().join(number.to_string()));
        Log::open_on(files()?, Options::new())?.append("first")?;
        let log = Log::open_on(files()?, Options::new())?;
        log.append_with("second", Durability::Written)?;
        assert_eq!(log.read(Offset(0))?.value(), b"first");
        logs.push(log);
    }
    let mut heap = Vec::<u8>::new();
    heap.try_reserve(512 << 20).unwrap();
    std::hint::black_box(heap);
    Ok(())
}
