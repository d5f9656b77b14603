//! The fields of a [`proglog::Error`], in a form that can leave the module.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    sync::{Mutex, PoisonError},
};

use proglog::{Damaged, Error, GapCause, Offset};
use serde::{Deserialize, Serialize};

/// Defines [`ErrorFields`], with these variants of [`Error`] and the two whose fields need a conversion.
macro_rules! error_fields {
    ($($variant:ident { $($field:ident: $type:ty),* },)*) => {
        /// A variant of [`Error`] that has fields. `last_error_fields` returns it as JSON.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        #[non_exhaustive]
        #[expect(missing_docs, reason = "documented on proglog::Error")]
        pub enum ErrorFields {
            $($variant { $($field: $type),* },)*
            TooLarge { what: String, bytes: u64, bytes_max: u64, advice: String },
            Io {
                action: String,
                file: String,
                /// The name of an [`ErrorKind`].
                kind: String,
                message: String,
                /// The operating system's error number. The module gives WASI's.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                os_error: Option<i32>,
            },
        }

        impl ErrorFields {
            /// Returns the fields of `error`, or `None` if its status and its message say everything.
            #[must_use]
            pub fn of(error: &Error) -> Option<Self> {
                Some(match error {
                    $(Error::$variant { $($field),* } => Self::$variant { $($field: $field.clone()),* },)*
                    &Error::TooLarge { what, bytes, bytes_max, advice } => {
                        let (what, advice) = (what.to_owned(), advice.to_owned());
                        Self::TooLarge { what, bytes, bytes_max, advice }
                    }
                    Error::Io { action, file, source } => Self::io(action, file.clone(), source),
                    _ => return None,
                })
            }
        }

        impl From<ErrorFields> for Error {
            fn from(fields: ErrorFields) -> Self {
                match fields {
                    $(ErrorFields::$variant { $($field),* } => Self::$variant { $($field),* },)*
                    ErrorFields::TooLarge { what, bytes, bytes_max, advice } => {
                        let (what, advice) = (intern(what, "a batch"), intern(advice, ""));
                        Self::TooLarge { what, bytes, bytes_max, advice }
                    }
                    ErrorFields::Io { action, file, kind, message, os_error } => {
                        let described = || io::Error::new(kind_named(&kind), message);
                        let source = os_error.map_or_else(described, io::Error::from_raw_os_error);
                        Self::Io { action: intern(action, "use"), file, source }
                    }
                }
            }
        }
    };
}

error_fields! {
    OffsetOutOfRange { offset: Offset, lowest: Offset, next: Offset },
    Truncated { offset: Offset, next: Offset },
    Corrupt { segment: Offset, offset: Offset, position: u64, reason: Damaged },
    Gap { offset: Offset, cause: GapCause, first: Offset, next: Offset },
    Poisoned { cause: String },
    Locked { directory: String },
    Journaled { directory: String },
    ConsumerInUse { name: String },
    Conflict { expected: Offset, next_offset: Offset },
    SequenceConflict { sequence: u64, last_sequence: u64, last_offset: Offset },
}

impl ErrorFields {
    /// Returns the fields of an [`Error::Io`].
    #[must_use]
    pub fn io(action: &str, file: String, source: &io::Error) -> Self {
        Self::Io {
            action: action.to_owned(),
            file,
            kind: format!("{:?}", source.kind()),
            message: source.to_string(),
            os_error: proglog::embed::os_error_of(source),
        }
    }
}

fn kind_named(name: &str) -> ErrorKind {
    const KINDS: [ErrorKind; 20] = [
        ErrorKind::AlreadyExists,
        ErrorKind::DirectoryNotEmpty,
        ErrorKind::FileTooLarge,
        ErrorKind::Interrupted,
        ErrorKind::InvalidData,
        ErrorKind::InvalidInput,
        ErrorKind::IsADirectory,
        ErrorKind::NotADirectory,
        ErrorKind::NotFound,
        ErrorKind::OutOfMemory,
        ErrorKind::PermissionDenied,
        ErrorKind::QuotaExceeded,
        ErrorKind::ReadOnlyFilesystem,
        ErrorKind::ResourceBusy,
        ErrorKind::StaleNetworkFileHandle,
        ErrorKind::StorageFull,
        ErrorKind::UnexpectedEof,
        ErrorKind::Unsupported,
        ErrorKind::WouldBlock,
        ErrorKind::WriteZero,
    ];
    let is_named = |kind: &ErrorKind| format!("{kind:?}") == name;
    KINDS.into_iter().find(is_named).unwrap_or(ErrorKind::Other)
}

/// Returns a `'static` copy of one of the log's constant texts. The copies are never freed, so a faulty module gets
/// `fallback` once it has sent too many.
fn intern(text: String, fallback: &'static str) -> &'static str {
    const TEXTS_MAX: usize = 256;
    const TEXT_BYTES_MAX: usize = 256;
    static TEXTS: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
    let mut texts = TEXTS.lock().unwrap_or_else(PoisonError::into_inner);
    match texts.get(text.as_str()) {
        Some(known) => known,
        None if texts.len() >= TEXTS_MAX || text.len() > TEXT_BYTES_MAX => fallback,
        None => {
            let text = &*text.leak();
            texts.insert(text);
            text
        }
    }
}
