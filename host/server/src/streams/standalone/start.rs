//! The start of a single server.

use std::sync::atomic::Ordering::SeqCst;

use proglog::{Offset, Options};
use proglog_engine::home::STREAMS;

use super::{Standalone, catalog::Stage};
use crate::{ErrorKind, Home, Mode, Result, log::Unreadable};

/// Up to this many streams are compared with the catalog before the server answers. That takes a few milliseconds.
const COMPARED_AT_START_MAX: usize = 256;

impl Standalone {
    /// Replays the journal, and loads the catalog if that is quick. Fails only if the cluster is unavailable,
    /// the directory has a newer format, or the journal is missing or unreadable.
    pub(in crate::streams) fn start(&mut self) -> Result<()> {
        let (started, found) = self.losses.collect_unreadable(|| self.replay_and_compare());
        self.unreadable.extend(found);
        started
    }

    fn replay_and_compare(&self) -> Result<()> {
        let replayed = self.settings.home.check_format().and_then(|()| {
            self.catalog.begin_run();
            self.replay.read(Unreadable::Refuse)
        });
        let count = replayed.inspect_err(|error| {
            self.losses.report_unreadable(error);
            self.replay.fail(error);
        })?;
        if count > 0 {
            tracing::info!("replayed the journal for {count} of the streams");
        }
        self.losses.note_inherited_lacks();
        let (clock, place) = (
            &self.settings.clock,
            self.settings.home.locate(&self.settings.home),
        );
        // Without `clock.json`, only the streams can tell the last trusted time.
        if clock.is_stored()
            && place.is_some_and(|(disk, path)| {
                disk.has_more_than(&path.join(STREAMS), COMPARED_AT_START_MAX)
            })
        {
            return Ok(());
        }
        match self.loader.load_catalog(Stage::Compared) {
            Err(error) if error.kind() == ErrorKind::Unavailable => return Err(error),
            loaded => loaded.unwrap_or_else(|error| self.losses.report_unreadable(&error)),
        }
        if !clock.is_stored() {
            if self.has_any() {
                clock.forget_removals();
            }
            clock.resume_from(self.last_append_ms());
        }
        self.finish_operations(&self.registry.all());
        Ok(())
    }

    /// Writes the records in the journal to their streams, and touches no other stream. The caller must hold the lock
    /// of the server's directory. Returns the number of streams written.
    pub(crate) fn empty_journal(
        server: Home,
        options: Options,
        unreadable: Unreadable,
    ) -> Result<u64> {
        server.backend.take_over()?;
        let streams = Self::new(server, options, Default::default(), Default::default());
        let replayed = streams.replay.read(unreadable)?;
        while streams.replay.load_next_replayed() {}
        if streams.replay.has_lost_ends() {
            streams.catalog.is_command.store(true, SeqCst);
            streams.catalog.begin_run();
            streams.loader.store_lost_ends()?;
        }
        streams.close_logs().map(|()| replayed as u64)
    }

    /// Returns the latest append time in a sample of the streams that have retention by age or a fixed expiry time.
    fn last_append_ms(&self) -> Option<u64> {
        const STREAMS_READ_MAX: usize = 32;
        let names = self
            .catalog
            .select(|row, _| row.facts.age.is_some() || row.facts.expires_ms.is_some());
        let last_ms = |name: &String| {
            let log = self
                .lookup
                .find(name)?
                .file
                .home()
                .open(Mode::Read, Options::new().as_stored())
                .ok()?;
            let last = Offset(log.next_offset().ok()?.0.checked_sub(1)?);
            log.read(last).ok()?.appended_ms()
        };
        names
            .iter()
            .take(STREAMS_READ_MAX)
            .filter_map(last_ms)
            .max()
    }
}
