//! The edition of a joined log, which changes with each cut, redaction or step of a compaction.

use proglog_engine::joined::{Edition, Rewritable, lost_race};

use crate::{Engine, Result};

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
