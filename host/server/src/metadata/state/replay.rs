//! Reads the effects of a log's records.

use std::{cell::OnceCell, ops::Range};

use proglog::{Offset, Record};

use super::effect::{ANNOUNCED, Effect, HEADERS};
use crate::{Engine, Error, Result, log::intact::sound_records};

/// Passes the effects of records to `visit`, in offset order. Each batch yields at least one effect, which may be
/// empty.
pub(crate) struct Replay<'a, F> {
    engine: &'a dyn Engine,
    /// Reserved headers of records below this offset are ignored.
    own: Offset,
    visit: F,
    /// The latest record of an unfinished batch, with the [`Effect::batch`] so far.
    unfinished: Option<(Record, Option<(u64, Offset)>)>,
    /// The first record of the unfinished batch, if it has the header [`ANNOUNCED`].
    announcing: Option<Record>,
    /// The segments' base offsets. A cut starts a new segment, so a segment boundary ends any unfinished batch.
    bases: OnceCell<Option<Vec<Offset>>>,
    /// The offset after the latest record.
    pub(crate) next: Offset,
    pub(crate) found: Replayed,
}

#[derive(Default)]
pub(crate) struct Replayed {
    /// The size of the records' frames.
    pub(crate) bytes: u64,
    /// The offset after the last missing or damaged record.
    pub(crate) absent_below: Option<Offset>,
    pub(crate) damage: Option<Error>,
}

/// Replays the records at these offsets.
pub(crate) fn replay(
    engine: &dyn Engine,
    offsets: Range<Offset>,
    own: Offset,
    visit: impl FnMut(Effect),
) -> Result<Replayed> {
    let (mut replay, end) = (Replay::new(engine, offsets.start, own, visit), offsets.end);
    if !offsets.is_empty() {
        replay.found.damage = sound_records(engine, offsets, |record| replay.push(record))?;
        replay.pass(end);
    }
    Ok(replay.found)
}

impl<'a, F: FnMut(Effect)> Replay<'a, F> {
    pub(crate) fn new(engine: &'a dyn Engine, start: Offset, own: Offset, visit: F) -> Self {
        Self {
            engine,
            own,
            visit,
            unfinished: None,
            announcing: None,
            bases: OnceCell::new(),
            next: start,
            found: Replayed::default(),
        }
    }

    pub(crate) fn push(&mut self, record: &Record) {
        let (offset, batch_last) = (record.offset(), record.batch_last());
        let is_continued = |(last, _): &(Record, _)| {
            // A producer's batch goes on after damaged or removed records.
            let producers = last.producer().zip(record.producer());
            let segment = |bases: &[Offset], offset| bases.partition_point(|&it| it <= offset);
            (last.offset().next() == offset || producers.is_some_and(|(a, b)| a.id == b.id))
                && last.batch_last() == batch_last
                && (self.bases()).is_none_or(|it| segment(it, last.offset()) == segment(it, offset))
                && !(last.headers()).any(|(name, _)| HEADERS.contains(&name) && name != ANNOUNCED)
        };
        let is_continued = self.unfinished.as_ref().is_some_and(is_continued);
        let batch = match self.unfinished.take_if(|_| is_continued) {
            Some((_, batch)) => batch,
            None => record.producer().map(|it| (it.sequence, offset)),
        };
        self.pass(offset);
        self.next = offset.next();
        self.found.bytes += record.frame().len() as u64;
        (self.announcing).take_if(|it| offset == batch_last || it.batch_last() != batch_last);
        if offset == batch_last {
            return self.end_at(record, batch);
        }
        if offset >= self.own && record.headers().any(|it| it.0 == ANNOUNCED) {
            self.announcing = Some(record.clone());
        }
        self.unfinished = Some((record.clone(), batch));
    }

    /// Returns `None` if the segments cannot be listed.
    fn bases(&self) -> Option<&[Offset]> {
        let find = || {
            let segments = self.engine.segments().ok()?;
            Some(segments.iter().map(|it| it.base).collect())
        };
        self.bases.get_or_init(find).as_deref()
    }

    /// Skips ahead to `end`, treating unread offsets as absent. Emits the effect of any batch left unfinished.
    fn pass(&mut self, end: Offset) {
        if let Some((last, batch)) = self.unfinished.take() {
            self.end_at(&last, batch);
        }
        if self.next < end {
            self.found.absent_below = Some(end);
        }
        let first = self.announcing.take_if(|it| it.batch_last() < end);
        if let Some(effect) = first.and_then(|it| self.announced_by(&it)) {
            (self.visit)(effect);
        }
    }

    fn end_at(&mut self, last: &Record, batch: Option<(u64, Offset)>) {
        let mut effect = Effect::of(last, self.own);
        effect.batch = effect.batch.and(batch);
        (self.visit)(effect);
    }

    /// Returns the effect in a record's [`ANNOUNCED`] header, unless a cut has shortened the batch. A cut shows as a
    /// segment that begins within the batch or, in a copy, as a batch that is shorter than announced.
    fn announced_by(&self, first: &Record) -> Option<Effect> {
        let (_, json) = first.headers().find(|it| it.0 == ANNOUNCED)?;
        let effect: Effect = serde_json::from_slice(json).ok()?;
        let later = first.offset().next()..=first.batch_last();
        let is_whole = effect.offset.0 == u64::from(first.batch_remaining())
            && !self.bases()?.iter().any(|it| later.contains(it));
        is_whole.then(|| Effect {
            offset: first.batch_last(),
            ..effect
        })
    }
}
