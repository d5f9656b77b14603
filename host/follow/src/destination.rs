//! The log that followed files go to, and its stored positions.

use std::{
    ops::Range,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use proglog::{AppendOptions, Durability, Header, Offset};
use proglog_engine::{Engine, Error, ErrorKind, Result};
use proglog_server::{
    Home, map_on_threads,
    metadata::exchange_positions,
    positions::{FollowerRequest, MARK_HEADER, Response},
};
use serde_json::json;

use crate::{
    followed_file::{Batch, FollowedFile},
    lines::PIECE_HEADER,
    part::now_ns,
    paths::path_text,
    settings::Settings,
};

/// With at least this many batches, they are sent concurrently, so that the server can sync them together.
const CONCURRENT_BATCHES_MIN: usize = 16;
const THREADS: usize = 8;
/// The maximum number of file positions in one request.
const POSITIONS_MAX: usize = 4096;

/// The log that the lines go to.
pub struct Destination {
    /// The log, open for writing.
    pub log: Box<dyn Engine>,
    /// Where the file positions are stored. `None` for a log on a server.
    pub home: Option<Home>,
}

/// A batch's offsets or error. `None` if it was not sent.
pub(crate) type Outcome = Option<Result<Range<Offset>>>;

impl Destination {
    /// Stores and fetches file positions.
    pub(crate) fn exchange(&self, request: FollowerRequest) -> Result<Response> {
        let (log, now_ms) = (&*self.log, now_ns() / 1_000_000);
        if let Some(home) = &self.home {
            return exchange_positions(log, home, request, now_ms);
        }
        let (mut rest, mut files_max, mut ahead) = (&request.files[..], POSITIONS_MAX, Vec::new());
        loop {
            let (files, later) = rest.split_at(rest.len().min(files_max));
            let origins = if later.is_empty() {
                &request.origins[..]
            } else {
                &[]
            };
            let sent =
                json!({ "files": files, "origins": origins, "is_loading": request.is_loading });
            let answer = match log.exchange_positions(&sent) {
                Err(error) if error.kind() == ErrorKind::TooLarge && files.len() > 1 => {
                    files_max = files.len() / 2;
                    continue;
                }
                answer => answer?,
            };
            let mut response: Response = serde_json::from_value(answer).map_err(|error| {
                Error::new(
                    ErrorKind::Io,
                    format!("the server's positions are invalid: {error}"),
                )
            })?;
            response.files.append(&mut ahead);
            if later.is_empty() {
                return Ok(response);
            }
            (rest, ahead) = (later, response.files);
        }
    }

    /// Appends one batch per file, with the log's durability. On a local log, the batches share one sync.
    pub(crate) fn append_all(
        &self,
        settings: &Settings<'_>,
        batches: Vec<(&FollowedFile, &Batch)>,
    ) -> Vec<Outcome> {
        let (log, generation) = (&*self.log, self.log.generation());
        let shares_sync =
            !settings.is_remote && batches.len() > 1 && log.durability() == Durability::Synced;
        let options = match shares_sync {
            true => Durability::Buffered.into(),
            false => AppendOptions::new(),
        };
        let is_concurrent = settings.is_remote && batches.len() >= CONCURRENT_BATCHES_MIN;
        let threads = if is_concurrent { THREADS } else { 1 };
        let has_failed = AtomicBool::new(false);
        let mut outcomes = map_on_threads(batches, threads, |(file, batch)| {
            let append = || append_one(log, settings, file, batch, options);
            let outcome = (!has_failed.load(Relaxed)).then(append)?;
            // Keep sending if the stream is full: a smaller batch may still fit.
            let is_full = |it: &Error| it.status() == Some(507) && it.is_refusal();
            let is_of_log = |it: &Error| !is_of_file(it) && !is_full(it);
            has_failed.fetch_or(outcome.as_ref().is_err_and(is_of_log), Relaxed);
            Some(outcome)
        });
        if shares_sync && let Err(error) = self.sync(generation) {
            let appended = outcomes.iter_mut().flatten().filter(|it| it.is_ok());
            appended.for_each(|it| *it = Err(error.clone()));
        }
        outcomes
    }

    /// Syncs the log. Fails if its [generation](Engine::generation) has changed, because appends may then be lost.
    fn sync(&self, generation: u64) -> Result<()> {
        self.log.sync()?;
        let message = "the log failed and was opened again";
        match self.log.generation() == generation {
            true => Ok(()),
            false => Err(Error::new(ErrorKind::Poisoned, message)),
        }
    }
}

/// Returns whether an error affects only one file's batch, and not the whole log.
pub(crate) fn is_of_file(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::TooLarge | ErrorKind::SequenceConflict
    )
}

fn append_one(
    log: &dyn Engine,
    settings: &Settings<'_>,
    file: &FollowedFile,
    batch: &Batch,
    options: AppendOptions,
) -> Result<Range<Offset>> {
    let lines = &batch.lines.records;
    let mut common = settings.record.headers.to_vec();
    if let Some(name) = settings.path_header {
        common.push(Header::new(name, path_text(&file.path)));
    }
    // Only a batch's first record can be a piece of a long line.
    let [first, last] = [0, lines.len() - 1].map(|at| {
        let mut headers = common.clone();
        if let Some(piece) = lines[at].piece {
            headers.push(Header::new(PIECE_HEADER, piece));
        }
        if at + 1 == lines.len() {
            headers.push(Header::new(MARK_HEADER, batch.mark.to_text()));
        }
        headers
    });
    let records = lines.iter().enumerate().map(|(at, line)| {
        let headers = match at {
            0 => &first,
            _ if at + 1 == lines.len() => &last,
            _ => &common,
        };
        let mut record = settings.record.headers(headers);
        record.value = batch.lines.value(line);
        record.producer(&file.id, batch.sequence(line.end))
    });
    log.append_batch_with(&records.collect::<Vec<_>>(), options)
}
