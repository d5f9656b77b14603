//! Keeps a log small with retention and compaction, and takes a snapshot of it.

use proglog::{Log, NewRecord, Options, Result, Retention, maintain::Compaction};

fn main() -> Result<()> {
    let retention = Retention::new().bytes_max(1 << 20);
    let log = Log::open("readings", Options::new().retention(retention))?;
    for _ in 0..100 {
        log.append_batch(vec![NewRecord::new("21.5").key("kitchen"); 1000])?;
    }
    log.enforce_retention()?; // the log also does this by itself
    println!("the oldest record is now {}", log.lowest_offset());
    println!("the log takes {} bytes", log.disk_bytes()?);

    let compacted = log.compact(&Compaction::new())?;
    println!("{} records were outdated", compacted.records_removed);

    let copied = log.snapshot(format!("readings-{}", log.next_offset()))?;
    println!("the snapshot has the offsets {copied:?}");
    log.close()
}
