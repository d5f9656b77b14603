//! The edition of a joined log, which changes with each cut, redaction or step of a compaction.

use proglog_engine::joined::{Edition, Rewritable, lost_race};

use super::Policy;
use crate::{
    Engine, ErrorKind, Outcome, Result,
    storage::home::{Racing, until_won},
};

pub(crate) fn rewritable(engine: &dyn Engine) -> Option<&dyn Rewritable> {
    engine.joined()?.rewritable()
}

pub(crate) fn edition_of(engine: &dyn Engine) -> Edition {
    rewritable(engine)
        .map(Rewritable::edition)
        .unwrap_or_default()
}

/// Fails as a lost race unless the stored log still has `edition`. To store data derived from the records, read the
/// metadata version, call this function, then write conditionally on that version. A rewrite after this check changes
/// the version, so the write fails.
pub(crate) fn check_edition(engine: &dyn Engine, edition: Edition) -> Result<()> {
    match engine.joined().filter(|it| it.rewritable().is_some()) {
        Some(log) if log.look()?.edition != edition => Err(lost_race()),
        _ => Ok(()),
    }
}

/// Rebuilds the policy's state, and returns the engine generation that it was built from. Retries if another server
/// rewrites the log meanwhile.
pub(super) fn recover(policy: &mut dyn Policy, engine: &dyn Engine) -> Outcome<u64> {
    until_won(|| {
        let (generation, edition) = (engine.generation(), edition_of(engine));
        let lowest = || engine.joined().and_then(|_| engine.lowest_offset().ok());
        let lowest_before = lowest();
        match policy.recover(engine) {
            Err(error) if error.is_lost_race() => catch_up(engine)?,
            // Another server has removed records meanwhile.
            Err(error)
                if error.log_kind() == Some(ErrorKind::OffsetOutOfRange)
                    && lowest() != lowest_before =>
            {
                catch_up(engine)?;
            }
            _ if edition != edition_of(engine) => {}
            recovered => return recovered.map(|()| generation),
        }
        Err(lost_race().into())
    })
}

/// Brings a joined server's engine up to date with the stored log. The caller must hold the writer's lock.
pub(super) fn catch_up(engine: &dyn Engine) -> Result<()> {
    if let Some(log) = engine.joined() {
        log.look()?;
        log.catch_up()?;
    }
    Ok(())
}
