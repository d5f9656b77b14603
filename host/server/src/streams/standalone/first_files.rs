//! Writes a new stream's log without opening it, as the journal's checkpoint does.

use proglog::{Durability, Offset, embed::LogEnd};

use super::Standalone;
use crate::{
    Home, Result, log::Messages, metadata::config::Config, metrics::METRICS,
    storage::home::disk::failed,
};

impl Standalone {
    /// Creates the directory of `home` with a log of these messages. Its names are durable after the directory's next sync.
    /// Returns the log's end, or `None` if that takes an engine.
    pub(super) fn write_first_segment(
        &self,
        home: &Home,
        config: &Config,
        messages: &Messages,
    ) -> Result<Option<LogEnd>> {
        let (Some(journal), Some(disk), Some(path)) =
            (&self.journal, &self.settings.home.disk, home.backend.path())
        else {
            return Ok(None);
        };
        let (options, records) = (
            self.settings.options_of(config),
            Vec::from_iter(messages.records()),
        );
        disk.check_options(&options)?;
        let (_, frames) =
            (journal.sequencer).encode(&records, Durability::Synced.into(), Offset(0), 0)?;
        let (empty, frames) = (LogEnd::default(), frames.as_bytes());
        let Some(extension) = empty.extension(frames, &options) else {
            return Ok(None);
        };
        let write = || {
            disk.create_directory(path)?;
            match frames {
                [] => disk.write_unsynced(&path.join(empty.store_name()), frames)?,
                _ => disk.write(&path.join(empty.store_name()), frames)?,
            }
            // Recovery rebuilds the entries if a power cut takes them.
            disk.write_unsynced(&path.join(empty.index_name()), &extension.entries)
        };
        write().map_err(|error| failed("write to", path, &error))?;
        METRICS.appended(&records);
        Ok(Some(extension.end))
    }
}
