//! Appends to a log in a sandbox, and reads the record.

use proglog::{NewRecord, Options};
use proglog_sandbox::{Engine, Mode, WasmLog};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let log = WasmLog::open("orders", Mode::Write, Options::new())?;
    let offset = log.append(NewRecord::new("paid").key("order-7"))?;
    println!("{:?}", log.read(offset)?);
    Ok(())
}
