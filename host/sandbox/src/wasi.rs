//! The subset of wasip1 functions that a guest can call.
//!
//! A guest has no clocks and no sockets, and cannot sleep, create links or set file times. wasi-common implements the
//! functions; this file selects them, and limits the memory that they allocate. Syncs and simple positioned reads and
//! writes bypass wasi-common.

#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "handles a signal; each block says why it holds")]
mod bus_error;
mod directory;
mod file;
mod files;
#[cfg(target_os = "linux")]
#[allow(
    unsafe_code,
    reason = "uses mapped files; each block says why it holds"
)]
mod mapped;
mod memory;
mod stderr;
mod system;
mod write_back;

use std::collections::BTreeSet;

use proglog_abi::Span;
use wasi_common::{
    Table, WasiClocks, WasiCtx,
    pipe::WritePipe,
    snapshots::preview_1::{types::Errno, wasi_snapshot_preview1 as functions},
    sync::{random_ctx, sched_ctx},
};
use wasmtime::{Caller, Linker, Memory};
use wiggle::{GuestMemory, run_in_dummy_executor};

pub(crate) use self::{
    directory::GuestDir,
    files::{StoreSync, os_error_of, range_of},
    memory::{MemoryShare, Reclaim},
};
use self::{
    files::{OpenFiles, Transfer},
    stderr::GuestStderr,
};

/// Maximum number of iovecs in a read or write, as in POSIX. The limit matters because the host allocates memory for
/// each iovec.
const PARTS_MAX: u32 = 1024;
/// Maximum number of files that a guest may have open. A log needs fewer.
pub(crate) const OPEN_FILES_MAX: u32 = 256;

/// The host-side state of one guest.
pub(crate) struct State {
    wasi: WasiCtx,
    pub(crate) files: OpenFiles,
    /// The descriptors with which the guest has opened its directory, to list or sync it.
    directory_fds: BTreeSet<i32>,
    /// Number of files that the guest has open, including `directory_fds`.
    pub(crate) open_files: u32,
    pub(crate) directory: GuestDir,
    pub(crate) limits: MemoryShare,
    pub(crate) guest_stderr: GuestStderr,
    /// How many deadline extensions the running call has left. Each allows one pass over the log.
    pub(crate) scans_left: u64,
    /// `None` until the guest is instantiated.
    pub(crate) memory: Option<Memory>,
}

/// The path under which the guest sees the log's directory. The real host path stays hidden. The name is distinctive,
/// so the host can safely replace it in error messages.
pub(crate) const GUEST_PATH: &str = "/directory-of-this-log";

impl State {
    /// Creates the state for a guest with one directory, [`GUEST_PATH`]. The guest has no arguments, environment or
    /// clocks. Its standard error is captured for the host's messages.
    pub(crate) fn new(
        directory: GuestDir,
        limits: MemoryShare,
    ) -> Result<Self, wasi_common::Error> {
        let wasi = WasiCtx::new(random_ctx(), WasiClocks::new(), sched_ctx(), Table::new());
        let guest_stderr = GuestStderr::default();
        wasi.set_stderr(Box::new(WritePipe::new(guest_stderr.clone())));
        wasi.push_preopened_dir(Box::new(directory.clone()), GUEST_PATH)?;
        Ok(Self {
            wasi,
            files: OpenFiles::default(),
            directory_fds: BTreeSet::new(),
            open_files: 0,
            directory,
            limits,
            guest_stderr,
            scans_left: 0,
            memory: None,
        })
    }
}

/// Calls a function of wasi-common, which returns an errno.
macro_rules! call {
    ($caller:ident, $name:ident($($arg:ident),*)) => {{
        let (bytes, state) = memory(&mut $caller)?;
        let mut memory = GuestMemory::Unshared(bytes);
        run_in_dummy_executor(functions::$name(&mut state.wasi, &mut memory, $($arg),*))?
    }};
}

/// Links an errno-returning function with the given parameters.
macro_rules! link {
    ($linker:ident, $name:ident($($arg:ident: $type:ty),*) $(if $parts:ident)?) => {
        $linker.func_wrap(
            "wasi_snapshot_preview1",
            stringify!($name),
            |mut caller: Caller<'_, State>, $($arg: $type),*| -> anyhow::Result<i32> {
                $(if $parts.cast_unsigned() > PARTS_MAX {
                    return Ok(Errno::Inval as i32);
                })?
                call!(caller, $name($($arg),*))
            },
        )?
    };
}

/// Links `fd_pread` or `fd_pwrite`. The linked function first tries the fast path in [`OpenFiles`].
macro_rules! link_transfer {
    ($linker:ident, $name:ident, $fast:ident) => {
        $linker.func_wrap(
            "wasi_snapshot_preview1",
            stringify!($name),
            |mut caller: Caller<'_, State>, fd: i32, parts: i32, len: i32, at: i64, done: i32| {
                let transfer = Transfer {
                    parts,
                    len,
                    at,
                    done,
                };
                let (memory, state) = memory(&mut caller)?;
                if let Some(errno) = state.files.$fast(memory, fd, transfer) {
                    return anyhow::Ok(errno);
                }
                if len.cast_unsigned() > PARTS_MAX {
                    return Ok(Errno::Inval as i32);
                }
                call!(caller, $name(fd, parts, len, at, done))
            },
        )?
    };
}

