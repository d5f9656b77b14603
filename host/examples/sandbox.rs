//! The log of orders of `core/examples/orders.rs`, in a sandbox. Only the import differs.

use proglog_sandbox::sandboxed::{Log, NewRecord, Offset, Options};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let log = Log::open("orders", Options::new())?;
    let offset = log.append(NewRecord::new("paid").key("order-7"))?; // on stable storage when it returns
    println!("{:?}", log.read(offset)?);

    log.append_batch(["picked", "packed", "sent"])?; // all or nothing, also in a crash
    for record in log.scan(Offset(1)..) {
        println!("{:?}", record?);
    }
    log.close()?;
    Ok(())
}
