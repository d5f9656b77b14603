//! Handles each record at least once, and continues after its last commit in the next run.

use proglog::{Error, Log, Next, Options, Result};

fn main() -> Result<()> {
    let log = Log::open("orders", Options::new())?;
    log.append("paid")?;

    let mut uploader = log.consumer("uploader")?; // begins after its last commit, or at the oldest record
    loop {
        match uploader.try_next() {
            Ok(Next::Record(record)) => println!("uploading {record:?}"),
            Ok(Next::NotYet | Next::Ended) => break,
            Err(Error::Truncated { next, .. }) => println!("undoing the records from {next} on"),
            Err(Error::OffsetOutOfRange { lowest, .. }) => {
                println!("missed records below {lowest}")
            }
            Err(error) => return Err(error),
        }
        uploader.commit()?; // durable when it returns
    }
    log.close()
}
