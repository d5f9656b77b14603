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

#[test]
fn steady_appends_delay_sealing_by_a_second_but_not_for_ever() -> Result<()> {
    const SEGMENT_BYTES: usize = 1 << 20;
    let directory = tempfile::tempdir().unwrap();
    let options = Options::new()
        .durability(Durability::Written)
        .segment_bytes_max(SEGMENT_BYTES as u64);
    let log = Log::open(directory.path(), options)?;
    let began = Instant::now();
    let mut times = vec![began];
    log.append(&vec![1; SEGMENT_BYTES])?;
    // These records all fit into the second segment.
    while log.durable_offset() == Offset(0) {
        assert!(times.len() < 10_000, "never sealed");
        times.push(Instant::now());
        log.append("a")?;
        thread::sleep(Duration::from_millis(5));
    }
    times.push(Instant::now());
    // The log may seal early when appends pause, so allow that if a busy machine stalled this thread.
    let has_paused = |times: &[Instant]| times[2] - times[0] >= Duration::from_millis(50);
    assert!(
        began.elapsed() >= Duration::from_secs(1) || times.windows(3).any(has_paused),
        "sealed beside the appends, after {:?}",
        began.elapsed()
    );
    assert_eq!(log.durable_offset(), Offset(1));
    Ok(())
}
