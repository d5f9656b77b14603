//! Checks the crate under WASI, on the directory `/log`. `www/test/own_wasm.test.js` names the check on standard input.

use std::{
    error, io,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use proglog::{
    Durability, Error, Log, NewRecord, Next, Offset, Options, Result, Retention,
    maintain::Compaction,
    storage::{DirectoryLock, FsBackend},
};

fn main() -> Result<(), Box<dyn error::Error>> {
    match io::read_to_string(io::stdin())?.as_str() {
        "unlocked" => unlocked(),
        "read" => read()?,
        "write" => write()?,
        other => panic!("there is no check {other}"),
    }
    Ok(())
}

/// Prints the error of each way to write that does not state that the host holds the lock.
fn unlocked() {
    let errors = [
        Log::open("/log", Options::new()).err(),
        Log::open("/log/new", Options::new()).err(),
        Log::repair("/log", Options::new()).err(),
        Log::plan_repair("/log", Options::new()).err(),
        FsBackend::open("/log").err(),
        DirectoryLock::acquire("/log").err(),
    ];
    for error in errors {
        match error {
            Some(Error::InvalidArgument(message)) => println!("{message}"),
            other => panic!("{other:?}"),
        }
    }
    // No host can have locked a missing directory.
    let missing = FsBackend::open_locked_by_host("/log/new");
    assert!(matches!(missing, Err(Error::Io { .. })), "{missing:?}");
}

fn read() -> Result<()> {
    let log = Log::open_read_only("/log", Options::new())?;
    log.refresh()?;
    for record in log.scan(..) {
        println!("{}", String::from_utf8_lossy(record?.value()));
    }
    Ok(())
}

/// Uses what needs a clock or has a thread on other systems, and prints the log's limitations.
fn write() -> Result<()> {
    let files = || FsBackend::open_locked_by_host("/log");
    let now_ms = || {
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap()
            .as_millis()
    };
    let options = Options::new()
        .segment_bytes_max(4096)
        .retention(Retention::new().bytes_max(16 << 10))
        .durability(Durability::Buffered)
        .sync_interval(Duration::ZERO);
    let log = Log::open_files(files()?, options)?;
    assert!(matches!(files(), Err(Error::Locked { .. })));
    println!("{:?}", log.limitations());

    let (mut subscription, began_ms) = (log.subscribe(Offset(0)), now_ms());
    assert!(matches!(subscription.try_next()?, Next::NotYet));
    log.append("first")?;
    assert_eq!(log.durable_offset(), Offset(1));
    let Next::Record(first) = subscription.try_next()? else {
        panic!("the subscription lacks the record");
    };
    assert!((began_ms..=now_ms()).contains(&first.timestamp_ms().unwrap().into()));

    for _ in 0..40 {
        log.append(NewRecord::new(&[7; 1000]).key("same"))?;
    }
    assert!(log.lowest_offset() > Offset(0));
    log.compact(&Compaction::new())?;
    log.redact(Offset(40))?;
    assert!(log.verify()?.is_sound());
    log.ship_with(|_, _| Ok::<(), Error>(()))?;
    log.append("last")?;
    log.close()?;
    assert!(Log::repair_on(files()?, Options::new())?.lost.is_empty());
    Ok(())
}
