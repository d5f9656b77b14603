//! Ties a stream's latest life on joined servers to its log, its cuts and the storage's era.

use proglog_engine::{
    joined::Mark,
    numbers::{Binding, Cut, History, LogId},
};

use crate::{
    Engine, ErrorKind, Home, Result,
    log::check_edition,
    storage::home::CONFIG_FILE,
    streams::{clock::ServerClock, config_file::ConfigFile},
};

/// Returns the binding to a log that was never cut. `None` on a single server.
pub(in crate::streams) fn binding(home: &Home, log: LogId) -> Option<Binding> {
    Binding::of(log, History::of(home.era()?, Cut::default()))
}

impl ConfigFile {
    /// Updates the stream's [`Binding`] to match the log. The first server to open it after a cut or in a new era begins a
    /// life. Also restarts the time to live if the last use is unknown, as for a copy or a log from a single server.
    pub(super) fn bind(&self, engine: &dyn Engine, clock: &ServerClock) -> Result<()> {
        let Some((log, storage)) = engine.joined().zip(self.home().joined()) else {
            return Ok(());
        };
        let edition = log.rewritable().map(|it| it.edition());
        let binding = match edition {
            Some(edition) => edition.binding(log.identity()),
            None => binding(self.home(), log.identity()),
        };
        if self.get().binding == binding {
            return Ok(());
        }
        let (version, mut config) = (self.home().version()?, self.read()?);
        if config.binding != binding {
            // The log's end is stable here: no server appends until the binding is stored.
            if let Some(edition) = edition {
                check_edition(engine, edition)?;
            }
            let are_uses_known = edition.is_some() && config.binding.is_some();
            if !are_uses_known && !log.catch_up()? && config.expiry.ttl_seconds.is_some() {
                log.mark(Mark::Use, None)
                    .or_else(|error| match error.kind() {
                        ErrorKind::Full => Ok(()),
                        _ => Err(error),
                    })?;
            }
            let life = clock.life_from(storage, config.lives.latest())?;
            config.begin_issued_life(life, log.published());
            config.binding = binding;
            self.home().write_json_if(CONFIG_FILE, &config, version)?;
        }
        self.set(config);
        Ok(())
    }
}
