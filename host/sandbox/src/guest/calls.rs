//! Calls the module's exports, checks their results, and passes bytes through the module's memory.

use proglog::{Error, Offset};
use proglog_abi::{self as abi, Span};
use serde::de::DeserializeOwned;
use wasmtime::{Instance, Store, Trap, TypedFunc, WasmParams, WasmResults};

use super::{Fault, Guest, Result, returned, ticker};
use crate::wasi::{State, bytes_of, range_of};

/// The request buffer is at least `REQUEST_BYTES_MIN` long. A buffer above `REQUEST_BYTES_KEPT` is freed after use.
const REQUEST_BYTES_MIN: u32 = 4 << 10;
const REQUEST_BYTES_KEPT: u32 = 16 << 20;

impl Guest {
    /// Calls an export that may read or write the whole log up to `scans` times, with an extended time limit.
    pub(super) fn long_call<P: WasmParams, R: WasmResults>(
        &mut self,
        scans: u64,
        export: impl FnOnce(&Exports) -> &TypedFunc<P, R>,
        params: P,
    ) -> Result<R> {
        let before = std::mem::replace(&mut self.store.data_mut().scans_left, scans);
        let result = self.call(export, params);
        self.store.data_mut().scans_left = before;
        result
    }

    /// Calls an export, and stops it if it exceeds its time limit.
    pub(super) fn call<P: WasmParams, R: WasmResults>(
        &mut self,
        export: impl FnOnce(&Exports) -> &TypedFunc<P, R>,
        params: P,
    ) -> Result<R> {
        let _call = ticker().map_err(Fault::Broken)?.call();
        self.store.set_epoch_deadline(self.call_epochs);
        let function = export(&self.exports);
        #[cfg(feature = "test-guests")]
        if std::ptr::addr_eq(function, &self.exports.append) {
            self.sandbox.call_counts.count_append();
        } else if std::ptr::addr_eq(function, &self.exports.read) {
            self.sandbox.call_counts.count_read();
        }
        let result = function.call(&mut self.store, params);
        result.map_err(|error| self.broken_by(&error))
    }

    #[cold]
    fn broken_by(&self, error: &anyhow::Error) -> Fault {
        let timeout = self.sandbox.limits.call_timeout;
        let words = self.store.data().guest_stderr.text();
        Fault::Broken(match (error.downcast_ref::<Trap>(), words) {
            (Some(Trap::Interrupt), _) => format!("it took more than {timeout:?}"),
            (Some(trap), Some(words)) => format!("{trap}: {words}"),
            (Some(trap), None) => trap.to_string(),
            (None, _) => error.root_cause().to_string(),
        })
    }

    /// Calls an export that returns 0 on success, or a negative error status.
    pub(super) fn done<P: WasmParams>(
        &mut self,
        export: impl FnOnce(&Exports) -> &TypedFunc<P, i32>,
        params: P,
    ) -> Result<()> {
        let result = self.call(export, params)?;
        self.nothing(result)
    }

    /// Checks a result that must be 0 (success) or a negative error status.
    pub(super) fn nothing(&mut self, result: i32) -> Result<()> {
        match self.checked(result.into())? {
            0 => Ok(()),
            other => Err(returned(format!("{other} instead of a status"))),
        }
    }

    pub(super) fn packed_bytes(&self, packed: i64) -> Option<&[u8]> {
        bytes_of(self.memory.data(&self.store), Span::unpack(packed)?)
    }

    pub(super) fn offset(&mut self, result: i64) -> Result<Offset> {
        Ok(Offset(self.checked(result)?.cast_unsigned()))
    }

    /// Returns the slice of guest memory described by `result`, which packs an address and a length.
    pub(super) fn bytes(&mut self, result: i64) -> Result<&[u8]> {
        let result = self.checked(result)?;
        self.packed_bytes(result)
            .ok_or_else(|| returned("bytes outside its memory"))
    }

    pub(super) fn json<T: DeserializeOwned>(&mut self, result: i64) -> Result<T> {
        serde_json::from_slice(self.bytes(result)?)
            .map_err(|e| returned(format!("a report that cannot be read: {e}")))
    }

    /// Converts an offset for the guest, which supports offsets up to `i64::MAX`. A higher offset fails with
    /// `OffsetOutOfRange`.
    pub(super) fn offset_arg(&mut self, offset: Offset) -> Result<i64> {
        if let Ok(offset) = i64::try_from(offset.0) {
            return Ok(offset);
        }
        let error = Error::OffsetOutOfRange {
            offset,
            lowest: self.lowest_offset()?,
            next: self.next_offset()?,
        };
        Err(error.into())
    }

    /// Copies bytes into the request buffer, and returns their address and length.
    pub(super) fn put(&mut self, bytes: &[u8]) -> Result<(i32, i32)> {
        let request = self.request(bytes.len() as u64)?;
        self.span_mut(request)?.copy_from_slice(bytes);
        Ok((request.ptr.cast_signed(), request.len.cast_signed()))
    }

