//! `removed.json` covers streams that were removed before the data was copied to this storage. The catalog knows only
//! later removals.

use proglog::Clock;
use proglog_engine::{home::JoinedHome, numbers::Life};
use serde::{Deserialize, Serialize};

use crate::{
    Home, Result, lock,
    streams::clock::{self, ClockFile, ServerClock},
};

const FILE: &str = "removed.json";

#[derive(Serialize, Deserialize)]
struct Inherited {
    life: Life,
}

/// Returns an upper bound on the life numbers of the streams removed before the copy.
pub(in crate::streams) fn last_life(server: &Home) -> Result<Life> {
    Ok(server
        .read_json::<Inherited>(FILE)?
        .map_or(Life(0), |it| it.life))
}

/// Imports a single server's record of removals. Does nothing in a new home, or if the catalog tracks no removals.
pub(super) fn store(server: &Home, storage: &dyn JoinedHome) -> Result<()> {
    let catalog = storage.catalog();
    let content = server.backend.read(clock::FILE)?;
    if catalog.removed("")?.is_none() || content.is_none() && catalog.count()? == 0 {
        return Ok(());
    }
    let clock = ServerClock::load(server, Clock::default());
    // Assume that any older stream may have been removed: the copied trace may lack the latest removals.
    clock.forget_removals();
    let life = last_life(server)?.max(lock(&clock.trace).last_life());
    // Make all later lives exceed it.
    clock.life_from(storage, life)?;
    server.write_json(FILE, &Inherited { life })?;
    // Joined servers add nothing to the trace, so a copy back to a directory must not trust it.
    if let Some(Ok(mut file)) = content.map(|it| server.parse_json::<ClockFile>(clock::FILE, &it)) {
        file.trace = None;
        server.write_json(clock::FILE, &file)?;
    }
    Ok(())
}
