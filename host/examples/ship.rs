//! Stores an order in an outbox, and ships it to a server. If there is no server, the order stays.

use proglog::{Log, Options};
use proglog_engine::{Mode, RemoteAccess, RemoteLog};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let outbox = Log::open("outbox", Options::new())?;
    outbox.append("2 apples")?;

    let url = std::env::args().nth(1).unwrap_or_default(); // such as http://127.0.0.1:8080/v1/stream/orders
    let access = RemoteAccess::default(); // set `access.token` if the server needs one
    let orders = RemoteLog::open(&url, Mode::Write, Options::new(), &access);
    match orders.and_then(|orders| outbox.ship_to(&orders)) {
        Ok(count) => println!("shipped {count}"),
        Err(error) => println!("the orders stay in the outbox: {error}"),
    }
    Ok(())
}
