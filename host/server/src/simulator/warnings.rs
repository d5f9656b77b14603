//! Counts the warnings that the server logs on this thread.

use std::{cell::Cell, sync::Once};

use tracing::{
    Event, Level, Metadata, Subscriber,
    span::{Attributes, Id, Record},
};

thread_local! {
    static WARNINGS: Cell<u64> = const { Cell::new(0) };
}

pub(super) fn warnings() -> u64 {
    // Subscribe globally: `tracing` may cache a warning as disabled if a thread without a subscriber hits it first.
    static SUBSCRIBED: Once = Once::new();
    SUBSCRIBED.call_once(|| {
        tracing::subscriber::set_global_default(WarningCounter).unwrap();
        tracing::callsite::rebuild_interest_cache();
    });
    WARNINGS.get()
}

struct WarningCounter;

impl Subscriber for WarningCounter {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::WARN
    }

    fn event(&self, _: &Event<'_>) {
        WARNINGS.set(WARNINGS.get() + 1);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
