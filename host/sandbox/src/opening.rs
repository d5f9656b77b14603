//! Opens the log's directory and a module for it, at first and after failures.

use std::{
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
};

use proglog::Options;
use proglog_wasm::abi::Flags;

use super::{
    Limits,
    directory::Sandbox,
    guest::{Fault, Guest},
    invalid,
    module::GuestModule,
};
use crate::{
    Error, ErrorKind, Mode, Result,
    outage::{Found, Poison, Promised, require_log, require_quiet},
};

/// Everything that is needed to open the log again.
pub(super) struct Opening {
    pub(super) module: GuestModule,
    pub(super) place: Mutex<Place>,
    pub(super) with: OpenWith,
    pub(super) options: Options,
    pub(super) limits: Limits,
}

/// The directory that guests can access.
#[derive(Clone)]
pub(super) struct Place {
    pub(super) sandbox: Sandbox,
    /// Identifies the directory that was opened, even if its path now leads to another one.
    identity: Option<Identity>,
}

/// The arguments of the module's `open`.
pub(super) struct OpenWith {
    /// The path of the directory on the host.
    pub(super) directory: PathBuf,
    pub(super) flags: Flags,
    /// `segment_bytes_max`, `index_bytes_max`, `record_bytes_max`, `initial_offset`.
    pub(super) numbers: [i64; 4],
}

impl Opening {
    pub(super) fn open(&self) -> Result<Guest, Fault> {
        let Place { sandbox, .. } = self.place();
        Guest::open(&self.module, &sandbox, &self.with, &self.limits)
    }

    /// Opens the log in a new guest.
    pub(super) fn start(&self) -> Result<Box<Guest>> {
        let guest = self.open().map_err(Fault::into_error)?;
        Ok(Box::new(guest))
    }

    /// Opens the log again after a failure, while the failed guest still has it open.
    pub(super) fn open_again(
        &self,
        failed: &mut Guest,
        poison: &mut Poison,
    ) -> Result<(Box<Guest>, Found)> {
        let directory = &self.with.directory;
        require_log(directory)?;
        require_quiet(directory)?;
        if poison.promised.is_none() {
            let durable = failed.durable_offset().map_err(Fault::into_error)?;
            let last = Promised::last_offset(durable).and_then(|last| failed.read(last).ok());
            let next = failed.next_offset().map_err(Fault::into_error)?;
            poison.promised = Some(Promised {
                durable,
                next,
                last,
            });
        }
        let mut place = self.lock_place();
        if place.identity != identity_of(directory) {
            *place = Place::open(directory, Mode::Write)?;
        }
        drop(place);
        let mut guest = self.start()?;
        let found = match &poison.promised {
            Some(promised) if poison.keeps_offsets => guest.keep(promised),
            Some(promised) => guest.found(promised),
            None => Ok(Found::All),
        };
        Ok((guest, found.map_err(Fault::into_error)?))
    }

    /// Fails if the directory's path now leads to another directory, or to none. Guests continue to use the directory
    /// that was opened.
    pub(super) fn check_in_place(&self) -> Result<()> {
        let directory = &self.with.directory;
        if self.lock_place().identity == identity_of(directory) {
            return Ok(());
        }
        let what = format!(
            "{} was moved, removed or replaced while the log was open; it does not contain the records appended since",
            directory.display()
        );
        Err(Error::new(ErrorKind::Io, what))
    }

    pub(super) fn place(&self) -> Place {
        self.lock_place().clone()
    }

    pub(super) fn lock_place(&self) -> MutexGuard<'_, Place> {
        self.place.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Place {
    pub(super) fn open(directory: &Path, mode: Mode) -> Result<Self> {
        let sandbox = Sandbox::open(directory, mode)?;
        let identity = identity_of(directory);
        Ok(Self { sandbox, identity })
    }
}

/// The device and inode numbers of a directory. No other directory has the same pair while this one is open.
pub(super) type Identity = (u64, u64);

#[cfg(unix)]
fn identity_of(directory: &Path) -> Option<Identity> {
    use std::os::unix::fs::MetadataExt;
    let found = std::fs::metadata(directory).ok()?;
    Some((found.dev(), found.ino()))
}

/// On other systems an open directory cannot be renamed or removed.
#[cfg(not(unix))]
fn identity_of(_: &Path) -> Option<Identity> {
    None
}

impl OpenWith {
    /// Converts the options for the module. They must be valid, and so contain no 0, which the module would take for a
    /// default.
    pub(super) fn new(directory: PathBuf, mode: Mode, options: &Options) -> Result<Self> {
        // Larger limits mean the same as `i64::MAX`, because no disk holds so many bytes.
        let limit = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        let initial_offset = options.initial_offset;
        Ok(Self {
            directory,
            flags: Flags {
                read_only: mode == Mode::Read,
                durability: options.durability,
            },
            numbers: [
                limit(options.segment_bytes_max),
                limit(options.index_bytes_max),
                limit(options.record_bytes_max),
                i64::try_from(initial_offset.0).map_err(|_| {
                    let beyond = i64::MAX;
                    invalid(format!(
                        "initial_offset {initial_offset} is higher than {beyond}, the highest that the wasm engine \
                         supports; use the native engine for such a log"
                    ))
                })?,
            ],
        })
    }
}
