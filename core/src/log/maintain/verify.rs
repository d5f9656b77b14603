//! Verification: checks every byte of a log, on one thread or on several.

use std::{ops::RangeInclusive, sync::Arc};

use crate::{
    Log, Offset, Result,
    error::BoxedError,
    log::{
        files::damaged_files,
        shared::{
            retries::Retries,
            segments::{SegmentEntry, SegmentList},
        },
    },
    memory,
    report::{Report, SegmentReport},
    segment::{Place, Segment},
    steps::{finish, pause},
    storage::Backend,
};

/// # Verifying
impl<B: Backend> Log<B> {
    /// Checks every byte of every segment, and the other files such as that of the consumers. Changes nothing. Appends wait only while the last segments,
    /// which are not sealed yet, are checked, or if the size limit has no room for their next segment. Skips segments
    /// that are removed from the front in the meantime.
    ///
    /// On a log opened read-only, no append waits. The segments are checked one after the other, the lowest first, each
    /// in the state it is in at that moment. If a writer truncates or resets the log in the meantime, new records at
    /// offsets that were already checked are not checked.
    ///
    /// # Errors
    ///
    /// [`Error::Io`](crate::Error::Io) when a file cannot be read. Damage is in the report.
    pub fn verify(&self) -> Result<Report> {
        finish(self.verify_in_steps())
    }

    internal! {
        /// Incremental [`Log::verify`] for wasm: each poll checks one segment, or all segments if the log is read-only.
        pub async fn verify_in_steps(&self) -> Result<Report> {
            Ok(self.verify_all(&Checker::SEQUENTIAL, &mut |_| {}).await?)
        }
    }

    async fn verify_all(
        &self,
        checker: &Checker<B>,
        seen: &mut dyn FnMut(&SegmentReport),
    ) -> Result<Report, BoxedError> {
        self.shared.status.check_owner()?;
        let mut report = if self.shared.status.is_read_only() {
            self.verify_beside_writer(checker, seen)?
        } else {
            self.verify_writable(checker, seen).await?
        };
        let list = self.shared.segments.list_owned();
        report.damaged_files = damaged_files(self.shared.directory.backend(), list.bases())?;
        Ok(report)
    }

    fn verify_segment(&self, &(base, place): &SegmentLocator) -> Result<SegmentReport, BoxedError> {
        Segment::verify(
            self.shared.directory.backend(),
            base,
            place,
            self.shared.status.is_read_only(),
            self.shared.directory.options(),
        )
    }

    /// Checks every segment of a log that was opened for writing.
    async fn verify_writable(
        &self,
        checker: &Checker<B>,
        seen: &mut dyn FnMut(&SegmentReport),
    ) -> Result<Report, BoxedError> {
        let mut report = Report::default();
        let last = self.shared.segments.list().active().base;
        let mut unchecked = Some(Offset(0));
        while let Some(from) = unchecked {
            let mut found = Vec::new();
            let checked = self.verify_some(checker, from..=last, &mut found);
            // No lock is held here, so `seen` may use the log.
            for found in found {
                // A truncation can make a checked segment the last one again.
                let kept = report.segments.partition_point(|it| it.base < found.base);
                report.segments.truncate(kept);
                memory::reserve(&mut report.segments, 1)?;
                seen(&found);
                report.segments.push(found);
            }
            unchecked = checked?;
            if unchecked.is_some() {
                pause().await;
            }
        }
        Ok(report)
    }

