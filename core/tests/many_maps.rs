//! Many large logs must not exhaust the limit on memory mappings. The limit applies to the whole process, so this test
//! has its own binary.
#![cfg(target_os = "linux")]

use std::{fs, thread};

use proglog::{Durability, Log, Offset, Options};

const SEGMENTS: u64 = 4_000;

fn maps() -> usize {
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    maps.lines().count()
}

#[test]
fn nine_logs_with_72_000_files_leave_room_for_a_thread() {
    let directory = tempfile::tempdir().unwrap();
    let log = Log::open(directory.path(), Options::new().index_bytes_max(12)).unwrap();
    for n in 0..SEGMENTS {
        log.append_with(&n.to_string(), Durability::Buffered)
            .unwrap();
    }
    log.close().unwrap();
    let read_all = || {
        let log = Log::open_read_only(directory.path(), Options::new()).unwrap();
        for n in 0..SEGMENTS {
            assert_eq!(
                log.read(Offset(n)).unwrap().value(),
                n.to_string().as_bytes()
            );
        }
        log
    };
    let logs = [(); 9].map(|()| read_all());
    assert!(maps() < 41_000, "{} maps", maps());
    thread::spawn(|| ()).join().unwrap();
    drop(logs);
    let _log = read_all();
    assert!((7_900..9_000).contains(&maps()), "{} maps", maps());
}