/// Returns the guest's memory, and its host-side state.
fn memory<'a>(caller: &'a mut Caller<'_, State>) -> anyhow::Result<(&'a mut [u8], &'a mut State)> {
    match caller.data().memory {
        Some(memory) => Ok(memory.data_and_store_mut(caller)),
        None => anyhow::bail!("the module called its host while it was being instantiated"),
    }
}

pub(crate) fn add_to_linker(linker: &mut Linker<State>) -> anyhow::Result<()> {
    link!(linker, environ_get(environ: i32, bytes: i32));
    link!(linker, environ_sizes_get(count: i32, bytes: i32));
    linker.func_wrap("wasi_snapshot_preview1", "fd_close", fd_close)?;
    linker.func_wrap("wasi_snapshot_preview1", "fd_datasync", fd_sync)?;
    link!(linker, fd_fdstat_get(fd: i32, stat: i32));
    link!(linker, fd_filestat_get(fd: i32, stat: i32));
    linker.func_wrap("wasi_snapshot_preview1", "fd_filestat_set_size", set_size)?;
    link_transfer!(linker, fd_pread, read);
    link!(linker, fd_prestat_dir_name(fd: i32, path: i32, len: i32));
    link!(linker, fd_prestat_get(fd: i32, stat: i32));
    link_transfer!(linker, fd_pwrite, write);
    link!(linker, fd_read(fd: i32, parts: i32, len: i32, read: i32) if len);
    link!(
        linker,
        fd_readdir(fd: i32, entries: i32, len: i32, cookie: i64, used: i32)
    );
    link!(
        linker,
        fd_seek(fd: i32, by: i64, whence: i32, position: i32)
    );
    linker.func_wrap("wasi_snapshot_preview1", "fd_sync", fd_sync)?;
    link!(linker, fd_write(fd: i32, parts: i32, len: i32, written: i32) if len);
    link!(linker, path_create_directory(fd: i32, path: i32, len: i32));
    link!(
        linker,
        path_filestat_get(fd: i32, flags: i32, path: i32, len: i32, stat: i32)
    );
    linker.func_wrap("wasi_snapshot_preview1", "path_open", path_open)?;
    link!(
        linker,
        path_rename(fd: i32, path: i32, len: i32, to_fd: i32, to_path: i32, to_len: i32)
    );
    link!(linker, path_unlink_file(fd: i32, path: i32, len: i32));
    link!(linker, random_get(bytes: i32, len: i32));
    linker.func_wrap(
        "wasi_snapshot_preview1",
        "proc_exit",
        |status: i32| -> anyhow::Result<()> { anyhow::bail!("it exited with status {status}") },
    )?;
    Ok(())
}

#[expect(clippy::too_many_arguments, reason = "the signature of wasip1")]
fn path_open(
    mut caller: Caller<'_, State>,
    fd: i32,
    flags: i32,
    path: i32,
    len: i32,
    oflags: i32,
    rights: i64,
    inheriting: i64,
    fdflags: i32,
    opened: i32,
) -> anyhow::Result<i32> {
    if caller.data().open_files >= OPEN_FILES_MAX {
        return Ok(Errno::Mfile as i32);
    }
    // Drop any file left behind by a guest that trapped in the middle of opening a file.
    caller.data().directory.take_opened();
    let errno = call!(
        caller,
        path_open(
            fd, flags, path, len, oflags, rights, inheriting, fdflags, opened
        )
    )?;
    let (memory, state) = memory(&mut caller)?;
    if errno == Errno::Success as i32 {
        state.open_files += 1;
    }
    let file = state.directory.take_opened();
    let ptr = opened.cast_unsigned();
    if errno == Errno::Success as i32
        && let Some(Ok(fd)) = bytes_of(memory, Span { ptr, len: 4 }).map(<[u8; 4]>::try_from)
    {
        let fd = i32::from_le_bytes(fd);
        match file {
            Some(file) => state.files.opened(fd, file),
            None => _ = state.directory_fds.insert(fd),
        }
    }
    Ok(errno)
}

fn fd_close(mut caller: Caller<'_, State>, fd: i32) -> anyhow::Result<i32> {
    // Remove the file from the fast path before closing it, because its descriptor may then be reused.
    caller.data_mut().files.closed(fd);
    caller.data_mut().directory_fds.remove(&fd);
    let errno = call!(caller, fd_close(fd))?;
    if errno == Errno::Success as i32 {
        let open_files = &mut caller.data_mut().open_files;
        *open_files = open_files.saturating_sub(1);
    }
    Ok(errno)
}

fn set_size(mut caller: Caller<'_, State>, fd: i32, size: i64) -> anyhow::Result<i32> {
    caller.data_mut().files.resized(fd);
    call!(caller, fd_filestat_set_size(fd, size))
}

fn fd_sync(mut caller: Caller<'_, State>, fd: i32) -> anyhow::Result<i32> {
    if let Some(errno) = caller.data_mut().files.sync(fd) {
        return Ok(errno);
    }
    if caller.data().directory_fds.contains(&fd) {
        return Ok(caller.data().directory.sync() as i32);
    }
    call!(caller, fd_sync(fd))
}

/// Returns the bytes of a span, or `None` if they are not entirely in the guest's memory.
pub(crate) fn bytes_of(memory: &[u8], span: Span) -> Option<&[u8]> {
    memory.get(range_of(span)?)
}
