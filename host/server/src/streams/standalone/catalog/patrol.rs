//! Searches all streams for losses in the background, and accepts the losses for a repair.

use std::{
    mem,
    ops::Bound::{Excluded, Unbounded},
};

use super::{CatalogLoader, Inventory, Occasion, Stage, index::text};
use crate::{
    ErrorKind, Home, Outcome, lock,
    metadata::{
        config::{Config, home_of},
        manifest,
    },
};

/// How many streams one round of the background work examines.
const PATROLLED_MAX: usize = 256;

impl CatalogLoader {
    /// Examines the next few streams, so that a loss and a return show without a request.
    pub(in crate::streams) fn patrol(&self) {
        if self.settings.home.disk.is_none()
            || self.catalog.stage() < Stage::Compared
            || self.settings.home.backend.check_in_charge().is_err()
        {
            return;
        }
        let mut state = lock(&self.catalog.state);
        let after = mem::take(&mut state.patrolled);
        let rows = state
            .index
            .rows()
            .range::<[u8], _>((Excluded(after.as_bytes()), Unbounded));
        let names = Vec::from_iter(rows.take(PATROLLED_MAX).map(|it| text(it.0)));
        state.patrolled = names.get(PATROLLED_MAX - 1).cloned().unwrap_or_default();
        drop(state);
        for name in names.iter().take_while(|_| !self.registry.is_stopping()) {
            if let Some(stream) = self.registry.cached(name) {
                self.losses.examine_loaded(&stream);
            } else if home_of(&self.settings.home, name)
                .is_ok_and(|it| self.needs_loading(name, &it))
            {
                // Ignore errors: the load notes any damage.
                let _ = self.lookup.load_stream(name);
            }
        }
    }

    /// Examines a stream that is not in memory. Returns whether it may have vanished or returned.
    fn needs_loading(&self, name: &str, home: &Home) -> bool {
        match self.lookup.damage_of(name).map(|it| it.kind()) {
            None => !self.losses.examine(name, home),
            Some(ErrorKind::Corrupt) => {
                matches!(Config::read_if_whole(home), Ok(Some(it)) if it.name == name)
            }
            Some(_) => false,
        }
    }

    /// Gives up all that is lost. For a program that has no requests.
    pub(crate) fn accept_losses(&self) -> Outcome<()> {
        self.load_catalog(Stage::Compared)?;
        for name in self.catalog.select(|row, _| row.inventory.lost != 0) {
            match self.catalog.is_lost(&name) {
                true => self.catalog.remove(&name, None),
                false => self.catalog.revise(&name, Inventory::emptied),
            }
        }
        manifest::accept_lacks(&self.settings.home)?;
        Ok(self.catalog.store(Occasion::Routine)?)
    }
}
