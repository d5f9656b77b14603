//! Publishes the blocks of a log, each exactly once.
//!
//! Every publish is conditional on the stream's last sequence. A publish can therefore be retried at any time: at most
//! one attempt is stored, and only one of two competing writers succeeds. If NATS refuses a publish, the writer checks
//! the stored message's header to see whether an earlier attempt succeeded. While the outcome of a publish is unknown,
//! its blocks stay buffered and nothing else is published.

mod joined;

use std::{
    mem,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use proglog::{AppendOptions, NewRecord, Offset, Options, embed::Sequencer, format::Frame};
use proglog_engine::joined::lost_race;

use self::joined::Race;
use super::{
    NatsCluster,
    block::{BATCH_MESSAGES_MAX, Block, Head, records},
    claim::Claim,
    cluster::{Fault, WRONG_SEQUENCE},
    jet_stream::JetStream,
    message::Message,
    notices::{Notice, Notices},
    producers::Producers,
    reader::{Bounds, Reader},
};
use crate::{Error, ErrorKind, Result, outage::OutageReporter};

/// The maximum size of a block with more than one frame. Larger blocks make reads costlier, because every read fetches
/// a whole block. Smaller blocks make writes costlier, because an unclustered server syncs once per block.
const BLOCK_BYTES_MAX: u64 = 64 << 10;
/// The maximum size of a batch. JetStream stores at most 1,000 messages atomically, and blocks are on average more than
/// half full.
const BATCH_BYTES_MAX: u64 = 30 << 20;
const BUFFERED_BYTES_MAX: u64 = 1 << 20;
/// A joined server's buffer limit, in full blocks. Large, so that all batches of a replica's push fit in one publish.
const JOINED_BLOCKS_MAX: u64 = 256;
/// How long calls fail immediately after the cluster is found to be unavailable. This keeps queued calls from each
/// waiting for a timeout.
const FAIL_FAST: Duration = Duration::from_millis(500);

pub(super) struct Writer {
    reader: Arc<Reader>,
    options: Options,
    counters: Arc<Counters>,
    report: OutageReporter,
    /// `None` after another writer has published.
    claim: Option<Claim>,
    /// Set only in a joined server, which races with other writers instead of holding a `claim`.
    race: Option<Race>,
    notices: Notices,
    sequencer: Sequencer,
    knows_producers: bool,
    /// The head of the last published block, with `sequence` replaced by the stream's last sequence.
    published: Head,
    buffered: Vec<Block>,
    /// The messages sent for the buffered blocks, kept for retries. Empty until the first attempt to publish them.
    sent: Vec<Message>,
    outage: Option<(Instant, Error)>,
    /// Set if a background flush failed and dropped buffered records. The next change to the log returns this error.
    unreported: Option<Error>,
}

/// Counters that are readable without the writer's lock.
#[derive(Default)]
pub(super) struct Counters {
    /// The offset after the buffered records.
    pub(super) next: AtomicU64,
    /// In a joined server, the end of the published records that this writer has caught up with.
    pub(super) published: AtomicU64,
    pub(super) buffered_bytes: AtomicU64,
    pub(super) generation: AtomicU64,
}

impl Writer {
    pub(super) fn open(
        reader: Arc<Reader>,
        options: Options,
        counters: Arc<Counters>,
        report: OutageReporter,
    ) -> Result<Self> {
        let mut writer = Self {
            sequencer: Sequencer::new(options.clone()),
            race: reader.stream.cluster.member.map(|_| Race::default()),
            notices: Notices::of_stream(&reader.stream),
            reader,
            options,
            counters,
            report,
            claim: None,
            knows_producers: false,
            published: Head::default(),
            buffered: Vec::new(),
            sent: Vec::new(),
            outage: None,
            unreported: None,
        };
        if writer.race.is_some() {
            return writer.join().map(|()| writer);
        }
        writer.settle()?;
        if writer.reader.bounds().last.sequence == 0 {
            writer.published.next = writer.options.initial_offset;
            writer.publish_empty_block()?;
            writer.refresh()?;
        }
        Ok(writer)
    }

    /// Prepares for a change: retries any publish whose outcome is unknown, and claims the log again if necessary.
    pub(super) fn settle(&mut self) -> Result<()> {
        if let Some(error) = self.unreported.take() {
            return Err(error);
        }
        if !self.sent.is_empty() {
            self.flush()?;
        }
        if self.has_lost() {
            return Err(lost_race());
        }
        if self.claim.is_none() && self.race.is_none() {
            let (claim, bounds) = self.retry(|Self { reader, .. }| {
                let (claim, bounds) = (Claim::take(&reader.stream)?, reader.refresh()?);
                remove_torn_tail(&reader.stream, bounds)?;
                Ok((claim, bounds))
            })?;
            let must_fence = claim.has_silent_rival && bounds.last.sequence > 0;
            self.claim = Some(claim);
            self.published = Head {
                sequence: bounds.sequence,
                ..bounds.last
            };

            // Fence off the other writer: an empty block makes its next publish fail. Ignore `Full`, because that
            // writer cannot publish to a full stream either.
            if must_fence
                && let Err(error) = self.publish_empty_block()
                && error.kind() != ErrorKind::Full
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Checks that the stream has a leader and that no other writer is using the stream.
    pub(super) fn check(&mut self) -> Result<()> {
        if self.race.is_some() {
            return self.refresh().map(drop);
        }
        self.settle()?;
        let bounds = self.refresh()?;
        if bounds.last.sequence > self.published.sequence {
            self.flush()?;
            self.claim = None;
            self.discard_buffered();
        }
        self.settle()
    }

    pub(super) fn end(&self) -> Head {
        self.buffered.last().map_or(self.published, |it| it.head)
    }

    /// Buffers a batch, unless it duplicates a batch that is already in the log.
    pub(super) fn append(
        &mut self,
        records: &[NewRecord<'_>],
        options: AppendOptions,
    ) -> Result<Range<Offset>> {
        if !options.copied && records.iter().any(|it| it.producer.is_some()) {
            match self.race {
                Some(_) => self.remember_for(records)?,
                None => drop(self.producers()?),
            }
        }
        let (next, latest_ms) = (self.end().next, self.end().latest_ms);
        let (offsets, frames) = self.sequencer.encode(records, options, next, latest_ms)?;
        self.buffer(frames.checked_from(next)?)?;
        Ok(offsets)
    }

    /// Buffers frames. They will be published together.
    pub(super) fn buffer(&mut self, frames: Vec<Frame>) -> Result<()> {
        let cluster = &self.reader.stream.cluster;
        let payload_bytes_max = cluster.payload_bytes_max() as u64;
        let block_bytes_max = BLOCK_BYTES_MAX.min(payload_bytes_max);
        let bytes = check_sizes(cluster, &frames)?;
        let buffered_max = match self.race {
            Some(_) => JOINED_BLOCKS_MAX * block_bytes_max,
            None => BUFFERED_BYTES_MAX,
        };
        if self.end().total_bytes - self.published.total_bytes + bytes > buffered_max {
            self.flush()?;
        }
        if self.race.is_none() {
            self.sequencer.remember(records(&frames));
        }
        let now_ms = self.options.clock.now_ms().unwrap_or(0);
        for frame in frames {
            let bytes = frame.bytes().len() as u64;
            let with_space = self
                .buffered
                .pop_if(|it| it.head.bytes + bytes <= block_bytes_max);
            let mut block = with_space.unwrap_or_else(|| Block::after(self.end()));
            block.push(frame, now_ms);
            block.split(payload_bytes_max);
            self.buffered.push(block);
        }
        self.counters.next.store(self.end().next.0, SeqCst);
        self.counters.buffered_bytes.fetch_add(bytes, SeqCst);
        Ok(())
    }

    /// Publishes an empty block. This block preserves the log's next offset when all other blocks are removed.
    pub(super) fn publish_empty_block(&mut self) -> Result<()> {
        self.buffered.push(Block::after(self.end()));
        self.flush()
    }

    /// Publishes the buffered blocks, all or none.
    pub(super) fn flush(&mut self) -> Result<()> {
        if self.buffered.is_empty() {
            return Ok(());
        }
        if self.sent.is_empty() {
            let last = self.end().sequence;
            for block in &mut self.buffered {
                block.head.following = last - block.head.sequence;
            }
            self.sent = self.buffered.iter().flat_map(Block::to_messages).collect();
        }
        let published = match self.race {
            Some(_) => self.race_to_publish(),
            None => self.retry(Self::publish),
        };
        match published {
            Ok(()) => {
                self.published = self.end();
                self.counters.buffered_bytes.store(0, SeqCst);
                self.sent.clear();
                self.reader.published(mem::take(&mut self.buffered));
                self.count_end();
                self.notices
                    .send(Notice::Published(self.published.sequence));
                Ok(())
            }
            Err(error) => {
                if error.kind() != ErrorKind::Unavailable || self.race.is_some() {
                    self.discard_buffered();
                }
                Err(error)
            }
        }
    }

    /// Flushes on behalf of a reader or the timer. If a failed flush drops records, the next change returns the error.
    pub(super) fn flush_in_background(&mut self) -> Result<()> {
        let flushed = self.flush();
        if flushed.is_err() && self.buffered.is_empty() {
            self.unreported = flushed.err();
            return Ok(());
        }
        flushed
    }

    pub(super) fn close(mut self) -> Result<()> {
        self.unreported.take().map_or_else(|| self.flush(), Err)
    }

    fn publish(&mut self) -> Result<(), Fault> {
        let (stream, after) = (&self.reader.stream, self.published.sequence);
        let answer = stream.publish_after(&self.sent, after);
        let is_refused = answer.as_ref().is_err_and(|it| it.is(WRONG_SEQUENCE));
        let refused_in = self.race.as_mut().and_then(|race| {
            race.refused_in.take_if(|_| !is_refused);
            race.refused_in
        });
        match answer {
            Ok(sequence) if sequence == self.end().sequence => return Ok(()),
            // Fail only if the stream has not grown. Otherwise an earlier attempt may have succeeded and filled the
            // stream.
            Err(fault @ Fault::Api(_)) if !fault.is(WRONG_SEQUENCE) => {
                if stream.status()?.state.last_seq <= after {
                    return Err(fault);
                }
            }
            Ok(_) | Err(Fault::Api(_)) => {}
            Err(fault) => return Err(fault),
        }
        // Check what was stored: a stale leader may have refused messages that its successor accepted.
        let is_ours = |found: &Message| self.sent.iter().any(|it| it.header == found.header);
        let last = self.end().sequence;
        match stream.next(after + 1, ">")? {
            Some(found) if found.header.is_empty() => {
                // Another program has published to the log's subject. Continue after its message.
                self.published.sequence = found.sequence;
                for block in &mut self.buffered {
                    block.head.sequence += found.sequence - after;
                }
            }
            // Another server won the race. If message `after + 1` is gone, it might have been this writer's own, so
            // also require that every attempt was refused and that the leader has not changed.
            Some(found)
                if !is_ours(&found)
                    && self.race.is_some()
                    && (found.sequence == after + 1 || stream.has_led_alone(refused_in)?) =>
            {
                return Err(lost_race().into());
            }
            Some(found) if !is_ours(&found) => {
                self.reader.refresh()?;
                self.claim = None;
                let message = "another writer has appended to the log, so this append may be missing; send it again";
                return Err(Error::new(ErrorKind::Poisoned, message).into());
            }
            Some(_) if stream.next(last, ">")?.is_some_and(|it| is_ours(&it)) => return Ok(()),
            _ => {
                let status = stream.status()?;
                if status.is_single()
                    && status.state.last_seq > after
                    && stream.next(last, ">")?.is_none()
                {
                    // Drop the claim, so that the next change claims the log again and removes the torn tail.
                    self.claim = None;
                    let message = "NATS ran out of space mid-batch; remove old records, or raise the limit in NATS";
                    return Err(Error::new(ErrorKind::Full, message).into());
                }
            }
        }
        Err(Fault::Transient(format!(
            "the log's stream does not end at the last acknowledged message ({after})"
        )))
    }

    /// Drops the buffered blocks and the state derived from them.
    fn discard_buffered(&mut self) {
        self.buffered.clear();
        self.sent.clear();
        self.knows_producers = false;
        match self.race {
            Some(_) => self.count_end(),
            None => self.counters.next.store(0, SeqCst),
        }
        self.counters.buffered_bytes.store(0, SeqCst);
        // Start a new generation to signal the loss, except after a lost race: the caller then knows what was dropped.
        (self.counters.generation).fetch_add(u64::from(!self.has_lost()), SeqCst);
    }

    fn count_end(&self) {
        self.counters.next.store(self.end().next.0, SeqCst);
        self.counters.published.store(self.published.next.0, SeqCst);
    }

    fn refresh(&mut self) -> Result<Bounds> {
        self.retry(|writer| writer.reader.refresh())
    }

    /// Runs `attempt` with retries. During an outage, tries at most once, so that clients fail fast.
    fn retry<T>(&mut self, mut attempt: impl FnMut(&mut Self) -> Result<T, Fault>) -> Result<T> {
        let reader = Arc::clone(&self.reader);
        let cluster = &reader.stream.cluster;
        let done = match &self.outage {
            Some((time, error)) if time.elapsed() < FAIL_FAST => return Err(error.clone()),
            Some(_) => cluster.retry_for(Duration::ZERO, || attempt(self)),
            None => cluster.retry(|| attempt(self)),
        };
        let error = done.as_ref().err();
        let error = error.filter(|it| it.kind() == ErrorKind::Unavailable);
        match (&self.outage, error) {
            (None, Some(error)) => (self.report)(&format!("appends are failing: {error}")),
            (Some(_), None) => (self.report)(&format!("{cluster} is available again")),
            _ => {}
        }
        self.outage = error.map(|error| (Instant::now(), error.clone()));
        done
    }

    /// Returns the sequencer, after loading the producers from the log if necessary.
    pub(super) fn producers(&mut self) -> Result<&Sequencer> {
        if self.race.is_some() {
            return self.remember_published();
        }
        if !self.knows_producers {
            self.flush()?;
            let end = self.published.next;
            let find = |it: &mut Self| Ok(Producers::below(end, None, &it.reader, &it.options)?);
            self.sequencer = self.retry(find)?.sequencer;
            self.knows_producers = true;
        }
        Ok(&self.sequencer)
    }
}

/// Removes the blocks of an incomplete batch from the end of a stream.
fn remove_torn_tail(stream: &JetStream, bounds: Bounds) -> Result<(), Fault> {
    let mut next = bounds.last.sequence + 1;
    while next <= bounds.sequence
        && let Some(message) = stream.next(next, ">")?
    {
        if !message.header.is_empty() {
            if !stream.status()?.is_single() || stream.next(bounds.sequence + 1, ">")?.is_some() {
                return Err(Fault::Transient("a batch is still being stored".to_owned()));
            }
            stream.delete_message(message.sequence)?;
        }
        next = message.sequence + 1;
    }
    Ok(())
}

/// Fails if NATS cannot store these frames together. Returns their size in bytes.
pub(super) fn check_sizes(cluster: &NatsCluster, frames: &[Frame]) -> Result<u64> {
    let bytes_max = BATCH_BYTES_MAX.min(BATCH_MESSAGES_MAX * cluster.payload_bytes_max() as u64);
    let mut total = 0;
    for frame in frames {
        total += frame.bytes().len() as u64;
        if total > bytes_max {
            let advice = match bytes_max {
                BATCH_BYTES_MAX => "split it".to_owned(),
                _ => format!("split it, or raise `max_payload` on the nodes of {cluster}"),
            };
            let message = format!(
                "record {} or its batch exceeds the {bytes_max} bytes that NATS can store atomically; {advice}",
                frame.offsets().start
            );
            return Err(Error::new(ErrorKind::TooLarge, message));
        }
    }
    Ok(total)
}
