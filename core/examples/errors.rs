//! Appends a record exactly once, even if the first attempt fails, and reads past damage.

use proglog::{Error, Log, NewRecord, Options, Result};

fn open() -> Result<Log> {
    let log = Log::open("payments", Options::new())?; // fails with `Locked` if another writer has it
    for damage in log.recovery_report().damage() {
        println!("offsets {} to {} are damaged", damage.first, damage.last);
    }
    Ok(log)
}

fn main() -> Result<()> {
    let mut log = open()?;
    let sequence = log.producer_last("till")?.map_or(0, |it| it.sequence + 1);
    let payment = NewRecord::new("paid").producer("till", sequence);
    let offset = match log.append(payment) {
        Err(Error::Io { .. } | Error::Poisoned { .. }) => {
            let _ = log.close(); // reports the same failure
            log = open()?;
            log.append(payment)? // stores nothing if the first attempt did
        }
        appended => appended?,
    };
    println!("stored at {offset}");

    for record in log.scan(..) {
        match record {
            Err(Error::Corrupt { offset, .. }) => println!("skipping {offset}"),
            record => println!("{:?}", record?),
        }
    }
    log.close()
}
