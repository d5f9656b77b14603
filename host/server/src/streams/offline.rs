//! Removes records from a log's directory while no server is using it, and keeps the server's metadata consistent.

use std::path::Path;

use proglog::{Clock, Offset};

use super::{Config, checkpoint::Checkpoint, clock::ServerClock, redact::check_segment, summary};
use crate::{
    Engine, EngineKind, Home, Result,
    served::{Change, Readers},
};

/// The records that [`remove_records`] removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Removal {
    /// The segments below this offset.
    Before(Offset),
    /// The records above this offset.
    After(Offset),
    /// The record at this offset.
    At(Offset),
    /// The records that a compaction drops.
    Outdated,
}

/// Calls `remove` to remove records from `log`, which is the open log in `directory`. If the directory belongs to a
/// stream, the result is the same as if the server had removed the records: the stream keeps its producers and its
/// closed state, its readers detect a truncation, and a summary that may contain the records is withdrawn.
///
/// # Errors
///
/// The errors of `remove`, and of reading and writing the metadata.
pub fn remove_records<T>(
    directory: &Path,
    log: &dyn Engine,
    removal: Removal,
    remove: impl FnOnce() -> Result<T>,
) -> Result<T> {
    if !directory.is_dir() {
        return remove();
    }
    let (home, end) = (
        Home::directory(EngineKind::Native, directory),
        log.next_offset()?,
    );
    let config = Config::read(&home)?;
    if let Some(own) = config.as_ref().map(Config::own_start) {
        let change = match removal {
            Removal::Before(offset) => Change::RemoveBefore(offset),
            Removal::After(offset) => Change::CutAfter(offset),
            Removal::At(offset) => Change::Redact(offset),
            Removal::Outdated => Change::Compact,
        };
        let mut checkpoint = Checkpoint::load(log, &home, own, Vec::new())?;
        let summary = summary::describe(&home)?.filter(|it| match removal {
            Removal::At(offset) => offset < end && summary::may_contain(it, log, offset),
            _ => false,
        });
        if let (Removal::At(offset), Some(_)) = (removal, &summary) {
            checkpoint.note_redaction(log, offset)?;
        }
        let is_revised = matches!(removal, Removal::At(_) | Removal::Outdated);
        if is_revised {
            checkpoint.revise();
        }
        if checkpoint.note_change(log, own, change)? || is_revised {
            checkpoint.store(log, &home)?;
        }
        if let Removal::At(offset) = removal {
            if summary.is_some() {
                check_segment(log, offset)?;
                home.backend.remove(summary::FILE)?;
            }
            summary::remove_leftover(&home)?;
        }
    }
    let removed = remove()?;
    let (lowest, next) = (log.lowest_offset()?, log.next_offset()?);
    if let Some(offset) = summary::describe(&home)?.and_then(|it| it.offset)
        && !(lowest..=next).contains(&offset)
    {
        home.backend.remove(summary::FILE)?;
    }
    if next < end {
        Readers::new(Some(home.clone())).move_back_to(next)?;
        if let Some(mut config) = config {
            Checkpoint::load(log, &home, config.own_start(), Vec::new())?.store(log, &home)?;
            config.begin_life(&ServerClock::load(&home, Clock::default()), next);
            config.write(&home)?;
        }
    }
    Ok(removed)
}
