//! The calls that read records, and describe the log.

use bytes::Bytes;
use proglog::{
    Damaged, Offset, Record,
    format::Frames,
    report::{Location, Report, SegmentSummary},
};
use proglog_abi as abi;
use proglog_engine::ErrorKind;

use super::{Guest, Result, returned};

/// Maximum number of bytes of frames that are requested at once.
const BATCH_BYTES_MAX: usize = 64 << 20;

impl Guest {
    pub(crate) fn read(&mut self, offset: Offset) -> Result<Record> {
        let at = self.offset_arg(offset)?;
        let result = self.call(|exports| &exports.read, (self.handle, at))?;
        // The guest has verified the checksum, so check only what makes the record safe to use.
        let (frame, mut end) = (self.bytes(result)?, 0);
        let record = Record::next_in(frame, &mut end).filter(|_| end == frame.len());
        let record = (record.unwrap_or(Err(Damaged::Length)))
            .map_err(|damaged| returned(format!("a damaged record: {damaged}")))?;
        if record.offset() != offset {
            let what = format!("record {} instead of record {offset}", record.offset());
            return Err(returned(what));
        }
        Ok(record.to_record())
    }

    /// Reads frames like [`Guest::read_batch`], but leaves their checks to the caller.
    pub(crate) fn read_frames(&mut self, from: Offset, bytes_max: usize) -> Result<Bytes> {
        let at = self.offset_arg(from)?;
        let bytes_max = i32::try_from(bytes_max.min(BATCH_BYTES_MAX)).unwrap_or(i32::MAX);
        let params = (self.handle, at, bytes_max);
        let result = self.call(|exports| &exports.read_batch, params)?;
        Ok(Bytes::copy_from_slice(self.bytes(result)?))
    }

    pub(crate) fn read_batch(&mut self, from: Offset, bytes_max: usize) -> Result<Frames> {
        let frames = self.read_frames(from, bytes_max)?;
        let (mut expected, mut at) = (from, 0);
        while let Some(record) = Record::next_in(&frames, &mut at) {
            // Record offsets must increase, though they may skip gaps.
            let Some(record) = record.ok().filter(|record| record.offset() >= expected) else {
                return Err(returned(format!("an invalid record at offset {expected}")));
            };
            expected = record.offset().next();
        }
        Ok(Frames::new(frames))
    }

    /// Returns bytes of a store, like [`proglog::Log::read_unchecked_into`].
    pub(crate) fn read_unchecked(&mut self, from: Offset, bytes_max: usize) -> Result<&[u8]> {
        let at = self.offset_arg(from)?;
        let bytes_max = i32::try_from(bytes_max.min(BATCH_BYTES_MAX)).unwrap_or(i32::MAX);
        let params = (self.handle, at, bytes_max);
        let result = self.call(|exports| &exports.read_unchecked, params)?;
        self.bytes(result)
    }

    pub(crate) fn first_since(&mut self, timestamp_ms: u64) -> Result<Offset> {
        // Clamp: the ABI takes an `i64`.
        let timestamp_ms = i64::try_from(timestamp_ms).unwrap_or(i64::MAX);
        let result = self.long_call(
            1,
            |exports| &exports.first_since,
            (self.handle, timestamp_ms),
        )?;
        self.offset(result)
    }

    pub(crate) fn refresh(&mut self) -> Result<()> {
        self.done(|exports| &exports.refresh, self.handle)
    }

    pub(crate) fn lowest_offset(&mut self) -> Result<Offset> {
        let result = self.call(|exports| &exports.lowest_offset, self.handle)?;
        self.offset(result)
    }

    pub(crate) fn next_offset(&mut self) -> Result<Offset> {
        let result = self.call(|exports| &exports.next_offset, self.handle)?;
        self.offset(result)
    }

    /// Like [`Guest::next_offset`], but returns `u64::MAX` if the offset is too high for the module to report.
    pub(crate) fn end(&mut self) -> Result<Offset> {
        match self.next_offset() {
            Err(e) if e.is(ErrorKind::InvalidArgument) => Ok(Offset(u64::MAX)),
            next => next,
        }
    }

    pub(crate) fn durable_offset(&mut self) -> Result<Offset> {
        let result = self.call(|exports| &exports.durable_offset, self.handle)?;
        self.offset(result)
    }

    pub(crate) fn locate(&mut self, offset: Offset) -> Result<Location> {
        let at = self.offset_arg(offset)?;
        let result = self.call(|exports| &exports.locate, (self.handle, at))?;
        abi::place_of(self.bytes(result)?).ok_or_else(|| returned("an invalid location"))
    }

    pub(crate) fn recovery_report(&mut self) -> Result<Report> {
        let result = self.call(|exports| &exports.recovery_report, self.handle)?;
        self.json(result)
    }

    pub(crate) fn segments(&mut self) -> Result<Vec<SegmentSummary>> {
        let result = self.call(|exports| &exports.segments, self.handle)?;
        self.json(result)
    }
}
