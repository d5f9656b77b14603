//! Loads the catalog and the streams' bounds for a page of changes.

use std::{ops::Range, time::Duration};

use proglog_engine::catalog::{Catalog, Changes, Since};
use tokio::time::Instant;

use super::{Standalone, catalog::Stage};
use crate::{ErrorKind, Outcome, ServerError, log::Bounds, metadata::lost};

/// How long a page waits for the comparison after a start. It is not up to date until that has ended.
const COMPARING_MAX: Duration = Duration::from_secs(2);

impl Standalone {
    /// Loads as much of the catalog as a page of changes waits for, and returns the page.
    pub(in crate::streams) fn changes(
        &self,
        names: &[Range<Vec<u8>>],
        since: Since<'_>,
        count: usize,
    ) -> Outcome<Changes> {
        self.lookup.check_not_replaced()?;
        self.replay.error().map_or(Ok(()), Err)?;
        let began = Instant::now();
        self.loader.load_catalog(Stage::Read)?;
        let go_on = || began.elapsed() < COMPARING_MAX && !self.registry.is_stopping();
        self.loader.load_catalog_while(Stage::Compared, go_on)?;
        Ok(self.catalog.changes(names, since, count)?)
    }

    /// Reads the bounds of a changed stream, and leaves it out of memory. After a failure, the catalog reads it again later.
    pub(in crate::streams) fn changed_bounds(&self, name: &str) -> Outcome<Bounds> {
        let was_cached = self.registry.cached(name).is_some();
        let found = self.lifecycle.load(name, false).and_then(|()| {
            let stream = self.lookup.try_to_find(name)?.filter(|it| !it.is_deleted());
            let stream = stream.ok_or(ServerError::NoSuchStream)?;
            let bounds = stream.log().current_bounds()?;
            if !was_cached {
                self.cache.evict(&stream);
            }
            Ok(bounds)
        });
        let is_listed = || self.catalog.with_row(name, |it| !it.facts.is_deleted) == Some(true);
        // Only the catalog can tell a removal from a loss.
        if matches!(found, Err(ServerError::NoSuchStream))
            && self.registry.cached(name).is_none()
            && is_listed()
        {
            return Err(lost::vanished(&format!("stream {name:?} has no files")).into());
        }
        found.inspect_err(|error| match error {
            ServerError::NoSuchStream | ServerError::Deleted => {}
            _ if error.log_kind() == Some(ErrorKind::Corrupt) => {}
            _ => self.catalog.read_again(name),
        })
    }
}
