//! Uses the sandbox that reopens itself, with limits on its memory and time.

use std::time::Duration;

use proglog::{NewRecord, Options};
use proglog_sandbox::{Engine, ErrorKind, Limits, Mode, Result, WasmLog};

fn main() -> Result<()> {
    let options = Options::new().record_bytes_max(1 << 20);
    let mut limits = Limits::of(&options);
    limits.memory_bytes_max = 64 << 20;
    limits.call_timeout = Duration::from_secs(10);
    let log = WasmLog::open_with_limits("events", Mode::Write, options, limits)?;

    match log.append_batch(&[NewRecord::new("started"), NewRecord::new("stopped")]) {
        Err(error) if error.kind() == ErrorKind::Trapped => println!("perhaps not stored: {error}"),
        appended => println!("stored at {:?}", appended?),
    }
    for record in log.scan(log.lowest_offset()?) {
        println!("{:?}", record?);
    }
    Box::new(log).close() // dropping the log would hide an error
}
