//! Gives a restored directory a catalog, so that what vanishes before its first start is a loss too.

use super::{Inventory, OwnCatalog, Row};
use crate::{
    Home, Result,
    limits::blocking,
    lock,
    metadata::{config::Config, lost},
    storage::directory::{Entry, ServerDirectory},
    streams::standalone::READ_AT_ONCE,
};

/// Lists the streams of a directory that has no catalog, and whose lock the caller holds.
pub(crate) fn list_restored(server: &Home) -> Result<()> {
    let catalog = OwnCatalog::detached(server);
    let removals = lost::removals(&ServerDirectory(server).scan()?);
    let entries = ServerDirectory(server).streams()?;
    let listed = blocking::map(entries, READ_AT_ONCE, |Entry { home }| {
        let config = Config::read_if_whole(&home).ok()??;
        // The replaced stream has the same id, and must not explain a later loss of this one.
        let removals = removals.get(&config.id).copied().unwrap_or_default();
        let inventory = Inventory::after(removals).renewed(server.disk.as_deref()?, &home)?;
        let index = &mut lock(&catalog.state).index;
        let mut row = Row::new(config.id, index.facts(&config.template()));
        (row.life, row.inventory) = (config.lives.latest(), inventory);
        index.insert(&config.name, row, 0);
        Some(())
    });
    match listed.contains(&Some(())) {
        true => catalog.write_as_copy(),
        false => Ok(()),
    }
}