    /// Checks the first segments that now hold `offsets`, and adds their reports to `found`. Returns the offset at which
    /// to continue, if any.
    fn verify_some(
        &self,
        checker: &Checker<B>,
        offsets: RangeInclusive<Offset>,
        found: &mut Vec<SegmentReport>,
    ) -> Result<Option<Offset>, BoxedError> {
        let _removing = self.shared.truncator.lock();
        let list = self.shared.segments.list_owned();
        let first = list.bases()[1..].partition_point(|next| next <= offsets.start());
        let sealed = list.entries()[first..]
            .iter()
            .take_while(|entry| entry.next.is_some() && entry.base <= *offsets.end());
        let some: Vec<SegmentLocator> = sealed
            .take(checker.threads_max)
            .map(|it| locator_of(it))
            .collect();
        if !some.is_empty() {
            // Become the leader to block sealing, which would shorten files while they are being checked.
            let has_unsealed = some
                .iter()
                .any(|&(base, _)| self.shared.segments.unsealed().contains(base));
            let _leader = has_unsealed.then(|| self.shared.commit.lead());
            (checker.check)(self, checker.threads_max, &some, &mut |_, report| {
                found.push(report?);
                Ok(Then::Continue)
            })?;
            return Ok(Some(list.bases()[first + some.len()]));
        }
        if list.active().base <= *offsets.end() {
            let _leader = self.shared.commit.lead();
            // Stop appends and write the buffered records to the file. Otherwise the segment could end within a record
            // or a batch, and would seem torn.
            let mut writer = self.shared.writer.lock_unchecked();
            if self.shared.status.may_write() {
                (self.shared.directory).write_retryable(|_| writer.active().flush_buffer())?;
            }
            found.push(self.verify_segment(&locator_of(list.active()))?);
        }
        Ok(None)
    }

    /// Checks every segment of a log opened read-only, which another process may be writing.
    fn verify_beside_writer(
        &self,
        checker: &Checker<B>,
        seen: &mut dyn FnMut(&SegmentReport),
    ) -> Result<Report, BoxedError> {
        let mut report = Report::default();
        let mut retries = Retries::default();
        // All records below this offset are checked.
        let mut from = Offset(0);
        loop {
            let list = self.shared.segments.list_owned();
            let is_done =
                |entry: &&Arc<SegmentEntry<B>>| entry.next.is_some_and(|next| next <= from);
            let done = list.entries().iter().take_while(is_done).count();
            let entries = &list.entries()[done..];
            memory::require(entries.len() * size_of::<SegmentLocator>())?;
            let segments: Vec<SegmentLocator> =
                entries.iter().map(|entry| locator_of(entry)).collect();
            let then = (checker.check)(self, checker.threads_max, &segments, &mut |at, found| {
                if self.should_verify_again(&list, &found, &mut retries)? {
                    return Ok(Then::Again);
                }
                let entry = &entries[at];
                if at == 0 {
                    // After a truncation, this pass rechecks the segments from `entry` on. Drop their old reports.
                    report.segments.retain(|other| other.base < entry.base);
                }
                let found = found?;
                memory::reserve(&mut report.segments, 1)?;
                seen(&found);
                report.segments.push(found);
                from = entry.next.unwrap_or(from);
                retries = Retries::default();
                Ok(Then::Continue)
            })?;
            if then == Then::Continue {
                return Ok(report);
            }
        }
    }

    /// Returns whether to check again, because a writer may have replaced the files while they were checked.
    fn should_verify_again(
        &self,
        list: &Arc<SegmentList<B>>,
        found: &Result<SegmentReport, BoxedError>,
        retries: &mut Retries,
    ) -> Result<bool, BoxedError> {
        let failure = match found {
            Ok(found) if found.damage.is_empty() => return Ok(false),
            Ok(_) => None,
            Err(e) => Some(&**e),
        };
        self.shared.reader.should_retry(list, failure, retries)
    }
}

#[cfg(not(target_family = "wasm"))]
impl<B: Backend> Log<B>
where
    Self: Sync,
{
    /// Checks the log like [`Log::verify`], but on up to `threads_max` threads, each with a segment of its own. Calls
    /// `seen` with the result of each segment, the lowest first. `seen` may use the log. The report is
    /// the same as that of [`Log::verify`].
    ///
    /// A segment may be checked and passed to `seen` again if the log is truncated in the meantime.
    ///
    /// # Errors
    ///
    /// Those of [`Log::verify`].
    ///
    /// # Example
    ///
    /// ```
    /// # let directory = tempfile::tempdir()?;
    /// # let directory = directory.path();
    /// use std::{num::NonZero, thread};
    /// use proglog::{Log, Options};
    ///
    /// let log = Log::open(directory, Options::new())?;
    /// log.append("hello")?;
    /// let threads = thread::available_parallelism().unwrap_or(NonZero::<usize>::MIN);
    /// let report = log.verify_with(threads, |segment| println!("{} bytes", segment.store_bytes))?;
    /// assert!(report.is_sound());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn verify_with(
        &self,
        threads_max: std::num::NonZero<usize>,
        mut seen: impl FnMut(&SegmentReport),
    ) -> Result<Report> {
        let checker = match threads_max.get() {
            1 => Checker::SEQUENTIAL,
            threads_max => Checker {
                threads_max,
                check: check_in_parallel,
            },
        };
        Ok(finish(self.verify_all(&checker, &mut seen))?)
    }
}

