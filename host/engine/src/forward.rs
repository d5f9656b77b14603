//! A macro that generates the [`Engine`](crate::Engine) methods that only delegate to another object.

/// Generates delegating methods: `fn read(offset: Offset) -> Record` becomes a method that returns
/// `via(self, |log| log.read(offset))`.
///
/// `reads`, `summaries` and `changes` name the groups of [`Engine`](crate::Engine)'s methods. `lifecycle` is for a
/// type whose field `inner` is a [`Reopening`](crate::reopening::Reopening).
#[doc(hidden)]
#[macro_export]
macro_rules! forward {
    (reads to $via:path) => {
        $crate::forward! { to $via {
            fn read(offset: proglog::Offset) -> proglog::Record;
            fn read_batch(from: proglog::Offset, bytes_max: usize) -> proglog::format::Frames;
            fn first_since(timestamp_ms: u64) -> proglog::Offset;
            fn retained_from(retention: &proglog::Retention, now_ms: Option<u64>) -> proglog::Offset;
            fn locate(offset: proglog::Offset) -> proglog::report::Location;
            fn refresh() -> ();
        }}
    };
    (summaries to $via:path) => {
        $crate::forward! { to $via {
            fn lowest_offset() -> proglog::Offset;
            fn next_offset() -> proglog::Offset;
            fn durable_offset() -> proglog::Offset;
            fn recovery_report() -> proglog::report::Report;
            fn segments() -> Vec<proglog::report::SegmentSummary>;
        }}
    };
    (changes to $via:path) => {
        $crate::forward! { to $via {
            fn truncate_after(offset: proglog::Offset) -> ();
            fn reset() -> ();
        }}
        $crate::forward! { retention to $via }
    };
    (retention to $via:path) => {
        $crate::forward! { to $via {
            fn truncate_before(offset: proglog::Offset) -> ();
            fn enforce_retention() -> ();
            fn enforce_retention_with(retention: &proglog::Retention, now_ms: Option<u64>) -> ();
        }}
    };
    (long work to $read:path, $change:path) => {
        $crate::forward! { to $read {
            fn verify() -> proglog::report::Report;
        }}
        $crate::forward! { to $change {
            fn producer_last(id: &[u8]) -> Option<proglog::ProducerLast>;
            fn compact(compaction: &proglog::maintain::Compaction) -> proglog::maintain::Compacted;
            fn redact(offset: proglog::Offset) -> bool;
        }}
    };
    (lifecycle) => {
        fn append_batch_with(
            &self,
            records: &[proglog::NewRecord<'_>],
            options: proglog::AppendOptions,
        ) -> $crate::Result<std::ops::Range<proglog::Offset>> {
            self.inner.append(records, options)
        }

        fn skip_to_because(&self, next: proglog::Offset, cause: proglog::GapCause) -> $crate::Result<()> {
            self.inner.change(|log| $crate::reopening::OpenLog::skip_to_because(log, next, cause))
        }

        fn durability(&self) -> proglog::Durability {
            self.inner.durability()
        }

        fn sync(&self) -> $crate::Result<()> {
            self.inner.sync()
        }

        fn sync_from_now_on(&self) -> $crate::Result<()> {
            self.inner.sync_from_now_on()
        }

        fn check(&self) -> Option<$crate::Result<()>> {
            Some(self.inner.check())
        }

        fn close(self: Box<Self>) -> $crate::Result<()> {
            self.inner.close($crate::reopening::LostOffsets::Reuse)
        }

        fn close_anyway(&self) -> $crate::Result<()> {
            self.inner.close($crate::reopening::LostOffsets::Skip)
        }
    };
    (to $via:path { $(fn $name:ident($($arg:ident: $type:ty),*) -> $output:ty;)* }) => {
        $(fn $name(&self, $($arg: $type),*) -> $crate::Result<$output> {
            $via(self, |log| log.$name($($arg),*))
        })*
    };
}
