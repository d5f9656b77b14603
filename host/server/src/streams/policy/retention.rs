//! Decides which records a retention removes.
//!
//! An engine removes whole segments until its log is within the size limit. That can be far too much, so a server spares the
//! newest message, and an *oversized* segment: one that is larger than the limit's own segments.

use std::time::Duration;

use proglog::{Offset, Retention, report::SegmentSummary};
use serde::Serialize;

use super::clustered::as_race;
use crate::{
    Engine, Outcome, Result,
    log::{Bounds, Change, Policy, Summary},
    streams::{Settings, settings::segment_bytes_for},
};

/// The records that a new retention removes.
#[derive(Serialize)]
pub(crate) struct Forecast {
    /// The number of offsets that go at once.
    now: u64,
    /// The number of offsets that go with later appends: those in an oversized segment, or beyond the server's limit.
    later: u64,
    /// Whether the summary goes, at once or later, because records after it do.
    summary: bool,
}

impl Forecast {
    pub(in crate::streams) fn of(
        settings: &Settings,
        engine: &dyn Engine,
        bounds: &Bounds,
        retention: &Retention,
    ) -> Outcome<Self> {
        let (mut retention, now_ms) = settings.clock.guard(retention);
        let mut on_append = Retention::new();
        on_append.bytes_max = size_limit(settings, retention.bytes_max);
        let first_later = match oversized(settings, engine, &on_append)? {
            Some(segment) => segment.next,
            None if on_append.bytes_max == retention.bytes_max => Offset(0),
            None => first_by_size(
                engine,
                on_append.bytes_max,
                first_spared(bounds.end(), None),
            )?,
        };
        let oversized = oversized(settings, engine, &retention)?;
        let spared = first_spared(bounds.end(), oversized.as_ref());
        let by_size = first_by_size(engine, retention.bytes_max.take(), spared)?;
        let first = by_size.max(engine.retained_from(&retention, Some(now_ms))?);
        let summary = bounds.summary.as_deref();
        let summary_end = summary
            .and_then(|it| it.offset)
            .filter(|&it| Some(it) != bounds.closed_at);
        Ok(Self {
            now: first.min(bounds.end()).0.saturating_sub(bounds.lowest.0),
            later: first_later.0.saturating_sub(first.0),
            summary: summary_end.is_some_and(|it| it < first.max(first_later)),
        })
    }
}

/// Returns whether a summary has replaced all messages of a closed stream. Retention then keeps the closing record, because
/// the summary would go with it.
pub(in crate::streams) fn is_only_summary(
    lowest: Offset,
    summary: Option<&Summary>,
    closed_at: Option<Offset>,
) -> bool {
    closed_at == Some(lowest) && summary.is_some_and(|it| it.offset == closed_at)
}

/// Returns the size to which appends trim a stream: the lower of its own limit and the server's.
fn size_limit(settings: &Settings, retain_bytes: Option<u64>) -> Option<u64> {
    retain_bytes.map(|it| it.min(settings.limits.bytes_max.unwrap_or(u64::MAX)))
}

/// Returns the segment in which the size limit ends, if it is oversized.
pub(in crate::streams) fn oversized(
    settings: &Settings,
    engine: &dyn Engine,
    retention: &Retention,
) -> Result<Option<SegmentSummary>> {
    // A cluster lists one segment, but removes it block by block.
    let Some(bytes_max) = retention.bytes_max.filter(|_| settings.home.disk.is_some()) else {
        return Ok(None);
    };
    let mut bytes = 0;
    let last = engine.segments()?.into_iter().rfind(|it| {
        bytes += it.store_bytes;
        bytes >= bytes_max
    });
    // Any segment may exceed its size by its last record.
    let filled = |it: &SegmentSummary| {
        engine
            .locate(Offset(it.next.0.saturating_sub(1)))
            .map_or(it.store_bytes, |it| it.position)
    };
    Ok(last.filter(|it| filled(it) >= segment_bytes_for(bytes_max)))
}

