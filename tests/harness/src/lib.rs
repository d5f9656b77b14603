//! Starts programs and servers for the tests, and waits for them. Its functions fail a test by panicking.
//!
//! The crate depends on no other crate of proglog, so that the tests of each can use it. Using it also isolates
//! a test program from the variables of the user's shell: see `environment.rs`.

mod environment;
mod running;
mod server;

use std::{
    env,
    io::{self, Write},
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

pub use self::{
    running::{Running, piped},
    server::Server,
};

/// The longest wait for anything. The limit only keeps a failing test from hanging.
const PATIENCE: Duration = Duration::from_secs(180);

/// Returns the directory of this test's profile, such as `target/debug`, which has the program and the examples.
#[must_use]
pub fn profile_directory() -> PathBuf {
    let test = env::current_exe().expect("the path of this test");
    let found = test.ancestors().find(|it| it.join(".cargo-lock").exists());
    found.expect("a test that cargo has built").to_owned()
}

/// Repeats `attempt` until it returns a value.
#[track_caller]
pub fn eventually<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(result) = attempt() {
            return result;
        }
        assert!(began.elapsed() < PATIENCE, "timed out waiting: {what}");
        // Back off, so that a short wait ends promptly and a long one costs little.
        thread::sleep(
            (began.elapsed() / 8).clamp(Duration::from_millis(5), Duration::from_millis(50)),
        );
    }
}

/// Waits until a condition holds.
#[track_caller]
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    eventually(what, || holds().then_some(()));
}

/// Reports that the current test cannot run here. The test then returns, and `make test` counts it as skipped.
pub fn skip(needed: &str) {
    let thread = thread::current();
    let line = format!(
        "\nSKIPPED {}: needs {needed}\n",
        thread.name().unwrap_or("a test")
    );
    // Do not use `eprintln!`: the output of a test that passes is hidden.
    io::stderr().write_all(line.as_bytes()).unwrap();
}
