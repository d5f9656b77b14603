//! Signals, standard streams and limits on Windows. unix.rs documents the functions.

use std::{
    fs::File,
    future, io,
    os::windows::io::AsHandle,
    sync::{Arc, atomic::AtomicUsize},
};

use tokio::signal::windows::{
    CtrlBreak, CtrlC, CtrlClose, CtrlShutdown, ctrl_break, ctrl_c, ctrl_close, ctrl_shutdown,
};

use super::{Failure, INTERRUPTED, TERMINATED, unwatched};

/// Ctrl-C, Ctrl-Break, the closing of the console, and a shutdown.
pub(crate) struct Signals(CtrlC, CtrlBreak, CtrlClose, CtrlShutdown);

impl Signals {
    pub(crate) fn take() -> Result<Self, Failure> {
        let take = || {
            Ok(Self(
                ctrl_c()?,
                ctrl_break()?,
                ctrl_close()?,
                ctrl_shutdown()?,
            ))
        };
        take().map_err(unwatched)
    }

    pub(crate) async fn next(&mut self) -> u8 {
        tokio::select! {
            _ = self.0.recv() => INTERRUPTED,
            _ = self.1.recv() => INTERRUPTED,
            _ = self.2.recv() => TERMINATED,
            _ = self.3.recv() => TERMINATED,
        }
    }
}

/// Never arrives.
pub(crate) struct Hangups;

impl Hangups {
    pub(crate) fn take() -> Result<Self, Failure> {
        Ok(Self)
    }

    pub(crate) async fn next(&mut self) {
        future::pending().await
    }
}

pub(crate) fn set_on_signal(_exit: &Arc<AtomicUsize>) -> Result<(), Failure> {
    Ok(())
}

pub(crate) fn take_file_size_signal() {}

pub(crate) fn file_of(stream: &impl AsHandle) -> io::Result<File> {
    stream.as_handle().try_clone_to_owned().map(File::from)
}

/// Only the next write tells.
pub(crate) fn is_closed(_output: &impl AsHandle) -> bool {
    false
}

pub(crate) fn set_file_limit(_wanted: Option<u64>) {}

pub(crate) fn owner_advice(_directory: &std::path::Path) -> Option<String> {
    None
}
