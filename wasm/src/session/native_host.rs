//! The calls with which a host can offer all of the library's API. A browser's module refuses them, to stay small.

use proglog::{Error, Log};

use super::{
    Failure, Held, Input, Session, invalid, json, log, offset_arg, open_log, options_of, unsigned,
    with_retention,
};
use crate::{Storage, abi::ErrorFields};

const IS_SUPPORTED: bool = cfg!(not(target_os = "unknown"));

impl<S: Storage> Session<S> {
    /// Like [`Session::append_batch`], but the log remembers as many of the producer's batches as for
    /// `Log::append_async`.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn append_awaited(
        &mut self,
        handle: i32,
        request: Input<'_>,
        promise: i32,
        expected: i64,
    ) -> Result<i64, Box<Failure>> {
        require_support()?;
        self.append_entries(handle, request, promise, expected, true)
    }

    /// Returns how often a read-only log has found its last store replaced.
    ///
    /// # Errors
    ///
    /// The handle is invalid.
    pub fn replacements(&self, handle: i32) -> Result<i64, Box<Failure>> {
        require_support()?;
        Ok(log(&self.logs, handle)?.replacements().cast_signed())
    }

    /// Seals the full segments, and closes the files of all but the active one. A read-only log closes its unused files.
    ///
    /// # Errors
    ///
    /// The handle is invalid, or the log returns an error.
    pub fn close_idle_files(&mut self, handle: i32) -> Result<(), Box<Failure>> {
        require_support()?;
        Ok(log(&self.logs, handle)?.close_idle_files()?)
    }

    /// Calls [`Log::reserve`].
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn reserve(&mut self, handle: i32, bytes: i64) -> Result<(), Box<Failure>> {
        require_support()?;
        Ok(log(&self.logs, handle)?.reserve(unsigned("bytes", bytes)?)?)
    }

    /// Calls [`Log::read_unchecked_into`], and returns the bytes.
    ///
    /// # Errors
    ///
    /// An argument is invalid, or the log returns an error.
    pub fn read_unchecked(
        &mut self,
        handle: i32,
        from: i64,
        bytes_max: i32,
    ) -> Result<&[u8], Box<Failure>> {
        require_support()?;
        let bytes_max = self.begin_block(bytes_max)?;
        let log = log(&self.logs, handle)?;
        let bytes = log.read_unchecked_into(offset_arg(from)?, bytes_max, &mut self.block)?;
        Ok(&self.block[..bytes])
    }

    /// Calls [`Log::close`], but keeps the handle, so that the log can still be read.
    ///
    /// # Errors
    ///
    /// The handle is invalid, a compaction or a redaction is unfinished, or the log returns an error.
    pub fn stop_writing(&mut self, handle: i32) -> Result<(), Box<Failure>> {
        require_support()?;
        Ok(open_log(&self.logs, handle)?
            .to_rewrite()?
            .clone()
            .close()?)
    }

    /// Calls [`Log::repair_on`], or [`Log::plan_repair_on`] if `flags` say read-only. Returns the result as JSON. The
    /// arguments are those of [`Session::open`].
    ///
    /// # Errors
    ///
    /// An argument is invalid, the log is open for writing, or the repair fails.
    pub fn repair(
        &mut self,
        name: Input<'_>,
        flags: i32,
        numbers: [i64; 4],
    ) -> Result<&[u8], Box<Failure>> {
        require_support()?;
        let name = self.name_of(name)?;
        let (options, is_plan) = options_of(flags, numbers)?;
        let options = with_retention(options, &self.retention);
        self.require_no_writer(&name)?;
        // Fail if the directory is missing. Opening it for writing would create it.
        self.storage.open(&name, true)?;
        let files = self.storage.open(&name, false)?;
        let repair = match is_plan {
            true => Log::plan_repair_on(files, options)?,
            false => Log::repair_on(files, options)?,
        };
        self.hold_json(&repair)
    }

    /// Returns the [`ErrorFields`] of the last call that failed as JSON, or `null` if its error has none.
    ///
    /// # Errors
    ///
    /// The module is a browser's.
    pub fn last_error_fields(&mut self) -> Result<&[u8], Box<Failure>> {
        require_support()?;
        let fields = json(&self.last_failure.as_ref().map(|it| &it.fields))?;
        Ok(self.hold(Held::Bytes(fields)))
    }
}

pub(super) fn fields_of(error: &Error) -> Option<ErrorFields> {
    IS_SUPPORTED.then(|| ErrorFields::of(error))?
}

#[inline(always)]
pub(super) fn require_support() -> Result<(), Box<Failure>> {
    match IS_SUPPORTED {
        true => Ok(()),
        false => Err(invalid("only the module for WASI hosts has this function")),
    }
}