/// Checks segments, one after the other or several at the same time.
struct Checker<B: Backend> {
    /// The maximum number of segments that are checked concurrently.
    threads_max: usize,
    check: Check<B>,
}

/// Checks segments on up to this many threads, and passes on each result, in order, until that fails or returns
/// [`Then::Again`]. A function pointer, because only a log that is `Sync` can use threads.
type Check<B> = fn(&Log<B>, usize, &[SegmentLocator], Take<'_>) -> Result<Then, BoxedError>;

/// Takes the result of the segment with this number.
type Take<'a> =
    &'a mut dyn FnMut(usize, Result<SegmentReport, BoxedError>) -> Result<Then, BoxedError>;

/// The base offset of a segment to check, and its place in the log.
type SegmentLocator = (Offset, Place);

/// How to continue after a segment was checked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Then {
    Continue,
    /// Stop, and resume with the log's current segment list.
    Again,
}

impl<B: Backend> Checker<B> {
    const SEQUENTIAL: Self = Self {
        threads_max: 1,
        check: |log, _, segments, take| {
            for (at, segment) in segments.iter().enumerate() {
                if take(at, log.verify_segment(segment))? == Then::Again {
                    return Ok(Then::Again);
                }
            }
            Ok(Then::Continue)
        },
    };
}

#[cfg(not(target_family = "wasm"))]
fn check_in_parallel<B: Backend>(
    log: &Log<B>,
    threads_max: usize,
    segments: &[SegmentLocator],
    take: Take<'_>,
) -> Result<Then, BoxedError>
where
    Log<B>: Sync,
{
    use std::{
        collections::BTreeMap,
        sync::{
            atomic::{AtomicUsize, Ordering::Relaxed},
            mpsc::channel,
        },
        thread,
    };

    let next = AtomicUsize::new(0);
    let (found, results) = channel();
    thread::scope(|scope| {
        for _ in 0..threads_max.min(segments.len()) {
            let (found, next) = (found.clone(), &next);
            let verify_next = move || {
                loop {
                    let at = next.fetch_add(1, Relaxed);
                    let Some(segment) = segments.get(at) else {
                        return;
                    };
                    if found.send((at, log.verify_segment(segment))).is_err() {
                        return;
                    }
                }
            };
            // If no more threads can be started, the running ones check all segments. If none is running, this
            // thread does.
            let started = thread::Builder::new()
                .name("proglog-verify".to_owned())
                .spawn_scoped(scope, verify_next);
            if started.is_err() {
                break;
            }
        }
        drop(found);
        let mut waiting = BTreeMap::new();
        for at in 0..segments.len() {
            let result = loop {
                if let Some(result) = waiting.remove(&at) {
                    break result;
                }
                match results.recv() {
                    Ok((other, result)) => drop(waiting.insert(other, result)),
                    Err(_) => break log.verify_segment(&segments[at]),
                }
            };
            let then = take(at, result);
            if !matches!(then, Ok(Then::Continue)) {
                next.store(segments.len(), Relaxed);
                return then;
            }
        }
        Ok(Then::Continue)
    })
}

fn locator_of<B: Backend>(entry: &SegmentEntry<B>) -> SegmentLocator {
    let place = match entry.next {
        Some(next) => Place::Sealed { next },
        None => Place::Last,
    };
    (entry.base, place)
}
