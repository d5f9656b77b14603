//! Changes a log while no server is using it, and keeps the server's metadata consistent.

use std::{ops::Range, path::Path, time::Duration};

use percent_encoding::percent_decode_str;
use proglog::{Clock, Offset, Options, ProducerLast};
use proglog_engine::home::closed_stream;

use crate::{
    Copies, Engine, Error, ErrorKind, Home, Mode, Result,
    log::{Change, Readers, intact::check_segment},
    metadata::{
        checkpoint::{self, Checkpoint},
        config::Config,
        manifest, positions,
        state::{NO_HEADERS, record_sender},
        summary,
    },
    storage::{
        home::{CONFIG_FILE, encoded_name, is_hashed},
        set_aside,
    },
    streams::{
        CopiedState,
        clock::{self, ServerClock},
        remove_expired,
    },
    tools::verify::{has_file, home_at},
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

/// Where to truncate a log.
#[derive(Clone, Copy)]
pub enum Truncation {
    /// Removes the segments below this offset.
    Before(Offset),
    /// Removes the records above this offset.
    After(Offset),
    /// Removes the segments that are older than `age_max`. Also ends an old active segment, as retention does, so that
    /// a later truncation can remove it.
    Expired {
        /// The offset below which those segments lie: the result of [`Engine::retained_from`].
        before: Offset,
        /// The age limit.
        age_max: Duration,
    },
}

impl Truncation {
    /// Truncates a log, without regard to a server's metadata.
    pub fn apply(self, log: &dyn Engine) -> Result<()> {
        match self {
            Self::Before(offset) => log.truncate_before(offset),
            Self::After(offset) => log.truncate_after(offset),
            Self::Expired { before, age_max } => {
                remove_expired(log, before, age_max, Clock::SYSTEM.now_ms().unwrap_or(0))
            }
        }
    }

    /// Truncates a log, and updates the metadata in `home`.
    pub fn apply_in(self, home: &Home, log: &dyn Engine) -> Result<()> {
        let apply = || self.apply(log);
        match (home.backend.path(), self) {
            (Some(path), Self::Before(it) | Self::Expired { before: it, .. }) => {
                remove_records(path, log, Removal::Before(it), apply)
            }
            (Some(path), Self::After(it)) => remove_records(path, log, Removal::After(it), apply),
            (None, Self::Before(it) | Self::Expired { before: it, .. }) => {
                keep_senders(home, log, it).and_then(|()| apply())
            }
            (None, Self::After(_)) => apply(),
        }
    }
}

/// Calls `remove` to remove records from `log`, which is the open log in `directory`. If the directory belongs to a
/// server or a stream, the result is the same as if the server had removed the records: the log keeps its producers and its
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
    manifest::amend(directory, false, || {
        remove_in(directory, log, removal, remove)
    })?
}

fn remove_in<T>(
    directory: &Path,
    log: &dyn Engine,
    removal: Removal,
    remove: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let home = home_at(directory);
    let end = log.next_offset()?;
    if let Some(mut checkpoint) = load(&home, log)? {
        let change = match removal {
            Removal::Before(offset) => Change::RemoveBefore(offset),
            Removal::After(offset) => Change::CutAfter(offset),
            Removal::At(offset) => Change::Redact(offset),
            Removal::Outdated => Change::Compact,
        };
        let summary = summary::describe(&home)?.filter(|it| match removal {
            Removal::At(offset) => offset < end && summary::may_contain(it, log, offset),
            _ => false,
        });
        if let Removal::At(offset) = removal
            && (summary.is_some() || is_left_out(directory, offset)?)
        {
            checkpoint.note_redaction(log, offset)?;
        }
        let is_revised = matches!(removal, Removal::At(_) | Removal::Outdated);
        if is_revised {
            checkpoint.revise();
        }
        let must_store = checkpoint.note_change(log, change)? || is_revised;
        if must_store && checkpoint.store(log, &home).is_err() {
            // On a full disk, use the space that the server has set aside beside the log at `/`.
            home.backend.set_aside(0)?;
            checkpoint.store(log, &home)?;
        }
        if let Removal::At(offset) = removal {
            if summary.is_some() {
                check_segment(log, offset)?;
                home.backend.remove(summary::FILE)?;
                // A mirror may have copied the last revision while the summary was still there.
                checkpoint.revise();
                // Ignore errors: the summary is gone, so the redaction must go on.
                let _ = checkpoint.store(log, &home);
            }
            summary::remove_leftover(&home)?;
        }
    }
    if !matches!(removal, Removal::After(_)) && has_file(directory, positions::FILE) {
        // Update positions that a killed follower left stale. Ignore errors: a removal must work on a full disk.
        let now_ms = Clock::default().now_ms().unwrap_or_default();
        let request = positions::FollowerRequest::default();
        let _ = positions::exchange(log, None, &home, request, now_ms);
    }
    let removed = remove()?;
    let (lowest, next) = (log.lowest_offset()?, log.next_offset()?);
    if let Some(offset) = summary_offset(&home)?
        && !(lowest..=next).contains(&offset)
    {
        home.backend.remove(summary::FILE)?;
    }
    if next < end {
        note_cut(&home, log)?;
    }
    Ok(removed)
}

