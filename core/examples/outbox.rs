//! An outbox. Orders are first written to a log of their own, and then shipped to another log. Each order is shipped
//! exactly once, even if this program is stopped at any time, or if the outbox is created again.
//!
//! ```sh
//! cargo run --example outbox -- ./outbox take "2 apples"
//! cargo run --example outbox -- ./outbox ship ./orders
//! ```

use std::{env, error::Error};

use proglog::{Log, Options};

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let [directory, command, what] = arguments[..] else {
        return Err("usage: outbox DIRECTORY take ORDER | ship DIRECTORY".into());
    };
    let outbox = Log::open(directory, Options::new())?;
    match command {
        // The order is on stable storage when this returns, so it will be shipped.
        "take" => println!("took order {}", outbox.append(what)?),
        "ship" => {
            let orders = Log::open(what, Options::new())?;
            println!("shipped {}", outbox.ship_to(&orders)?);
            orders.close()?;
        }
        _ => return Err("the command must be take or ship".into()),
    }
    outbox.close()?;
    Ok(())
}