    /// Returns a buffer of `bytes` bytes in the guest's memory.
    pub(super) fn request(&mut self, bytes: u64) -> Result<Span> {
        let Ok(len @ ..=abi::BUFFER_BYTES_MAX) = u32::try_from(bytes) else {
            let error = Error::TooLarge {
                what: "a batch",
                bytes,
                bytes_max: abi::BUFFER_BYTES_MAX.into(),
                advice: "; append fewer records at a time",
            };
            return Err(error.into());
        };
        if self.request.len < len {
            self.release_request()?;
            let grown = len.checked_next_power_of_two().unwrap_or(len);
            let grown = grown.max(REQUEST_BYTES_MIN);
            let params = grown.cast_signed();
            let ptr = self.call(|exports| &exports.alloc, params)?.cast_unsigned();
            if ptr == 0 {
                return Err(self.out_of_memory(format!("{bytes} bytes")).into());
            }
            let request = Span { ptr, len: grown };
            self.span_mut(request)?;
            self.request = request;
        }
        Ok(Span {
            len,
            ..self.request
        })
    }

    pub(super) fn release_large_request(&mut self) -> Result<()> {
        if self.request.len > REQUEST_BYTES_KEPT {
            self.release_request()?;
        }
        Ok(())
    }

    fn release_request(&mut self) -> Result<()> {
        let Span { ptr, len } = std::mem::take(&mut self.request);
        if len == 0 {
            return Ok(());
        }
        let params = (ptr.cast_signed(), len.cast_signed());
        self.done(|exports| &exports.dealloc, params)
    }

    pub(super) fn span_mut(&mut self, span: Span) -> Result<&mut [u8]> {
        let memory = self.memory.data_mut(&mut self.store);
        let bytes = range_of(span).and_then(|range| memory.get_mut(range));
        bytes.ok_or_else(|| returned("a buffer outside its memory"))
    }
}

pub(super) type OpenParams = (i32, i32, i32, i64, i64, i64, i64);

macro_rules! exports {
    ($($name:ident: $params:ty => $result:ty,)*) => {
        /// The functions that a guest exports. They are described in [`proglog_abi`].
        pub(super) struct Exports {
            $(pub(super) $name: TypedFunc<$params, $result>,)*
        }

        impl Exports {
            pub(super) fn of(instance: &Instance, store: &mut Store<State>) -> anyhow::Result<Self> {
                Ok(Self {
                    $($name: instance.get_typed_func(&mut *store, stringify!($name))?,)*
                })
            }
        }
    };
}

exports! {
    abi_version: () => i32,
    alloc: i32 => i32,
    dealloc: (i32, i32) => i32,
    open: OpenParams => i32,
    append: (i32, i32, i32, i64, i32, i64) => i64,
    append_batch: (i32, i32, i32, i32, i64) => i64,
    append_verbatim: (i32, i32, i32, i32) => i32,
    append_frames: (i32, i32, i32) => i32,
    producer_last: (i32, i32, i32) => i64,
    read: (i32, i64) => i64,
    read_batch: (i32, i64, i32) => i64,
    truncate_before: (i32, i64) => i32,
    truncate_after: (i32, i64) => i32,
    truncate_after_if: (i32, i64, i64) => i32,
    reset: i32 => i32,
    skip_to: (i32, i64, i32) => i32,
    begin: (i32, i32, i64, i64, i64) => i32,
    step: (i32, i32) => i64,
    enforce_retention: (i32, i64, i64, i64) => i32,
    set_retention: (i64, i64) => i64,
    retain: (i32, i32) => i32,
    clock_ahead: i32 => i64,
    retained_from: (i32, i64, i64, i64) => i64,
    limit_disk: (i32, i64, i64, i64, i32) => i64,
    disk_bytes: i32 => i64,
    compress: i32 => i32,
    first_since: (i32, i64) => i64,
    open_consumer: (i32, i32, i32) => i64,
    commit: (i32, i32, i32, i64, i64) => i32,
    sync_commits: i32 => i32,
    consumers: i32 => i64,
    remove_consumer: (i32, i32, i32) => i32,
    check_position: (i32, i64, i64) => i32,
    sync: i32 => i32,
    defer_syncs: i32 => i32,
    begin_sync: i32 => i64,
    end_sync: (i32, i32) => i32,
    refresh: i32 => i32,
    replacements: i32 => i64,
    close_idle_files: i32 => i32,
    lowest_offset: i32 => i64,
    next_offset: i32 => i64,
    durable_offset: i32 => i64,
    locate: (i32, i64) => i64,
    recovery_report: i32 => i64,
    segments: i32 => i64,
    last_error: () => i64,
    last_error_fields: () => i64,
    append_awaited: (i32, i32, i32, i32, i64) => i64,
    append_drafts: (i32, i32, i32, i32, i64) => i64,
    apply_gaps: (i32, i32, i32) => i64,
    read_unchecked: (i32, i64, i32) => i64,
    reserve: (i32, i64) => i32,
    stop_writing: i32 => i32,
    repair: OpenParams => i64,
}
