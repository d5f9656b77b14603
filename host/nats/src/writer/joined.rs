//! The writer of a joined server. It has no claim, and expects to lose races.

use std::{mem, sync::atomic::Ordering::SeqCst};

use proglog::{NewRecord, Offset, embed::Sequencer};
use proglog_engine::{
    blocks::may_repeat,
    joined::{Mark, is_lost_race, lost_race},
};

use super::{Writer, remove_torn_tail};
use crate::{
    Error, ErrorKind, Result,
    block::{Block, Head, records},
    cluster::{Fault, NO_RESPONDERS},
    jet_stream::Term,
    producers::Producers,
};

#[derive(Default)]
pub(super) struct Race {
    /// Whether buffered blocks were dropped because another server has published first.
    is_lost: bool,
    /// Whether the leader has confirmed the log's end in this turn.
    is_confirmed: bool,
    /// Whether an attempt to publish the buffered blocks has had no answer.
    pub(super) is_in_doubt: bool,
    /// The settled term from before the first publish attempt. Cleared if any attempt ends other than in a refusal.
    pub(super) refused_in: Option<Term>,
    /// Whether the stream may end with a part of a batch.
    is_torn: bool,
    /// The sequencer has seen the records below this offset. It never sees buffered records, because it could not
    /// forget them after a lost race.
    remembered: Option<Offset>,
}

impl Writer {
    /// Finds the log's end, and initializes an empty log. A stream's log is initialized only during its creation.
    pub(super) fn join(&mut self) -> Result<()> {
        let (is_new, is_pinned) = (self.reader.stream.is_new, self.reader.stream.is_served);
        self.catch_up(!is_new)?;
        if self.published.sequence > 0 && self.reader.bounds().last.sequence > 0 || is_pinned {
            return Ok(());
        }
        self.published.next = self.options.initial_offset;
        match self.publish_empty_block() {
            Err(error) if !is_lost_race(&error) => Err(error),
            Ok(()) if is_new => Ok(()),
            _ => self.catch_up(true).map(drop),
        }
    }

    fn race(&mut self) -> &mut Race {
        self.race.get_or_insert_default()
    }

    pub(crate) fn has_lost(&self) -> bool {
        self.race.as_ref().is_some_and(|it| it.is_lost)
    }

    pub(crate) fn begin_turn(&mut self) {
        self.race().is_confirmed = false;
    }

    /// Advances to the end that the reader knows, unless records are buffered. Returns whether the log has ended.
    pub(crate) fn catch_up(&mut self, must_look: bool) -> Result<bool> {
        if must_look || self.has_lost() {
            self.refresh()?;
            self.race().is_confirmed = true;
        }
        let bounds = self.reader.bounds();
        if self.buffered.is_empty() && bounds.sequence > self.published.sequence {
            self.race().is_torn = bounds.sequence > bounds.last.sequence;
            let must_reload = bounds.last.reloads != self.published.reloads;
            self.counters
                .generation
                .fetch_add(must_reload.into(), SeqCst);
            self.published = Head {
                sequence: bounds.sequence,
                ..bounds.last
            };
        }
        self.race().is_lost = false;
        self.count_end();
        Ok(self.published.is_end)
    }

    /// Deletes the log's NATS stream. Marks the turn as confirmed, because a deleted log has no end to check.
    pub(crate) fn erase(&mut self) -> Result<()> {
        self.reader.stream.delete()?;
        self.race().is_confirmed = true;
        Ok(())
    }

    pub(crate) fn confirm(&mut self) -> Result<()> {
        self.settle()?;
        self.flush()?;
        if !self.race().is_confirmed && self.refresh()?.last.sequence > self.published.sequence {
            self.race().is_lost = true;
            return Err(lost_race());
        }
        Ok(())
    }

    pub(crate) fn mark(&mut self, mark: Mark, sequence: Option<u64>) -> Result<()> {
        self.settle()?;
        self.flush()?;
        if sequence.is_some_and(|it| it != self.published.sequence) {
            return Err(lost_race());
        }
        let mut block = Block::after(self.published);
        block.head.is_end = mark == Mark::End;
        block.head.reloads = (block.head.reloads).wrapping_add((mark == Mark::Reload).into());
        self.buffered.push(block);
        self.flush()
    }

    /// Publishes the messages in `sent`. After an error the caller must drop them. If NATS still stores them later,
    /// this writer treats them as another server's messages.
    pub(super) fn race_to_publish(&mut self) -> Result<()> {
        if self.published.is_end {
            return Err(Error::new(ErrorKind::NotFound, "the log was deleted"));
        }
        self.race().is_in_doubt = false;
        self.race().refused_in = self.reader.stream.settled_term();
        let published = self.retry(Self::attempt_to_publish);
        let (first, next) = (self.published.next, self.end().next);
        match published {
            Ok(()) => {
                if self.race().remembered == Some(first) {
                    let blocks = self.buffered.iter();
                    (self.sequencer).remember(blocks.flat_map(|it| records(&it.frames)));
                    self.race().remembered = Some(next);
                }
                self.race().is_confirmed = true;
                Ok(())
            }
            Err(error) if error.kind() == ErrorKind::NotFound && self.race().is_in_doubt => {
                let message = "the log was deleted during this append; send it again";
                Err(Error::new(ErrorKind::Poisoned, message))
            }
            Err(error) => {
                self.race().is_lost = is_lost_race(&error);
                Err(error)
            }
        }
    }

    fn attempt_to_publish(&mut self) -> Result<(), Fault> {
        if self.race().is_torn {
            let bounds = self.reader.refresh()?;
            if bounds.sequence > self.published.sequence {
                return Err(lost_race().into());
            }
            remove_torn_tail(&self.reader.stream, bounds)?;
            self.race().is_torn = false;
        }
        let published = self.publish();
        if let Err(Fault::Transient(why)) = &published {
            self.race().is_in_doubt |= why != NO_RESPONDERS;
            // Check that the stream still exists: a publish to a deleted stream gets no response, just as in an outage.
            self.reader.stream.status()?;
        }
        published
    }

    /// Loads into the sequencer all records that `batch` may duplicate.
    pub(super) fn remember_for(&mut self, batch: &[NewRecord<'_>]) -> Result<()> {
        // Flush possible duplicates first, because the sequencer sees only published records.
        if may_repeat(batch, self.buffered.iter().flat_map(|it| &it.frames)) {
            self.flush()?;
        }
        self.remember_published()?;
        // If the sequencer is ahead of this writer, another server has appended records and already removed them.
        if Some(self.published.next) < self.race().remembered {
            self.race().is_lost = true;
            self.discard_buffered();
            return Err(lost_race());
        }
        Ok(())
    }

    /// Updates the sequencer with the published records that it has not seen yet, and returns it.
    pub(crate) fn remember_published(&mut self) -> Result<&Sequencer> {
        let end = self.published.next;
        if self.race().remembered != Some(end) {
            let sequencer = mem::replace(&mut self.sequencer, Sequencer::new(self.options.clone()));
            let known = (self.race().remembered.take()).map(|end| Producers { sequencer, end });
            let found = Producers::below(end, known, &self.reader, &self.options)?;
            (self.sequencer, self.race().remembered) = (found.sequencer, Some(found.end));
        }
        Ok(&self.sequencer)
    }
}
