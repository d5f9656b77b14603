//! Keeps wakers from running while their thread holds a lock of the log. A waker is the user's code: it may call the
//! log, or drop its last clone.

use std::{
    cell::Cell,
    marker::PhantomData,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::Arc,
    task::Waker,
};

use super::{Wakers, lock};
use crate::sync::Mutex;

crate::sync::thread_local! {
    /// The number of this thread's [`Postponed`] guards.
    static GUARDS: Cell<usize> = const { Cell::new(0) };
    /// The wakers that this thread has to wake. They stay registered, so another thread can wake them sooner.
    static OWED: Cell<Vec<Arc<Mutex<Wakers>>>> = const { Cell::new(Vec::new()) };
}

/// Postpones this thread's wake-ups until its last such guard is dropped. Create it before taking a lock.
#[derive(Debug)]
pub struct Postponed(PhantomData<*const ()>);

impl Postponed {
    /// Begins to postpone.
    #[inline]
    #[must_use]
    pub fn begin() -> Self {
        GUARDS.set(GUARDS.get() + 1);
        Self(PhantomData)
    }
}

impl Drop for Postponed {
    fn drop(&mut self) {
        if GUARDS.replace(GUARDS.get() - 1) == 1 {
            let owed = OWED.try_with(Cell::take).unwrap_or_default();
            owed.iter().for_each(wake);
        }
    }
}

/// Wakes all registered wakers, as soon as this thread has no [`Postponed`] guard.
pub(super) fn wake(wakers: &Arc<Mutex<Wakers>>) {
    let owe = |owed: &Cell<Vec<_>>| {
        let mut all = owed.take();
        if !all.iter().any(|other| Arc::ptr_eq(other, wakers)) {
            all.push(Arc::clone(wakers));
        }
        owed.set(all);
    };
    let mut locked = lock(wakers);
    locked.is_owed = GUARDS.get() > 0 && OWED.try_with(owe).is_ok();
    if !locked.is_owed {
        let left = std::mem::take(&mut locked.left);
        // Release the lock first, because the woken threads may need it.
        drop(locked);
        wake_each(left.into_iter().map(|(_, waker)| waker));
    }
}

/// Wakes every waker, even if one panics. The panic continues afterwards.
pub(crate) fn wake_each(wakers: impl IntoIterator<Item = Waker>) {
    let mut panic = None;
    for waker in wakers {
        panic = panic.or(catch_unwind(AssertUnwindSafe(|| waker.wake())).err());
    }
    if let Some(panic) = panic.filter(|_| !std::thread::panicking()) {
        resume_unwind(panic);
    }
}
