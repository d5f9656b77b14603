//! Isolates a test program, and all programs that it starts, from the environment variables of the user's shell.
//!
//! This happens before `main` in every program that uses this crate. The standard test runner has no hook for it, and
//! the environment cannot be changed safely once the tests' threads run. `www/test/environment.js` is the counterpart
//! for JavaScript.
#![allow(unsafe_code, reason = "changes the environment before `main`")]

use std::{env, ffi::OsString, fs};

/// The variable that stands in for `--listen`.
pub(crate) const LISTEN: &str = "PROGLOG_LISTEN";
/// The address for which the system chooses a free port.
pub(crate) const ANY_PORT: &str = "127.0.0.1:0";

#[used]
#[cfg_attr(windows, unsafe(link_section = ".CRT$XCU"))]
#[cfg_attr(
    target_vendor = "apple",
    unsafe(link_section = "__DATA,__mod_init_func,mod_init_funcs")
)]
#[cfg_attr(
    all(unix, not(target_vendor = "apple")),
    unsafe(link_section = ".init_array")
)]
static BEFORE_MAIN: extern "C" fn() = isolate;

extern "C" fn isolate() {
    let names = env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for name in names.filter(|it| is_removed(it)) {
        // SAFETY: no other thread runs before `main`.
        unsafe { env::remove_var(name) };
    }
    let settings = [
        (LISTEN, Some(ANY_PORT.into())),
        ("no_proxy", Some(hosts_without_proxy())),
        ("NO_PROXY", Some(hosts_without_proxy())),
        ("TMPDIR", temporary_directory()),
    ];
    for (name, value) in settings {
        if let Some(value) = value {
            // SAFETY: no other thread runs before `main`.
            unsafe { env::set_var(name, value) };
        }
    }
}

fn is_removed(name: &str) -> bool {
    let mut prefixes = include_str!("../variables.txt").lines();
    prefixes.any(|it| !it.is_empty() && name.starts_with(it))
}

/// Adds this machine to the user's exceptions. The proxy itself stays, because cargo may need it for downloads.
fn hosts_without_proxy() -> OsString {
    const LOOPBACK: &str = "127.0.0.1,localhost,::1";
    let list = |name| env::var(name).ok().filter(|it| !it.is_empty());
    match list("no_proxy").or_else(|| list("NO_PROXY")) {
        Some(hosts) if hosts == "*" || hosts.ends_with(LOOPBACK) => hosts.into(),
        Some(hosts) => format!("{hosts},{LOOPBACK}").into(),
        None => LOOPBACK.into(),
    }
}

/// Returns a path without symbolic links that needs no quoting. Tests compare temporary paths with those in messages,
/// and put them into command lines, URLs and `LD_PRELOAD`.
fn temporary_directory() -> Option<OsString> {
    if cfg!(windows) {
        return None;
    }
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-".contains(byte);
    [env::temp_dir(), "/tmp".into()]
        .into_iter()
        .filter_map(|it| Some(fs::canonicalize(it).ok()?.into_os_string()))
        .find(|it| it.as_encoded_bytes().iter().all(is_plain))
}
