//! The lowest layer of `proglog-host`: the [`Engine`] trait, its errors, the native engine, and [`RemoteLog`], the client
//! of a server. The modules are internal, and may change.

#[doc(hidden)]
pub mod blocks;
#[doc(hidden)]
pub mod catalog;
#[doc(hidden)]
pub mod copy;
mod engine;
mod error;
mod forward;
#[doc(hidden)]
pub mod home;
#[doc(hidden)]
pub mod joined;
#[doc(hidden)]
pub mod native;
#[doc(hidden)]
pub mod numbers;
#[doc(hidden)]
pub mod outage;
#[doc(hidden)]
pub mod remote;
#[doc(hidden)]
pub mod reopening;
#[doc(hidden)]
pub mod scan;
#[doc(hidden)]
pub mod secret;
#[doc(hidden)]
pub mod visit;
pub mod wire;

use std::{
    hash::{BuildHasher, RandomState},
    sync::{Mutex, MutexGuard, PoisonError},
    time::SystemTime,
};

#[doc(hidden)]
pub use engine::gap_error;
pub use engine::{Copies, Engine, Mode, Subscription};
#[doc(hidden)]
pub use error::failed;
pub use error::{Error, ErrorKind, Result};
pub use remote::{RemoteAccess, RemoteLog};
pub use scan::Records;

/// Locks a mutex, even if a thread panicked while holding the lock.
#[doc(hidden)]
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Fails unless the six descriptors of a tokio runtime are free. Call it before building one, because tokio panics if it
/// lacks those of its signal socket.
#[doc(hidden)]
pub fn check_runtime_descriptors() -> std::io::Result<()> {
    #[cfg(unix)]
    for pair in [(); 3].map(|()| std::os::unix::net::UnixStream::pair()) {
        pair?;
    }
    Ok(())
}

/// Returns a random number for an id. It is not cryptographically secure.
#[doc(hidden)]
pub fn random() -> u64 {
    RandomState::new().hash_one(SystemTime::now())
}
