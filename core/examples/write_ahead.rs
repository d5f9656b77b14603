//! A key-value store that keeps its values in memory, and uses the log as its write-ahead log.
//!
//! ```sh
//! cargo run --example write_ahead -- sky=blue checkpoint sea=green crash
//! ```

use std::{collections::BTreeMap, env, error::Error, fs, io::Write, path::Path, process};

use proglog::{Log, NewRecord, Offset, Options};

type Values = BTreeMap<String, String>;

struct Store {
    log: Log,
    values: Values,
}

impl Store {
    /// Loads the checkpoint, and replays the changes that came after it.
    fn open() -> Result<Self, Box<dyn Error>> {
        let log = Log::open("data/log", Options::new())?;
        let (from, mut values) = match Path::new("data/checkpoint").try_exists()? {
            true => serde_json::from_slice(&fs::read("data/checkpoint")?)?,
            false => (Offset(0), Values::new()),
        };
        if from > log.next_offset() {
            return Err("the checkpoint does not belong to this log".into());
        }
        for offset in from.0..log.next_offset().0 {
            let record = log.read(Offset(offset))?; // fails if the record is missing
            let key = str::from_utf8(record.key().unwrap_or_default())?;
            values.insert(key.into(), str::from_utf8(record.value())?.into());
        }
        Ok(Self { log, values })
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), Box<dyn Error>> {
        self.log.append(NewRecord::new(value).key(key))?; // first the log, then the memory
        self.values.insert(key.into(), value.into());
        Ok(())
    }

    /// Saves all values, and then removes the records that they replace.
    fn checkpoint(&self) -> Result<(), Box<dyn Error>> {
        let end = self.log.next_offset();
        let mut file = fs::File::create("data/checkpoint.new")?;
        file.write_all(&serde_json::to_vec(&(end, &self.values))?)?;
        file.sync_all()?;
        fs::rename("data/checkpoint.new", "data/checkpoint")?;
        #[cfg(unix)]
        fs::File::open("data")?.sync_all()?; // makes the rename durable
        Ok(self.log.truncate_before(end)?)
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut store = Store::open()?;
    for command in env::args().skip(1) {
        match command.split_once('=') {
            Some((key, value)) => store.set(key, value)?,
            None if command == "checkpoint" => store.checkpoint()?,
            None if command == "crash" => process::exit(1), // does not close the log
            None => return Err("give KEY=VALUE, checkpoint or crash".into()),
        }
    }
    println!("{:?}", store.values);
    Ok(store.log.close()?)
}
