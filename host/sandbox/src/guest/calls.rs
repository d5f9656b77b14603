//! Calls the module's exports, checks their results, and passes bytes through the module's memory.

use proglog::Offset;
use proglog_wasm::abi::{self, Conflict, Span, Status};
use serde::de::DeserializeOwned;
use wasmtime::{Instance, Store, Trap, TypedFunc, WasmParams, WasmResults};

use super::{Fault, Guest, Result};
use crate::{
    Error, ErrorKind,
    {
        module::Runtime,
        ticker,
        wasi::{GUEST_PATH, State, bytes_of},
    },
};

/// The request buffer is at least `REQUEST_BYTES_MIN` long. A buffer above `REQUEST_BYTES_KEPT` is freed after use.
const REQUEST_BYTES_MIN: u32 = 64 << 10;
pub(super) const REQUEST_BYTES_KEPT: u32 = 16 << 20;
/// Maximum size in bytes of a message from a guest.
const MESSAGE_BYTES_MAX: u32 = 64 << 10;

impl Guest {
    /// Calls an export that may read the whole log once, with an extended time limit.
    pub(super) fn scan<P: WasmParams, R: WasmResults>(
        &mut self,
        export: impl FnOnce(&Exports) -> &TypedFunc<P, R>,
        params: P,
    ) -> Result<R> {
        self.scans(1, export, params)
    }

    /// Calls an export that may read or write the whole log up to `scans` times, with an extended time limit.
    pub(super) fn scans<P: WasmParams, R: WasmResults>(
        &mut self,
        scans: u64,
        export: impl FnOnce(&Exports) -> &TypedFunc<P, R>,
        params: P,
    ) -> Result<R> {
        self.store.data_mut().scans_left = scans;
        let result = self.call(export, params);
        self.store.data_mut().scans_left = 0;
        result
    }

