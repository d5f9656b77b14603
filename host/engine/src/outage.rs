//! Reports to the operator when a log begins to fail, is reopened, and works again.

use std::{
    ops::Range,
    path::Path,
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use proglog::Offset;

use crate::{Error, lock};

/// A function that reports failures to the operator, one line at a time.
pub type OutageReporter = Box<dyn Fn(&str) + Send + Sync>;

/// Reports each phase of an outage once, however many calls fail.
pub(crate) struct Outage {
    directory: String,
    reporter: OnceLock<OutageReporter>,
    /// True unless the phase is [`Phase::Over`]. Appends read this flag to avoid locking `phase`.
    is_on: AtomicBool,
    phase: Mutex<Phase>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The last append succeeded.
    Over,
    Failing,
    /// The log was reopened, and nothing was appended since.
    Reopened,
    /// The reopened log failed too. Until an append succeeds, only lost records are reported.
    FailingAgain,
}

/// Which acknowledged records a reopened log still has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Recovered {
    All,
    /// These records were not synced, and are lost.
    Lost(Range<Offset>),
    /// Synced records are missing or different: the log's files were replaced.
    AnotherLog {
        next: Offset,
        expected: Offset,
    },
}

impl Outage {
    pub(crate) fn new(directory: &Path) -> Self {
        Self {
            directory: directory.display().to_string(),
            reporter: OnceLock::new(),
            is_on: AtomicBool::default(),
            phase: Mutex::new(Phase::Over),
        }
    }

    pub(crate) fn report_to(&self, reporter: OutageReporter) {
        let _ = self.reporter.set(reporter);
    }

    pub(crate) fn failed(&self, error: &Error) {
        let (directory, cause) = (&self.directory, cause_of(error));
        let line = format!(
            "writing to {directory} failed: {cause}; records acknowledged as synced are safe, and the next append \
             tries again"
        );
        self.advance(&line, |phase| match phase {
            Phase::Over => (Phase::Failing, true),
            Phase::Reopened => (Phase::FailingAgain, true),
            Phase::Failing | Phase::FailingAgain => (phase, false),
        });
    }

    pub(crate) fn reopened(&self, cause: &str, recovered: Recovered) {
        let directory = &self.directory;
        let reopened = format!("{directory} was opened again after a failure ({cause})");
        let line = match &recovered {
            Recovered::All => format!("{reopened}: no acknowledged record is lost"),
            Recovered::Lost(lost) => format!(
                "{reopened}: records acknowledged as buffered or written, but not yet synced, are lost ({})",
                describe_offsets(lost)
            ),
            Recovered::AnotherLog { next, expected } => format!(
                "{directory} holds another log than before ({cause}): its next offset is {next} instead of \
                 {expected}. Appends continue in this log"
            ),
        };
        self.advance(&line, |phase| match phase {
            Phase::FailingAgain => (phase, recovered != Recovered::All),
            _ => (Phase::Reopened, true),
        });
    }

    #[inline]
    pub(crate) fn appended(&self) {
        if self.is_on() {
            let line = format!("appends to {} succeed again", self.directory);
            self.advance(&line, |phase| {
                let was_failing = matches!(phase, Phase::Failing | Phase::FailingAgain);
                (Phase::Over, was_failing)
            });
        }
    }

    /// Returns whether an outage is ongoing: the log has failed, and no append has succeeded since.
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Relaxed)
    }

    /// Changes the phase. `next` returns the new phase, and whether to report `line`.
    #[cold]
    fn advance(&self, line: &str, next: impl FnOnce(Phase) -> (Phase, bool)) {
        let mut phase = lock(&self.phase);
        let (after, is_news) = next(*phase);
        *phase = after;
        self.is_on.store(after != Phase::Over, Relaxed);
        if let Some(report) = self.reporter.get().filter(|_| is_news) {
            report(line);
        }
    }
}

/// Formats a non-empty range for a message: "offset 3" or "offsets 3 to 5".
pub fn describe_offsets(offsets: &Range<Offset>) -> String {
    let (first, last) = (offsets.start.0, offsets.end.0 - 1);
    if first == last {
        return format!("offset {first}");
    }
    format!("offsets {first} to {last}")
}

/// Returns an error's message without the core's advice to reopen the log. The engines reopen logs automatically.
pub(crate) fn cause_of(error: &Error) -> String {
    let cause = "\n".to_owned();
    let template = proglog::Error::Poisoned { cause }.to_string();
    let message = error.to_string();
    template
        .split_once('\n')
        .and_then(|(before, after)| message.strip_circumfix(before, after))
        .map_or(message.clone(), ToOwned::to_owned)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::ErrorKind;

    #[test]
    fn failures_are_reported_once_until_appends_succeed() {
        let reported = Arc::new(Mutex::new(Vec::new()));
        let lines = Arc::clone(&reported);
        let outage = Outage::new(Path::new("log"));
        outage.report_to(Box::new(move |line| lock(&lines).push(line.to_owned())));
        let reported = || std::mem::take(&mut *lock(&reported));
        let full = Error::new(ErrorKind::Io, "no space");

        outage.appended();
        assert!(reported().is_empty());
        outage.failed(&full);
        outage.failed(&full);
        assert_eq!(reported().len(), 1);
        outage.appended();
        assert_eq!(reported(), ["appends to log succeed again"]);

        outage.failed(&full);
        outage.reopened("no space", Recovered::All);
        assert_eq!(reported().len(), 2);
        // Further failures in a row are not reported.
        for _ in 0..3 {
            outage.failed(&full);
            outage.reopened("no space", Recovered::All);
        }
        assert_eq!(reported().len(), 1);
        outage.reopened("no space", Recovered::Lost(Offset(3)..Offset(5)));
        assert_eq!(reported().len(), 1, "lost records are always reported");
        outage.appended();
        outage.appended();
        assert_eq!(reported().len(), 1);
    }
}
