//! Limits how often a reader repeats an operation while a writer in another process changes the files.

use std::io;

use crate::Error;

/// How many times a reader tries again if the writer has not finished a change. Where threads can sleep, the tries are
/// a millisecond apart. In a browser and under the fuzzer no one else writes, so there is no need to try again.
const TRIES: u32 = if cfg!(fuzzing) || cfg!(all(target_family = "wasm", target_os = "unknown")) {
    0
} else if cfg!(target_family = "wasm") {
    4000
} else {
    250
};

/// Limits how long a reader waits for a writer to finish a change.
#[derive(Debug)]
pub(crate) struct Retries {
    left: u32,
    waited: bool,
}

impl Default for Retries {
    fn default() -> Self {
        Self {
            left: TRIES,
            waited: false,
        }
    }
}

impl Retries {
    /// Allows enough retries to outlast a reset, which syncs the directory several times before it creates a segment.
    pub(crate) fn for_reset() -> Self {
        // A module cannot sleep. These tries take it some seconds, and must end well within its host's time limit.
        let factor = if cfg!(target_family = "wasm") { 5 } else { 20 };
        Self {
            left: TRIES * factor,
            waited: false,
        }
    }

    /// Waits a millisecond before the next try, except the first time. Returns `false` if there were too many tries.
    pub(crate) fn wait(&mut self) -> bool {
        if self.left == 0 {
            return false;
        }
        #[cfg(not(target_family = "wasm"))]
        if self.waited {
            crate::sync::thread::sleep(std::time::Duration::from_millis(1));
        }
        self.left -= 1;
        self.waited = true;
        true
    }
}

/// Returns whether an error may have occurred because the writer was removing, replacing or truncating a file. Trying
/// again may then succeed.
pub(crate) fn is_transient(e: &Error) -> bool {
    matches!(e, Error::Io { source, .. }
        if matches!(source.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof))
}
