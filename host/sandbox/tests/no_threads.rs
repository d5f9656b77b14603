//! Tests a process in which the sandbox's first thread cannot be started. It must have opened no log before.
#![cfg(all(target_os = "linux", target_env = "gnu"))]
#![allow(unsafe_code, reason = "replaces a function of the C library")]

use std::{cell::Cell, ffi::c_char};

use proglog_sandbox::sandboxed::{Error, Log, Offset, Options};

thread_local! {
    static THREADS_FAIL: Cell<bool> = const { Cell::new(false) };
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(id: usize, how: usize, run: usize, argument: usize) -> i32 {
    type Create = unsafe extern "C" fn(usize, usize, usize, usize) -> i32;
    unsafe extern "C" {
        fn dlsym(handle: isize, name: *const c_char) -> Create;
    }
    const RTLD_NEXT: isize = -1;
    if THREADS_FAIL.get() {
        return rustix::io::Errno::AGAIN.raw_os_error();
    }
    // SAFETY: the C library has this function, and it takes four pointers.
    unsafe { dlsym(RTLD_NEXT, c"pthread_create".as_ptr())(id, how, run, argument) }
}

#[test]
fn a_lack_of_threads_fails_only_the_call_that_meets_it() -> Result<(), Box<dyn std::error::Error>> {
    let directory = tempfile::tempdir()?;
    THREADS_FAIL.set(true);
    let refused = Log::open(&directory, Options::new());
    assert!(matches!(refused, Err(Error::Io { .. })), "{refused:?}");
    THREADS_FAIL.set(false);
    let log = Log::open(&directory, Options::new())?;

    // Without its thread, an awaited append is carried out by the call.
    THREADS_FAIL.set(true);
    drop(log.append_async("a"));
    assert_eq!(log.durable_offset(), Offset(1));
    Ok(())
}