/// Returns whether `retention` spares a segment from before the stream got its [`size_limit`]. A large last batch makes a segment
/// oversized too, but that batch begins within the usual size.
pub(super) fn has_earlier_segment(
    settings: &Settings,
    engine: &dyn Engine,
    retain_bytes: Option<u64>,
    retention: &Retention,
) -> Result<bool> {
    let limit = size_limit(settings, retain_bytes);
    let Some((limit, segment)) = limit.zip(oversized(settings, engine, retention)?) else {
        return Ok(false);
    };
    // Under the server's present limit, not even a large batch would have made this segment.
    if settings.check_size(segment.store_bytes).is_err() {
        return Ok(true);
    }
    let (mut low, mut high) = (segment.base.0, segment.next.0.saturating_sub(1));
    while low < high {
        let middle = low.midpoint(high);
        match engine.read(Offset(middle)) {
            Ok(record) if record.batch_last().next() >= segment.next => high = middle,
            _ => low = middle + 1,
        }
    }
    Ok(engine
        .locate(Offset(low))
        .is_ok_and(|it| it.position >= segment_bytes_for(limit)))
}

/// Returns the first offset that a size limit must keep, in a log whose messages end at `end`.
pub(in crate::streams) fn first_spared(end: Offset, oversized: Option<&SegmentSummary>) -> Offset {
    let newest = Offset(end.0.saturating_sub(1));
    oversized.map_or(newest, |it| it.base.min(newest))
}

fn first_by_size(engine: &dyn Engine, bytes_max: Option<u64>, spared: Offset) -> Result<Offset> {
    let Some(bytes_max) = bytes_max else {
        return Ok(Offset(0));
    };
    let of_stores = Retention::new().bytes_max(bytes_max).of_stores();
    let first = engine.retained_from(&of_stores, None)?;
    Ok(match first > spared {
        true => engine
            .locate(spared)
            .map_or(spared, |it| it.segment.min(spared)),
        false => first,
    })
}

/// Enforces `retention`, whose size limit keeps the records from `spared` on. First lets `policy` save the effects of the
/// records to be removed.
pub(in crate::streams) fn retain(
    policy: &mut dyn Policy,
    engine: &dyn Engine,
    mut retention: Retention,
    now_ms: u64,
    spared: Offset,
) -> Outcome<()> {
    if let bytes_max @ Some(_) = retention.bytes_max.take() {
        remove_before(policy, engine, first_by_size(engine, bytes_max, spared))?;
    }
    if retention == Retention::new() {
        return Ok(());
    }
    let first = engine.retained_from(&retention, Some(now_ms));
    if engine.joined().is_some() {
        return remove_before(policy, engine, first);
    }
    policy.prepare(engine, Change::RemoveBefore(first?))?;
    // This also starts a new segment if the active one is old, so that a busy log's records can expire.
    Ok(engine.enforce_retention_with(&retention, Some(now_ms))?)
}

/// Removes the segments below `before`, which are older than `age_max`. Then begins a new segment if the active one is
/// old, because the records of a log that is in use could otherwise stay until that segment is full.
pub(crate) fn remove_expired(
    engine: &dyn Engine,
    before: Offset,
    age_max: Duration,
    now_ms: u64,
) -> Result<()> {
    engine.truncate_before(before)?;
    let (retention, now_ms) = (Retention::new().age_max(age_max), Some(now_ms));
    // Leave records that have expired meanwhile to the next call: the caller has not saved their effects.
    if engine.joined().is_none()
        && engine.retained_from(&retention, now_ms)? <= engine.lowest_offset()?
    {
        engine.enforce_retention_with(&retention, now_ms)?;
    }
    Ok(())
}

fn remove_before(
    policy: &mut dyn Policy,
    engine: &dyn Engine,
    first: Result<Offset>,
) -> Outcome<()> {
    let first = match engine.joined() {
        // A joined server removes only records whose effects it knows.
        Some(log) => first.map_err(|it| as_race(it.into()))?.min(log.published()),
        None => first?,
    };
    if first <= engine.lowest_offset()? {
        return Ok(());
    }
    policy.prepare(engine, Change::RemoveBefore(first))?;
    Ok(engine.truncate_before(first)?)
}