/// Returns whether the summary in this directory was corrected for the redaction of this record.
fn is_left_out(directory: &Path, offset: Offset) -> Result<bool> {
    let summary = summary::describe(&home_at(directory))?;
    Ok(summary.is_some_and(|it| it.without == Some(offset) && it.covers(offset)))
}

/// Like [`DirectStreams::redact`](super::direct::DirectStreams::redact), but only for `log`, the open log in `directory`.
pub fn redact_record(
    directory: &Path,
    log: &dyn Engine,
    offset: Offset,
    keeps_state: bool,
) -> Result<Copies> {
    let has_summary = || crate::tools::verify::has_summary(directory);
    let (had_summary, is_history_gone) = (has_summary(), log.lowest_offset()? > Offset(0));
    if keeps_state
        && had_summary
        && is_history_gone
        && summary::describe(&home_at(directory))?
            .is_some_and(|it| summary::may_contain(&it, log, offset))
    {
        let message = "this would delete the stream's summary, the only copy of the removed records' state; first store a corrected one, or accept the loss with keep_state=false";
        return Err(Error::new(ErrorKind::Conflict, message));
    }
    let record = log.read(offset).ok();
    remove_records(directory, log, Removal::At(offset), || {
        let is_withdrawn = had_summary && !has_summary();
        let is_summary_clean = is_withdrawn || had_summary && is_left_out(directory, offset)?;
        let is_gone = |kind| matches!(kind, ErrorKind::Gap | ErrorKind::OffsetOutOfRange);
        let mut copies = match log.redact_and_list(offset) {
            // The record was already removed from the log, so only the summary could have it.
            Err(error) if is_summary_clean && is_gone(error.kind()) => {
                Copies::new(set_aside::is_in_stream(directory, None), Vec::new())
            }
            copies => copies?,
        };
        // A stream's directory is SERVER/streams/NAME.
        copies.are_left |= directory.join(CONFIG_FILE).exists()
            && set_aside::is_in_journal(&directory.join("../.."), record.as_ref());
        copies.is_summary_withdrawn |= is_withdrawn;
        copies.is_history_gone |= is_withdrawn && is_history_gone;
        Ok(copies)
    })
}

/// Updates the metadata of a log that has become shorter, and begins a new life.
pub(crate) fn note_cut(home: &Home, log: &dyn Engine) -> Result<()> {
    let next = log.next_offset()?;
    Readers::new(home.clone()).move_back_to(next)?;
    positions::note_cut(home, next)?;
    if let Some(mut checkpoint) = load(home, log)? {
        checkpoint.store(log, home)?;
    }
    if let Some(mut config) = Config::read(home)? {
        config.begin_life(&ServerClock::load(home, Clock::default()), next);
        config.write(home)?;
    }
    Ok(())
}

/// Saves the senders' state before the records below `offset` are removed. For server logs that are not stored in a
/// directory.
fn keep_senders(home: &Home, log: &dyn Engine, offset: Offset) -> Result<()> {
    let Some(mut checkpoint) = load(home, log)? else {
        return Ok(());
    };
    let is_dispensable = checkpoint.end >= offset || checkpoint.state.is_empty();
    if !checkpoint.note_change(log, Change::RemoveBefore(offset))? {
        return Ok(());
    }
    match checkpoint.store(log, home) {
        // Skip a dispensable checkpoint on full storage: the removal is needed to free space.
        Err(error) if error.kind() == ErrorKind::Full && is_dispensable => Ok(()),
        stored => stored,
    }
}

/// Returns the sequence and offset of producer `id`'s last record from the server's state, even if it was removed.
pub fn last_sent(home: &Home, log: &dyn Engine, id: &[u8]) -> Result<Option<ProducerLast>> {
    // Without `state.json`, the state adds nothing to the log's own records. A damaged file is an error here.
    if home.read_json::<Checkpoint>(checkpoint::FILE)?.is_none() {
        return Ok(None);
    }
    Ok(load(home, log)?.and_then(|it| it.state.last(&record_sender(id))))
}

/// Stores and fetches the positions of followed files. A starting follower also gets the server's positions for removed lines.
pub fn exchange_positions(
    log: &dyn Engine,
    home: &Home,
    request: positions::FollowerRequest,
    now_ms: u64,
) -> Result<positions::Response> {
    let has_state = request.is_loading && has(home, checkpoint::FILE)?;
    let loaded = if has_state { load(home, log)? } else { None };
    let state = loaded.as_ref().map(|it| &it.state);
    positions::exchange(log, state, home, request, now_ms)
}