    /// Calls an export, and stops it if it exceeds its time limit.
    pub(super) fn call<P: WasmParams, R: WasmResults>(
        &mut self,
        export: impl FnOnce(&Exports) -> &TypedFunc<P, R>,
        params: P,
    ) -> Result<R> {
        let runtime = Runtime::get().map_err(Fault::Broken)?;
        let _call = runtime.ticker.call();
        self.store
            .set_epoch_deadline(ticker::epochs(self.limits.call_timeout));
        export(&self.exports)
            .call(&mut self.store, params)
            .map_err(|error| {
                let reason = match error.downcast_ref::<Trap>() {
                    Some(Trap::Interrupt) => {
                        format!("it took more than {:?}", self.limits.call_timeout)
                    }
                    Some(trap) => match self.store.data().guest_stderr.text() {
                        Some(words) => format!("{trap}: {words}"),
                        None => trap.to_string(),
                    },
                    None => error.root_cause().to_string(),
                };
                Fault::Broken(reason)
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
            other => Err(Fault::Broken(format!(
                "it returned {other} instead of a status"
            ))),
        }
    }

    /// Returns a non-negative result unchanged. Converts a negative result, which is an error status, to the log's
    /// error.
    pub(super) fn checked(&mut self, result: i64) -> Result<i64> {
        if result >= 0 {
            return Ok(result);
        }
        let Some(status) = Status::from_result(result) else {
            return Err(Fault::Broken(format!(
                "it returned {result}, which is not a status"
            )));
        };
        let message = self.call(|exports| &exports.last_error, ())?;
        let span = Span::unpack(message).filter(|span| span.len <= MESSAGE_BYTES_MAX);
        let bytes = span.and_then(|span| bytes_of(self.memory.data(&self.store), span));
        let Some(message) = bytes.and_then(|bytes| std::str::from_utf8(bytes).ok()) else {
            return Err(Fault::Broken(
                "it failed with a message that cannot be read".to_owned(),
            ));
        };
        let message = self.with_real_path(message);
        let message = match status {
            Status::OutOfMemory => format!(
                "{message}; the wasm module may use {} bytes",
                self.limits.memory_bytes_max
            ),
            _ => message,
        };
        let conflict = match status {
            Status::Conflict | Status::SequenceConflict => Some(self.last_conflict(status)?),
            _ => None,
        };
        Err(Fault::Refused(
            Error::new(status.into(), message).with_conflict(conflict),
        ))
    }

    /// Replaces [`GUEST_PATH`] in a message with the directory's path on the host.
    pub(super) fn with_real_path(&self, message: &str) -> String {
        message.replace(GUEST_PATH, &self.directory.display().to_string())
    }

    pub(super) fn last_conflict(&mut self, status: Status) -> Result<Conflict> {
        let packed = self.call(|exports| &exports.last_conflict, ())?;
        Span::unpack(packed)
            .and_then(|span| bytes_of(self.memory.data(&self.store), span))
            .and_then(|bytes| Conflict::decode(status, bytes))
            .ok_or_else(|| {
                Fault::Broken("it returned a conflict that is not 16 bytes long".to_owned())
            })
    }

    pub(super) fn offset(&mut self, result: i64) -> Result<Offset> {
        Ok(Offset(self.checked(result)?.cast_unsigned()))
    }

    /// Returns the guest memory whose address and length are packed in `result`.
    pub(super) fn bytes(&mut self, result: i64) -> Result<&[u8]> {
        let result = self.checked(result)?;
        Span::unpack(result)
            .and_then(|span| bytes_of(self.memory.data(&self.store), span))
            .ok_or_else(|| Fault::Broken("it returned bytes outside its memory".to_owned()))
    }

    pub(super) fn json<T: DeserializeOwned>(&mut self, result: i64) -> Result<T> {
        serde_json::from_slice(self.bytes(result)?)
            .map_err(|e| Fault::Broken(format!("it returned a report that cannot be read: {e}")))
    }

    /// Converts an offset for the guest, which supports offsets up to `i64::MAX`. A higher offset fails with
    /// `OffsetOutOfRange`.
    pub(super) fn offset_arg(&mut self, offset: Offset) -> Result<i64> {
        match i64::try_from(offset.0) {
            Ok(offset) => Ok(offset),
            Err(_) => {
                let lowest = self.lowest_offset()?;
                let next = self.next_offset()?;
                let error = proglog::Error::OffsetOutOfRange {
                    offset,
                    lowest,
                    next,
                };
                Err(Fault::Refused(error.into()))
            }
        }
    }

    /// Returns a buffer of `bytes` bytes in the guest's memory.
    pub(super) fn request(&mut self, bytes: u64) -> Result<Span> {
        let too_large = |why: String| Fault::Refused(Error::new(ErrorKind::TooLarge, why));
        let len = match u32::try_from(bytes) {
            Ok(len) if len <= abi::BUFFER_BYTES_MAX => len,
            _ => {
                return Err(too_large(format!(
                    "a request of {bytes} bytes exceeds the wasm engine's limit of {}; append fewer records at a time",
                    abi::BUFFER_BYTES_MAX
                )));
            }
        };
        if self.request.len < len {
            self.release_request()?;
            let grown = len
                .checked_next_power_of_two()
                .unwrap_or(len)
                .max(REQUEST_BYTES_MIN);
            let params = grown.cast_signed();
            let ptr = self.call(|exports| &exports.alloc, params)?.cast_unsigned();
            if ptr == 0 {
                return Err(too_large(format!(
                    "the wasm module cannot allocate {bytes} bytes: its memory limit is {} bytes",
                    self.limits.memory_bytes_max
                )));
            }
            let request = Span { ptr, len: grown };
            if bytes_of(self.memory.data(&self.store), request).is_none() {
                return Err(Fault::Broken(
                    "it returned a buffer outside its memory".to_owned(),
                ));
            }
            self.request = request;
        }
        Ok(Span {
            len,
            ..self.request
        })
    }

    pub(super) fn release_request(&mut self) -> Result<()> {
        let Span { ptr, len } = std::mem::take(&mut self.request);
        if len == 0 {
            return Ok(());
        }
        self.done(
            |exports| &exports.dealloc,
            (ptr.cast_signed(), len.cast_signed()),
        )
    }

    pub(super) fn span_mut(&mut self, span: Span) -> Result<&mut [u8]> {
        let start = span.ptr as usize;
        self.memory
            .data_mut(&mut self.store)
            .get_mut(start..start + span.len as usize)
            .ok_or_else(|| Fault::Broken("it returned a buffer outside its memory".to_owned()))
    }
}

macro_rules! exports {
    ($($name:ident: $params:ty => $result:ty,)*) => {
        /// The functions that a guest exports. They are described in [`proglog_wasm::abi`].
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
    open: (i32, i32, i32, i64, i64, i64, i64) => i32,
    append: (i32, i32, i32, i64, i32, i64) => i64,
    append_batch: (i32, i32, i32, i32, i64) => i64,
    producer_last: (i32, i32, i32) => i64,
    read: (i32, i64) => i64,
    read_batch: (i32, i64, i32) => i64,
    truncate_before: (i32, i64) => i32,
    truncate_after: (i32, i64) => i32,
    reset: i32 => i32,
    skip_to: (i32, i64, i32) => i32,
    compact: (i32, i64, i64, i64) => i64,
    enforce_retention: (i32, i64, i64, i64) => i32,
    retained_from: (i32, i64, i64, i64) => i64,
    redact: (i32, i64) => i32,
    first_since: (i32, i64) => i64,
    sync: i32 => i32,
    refresh: i32 => i32,
    close: i32 => i32,
    lowest_offset: i32 => i64,
    next_offset: i32 => i64,
    durable_offset: i32 => i64,
    locate: (i32, i64) => i64,
    recovery_report: i32 => i64,
    verify: i32 => i64,
    segments: i32 => i64,
    last_error: () => i64,
    last_conflict: () => i64,
}
