//! A log in a directory seals its full segments in the background, even if no sync is requested.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use proglog::{Durability, Log, Offset, Options, Result};

#[test]
fn after_a_pause_a_kill_leaves_only_the_active_segment_to_scan() -> Result<()> {
    let [directory, killed] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let options = Options::new()
        .durability(Durability::Written)
        .segment_bytes_max(1500);
    let log = Log::open(directory.path(), options.clone())?;
    for n in 0..3 {
        log.append(&[n; 1000])?;
    }
    let active = Offset(2);
    let began = Instant::now();
    while log.durable_offset() < active {
        assert!(began.elapsed() < Duration::from_secs(120), "never sealed");
        thread::sleep(Duration::from_millis(50));
    }
    for entry in fs::read_dir(directory.path()).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), killed.path().join(entry.file_name())).unwrap();
    }
    let log = Log::open(killed.path(), options)?;
    let scanned = &log.recovery_report().segments;
    assert_eq!(
        scanned.iter().map(|it| it.base).collect::<Vec<_>>(),
        [active]
    );
    assert_eq!(log.next_offset(), Offset(3));
    Ok(())
}
