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