/// Like [`Engine::effects_for`], without a server. A damaged summary is reported, and left out.
pub fn export_effects(
    home: &Home,
    log: &dyn Engine,
    copied: Range<Offset>,
    report: impl FnOnce(&Error),
) -> Result<Option<String>> {
    let Some(loaded) = load(home, log)? else {
        return Ok(None);
    };
    let (latest, lowest) = (loaded.state.effects(loaded.next), log.lowest_offset()?);
    let mut found = CopiedState::find(log, home, loaded.own, latest, &copied)?;
    found.redacted = loaded.redacted.below(lowest);
    match summary::read(home) {
        Err(error) if error.kind() == ErrorKind::Corrupt => report(&error),
        read => found.summary = read?.and_then(|(it, bytes)| Some((it.offset?, bytes))),
    }
    // Omit a summary below the lowest offset: joined servers do not delete its file.
    found.summary.take_if(|it| it.0 < lowest);
    let all = found.into_list();
    Ok((!all.is_empty()).then(|| serde_json::json!(all).to_string()))
}

/// Like [`Engine::adopt_effects`], in a directory or on NATS. Returns `false` if the log belongs to no server.
pub fn import_effects(home: &Home, log: &dyn Engine, json: &str) -> Result<bool> {
    let own = match Config::read(home)? {
        Some(config) => config.own_start(),
        None if has(home, checkpoint::FILE)? || has(home, clock::FILE)? => NO_HEADERS,
        None => return Ok(false),
    };
    let state = CopiedState::parse(json.as_bytes())?;
    state.wanted_by(log, own)?.store(log, home, own)?;
    if let Some((offset, bytes)) = state.summary.filter(|_| own != NO_HEADERS)
        && summary::describe(home)?.is_none_or(|it| it.offset < Some(offset))
        && (log.lowest_offset()?..=log.next_offset()?).contains(&offset)
    {
        let (_, content) = summary::encode(home, offset, &bytes, None)?;
        home.backend.write(summary::FILE, &content)?;
    }
    Ok(true)
}

/// Fails if the log is a closed stream, because a direct append would reopen it. Succeeds if the metadata is damaged.
pub fn check_not_closed(home: &Home, log: &dyn Engine) -> Result<()> {
    match load(home, log) {
        Ok(Some(loaded)) if loaded.state.closed_at().is_some() => {
            Err(closed_stream(&*home.backend))
        }
        Err(error) if error.kind() != ErrorKind::Corrupt => Err(error),
        _ => Ok(()),
    }
}

/// Returns whether a home has a stream whose messages must be JSON.
pub fn takes_only_json(home: &Home) -> Result<bool> {
    Ok(Config::read(home)?.is_some_and(|it| it.is_json()))
}

/// Returns whether a home has the settings of a stream.
pub fn is_stream(home: &Home) -> Result<bool> {
    Ok(Config::read(home)?.is_some())
}

/// Returns the `Stream-Tombstone-Seconds` of the stream in a home.
pub fn tombstone_seconds(home: &Home) -> Result<Option<u64>> {
    Ok(Config::read(home)?.and_then(|it| it.retention.compact_tombstone_seconds))
}

/// Returns the offset at which the summary in a home ends, if it has one.
pub fn summary_offset(home: &Home) -> Result<Option<Offset>> {
    Ok(summary::describe(home)?.and_then(|it| it.offset))
}

/// Returns the home of a server's stream. `stream` is its directory name or its percent-encoded name.
pub fn stream_home(server: &Home, stream: &str) -> Home {
    Home::of(server.backend.stream(&encoded_name(stream)))
}

/// Returns the name of the stream in a [`stream_home`].
pub fn stream_name(server: &Home, stream: &str) -> Result<String> {
    if is_hashed(stream)
        && let Some(config) = Config::read(&stream_home(server, stream))?
    {
        return Ok(config.name);
    }
    let message =
        "the argument names no stream, because its escapes are not UTF-8; write %25 for %";
    unescape(stream).ok_or_else(|| Error::new(ErrorKind::InvalidArgument, message))
}

/// Percent-decodes a stream's name. Returns `None` if the result is not UTF-8.
pub fn unescape(name: &str) -> Option<String> {
    Some(percent_decode_str(name).decode_utf8().ok()?.into_owned())
}

/// Loads a log's state. Returns `None` if the log belongs to no server.
fn load(home: &Home, log: &dyn Engine) -> Result<Option<Checkpoint>> {
    let own = match Config::read(home)? {
        Some(config) => config.own_start(),
        None if has(home, checkpoint::FILE)? => NO_HEADERS,
        // Earlier releases stored no state for the log at `/`. The log needs a state only if it has senders.
        None if has(home, clock::FILE)? => {
            let loaded = Checkpoint::load(log, home, NO_HEADERS, &[])?;
            return Ok(Some(loaded).filter(|it| !it.state.is_empty()));
        }
        None => return Ok(None),
    };
    Checkpoint::load(log, home, own, &[]).map(Some)
}

fn has(home: &Home, file: &str) -> Result<bool> {
    Ok(home.backend.read_start(file, 0)?.is_some())
}

/// Brings a stream's metadata in line with a log that has lost its last records, as its server would.
pub(crate) fn accept_end(home: &Home) -> Result<()> {
    let log = home.open(Mode::Write, Options::new())?;
    if summary_offset(home)? > Some(log.next_offset()?) {
        summary::set_aside(home)?;
        home.backend.remove(summary::FILE)?;
    }
    note_cut(home, &*log).and(log.close())
}
