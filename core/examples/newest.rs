//! Reads the newest records of a log, and those since a time.

use proglog::{Log, Options, Result};

fn main() -> Result<()> {
    let log = Log::open("ticks", Options::new())?;
    log.append("tick")?; // its timestamp is the current time
    for record in log.scan(..).rev().take(10) {
        println!("one of the newest: {:?}", record?);
    }
    for record in log.scan_from_time(1_767_225_600_000)? {
        println!("since 2026 began: {:?}", record?);
    }
    log.close()
}
