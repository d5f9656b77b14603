//! Why a call into a guest has failed, and how the guest's errors become the host's.

use std::{fmt::Display, io};

use proglog::Error;
use proglog_abi::{ErrorFields, Status};
use proglog_engine::ErrorKind;

use super::{Guest, Result};
use crate::wasi::{GUEST_PATH, os_error_of};

/// Maximum size in bytes of a message from a guest.
const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// The reason why a call failed.
#[derive(Debug)]
pub(crate) enum Fault {
    /// The log refused the call. The guest still works.
    Refused(Box<Error>),
    /// The guest trapped or returned invalid data, and must not be called again.
    Broken(String),
}

impl Fault {
    /// Returns whether the log refused the call with this kind of error.
    pub(crate) fn is(&self, kind: ErrorKind) -> bool {
        matches!(self, Self::Refused(error) if ErrorKind::from(Status::of(error)) == kind)
    }
}

impl From<Error> for Fault {
    #[cold]
    fn from(error: Error) -> Self {
        Self::Refused(Box::new(error))
    }
}

/// Returns the fault of a guest that returned invalid data.
#[cold]
pub(super) fn returned(what: impl Display) -> Fault {
    Fault::Broken(format!("it returned {what}"))
}

impl Guest {
    /// Returns a non-negative `result` unchanged. Converts a negative one, an error status, to the log's error.
    #[inline]
    pub(super) fn checked(&mut self, result: i64) -> Result<i64> {
        match result {
            0.. => Ok(result),
            _ => Err(self.last_error(result)?.into()),
        }
    }

    #[cold]
    fn last_error(&mut self, result: i64) -> Result<Error> {
        let status = Status::from_result(result)
            .ok_or_else(|| returned(format!("{result}, which is not a status")))?;
        let packed = self.call(|exports| &exports.last_error_fields, ())?;
        let lacks_memory = packed < 0 || status == Status::OutOfMemory;
        if !lacks_memory && let Some(fields) = self.error_fields(packed)? {
            return Ok(fields.into());
        }
        let message = self.call(|exports| &exports.last_error, ())?;
        let message = (self.message_bytes(message))
            .and_then(|bytes| str::from_utf8(bytes).ok())
            .ok_or_else(|| Fault::Broken("it failed with a message that cannot be read".into()))?;
        let message = self.with_real_path(message);
        Ok(match status {
            Status::ReadOnly => Error::ReadOnly,
            Status::Closed => Error::Closed,
            Status::Poisoned => Error::Poisoned { cause: message },
            _ if lacks_memory => self.out_of_memory("a result".to_owned()),
            Status::InvalidArgument => Error::InvalidArgument(message),
            _ => Error::Io {
                action: "use",
                file: self.sandbox.directory.display().to_string(),
                source: io::Error::other(message),
            },
        })
    }

    /// Decodes the result of `last_error_fields`, and puts the host's paths and error numbers into it.
    fn error_fields(&self, packed: i64) -> Result<Option<ErrorFields>> {
        let json = self.message_bytes(packed);
        let fields = json.and_then(|json| serde_json::from_slice(json).ok());
        let mut fields = fields.ok_or_else(|| returned("an error's fields that cannot be read"))?;
        match &mut fields {
            Some(ErrorFields::Io {
                file,
                kind,
                message,
                os_error,
                ..
            }) => {
                (*file, *message) = (self.with_real_path(file), self.with_real_path(message));
                *os_error = os_error.and_then(os_error_of);
                if kind == "OutOfMemory" && os_error.is_none() {
                    *message = self.memory_advice();
                }
            }
            Some(ErrorFields::Poisoned { cause }) => *cause = self.with_real_path(cause),
            _ => {}
        }
        Ok(fields)
    }

    fn message_bytes(&self, packed: i64) -> Option<&[u8]> {
        (self.packed_bytes(packed)).filter(|bytes| bytes.len() <= MESSAGE_BYTES_MAX)
    }

    /// Returns the error for a request or a result that does not fit into the guest's memory.
    pub(super) fn out_of_memory(&self, what: String) -> Error {
        let too_large = proglog_engine::Error::new(ErrorKind::TooLarge, self.memory_advice());
        Error::Io {
            action: "allocate memory for",
            file: what,
            source: io::Error::new(io::ErrorKind::OutOfMemory, too_large),
        }
    }

    fn memory_advice(&self) -> String {
        let limit = self.sandbox.limits.memory_bytes_max;
        format!(
            "the sandbox has reached its limit of {limit} bytes; raise Limits::memory_bytes_max"
        )
    }

    /// Replaces [`GUEST_PATH`] in a message with the directory's path on the host.
    pub(crate) fn with_real_path(&self, message: &str) -> String {
        message.replace(GUEST_PATH, &self.sandbox.directory.display().to_string())
    }
}
