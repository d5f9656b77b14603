//! Tests that a transfer, which is a batch of two records, survives a failed write and a power cut whole or not at all.

use proglog::{
    Log, Options, Result,
    testing::{Fault, FaultBackend},
};

fn main() -> Result<()> {
    for seed in 0..100 {
        let disk = FaultBackend::new();
        let log = Log::open_on(disk.clone(), Options::new())?;
        disk.fail(disk.operations() + seed % 20, Fault::Half);
        let mut acknowledged = 0;
        while acknowledged < 10 && log.append_batch(["debit", "credit"]).is_ok() {
            acknowledged += 1;
        }

        let log = Log::open_on(disk.power_cut(seed), Options::new())?;
        let records = log.scan(..).collect::<Result<Vec<_>>>()?.len();
        assert!(records % 2 == 0 && records / 2 >= acknowledged);
    }
    Ok(())
}
