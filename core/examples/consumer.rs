//! Handles each record at least once, and continues at a saved offset in the next run.

use std::{fs, time::Duration};

use proglog::{Error, Log, Next, Offset, Options};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let log = Log::open("orders", Options::new())?;
    log.append("paid")?;

    let saved = fs::read_to_string("orders.offset").unwrap_or_default();
    let from = Offset(saved.parse().unwrap_or(0));
    let mut orders = log.subscribe(from); // the stored records, then new ones
    loop {
        match orders.next_timeout(Duration::from_millis(100)) {
            Ok(Next::Record(record)) => println!("handling {record:?}"),
            Ok(Next::NotYet | Next::Ended) => break,
            Err(Error::OffsetOutOfRange { lowest, .. }) => orders.seek(lowest), // retention removed them
            Err(Error::Truncated { next, .. }) => orders.seek(next), // first undo the records from `next` on
            Err(error) => return Err(error.into()),
        }
        fs::write("orders.offset", orders.offset().to_string())?;
    }
    Ok(log.close()?)
}
