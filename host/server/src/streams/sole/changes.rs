//! What a page of changes needs beyond the rows of the catalog.

use std::time::Duration;

use tokio::time::Instant;

use super::{Sole, catalog::Stage};
use crate::{ErrorKind, Outcome, ServerError, served::Bounds};

/// How long a page waits for the comparison after a start. It is not up to date until that has ended.
const COMPARING_MAX: Duration = Duration::from_secs(2);

impl Sole {
    /// Loads as much of the catalog as a page of changes waits for.
    pub(in crate::streams) fn load_for_changes(&self) -> Outcome<()> {
        self.check_not_replaced()?;
        self.journal_error.clone().map_or(Ok(()), Err)?;
        let began = Instant::now();
        self.load_catalog(Stage::Read)?;
        let go_on = || began.elapsed() < COMPARING_MAX && !self.registry.is_stopping();
        Ok(self.load_catalog_while(Stage::Compared, go_on)?)
    }

    /// Reads the bounds of a changed stream, and leaves it out of memory. Returns `None` if it cannot be read now.
    pub(in crate::streams) fn changed_bounds(&self, name: &str) -> Outcome<Option<Bounds>> {
        let was_cached = self.registry.cached(name).is_some();
        let found = self.load(name, false).and_then(|()| {
            let stream = self.try_to_find(name)?.filter(|it| !it.is_deleted());
            let stream = stream.ok_or(ServerError::NoSuchStream)?;
            let bounds = stream.log().current_bounds()?;
            if !was_cached {
                self.evict(&stream);
            }
            Ok(bounds)
        });
        match found {
            // One stream must not hold up the others.
            Err(ServerError::Log(error)) if error.kind() != ErrorKind::Corrupt => {
                self.catalog.read_again(name);
                Ok(None)
            }
            found => found.map(Some),
        }
    }
}
