//! Replaces a file, also where no rename may replace an open one, as on Windows.
//!
//! There the new file first becomes `{name}.next`, then the old one is removed, and then the new one takes its name.
//! While `name` is missing, `{name}.next` stands for it. So readers and recovery always find one whole file.

use std::io::{self, ErrorKind};

use super::{Access, Backend};
use crate::file_names::{CUT_SUFFIX, MAY_BE_WINDOWS, NEXT_SUFFIX};

/// The kind of error after which it is unknown which of the two files counts. Any other error has changed nothing.
pub(crate) const HALF_DONE: ErrorKind = ErrorKind::Interrupted;

/// Renames `from` to `to`, and replaces any file of that name. The caller syncs the directory.
pub(crate) fn replace<B: Backend + ?Sized>(backend: &B, from: &str, to: &str) -> io::Result<()> {
    match backend.rename(from, to) {
        Err(e) if MAY_BE_WINDOWS && e.kind() == ErrorKind::PermissionDenied => {
            replace_in_steps(backend, from, to)
        }
        renamed => renamed,
    }
}

fn replace_in_steps<B: Backend + ?Sized>(backend: &B, from: &str, to: &str) -> io::Result<()> {
    let next = format!("{to}{NEXT_SUFFIX}");
    let half_done = |e| io::Error::new(HALF_DONE, e);
    let sync = || backend.sync_directory().map_err(half_done);
    // A call that reports a failure may still have taken effect.
    let unless_gone = |name, e| match backend.list() {
        Ok(names) if names.iter().any(|it| it == name) => Ok(e),
        _ => Err(half_done(e)),
    };
    if let Err(e) = backend.rename(from, &next) {
        return Err(unless_gone(from, e)?);
    }
    sync()?;
    if let Err(e) = backend.remove(to) {
        let e = unless_gone(to, e)?;
        // If `next` stayed, it would stand for `to` once a truncation has removed that file.
        backend.rename(&next, from).map_err(half_done)?;
        return sync().and(Err(e));
    }
    sync()?;
    backend.rename(&next, to).map_err(half_done)
}

/// Implements [`Backend::copy_for_cut`] with a function that fills the new file and syncs it.
pub(crate) fn write_cut_copy<B: Backend>(
    backend: &B,
    name: &str,
    fill: impl FnOnce(B::File) -> io::Result<()>,
) -> io::Result<bool> {
    let copy = format!("{name}{CUT_SUFFIX}");
    // Remove a leftover copy instead of overwriting it: it may belong to another user.
    let _ = backend.remove(&copy);
    let copied = backend.open(&copy, Access::Create).and_then(fill);
    if copied.is_err() {
        let _ = backend.remove(&copy);
    }
    copied.map(|()| true)
}

/// Durably replaces a file by the copy that [`Backend::copy_for_cut`] has made.
pub(crate) fn replace_by_cut_copy<B: Backend + ?Sized>(backend: &B, name: &str) -> io::Result<()> {
    replace(backend, &format!("{name}{CUT_SUFFIX}"), name)?;
    backend.sync_directory()
}

/// Opens a file. A reader gets the new file of a replacement that is under way, or was interrupted.
pub(crate) fn open_current<B: Backend>(
    backend: &B,
    name: &str,
    access: Access,
) -> io::Result<B::File> {
    match backend.open(name, access) {
        Err(e) if MAY_BE_WINDOWS && e.kind() == ErrorKind::NotFound && access == Access::Read => {
            let next = backend.open(&format!("{name}{NEXT_SUFFIX}"), access);
            // The replacement may have ended meanwhile.
            next.or_else(|_| backend.open(name, access))
        }
        opened => opened,
    }
}
