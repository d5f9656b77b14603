//! Lets a thread survive SIGBUS while it copies from or to a mapped file, because the file was shortened or the disk
//! has failed.
//!
//! The handler puts anonymous memory in place of the map, so that the copy ends. The caller then repeats it with a
//! system call, which reports the cause. Every other SIGBUS goes to the handler that the process had before.

use std::{
    cell::Cell,
    ffi::{c_int, c_void},
    mem::MaybeUninit,
    ptr,
    sync::{
        Once, OnceLock,
        atomic::{Ordering::SeqCst, compiler_fence},
    },
    time::{Duration, Instant},
};

use libc::{SIGBUS, sigaction, siginfo_t};
use memmap2::MmapRaw;

/// How long a thread relies on its last check of the handler. A check takes as long as a read.
const CHECKED_FOR: Duration = Duration::from_micros(20);

const NO_MAP: (*mut u8, usize, c_int) = (ptr::null_mut(), 0, 0);

static PREVIOUS: OnceLock<sigaction> = OnceLock::new();

thread_local! {
    /// The address, the length and the protection of the map that this thread is using. The handler sets the length to 0.
    static GUARDED: Cell<(*mut u8, usize, c_int)> = const { Cell::new(NO_MAP) };
    /// When this thread has to check the handler again.
    static CHECK_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Returns whether [`guard`] works on this thread. It does not if the program has since installed a handler of its own,
/// or blocks the signal.
#[inline]
pub(super) fn is_handled() -> bool {
    let now = Instant::now();
    CHECK_AT.get().is_some_and(|at| now < at) || check(now)
}

#[cold]
fn check(now: Instant) -> bool {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(install);
    let mut blocked = MaybeUninit::zeroed();
    // SAFETY: zeros are a valid set of signals, and without a new set the call changes nothing.
    let is_blocked = unsafe {
        libc::pthread_sigmask(libc::SIG_BLOCK, ptr::null(), blocked.as_mut_ptr()) != 0
            || libc::sigismember(blocked.as_ptr(), SIGBUS) != 0
    };
    let is_handled = !is_blocked && current().is_some_and(|it| it.sa_sigaction == own_handler());
    CHECK_AT.set(is_handled.then(|| now + CHECKED_FOR));
    is_handled
}

/// Runs `copy`, which may use `map`. Returns `None` if that has raised SIGBUS. The map no longer shows the file then.
/// [`is_handled`] must have returned `true` just before.
#[inline]
pub(super) fn guard<T>(map: &MmapRaw, access: c_int, copy: impl FnOnce() -> T) -> Option<T> {
    GUARDED.set((map.as_mut_ptr(), map.len(), access));
    compiler_fence(SeqCst);
    let copied = copy();
    compiler_fence(SeqCst);
    (GUARDED.replace(NO_MAP).1 != 0).then_some(copied)
}

fn current() -> Option<sigaction> {
    let mut action = MaybeUninit::zeroed();
    // SAFETY: zeros are a valid action, and without a new one the call changes nothing.
    unsafe {
        (sigaction(SIGBUS, ptr::null(), action.as_mut_ptr()) == 0).then(|| action.assume_init())
    }
}

fn own_handler() -> usize {
    // The address of a function can differ between its uses.
    static HANDLER: extern "C" fn(c_int, *mut siginfo_t, *mut c_void) = handle;
    *std::hint::black_box(&HANDLER) as usize
}

fn install() {
    let Some(mut action) = current() else { return };
    // The previous handler is called from this one, and must find its own mask and stack.
    let _ = PREVIOUS.set(action);
    action.sa_sigaction = own_handler();
    // `handle` carries out `SA_RESETHAND` itself, because its own signals must not remove it.
    action.sa_flags = action.sa_flags & !libc::SA_RESETHAND | libc::SA_SIGINFO;
    // SAFETY: the handler has the signature that `SA_SIGINFO` requires, and makes only system calls.
    unsafe { sigaction(SIGBUS, &raw const action, ptr::null_mut()) };
}

extern "C" fn handle(signal: c_int, info: *mut siginfo_t, context: *mut c_void) {
    // SAFETY: the kernel passes valid information. It has an address if the kernel itself has raised the signal.
    let address = unsafe { ((*info).si_code > 0).then(|| (*info).si_addr().addr()) };
    let (start, bytes, access) = GUARDED.get();
    if address.is_some_and(|it| it.wrapping_sub(start.addr()) < bytes) {
        let flags = libc::MAP_FIXED | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        // SAFETY: only this thread uses the map, through raw pointers, and its owner unmaps the replacement.
        if unsafe { libc::mmap(start.cast(), bytes, access, flags, -1, 0) } != libc::MAP_FAILED {
            return GUARDED.set(NO_MAP);
        }
    }
    let Some(previous) = PREVIOUS.get() else {
        return;
    };
    // SAFETY: the flags say which signature the previous handler has. `sigaction` and `raise` may be called here.
    unsafe {
        match previous.sa_sigaction {
            libc::SIG_IGN if address.is_none() => {}
            libc::SIG_IGN | libc::SIG_DFL => {
                libc::signal(signal, libc::SIG_DFL);
                libc::raise(signal);
            }
            handler => {
                if previous.sa_flags & libc::SA_RESETHAND != 0 {
                    libc::signal(signal, libc::SIG_DFL);
                }
                if previous.sa_flags & libc::SA_SIGINFO == 0 {
                    std::mem::transmute::<usize, extern "C" fn(c_int)>(handler)(signal);
                } else {
                    type Handler = extern "C" fn(c_int, *mut siginfo_t, *mut c_void);
                    std::mem::transmute::<usize, Handler>(handler)(signal, info, context);
                }
            }
        }
    }
}
