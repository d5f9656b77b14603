//! Tests that the handler for SIGBUS gets along with a program's own handling of that signal.

use std::{
    os::unix::process::ExitStatusExt,
    sync::atomic::{AtomicU32, Ordering::SeqCst},
};

use super::{
    mapped::{in_memory, mapped, shorten},
    *,
};

static SIGNALS: AtomicU32 = AtomicU32::new(0);

fn install_own_handler() {
    extern "C" fn count(_: i32) {
        // A fault repeats for ever, because this does not remove its cause.
        if SIGNALS.fetch_add(1, SeqCst) > 10 {
            std::process::abort();
        }
    }
    // SAFETY: the handler has the right signature, and may run at any time.
    unsafe { libc::signal(libc::SIGBUS, count as extern "C" fn(i32) as usize) };
}

#[test]
fn a_shortened_file_gives_an_error_however_the_program_handles_the_signal() {
    alone::run(&["before", "after", "default", "blocked"], |case| {
        if case == "before" {
            install_own_handler();
        }
        let directory = in_memory();
        let log = mapped(directory.path());
        // SAFETY: the calls get valid arguments, and this process runs no other test.
        unsafe {
            let mut all = std::mem::zeroed();
            libc::sigfillset(&raw mut all);
            match case {
                "after" => install_own_handler(),
                "default" => _ = libc::signal(libc::SIGBUS, libc::SIG_DFL),
                "blocked" => {
                    _ = libc::pthread_sigmask(libc::SIG_BLOCK, &raw const all, std::ptr::null_mut())
                }
                _ => {}
            }
        }
        shorten(&log, directory.path(), 1);
        assert_eq!(
            log.read(Offset(500)).unwrap_err().kind(),
            ErrorKind::Corrupt
        );
        log.append("late").unwrap();
        assert_eq!(SIGNALS.load(SeqCst), 0);
        if matches!(case, "before" | "after") {
            // SAFETY: the program's handler takes the signal.
            unsafe { libc::raise(libc::SIGBUS) };
            assert_eq!(SIGNALS.load(SeqCst), 1);
        }
    });
}

#[test]
fn an_earlier_handler_runs_with_its_own_mask_and_stack() {
    /// Whether SIGBUS is blocked, whether SIGUSR1 is blocked, and whether the alternate stack is in use, as bits.
    static FOUND: AtomicU32 = AtomicU32::new(u32::MAX);
    extern "C" fn note(_: i32) {
        // SAFETY: zeros are valid for both types, and the calls only fill them in.
        let found = unsafe {
            let (mut mask, mut stack) = (std::mem::zeroed(), std::mem::zeroed());
            libc::pthread_sigmask(libc::SIG_BLOCK, std::ptr::null(), &raw mut mask);
            libc::sigaltstack(std::ptr::null(), &raw mut stack);
            let has = |signal| libc::sigismember(&raw const mask, signal);
            has(libc::SIGBUS) | has(libc::SIGUSR1) << 1 | (stack.ss_flags & libc::SS_ONSTACK) << 2
        };
        FOUND.store(found.cast_unsigned(), SeqCst);
    }
    alone::run(&["plain", "nodefer", "onstack"], |case| {
        let (flags, expected) = match case {
            "nodefer" => (libc::SA_NODEFER, 0b010),
            "onstack" => (libc::SA_ONSTACK, 0b111),
            _ => (0, 0b011),
        };
        // SAFETY: the handler has the right signature, and this process runs no other test.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            (action.sa_sigaction, action.sa_flags) = (note as extern "C" fn(i32) as usize, flags);
            libc::sigaddset(&raw mut action.sa_mask, libc::SIGUSR1);
            libc::sigaction(libc::SIGBUS, &raw const action, std::ptr::null_mut());
        }
        let directory = in_memory();
        let _log = mapped(directory.path());
        // SAFETY: the program's handler takes the signal.
        unsafe { libc::raise(libc::SIGBUS) };
        assert_eq!(FOUND.load(SeqCst), expected);
    });
}

#[test]
fn a_fault_outside_the_sandbox_still_ends_the_process() {
    if let Some(path) = alone::argument() {
        let _log = mapped(path.as_ref());
        let file = tempfile::tempfile().unwrap();
        let map = memmap2::MmapOptions::new().len(1).map_raw(&file).unwrap();
        // SAFETY: the address is mapped. The empty file makes the read end the process, without a core dump.
        unsafe {
            libc::prctl(libc::PR_SET_DUMPABLE, 0);
            map.as_ptr().read_volatile();
        }
        return;
    }
    let directory = in_memory();
    let output = alone::command(directory.path().to_str().unwrap()).output();
    assert_eq!(output.unwrap().status.signal(), Some(libc::SIGBUS));
}
