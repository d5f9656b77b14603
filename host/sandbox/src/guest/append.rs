//! The calls that append.

use std::ops::Range;

use proglog::{
    AppendOptions, Drafts, Durability, Error, GapCause, NewRecord, Offset, ProducerLast,
    format::Frames,
};
use proglog_abi::{self as abi, Expected, Promise};

use super::{Fault, Guest, Result, returned};

/// If a batch's values total at least this many bytes, the host encodes the frames and the guest writes them verbatim.
const VERBATIM_BYTES_MIN: usize = 16 << 10;
/// Replaces `VERBATIM_BYTES_MIN` for a batch that is synced at once.
const SYNCED_VERBATIM_BYTES_MIN: usize = 1 << 10;

fn promise_of(how: AppendOptions) -> i32 {
    let (durability, copied) = (how.durability, how.copied);
    Promise { durability, copied }.encode()
}

impl Guest {
    /// Appends all records or none, and returns the offset of the first. A `now_ms` of 0 means unknown. A synced
    /// append must then wait for a [sync](Guest::sync_ticket).
    pub(crate) fn append_batch(
        &mut self,
        records: &[NewRecord<'_>],
        how: AppendOptions,
        now_ms: u64,
    ) -> Result<Offset> {
        let promise = promise_of(how);
        if let Some(first) = self.append_verbatim(records, how, promise, now_ms)? {
            return Ok(first);
        }
        let expected = Expected(how.expected_next_offset).encode();
        let result = if let [record] = records
            && record.key.is_empty()
            && record.headers.is_empty()
            && record.producer.is_none()
            && let [timestamp_ms, 0] = abi::times(record, now_ms)
            && let Ok(timestamp_ms) = i64::try_from(timestamp_ms)
        {
            // Use the simpler `append` export for a single record without key, headers or producer.
            let (ptr, len) = self.put(record.value)?;
            let params = (self.handle, ptr, len, timestamp_ms, promise, expected);
            self.call(|exports| &exports.append, params)?
        } else {
            let (ptr, len) = self.put_entries(records, now_ms)?;
            let params = (self.handle, ptr, len, promise, expected);
            self.call(|exports| &exports.append_batch, params)?
        };
        Ok(self.end_append(result, records.len() as u64, how)?.start)
    }

    /// Like [`Guest::append_batch`], but the log remembers a producer's batch as long as that of an awaited append.
    pub(crate) fn append_awaited(
        &mut self,
        records: &[NewRecord<'_>],
        how: AppendOptions,
        now_ms: u64,
    ) -> Result<Offset> {
        if records.first().is_none_or(|it| it.producer.is_none()) {
            return self.append_batch(records, how, now_ms);
        }
        let (ptr, len) = self.put_entries(records, now_ms)?;
        let expected = Expected(how.expected_next_offset).encode();
        let params = (self.handle, ptr, len, promise_of(how), expected);
        let result = self.call(|exports| &exports.append_awaited, params)?;
        Ok(self.end_append(result, records.len() as u64, how)?.start)
    }

    pub(crate) fn append_drafts(
        &mut self,
        drafts: &[u8],
        how: AppendOptions,
    ) -> Result<Range<Offset>> {
        let (ptr, len) = self.put(drafts)?;
        let expected = Expected(how.expected_next_offset).encode();
        let params = (self.handle, ptr, len, promise_of(how), expected);
        let result = self.call(|exports| &exports.append_drafts, params)?;
        self.end_append(result, Drafts::count(drafts), how)
    }

    /// Appends drafts unchanged, like [`proglog::Log::append_verbatim`].
    pub(crate) fn append_unchanged(
        &mut self,
        drafts: &[u8],
        how: AppendOptions,
    ) -> Result<Option<Range<Offset>>> {
        let first = self.next_offset()?.max(self.appended_end);
        if how.expected_next_offset.is_some_and(|it| it != first) {
            return Ok(None);
        }
        let (ptr, len) = self.put(drafts)?;
        let params = (self.handle, ptr, len, promise_of(how));
        let result = match self.call(|exports| &exports.append_verbatim, params)? {
            0 => return self.release_large_request().map(|()| None),
            1.. => first.0.cast_signed(),
            status => status.into(),
        };
        self.end_append(result, Drafts::count(drafts), how)
            .map(Some)
    }

    /// Takes the result of an export that has appended `records` records, and returns their offsets.
    #[inline]
    fn end_append(
        &mut self,
        result: i64,
        records: u64,
        how: AppendOptions,
    ) -> Result<Range<Offset>> {
        self.release_large_request()?;
        let first = self.offset(result)?;
        if records > 0 {
            self.appended(first + records, how.durability);
        }
        Ok(first..first + records)
    }

    /// Appends a large batch as frames encoded by the host, which saves the guest from copying and checksumming.
    /// Returns `None` if nothing was appended. The caller then falls back to a normal append, which reports any error.
    ///
    /// Encoding in the guest instead costs 11 % of the rate in the `batches-64` benchmark of `make bench-server`.
    fn append_verbatim(
        &mut self,
        records: &[NewRecord<'_>],
        how: AppendOptions,
        promise: i32,
        now_ms: u64,
    ) -> Result<Option<Offset>> {
        let bytes = records.iter().map(|record| record.value.len());
        let bytes_min = match how.durability.unwrap_or(self.options.durability) {
            Durability::Synced if records.len() > 1 => SYNCED_VERBATIM_BYTES_MIN,
            _ => VERBATIM_BYTES_MIN,
        };
        if bytes.fold(0, usize::saturating_add) < bytes_min || records[0].producer.is_some() {
            return Ok(None);
        }
        let first = self.next_offset()?.max(self.appended_end);
        let is_expected = how.expected_next_offset.is_none_or(|it| it == first);
        let mut timed = records.to_vec();
        for record in &mut timed {
            record.timestamp_ms.get_or_insert(now_ms);
            record.appended_ms.get_or_insert(now_ms);
        }
        let (true, Ok(drafts)) = (is_expected, Drafts::new(&timed, first, &self.options)) else {
            return Ok(None);
        };
        let request = self.request(drafts.bytes())?;
        drafts.write(self.span_mut(request)?);
        let (ptr, len) = (request.ptr.cast_signed(), request.len.cast_signed());
        let params = (self.handle, ptr, len, promise);
        let result = self.call(|exports| &exports.append_verbatim, params)?;
        self.release_large_request()?;
        if self.checked(result.into())? == 0 {
            return Ok(None);
        }
        self.appended(first.plus(records.len() as u64), how.durability);
        Ok(Some(first))
    }

    pub(crate) fn append_frames(&mut self, frames: &Frames) -> Result<()> {
        let (ptr, len) = self.put(frames.as_bytes())?;
        let result = self.call(|exports| &exports.append_frames, (self.handle, ptr, len))?;
        self.release_large_request()?;
        self.nothing(result)
    }

    /// Copies records into the request buffer, and returns their address and length.
    fn put_entries(&mut self, records: &[NewRecord<'_>], now_ms: u64) -> Result<(i32, i32)> {
        let bytes = records.iter().map(|it| abi::entry_bytes(it, now_ms));
        let request = self.request(bytes.sum())?;
        let mut out = self.span_mut(request)?;
        for record in records {
            abi::put_entry(record, now_ms, &mut out);
        }
        Ok((request.ptr.cast_signed(), request.len.cast_signed()))
    }

    pub(crate) fn skip_to(&mut self, next: Offset, cause: GapCause) -> Result<()> {
        let Ok(to) = i64::try_from(next.0) else {
            let message =
                format!("offset {next} is above the wasm engine's maximum; use the native engine");
            return Err(Error::InvalidArgument(message).into());
        };
        let cause = cause.code().cast_signed();
        self.done(|exports| &exports.skip_to, (self.handle, to, cause))?;
        self.appended(next, None);
        Ok(())
    }

    fn appended(&mut self, end: Offset, durability: Option<Durability>) {
        match durability.unwrap_or(self.options.durability) {
            Durability::Buffered => self.buffered_end = self.buffered_end.max(end),
            Durability::Synced => self.appended_end = self.appended_end.max(end),
            Durability::Written => {}
        }
    }

    /// Returns what has poisoned the log, if anything has. The ABI has no such query, so this tries an empty append.
    pub(crate) fn poison(&mut self) -> Result<Option<String>> {
        match self.append_batch(&[], Durability::Buffered.into(), 0) {
            Ok(_) => Ok(None),
            Err(Fault::Refused(error)) => Ok(match *error {
                Error::Poisoned { cause } => Some(cause),
                _ => None,
            }),
            Err(broken) => Err(broken),
        }
    }

    pub(crate) fn producer_last(&mut self, id: &[u8]) -> Result<Option<ProducerLast>> {
        let (ptr, len) = self.put(id)?;
        let result =
            self.long_call(1, |exports| &exports.producer_last, (self.handle, ptr, len))?;
        let last = self.bytes(result)?;
        match abi::pair(last) {
            Some([sequence, offset]) => Ok(Some(ProducerLast::new(sequence, Offset(offset)))),
            None if last.is_empty() => Ok(None),
            None => Err(returned("a `producer_last` result that is not 16 bytes")),
        }
    }
}
