//! Skipping offsets, which leaves a gap in the log.

use std::sync::Arc;

use crate::log::{Log, Segment, Shared, append::Writer, commit::Leading, subscribers::Postponed};
use crate::{
    Backend, Error, Gap, GapCause, Offset, Options, Result, error::BoxedError,
    format::GAP_FRAME_BYTES_MAX, segment::create_gap_segment, sync::MutexGuard,
};

/// The maximum number of offsets in a gap that shares a segment with records. Each offset takes an index entry, so a
/// larger gap gets a segment of its own.
const OFFSETS_AMONG_RECORDS_MAX: u64 = 4096;

/// Returns whether a gap is so large that it gets a segment of its own.
pub(in crate::log) fn is_wide(gap: Gap, options: &Options) -> bool {
    gap.offsets() > OFFSETS_AMONG_RECORDS_MAX.min(options.index_entries_max())
}

impl<B: Backend> Log<B> {
    /// Skips offsets, so that the next append gets `next`. The skipped offsets are a [gap](Gap), which is not damage:
    /// reading one returns [`Error::Gap`], and iterating steps over them. Use this to copy a log whose records must
    /// keep their offsets.
    ///
    /// Up to 4,096 offsets are skipped in the same way as a record is appended: when this returns, they are as durable
    /// as [`Options::durability`] promises. Each of them takes an index entry. A larger gap, or one that an index has
    /// no room for, gets a segment of its own. This takes several syncs, and is durable when it returns. After a crash,
    /// either all these offsets are skipped or none.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] when `next` is below the next offset; [`Error::Io`], which poisons the log;
    /// [`Error::ReadOnly`], [`Error::Poisoned`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Error, Log, MemoryBackend, Offset, Options};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.append("zero")?;
    /// log.skip_to(Offset(3))?;
    /// assert_eq!(log.append("three")?, Offset(3));
    /// assert!(matches!(log.read(Offset(2)), Err(Error::Gap { next: Offset(3), .. })));
    /// assert_eq!(log.scan(..).count(), 2);
    /// assert!(log.verify()?.is_sound());
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn skip_to(&self, next: Offset) -> Result<()> {
        self.skip_to_because(next, GapCause::Skipped)
    }

    /// Skips offsets like [`Log::skip_to`], and stores the cause of the gap. Use this to give a copy of a log the same
    /// gaps.
    ///
    /// # Errors
    ///
    /// Those of [`Log::skip_to`].
    ///
    /// # Example
    ///
    /// ```
    /// # use proglog::{Log, MemoryBackend, Offset, Options};
    /// use proglog::{Error, GapCause};
    /// # let log = Log::open_on(MemoryBackend::new(), Options::new())?;
    /// log.skip_to_because(Offset(3), GapCause::Compacted)?;
    /// assert!(matches!(log.read(Offset(2)), Err(Error::Gap { cause: GapCause::Compacted, .. })));
    /// # Ok::<(), proglog::Error>(())
    /// ```
    pub fn skip_to_because(&self, next: Offset, cause: GapCause) -> Result<()> {
        self.shared.finish_awaited();
        Ok(self.shared.skip_to(next, cause)?)
    }
}

impl<B: Backend> Shared<B> {
    pub(in crate::log) fn skip_to(
        self: &Arc<Self>,
        next: Offset,
        cause: GapCause,
    ) -> Result<(), BoxedError> {
        self.check_writable()?;
        let _wakes = Postponed::begin();
        loop {
            let mut writer = self.writer()?;
            let Some(gap) = gap_to(next, cause, writer.active())? else {
                return Ok(());
            };
            if is_wide(gap, &self.options) {
                drop(writer);
                if self.skip_far(next, cause)? {
                    return Ok(());
                }
                continue;
            }
            let bytes_max = GAP_FRAME_BYTES_MAX as u64;
            if let Some(writer) = self.with_room(writer, gap.offsets(), bytes_max)? {
                return self.append_gap(writer, gap);
            }
        }
    }

    /// Appends a gap frame to the active segment, in the same way as a record.
    fn append_gap(
        self: &Arc<Self>,
        mut writer: MutexGuard<'_, Writer<B>>,
        gap: Gap,
    ) -> Result<(), BoxedError> {
        let durability = self.options.durability;
        let mapped = writer.maps();
        let before = writer.active().store_bytes();
        let appended =
            writer
                .active()
                .append_encoded(&gap.to_frame(), gap.next(), durability, mapped);
        let offsets = self.poison_if_failed(appended)?;
        let bytes = writer.active().store_bytes() - before;
        self.wait_for_durability(writer, offsets, bytes, durability)
            .map(drop)
    }

    /// Skips offsets by writing a segment that holds only the gap. Returns `false` if others have appended in the
    /// meantime, so that the gap no longer needs a segment of its own.
    fn skip_far(&self, next: Offset, cause: GapCause) -> Result<bool, BoxedError> {
        let leading = self.lead();
        let mut writer = self.writer()?;
        let gap = gap_to(next, cause, writer.active())?;
        let Some(gap) = gap.filter(|&gap| is_wide(gap, &self.options)) else {
            return Ok(false);
        };
        let skipped = self.begin_after(&leading, &mut writer, gap);
        self.poison_if_failed(skipped).map(|()| true)
    }

    /// Writes a segment that holds only `gap`, and begins the next segment. Seals all earlier segments first: the gap's
    /// segment is created with a non-empty index, which recovery takes as proof that they were sealed.
    fn begin_after(
        &self,
        leading: &Leading<'_, B>,
        writer: &mut Writer<B>,
        gap: Gap,
    ) -> Result<(), BoxedError> {
        writer.active().flush_buffer()?;
        leading.seal_all()?;
        writer.active().seal()?;
        create_gap_segment(&self.backend, gap)?;
        self.roll_past(writer, Some(gap))?;
        self.durable_is(gap.next());
        Ok(())
    }
}

/// Returns the gap from the end of the active segment to `next`, or `None` if no offset lies between them.
fn gap_to<B: Backend>(
    next: Offset,
    cause: GapCause,
    active: &Segment<B>,
) -> Result<Option<Gap>, BoxedError> {
    let given = active.next_offset();
    if next < given {
        return Err(Error::invalid(format!(
            "cannot skip to offset {next}: the log's next offset is already {given}"
        )));
    }
    if next.0 == u64::MAX {
        return Err(Error::invalid(format!(
            "offset {next} leaves no offset for a record; give a lower one"
        )));
    }
    Ok((given < next).then(|| Gap::new(given, next, cause)))
}
