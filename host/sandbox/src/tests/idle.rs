//! Tests what an idle log holds.

use super::{threads::wait_until, *};

fn count(directory: &str) -> usize {
    fs::read_dir(directory).unwrap().count()
}

#[test]
fn idle_logs_hold_no_thread_and_only_the_files_of_their_active_segments() {
    const LOGS: usize = 10;
    alone::run(&[""], |_| {
        let root = directory();
        let (threads, descriptors) = (count("/proc/self/task"), count("/proc/self/fd"));
        let retention = Retention::new().bytes_max(1 << 20);
        let options = Options::new()
            .durability(Durability::Written)
            .segment_bytes_max(1000)
            .sync_interval(Duration::from_millis(10))
            .retention(retention.age_max(Duration::from_secs(3600)));
        let open =
            |n: usize| sandboxed::Log::open(root.path().join(n.to_string()), options.clone());
        let logs = Vec::from_iter((0..LOGS).map(|n| open(n).unwrap()));
        for round in 1..3 {
            for log in &logs {
                for _ in 0..6 {
                    drop(log.append_async(&[7; 600]));
                }
                log.sync().unwrap();
                assert_eq!(log.scan(..).flatten().count(), round * 6);
            }
            // All logs share two threads, for the time limit and the alarms, and the file with the module's first memory.
            wait_until(|| count("/proc/self/task") <= threads + 2);
            wait_until(|| count("/proc/self/fd") <= descriptors + 5 * LOGS + 1);
        }
    });
}

#[test]
fn an_idle_reader_holds_no_removed_file() {
    let root = directory();
    let holds_removed = || {
        let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
        let mut paths = descriptors.filter_map(|it| fs::read_link(it.path()).ok());
        paths.any(|it| it.starts_with(root.path()) && it.to_string_lossy().ends_with("(deleted)"))
    };
    let log = proglog::Log::open(root.path(), Options::new().segment_bytes_max(1000)).unwrap();
    let fill = || (0..10).for_each(|_| _ = log.append(&[7; 600]).unwrap());
    fill();
    let reader = sandboxed::Log::open_read_only(root.path(), Options::new()).unwrap();
    assert_eq!(reader.scan(..).flatten().count(), 10);
    fill();
    log.truncate_before(Offset(15)).unwrap();
    wait_until(|| !holds_removed());
    assert_eq!(reader.next_offset(), Offset(10));
    let error = reader.read(Offset(9)).unwrap_err();
    assert!(matches!(error, proglog::Error::OffsetOutOfRange { .. }));
    assert_eq!(reader.scan(..).flatten().count(), 5);
}
