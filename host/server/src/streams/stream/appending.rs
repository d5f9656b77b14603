//! Appends to a stream: checks the requests that wait, makes room for them, and answers after their sync.

use std::sync::Arc;

use proglog::Durability;
use tokio::sync::oneshot;

use super::{Held, Open, Stream};
use crate::{
    Error, ErrorKind, Result, lock,
    metrics::METRICS,
    queue::{Queue, Worker, submit},
    shared_sync::{SharedSync, reopened},
    streams::{Append, Appended, Refusal, state::State},
};

/// After this many bytes, what a stream remembers is written again, so that opening it after a crash is fast.
const KEEP_EVERY_BYTES: u64 = 64 << 20;
/// About how many bytes a record takes beside its value and key.
const RECORD_BYTES: u64 = 40;

pub(crate) struct Job {
    request: Append,
    answer: oneshot::Sender<Result<Appended, Refusal>>,
}

impl Stream {
    /// Appends a request's messages. Requests that arrive while another is being synced share the next sync.
    pub(crate) async fn append(self: &Arc<Self>, request: Append) -> Result<Appended, Refusal> {
        self.touch();
        let (answer, answered) = oneshot::channel();
        submit(self, Job { request, answer });
        let answer = answered.await;
        // A slow sync must not use up the stream's time to live.
        self.touch();
        answer.unwrap_or_else(|_| {
            let what = "the append failed because of a bug in proglog, and may or may not have been carried out";
            Err(Error::new(ErrorKind::Trapped, what).into())
        })
    }

    /// Appends a request's messages on this thread.
    pub(in crate::streams) fn append_now(&self, request: Append) -> Result<Appended, Refusal> {
        let (answer, mut answered) = oneshot::channel();
        self.commit(vec![Job { request, answer }]);
        answered.try_recv().unwrap_or(Err(Refusal::NoSuchStream))
    }

    /// Carries out requests, one after the other, and syncs them together before they are answered.
    fn commit(&self, jobs: Vec<Job>) {
        let open = match self.open() {
            Ok(open) => open,
            Err(refusal) => {
                let mut refusal = Some(refusal);
                for job in jobs {
                    let told = refusal.take().unwrap_or(Refusal::NoSuchStream);
                    refusal = Some(again(&told));
                    let _ = job.answer.send(Err(told));
                }
                return;
            }
        };
        let is_disk_full = self.settings.limits.is_disk_full(&self.home);
        let mut held = lock(&open.held);
        let mut sync = SharedSync::begin(&*open.engine, &self.unsynced, jobs.len());
        let mut done = Vec::with_capacity(jobs.len());
        for Job { request, answer } in jobs {
            let bytes = bytes_of(&request);
            let mut options = request.options;
            options.durability.get_or_insert(Durability::Synced);
            let appended = sync.append(options, |options| {
                let state = self.state(&open, &mut held.state)?;
                if let Some(known) = state.check(&request, &self.config.content_type)? {
                    return Ok(known);
                }
                // Remove no messages for an append that the log is going to refuse.
                if options
                    .expected_next_offset
                    .is_none_or(|it| it == state.next)
                {
                    self.make_room(&open, &mut held, bytes, is_disk_full)?;
                }
                let state = self.state(&open, &mut held.state)?;
                state.append(&*open.engine, &request, options)
            });
            match &appended {
                Ok(appended) if appended.is_new => {
                    held.appended(bytes);
                    METRICS.appended(request.messages.len(), bytes);
                }
                Err(Refusal::Log(error)) if is_unknown(error) => held.state = None,
                _ => {}
            }
            done.push((answer, appended));
        }
        let mut synced = sync.finish();
        let is_outdated = |state: &State| state.is_outdated(&*open.engine);
        if held.state.as_ref().is_some_and(is_outdated) {
            synced = synced.and(Err(reopened()));
        }
        if synced.is_err() {
            held.state = None;
        } else if (held.state.is_some() || done.iter().any(|(_, appended)| appended.is_ok()))
            && let Ok(state) = self.state(&open, &mut held.state)
        {
            self.publish(state);
        }
        for (answer, appended) in done {
            let told = match (&synced, appended) {
                (Err(error), Ok(_)) => Err(error.clone().into()),
                (_, appended) => appended,
            };
            // Ignore errors: the client has left.
            let _ = answer.send(told);
        }
        self.look_after(&open, &mut held);
    }

    /// Refuses an append if the stream or the disk is full. Removes old segments first.
    fn make_room(
        &self,
        open: &Open,
        held: &mut Held,
        bytes: u64,
        is_disk_full: bool,
    ) -> Result<(), Refusal> {
        if bytes == 0 {
            return Ok(());
        }
        if is_disk_full {
            return Err(Refusal::DiskFull);
        }
        let Some(bytes_max) = self.settings.limits.bytes_max else {
            return Ok(());
        };
        if held.bytes.saturating_add(bytes) > bytes_max {
            let mut retention = self.config.kept.retention();
            // A stream that drops old messages drops some more for this append, unless that may never fit.
            if bytes <= bytes_max / 2 {
                retention.bytes_max = retention.bytes_max.map(|it| it.min(bytes_max - bytes));
            }
            self.retain_as(&retention, open, held)?;
        }
        if held.bytes.saturating_add(bytes) > bytes_max {
            return Err(Refusal::StreamFull { bytes_max });
        }
        Ok(())
    }

    /// Writes what the stream remembers and removes old segments, if enough was appended since the last time. Failures
    /// are only reported: the appends are done, and the next ones try again.
    fn look_after(&self, open: &Open, held: &mut Held) {
        let segment = self.settings.options.segment_bytes_max;
        let mut done = Ok(());
        if held.unretained_bytes >= segment.min(self.config.kept.retain_bytes.unwrap_or(u64::MAX)) {
            done = self.retain(open, held);
        }
        if held.unkept_bytes >= KEEP_EVERY_BYTES {
            done = done.and_then(|()| self.keep(open, held));
        }
        if let Err(Refusal::Log(error)) = done {
            tracing::warn!("stream {}: {error}", self.config.name);
        }
    }
}

impl Worker for Stream {
    type Job = Job;

    fn queue(&self) -> &Queue<Job> {
        &self.appends
    }

    fn carry_out(&self, jobs: Vec<Job>) {
        self.commit(jobs);
    }
}

impl Held {
    fn appended(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.unkept_bytes += bytes.max(1);
        self.unretained_bytes += bytes;
    }
}

/// Returns about how many bytes the messages of a request take in the log.
fn bytes_of(request: &Append) -> u64 {
    let bytes = request.messages.iter().map(|message| {
        let headers = message
            .headers
            .iter()
            .map(|it| it.name.len() + it.value.len());
        message.value.len() + message.key.len() + headers.sum::<usize>()
    });
    let messages: u64 = bytes.map(|bytes| bytes as u64 + RECORD_BYTES).sum();
    let producer = request.producer.as_ref().map_or(0, |it| it.id.len());
    let seq = request.stream_seq.as_ref().map_or(0, String::len);
    // A full stream can still be closed.
    match messages {
        0 => 0,
        _ => messages + (producer + seq) as u64,
    }
}

/// Returns whether it is unknown after this error what the log holds.
fn is_unknown(error: &Error) -> bool {
    error.kind().leaves_outcome_unknown() || error.kind() == ErrorKind::Closed
}

/// Returns the same refusal for another request.
fn again(refusal: &Refusal) -> Refusal {
    match refusal {
        Refusal::Log(error) => Refusal::Log(error.clone()),
        _ => Refusal::NoSuchStream,
    }
}
