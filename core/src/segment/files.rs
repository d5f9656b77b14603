//! Opens, replaces, truncates and removes a segment's files by name.

use std::io;

use crate::{
    Error, Offset,
    error::{BoxedError, held},
    file_names::{
        CUT_SUFFIX, MAY_BE_WINDOWS, NEXT_SUFFIX, index_name, may_be_index, rewritten_name,
        store_name,
    },
    storage::{
        Access, Backend, BackendFile,
        replace::{HALF_DONE, open_current, replace, write_cut_copy},
        unreadable::is_bad_sector,
    },
};

/// Tells an index without a store from another program's file with such a name.
pub(crate) fn is_own_index<B: Backend>(backend: &B, name: &str) -> io::Result<bool> {
    let mut start = [0; size_of::<u32>()];
    backend.open(name, Access::Read)?.read_at(&mut start, 0)?;
    Ok(may_be_index(&start))
}

/// Renames another program's file that has the name of a new segment's index to `{name}.other-{n}`. Returns whether
/// there was one. A refusal would stop the log's appends, and the file may also be a damaged index.
pub(super) fn make_way_for_index<B: Backend>(backend: &B, name: &str) -> Result<bool, BoxedError> {
    // Keep a file that cannot be read, too.
    if is_own_index(backend, name).unwrap_or_else(|e| !is_bad_sector(&e)) {
        return Ok(false);
    }
    let mut names = (1_u64..).map(|n| format!("{name}.other-{n}"));
    let free = names.find(|it| backend.open(it, Access::Read).is_err());
    replace_file(backend, name, &free.unwrap_or_default())?;
    sync_directory(backend).map(|()| true)
}

/// Renames the file `from` to `to`. If there was a file `to`, it is replaced.
pub(super) fn replace_file<B: Backend>(
    backend: &B,
    from: &str,
    to: &str,
) -> Result<(), BoxedError> {
    replace(backend, from, to).map_err(|e| {
        // A rename that reports a failure may still have taken effect.
        let is_unchanged = e.kind() != HALF_DONE && backend.open(from, Access::Read).is_ok();
        let e = Error::io("replace", file_path(backend, to), e);
        if is_unchanged { e.unchanged() } else { e }
    })
}

/// Ends an interrupted [`replace`] of the file `name`, durably. If the old file is still there, the new one becomes a
/// leftover of a rewrite.
pub(crate) fn settle_replacement<B: Backend>(backend: &B, name: &str) -> Result<(), BoxedError> {
    let to = match backend
        .open(name, Access::Read)
        .and_then(|it| it.is_empty())
    {
        Ok(false) => rewritten_name(name),
        // An earlier version may have put an empty file in place of the missing one.
        Ok(true) => {
            remove_file(backend, name).and_then(|()| sync_directory(backend))?;
            name.to_owned()
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => name.to_owned(),
        Err(e) => return Err(Error::io("open", file_path(backend, name), e)),
    };
    let renamed = backend.rename(&format!("{name}{NEXT_SUFFIX}"), &to);
    renamed.map_err(|e| Error::io("replace", file_path(backend, name), e))?;
    sync_directory(backend)
}

/// Fails if another program holds a file of one of these segments, or a new file that is to replace one of the first.
pub(crate) fn require_unheld<B: Backend>(backend: &B, bases: &[Offset]) -> Result<(), BoxedError> {
    if !MAY_BE_WINDOWS {
        return Ok(());
    }
    let old = bases
        .iter()
        .flat_map(|&base| [store_name(base), index_name(base)]);
    let new = old
        .clone()
        .take(2)
        .flat_map(|name| [rewritten_name(&name), name + CUT_SUFFIX]);
    let mut names = old.chain(new);
    match names.find(|name| backend.is_held(name)) {
        Some(name) => Err(Error::io("change", file_path(backend, &name), held()).unchanged()),
        None => Ok(()),
    }
}

/// Removes the files of segments, one segment after the other, durably. The store is removed before the index: an index
/// without a store is ignored, but without its index, a segment would look as if it had never been sealed.
pub(crate) fn remove_files<B: Backend>(
    backend: &B,
    bases: impl IntoIterator<Item = Offset>,
) -> Result<(), BoxedError> {
    for base in bases {
        remove_store(backend, base)?;
        remove_file(backend, &index_name(base))?;
    }
    // Make the removal durable before an index of the same name is created.
    sync_directory(backend)
}

/// Removes a segment's store, durably.
pub(crate) fn remove_store<B: Backend>(backend: &B, base: Offset) -> Result<(), BoxedError> {
    remove_file(backend, &store_name(base))?;
    sync_directory(backend)
}

/// Durably removes the index of a segment whose store is already removed.
pub(crate) fn remove_index<B: Backend>(backend: &B, base: Offset) -> Result<(), BoxedError> {
    remove_file(backend, &index_name(base))?;
    sync_directory(backend)
}

pub(crate) fn remove_file<B: Backend>(backend: &B, name: &str) -> Result<(), BoxedError> {
    match backend.remove(name) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            Err(Error::io("remove", file_path(backend, name), e))
        }
        _ => Ok(()),
    }
}

