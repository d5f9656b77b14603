//! An `Arc` that one thread can replace while others read it.
//!
//! Native builds use the `arc_swap` crate, whose readers take no lock. Wasm builds use a mutex instead: with a single
//! thread it is never contended, and it keeps the download smaller. So does `make shuttle`, which cannot switch
//! threads inside `arc_swap`.

#[cfg(not(any(target_family = "wasm", all(test, shuttle))))]
pub(crate) use arc_swap::{ArcSwap, ArcSwapOption, Guard};

#[cfg(any(target_family = "wasm", all(test, shuttle)))]
pub(crate) use single::{ArcSwap, ArcSwapOption, Guard};

#[cfg(any(target_family = "wasm", all(test, shuttle)))]
mod single {
    use std::{ops::Deref, sync::Arc};

    use crate::sync::{Mutex, lock};

    /// Replaces `arc_swap::ArcSwapAny`, with only the methods that this crate uses.
    #[derive(Debug)]
    pub(crate) struct Swap<T>(Mutex<T>);

    pub(crate) type ArcSwap<T> = Swap<Arc<T>>;
    pub(crate) type ArcSwapOption<T> = Swap<Option<Arc<T>>>;

    /// The value that [`Swap::load`] returns.
    #[derive(Debug)]
    pub(crate) struct Guard<T>(T);

    impl<T> Deref for Guard<T> {
        type Target = T;

        fn deref(&self) -> &T {
            &self.0
        }
    }

    impl<T: Clone> Swap<T> {
        pub(crate) fn new(value: T) -> Self {
            Self(Mutex::new(value))
        }

        pub(crate) fn load(&self) -> Guard<T> {
            Guard(self.load_full())
        }

        pub(crate) fn load_full(&self) -> T {
            lock(&self.0).clone()
        }

        pub(crate) fn store(&self, value: T) {
            // Release the lock before dropping the old value.
            let _before = std::mem::replace(&mut *lock(&self.0), value);
        }
    }

    impl<T> ArcSwap<T> {
        pub(crate) fn from_pointee(value: T) -> Self {
            Self::new(Arc::new(value))
        }
    }

    impl<T> ArcSwapOption<T> {
        pub(crate) fn empty() -> Self {
            Self::new(None)
        }
    }
}
