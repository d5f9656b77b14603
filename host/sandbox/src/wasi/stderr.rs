//! Captures a guest's standard error, which has its panic message.

use std::{
    io,
    sync::{Arc, Mutex},
};

use proglog_engine::lock;

/// A writer that stores the first [`BYTES_MAX`] bytes.
#[derive(Clone, Default)]
pub(crate) struct GuestStderr {
    bytes: Arc<Mutex<Vec<u8>>>,
}

const BYTES_MAX: usize = 4096;

impl GuestStderr {
    /// Returns the text on one line, or `None` if there is no text.
    pub(crate) fn text(&self) -> Option<String> {
        let bytes = lock(&self.bytes);
        let text = String::from_utf8_lossy(&bytes);
        let mut words = text.split_whitespace().peekable();
        words.peek()?;
        Some(words.collect::<Vec<_>>().join(" "))
    }
}

impl io::Write for GuestStderr {
    fn write(&mut self, written: &[u8]) -> io::Result<usize> {
        let mut bytes = lock(&self.bytes);
        let space = BYTES_MAX.saturating_sub(bytes.len());
        bytes.extend_from_slice(&written[..written.len().min(space)]);
        Ok(written.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