/// Truncates a file to its first `bytes` bytes, durably.
pub(super) fn cut_file<B: Backend>(backend: &B, name: &str, bytes: u64) -> Result<(), BoxedError> {
    let cut = backend.cut(name, bytes);
    cut.map_err(|e| Error::io("truncate", file_path(backend, name), e))
}

/// Like [`cut_file`], but reports a copy that cannot be made as [unchanged](BoxedError::is_unchanged).
pub(super) fn replace_by_copy<B: Backend>(
    backend: &B,
    name: &str,
    bytes: u64,
) -> Result<(), BoxedError> {
    let copied = backend.copy_for_cut(name, bytes);
    if !copied.map_err(|e| Error::io("copy", file_path(backend, name), e).unchanged())? {
        return cut_file(backend, name, bytes);
    }
    replace_file(backend, &format!("{name}{CUT_SUFFIX}"), name)?;
    sync_directory(backend)
}

/// Durably replaces a file by a new one with these bytes.
pub(super) fn replace_contents<B: Backend>(
    backend: &B,
    name: &str,
    bytes: &[u8],
) -> Result<(), BoxedError> {
    let fill = |file: B::File| {
        file.write_at(bytes, 0)?;
        // In a browser, the file could otherwise end in zeros after a kill.
        file.set_len(bytes.len() as u64)?;
        file.sync()
    };
    write_cut_copy(backend, name, fill)
        .map_err(|e| Error::io("replace", file_path(backend, name), e).unchanged())?;
    replace_file(backend, &format!("{name}{CUT_SUFFIX}"), name)?;
    sync_directory(backend)
}

/// If the first of these files has another hard link, durably replaces each one that has by a copy, and returns `true`.
/// Makes all copies first, so that a lack of space changes nothing.
pub(super) fn unshare_files<B: Backend>(backend: &B, names: &[String]) -> Result<bool, BoxedError> {
    let mut copied = Vec::new();
    for name in names {
        let failed = |e| Error::io("copy", file_path(backend, name), e).unchanged();
        let file = open_file(backend, name, Access::Read)?;
        match file.is_shared().map_err(failed)? {
            true => copied.push(name),
            false if copied.is_empty() => return Ok(false),
            false => continue,
        }
        if let Err(e) = file.len().and_then(|it| backend.copy_for_cut(name, it)) {
            let _ = backend.remove(&format!("{}{CUT_SUFFIX}", names[0]));
            return Err(explain_sharing(failed(e)));
        }
    }
    for name in copied {
        replace_file(backend, &format!("{name}{CUT_SUFFIX}"), name)?;
        sync_directory(backend)?;
    }
    Ok(true)
}

/// Says why a file has to be copied, if the disk has no space for that.
pub(super) fn explain_sharing(e: BoxedError) -> BoxedError {
    match &*e {
        Error::Io { source, file, .. } if e.needs_space() => {
            let why = "it has another hard link, and the disk has no space for a copy; free some, or remove the other link";
            Error::io("change", file, io::Error::new(source.kind(), why)).unchanged()
        }
        _ => e,
    }
}

/// Durably removes the empty store that a failed creation of a segment may have left. A smaller record may still fit
/// into the previous segment, and this store would hide it. Returns the error to report for `failure`.
pub(super) fn undo_creation<B: Backend>(
    backend: &B,
    base: Offset,
    failure: BoxedError,
) -> BoxedError {
    use io::ErrorKind::{InvalidInput, NotFound};
    // The backend is still creating the file.
    if failure.is_would_block() {
        return failure;
    }
    let name = store_name(base);
    let found = backend
        .open(&name, Access::Read)
        .and_then(|it| it.is_empty());
    match found {
        Ok(false) => return failure,
        // No regular file has this name.
        Err(e) if matches!(e.kind(), NotFound | InvalidInput) => return failure.unchanged(),
        // The removal needs no file descriptor, so it may succeed even if the file cannot be opened.
        _ => {}
    }
    match backend.remove(&name) {
        Ok(()) => sync_directory(backend).err().unwrap_or(failure.unchanged()),
        Err(e) if e.kind() == NotFound => failure.unchanged(),
        Err(_) => failure,
    }
}

pub(crate) fn sync_directory<B: Backend>(backend: &B) -> Result<(), BoxedError> {
    backend
        .sync_directory()
        .map_err(|e| Error::directory_sync(backend.name(), e))
}

pub(super) fn open_file<B: Backend>(
    backend: &B,
    name: &str,
    access: Access,
) -> Result<B::File, BoxedError> {
    open_current(backend, name, access).map_err(|e| {
        let e = Error::io("open", file_path(backend, name), e);
        match access {
            Access::Read | Access::Write => e.unchanged(),
            // The file may exist now.
            Access::Create => e,
        }
    })
}

fn file_path<B: Backend>(backend: &B, name: &str) -> String {
    format!("{}/{name}", backend.name())
}
