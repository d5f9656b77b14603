//! Scans and subscriptions that stay open while their log changes.

use std::time::Duration;

use proglog::{Next, Offset, Record};
use proglog_engine::{Engine, ErrorKind, Records, Subscription};
use proglog_tests::model::Contents;

/// A scan and a subscription of one log. Each must return the next record that the log has at the time of the call.
pub(super) struct Cursors<'a> {
    pub(super) log: &'a dyn Engine,
    /// The scan, and the offset at which it continues.
    scan: Option<(Records<'a>, u64)>,
    /// Whether records that the scan has returned may have been truncated.
    is_scan_cut: bool,
    subscription: Box<dyn Subscription + Send + 'a>,
    truncation: Truncation,
}

/// Whether the subscription has to report that offsets which it had passed were removed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Truncation {
    None,
    /// The truncation failed, or a read-only log may have missed it between two refreshes.
    Possible,
    Certain,
}

impl<'a> Cursors<'a> {
    pub(super) fn new(log: &'a dyn Engine) -> Self {
        Self {
            log,
            scan: None,
            is_scan_cut: false,
            subscription: log.subscribe(log.lowest_offset().unwrap()),
            truncation: Truncation::None,
        }
    }

    pub(super) fn truncated_to(&mut self, next: u64, truncation: Truncation) {
        self.is_scan_cut |= self.scan.as_ref().is_some_and(|it| next < it.1);
        if next < self.subscription.offset().0 {
            self.truncation = self.truncation.max(truncation);
        }
    }

    /// Takes one record from the scan. If the last scan has ended, a new one begins at `from`.
    pub(super) fn step_scan(&mut self, contents: &Contents, from: u64) -> Option<Record> {
        self.is_scan_cut &= self.scan.is_some();
        let begin = || (self.log.scan(Offset(from)), from);
        let (mut scan, at) = self.scan.take().unwrap_or_else(begin);
        let may_fail = self.is_scan_cut || at < contents.lowest;
        let found = match scan.next().transpose() {
            Err(error) if may_fail && error.kind() == ErrorKind::OffsetOutOfRange => return None,
            found => found.expect("a scan continues"),
        };
        assert!(at >= contents.lowest, "a scan at {at} skipped records");
        assert_is_next("a scan", found.as_ref(), at, contents);
        self.scan = found.as_ref().map(|record| (scan, record.offset().0 + 1));
        found
    }

    /// Takes one record from the subscription. After an error, it continues at `from`.
    pub(super) fn step_subscription(&mut self, contents: &Contents, from: u64) -> Option<Record> {
        let at = self.subscription.offset().0;
        let must_fail = self.truncation == Truncation::Certain
            || !(contents.lowest..=contents.next).contains(&at);
        let is_due = must_fail || contents.frames.range(at..).next().is_some();
        let timeout = Duration::from_secs(if is_due { 10 } else { 0 });
        let found = match self.subscription.next_timeout(timeout) {
            Ok(Next::Record(record)) => Some(record),
            Ok(Next::NotYet) => None,
            Ok(Next::Ended) => panic!("a subscription at {at} ended without an error"),
            Err(error) => {
                let may_fail = must_fail || self.truncation == Truncation::Possible;
                assert!(
                    may_fail && error.kind() == ErrorKind::OffsetOutOfRange,
                    "a subscription at {at} failed: {error}; the log has {contents:?}"
                );
                let next = self.subscription.next_timeout(Duration::ZERO);
                assert!(matches!(next, Ok(Next::Ended)), "after an error: {next:?}");
                self.subscription.seek(Offset(from));
                self.truncation = Truncation::None;
                return None;
            }
        };
        assert!(
            !must_fail,
            "a subscription at {at} missed a truncation; the log has {contents:?}"
        );
        assert_is_next("a subscription", found.as_ref(), at, contents);
        // The subscription may have passed a gap, but no other record.
        let passed = found.as_ref().map_or(at, |record| record.offset().0 + 1);
        let unread = contents.frames.range(passed..).next();
        let limit = unread.map_or(contents.next, |(&offset, _)| offset);
        let now = self.subscription.offset().0;
        assert!(
            (passed..=limit).contains(&now),
            "a subscription moved from {at} to {now}"
        );
        found
    }
}

fn assert_is_next(reader: &str, found: Option<&Record>, at: u64, contents: &Contents) {
    let expected = contents.frames.range(at..).next();
    assert!(
        found.map(|record| record.frame()) == expected.map(|(_, frame)| &frame[..]),
        "{reader} at {at} returned a stale or wrong record, {:?}; the log has {contents:?}",
        found.map(|record| record.offset().0)
    );
}
