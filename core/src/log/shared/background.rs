//! The main loops of a log's background threads. Like a user's threads, they call the components from above.
//! `scheduler.rs` gives them their tasks.

use std::{
    mem,
    panic::AssertUnwindSafe,
    sync::{Arc, PoisonError},
    time::Duration,
};

use super::{
    Shared,
    scheduler::UNSEALED_KEPT,
    subscribers::Postponed,
    worker::{Inbox, Worker, alarm::Alarm},
};
use crate::{
    Offset,
    storage::{Backend, FsBackend},
    sync::{Instant, thread},
};

/// A full segment is sealed after this time, even if appends never pause. Opening a log after a crash has to check all
/// unsealed segments.
const UNSEALED_TIME_MAX: Duration = Duration::from_secs(1);
/// After this time without an append, the log is idle, and its threads end.
const IDLE: Duration = Duration::from_secs(5);
/// How often the worker checks for appends that have not woken it.
const IDLE_POLL: Duration = Duration::from_secs(1);
/// After this time without an append, the appends have paused.
const PAUSE: Duration = Duration::from_millis(50);
/// Beside synced appends, the compressor rests this many times as long as it works.
const COMPRESSOR_PAUSES: u32 = 4;

/// Allows a log to start its background threads when there is something to do. Starts the worker at once if segments
/// can expire by age, and the compressor if there may be segments for it.
pub(in crate::log) fn enable(log: &Arc<Shared<FsBackend>>) {
    let spawn = |run: fn(&Shared<FsBackend>)| {
        // A panic in the thread poisons the log: see `PanicGuard`.
        let log = AssertUnwindSafe(Arc::downgrade(log));
        Box::new(move || {
            let log = log.upgrade()?;
            let thread = thread::Builder::new().name("proglog".to_owned());
            thread.spawn(move || run(&log)).ok()
        })
    };
    log.scheduler.worker().enable(spawn(run_worker));
    log.scheduler.sealer().enable(spawn(run_sealer));
    log.scheduler.remover().enable(spawn(run_remover));
    log.scheduler.compressor().enable(spawn(run_compressor));
    if log.directory.options().compress && log.segments.list().entries().len() > 1 {
        log.scheduler.compressor().submit(|is_due| *is_due = true);
    }
    if log.directory.options().retention.age_max.is_some() {
        log.writer.set_retention_due(true);
        log.scheduler.worker().submit(|_| ());
    }
}

/// The worker thread's main loop: runs tasks until the worker is stopped, or the log is idle.
fn run_worker(log: &Shared<FsBackend>) {
    let worker = log.scheduler.worker();
    let _guard = PanicGuard(log, worker);
    // The end of the log when the thread last checked for a pause in the appends; `None` if it is not waiting for
    // one.
    let mut watched: Option<Offset> = None;
    let retention_interval = log
        .directory
        .options()
        .retention
        .age_max
        .map(retention_interval);
    let mut has_shrunk = false;
    let mut inbox = worker.lock();
    while !inbox.is_stopped {
        let now = log.directory.now().unwrap_or_default();
        let sync = inbox.tasks.sync_at.is_some_and(|at| at <= now);
        if sync {
            inbox.tasks.sync_at = None;
        }
        let new_files = mem::take(&mut inbox.tasks.sync_new_files);
        let (times, appended) = (&mut inbox.tasks.times, log.writer.appended().0);
        let due_interval = retention_interval.filter(|_| times.retain_at <= now);
        times.retain_at = due_interval.map_or(times.retain_at, |every| now + every);
        if times.appended != appended {
            (times.appended, times.idle_at, has_shrunk) = (appended, now + IDLE, false);
        }
        let retain = mem::take(&mut inbox.tasks.retain) || due_interval.is_some();
        let (prepare, map) = (inbox.tasks.preallocate.take(), inbox.tasks.map.take());
        if mem::take(&mut inbox.tasks.preallocate_in_pause) || prepare.is_some() {
            log.scheduler.set_awaits_pause(true);
            watched.get_or_insert_with(|| log.writer.appended());
        }
        if new_files || retain || sync || prepare.is_some() || map.is_some() {
            drop(inbox);
            // Ignore errors: a failure poisons the log, and the next append reports that.
            if new_files {
                let _ = log.directory.sync_new_files();
            }
            if let Some((segment, start, bytes @ 1..)) = map
                && let Ok(_writing) = log.directory.begin_write()
            {
                segment.map_ahead(start, bytes);
            }
            if let Some((segment, to)) = prepare {
                let _ = log.directory.preallocate(&segment, to, || true);
            }
            if sync {
                let _ = log.appender.sync();
            }
            if retain && !log.scheduler.remover().submit(|is_due| *is_due = true) {
                // Ignore errors: the next search for expired segments tries again.
                let _ = log.retainer.enforce();
            }
            inbox = worker.lock();
            continue;
        }
        let due = [
            inbox.tasks.sync_at,
            retention_interval.map(|_| inbox.tasks.times.retain_at),
        ];
        let until_due = due
            .into_iter()
            .flatten()
            .min()
            .map(|at| at.saturating_sub(now));
        if watched.is_none() && inbox.tasks.times.idle_at <= now {
            if !mem::replace(&mut has_shrunk, true) {
                drop(inbox);
                shrink(log);
                inbox = worker.lock();
                continue;
            }
            inbox.tasks.times.alarm = until_due.and_then(|wait| Alarm::set(worker, wait));
            if until_due.is_none() || inbox.tasks.times.alarm.is_some() {
                return worker.detach(&mut inbox);
            }
        }
        let wait = watched.map_or(IDLE_POLL, |_| PAUSE);
        let wait = until_due.map_or(wait, |due| due.min(wait));
        let (woken, waited) =
            (worker.changed().wait_timeout(inbox, wait)).unwrap_or_else(PoisonError::into_inner);
        inbox = woken;
        if waited.timed_out()
            && let Some(appended) = watched
        {
            drop(inbox);
            let now = log.writer.appended();
            watched = (now != appended).then_some(now);
            if watched.is_none() {
                log.scheduler.set_awaits_pause(false);
                preallocate_in_pause(log, appended);
            }
            inbox = worker.lock();
        }
    }
}

/// The sealer thread's main loop. Once a segment is full, seals it when appends pause, [`UNSEALED_KEPT`] segments
/// have gathered, or [`UNSEALED_TIME_MAX`] is over. Sealing during a burst would slow the appends by a quarter.
fn run_sealer(log: &Shared<FsBackend>) {
    let sealer = log.scheduler.sealer();
    let _guard = PanicGuard(log, sealer);
    let unsealed = || match log.status.is_poisoned() {
        false => log.segments.unsealed().count(),
        true => 0,
    };
    let may_wait =
        |inbox: &Inbox<bool>, full| !inbox.is_stopped && !inbox.tasks && unsealed() < full;
    let mut full_since: Option<Instant> = None;
    loop {
        let (appended, inbox) = (log.writer.appended(), sealer.lock());
        let mut inbox = if full_since.is_none() {
            let woken = sealer
                .changed()
                .wait_timeout_while(inbox, IDLE, |it| may_wait(it, 1));
            let (mut inbox, waited) = woken.unwrap_or_else(PoisonError::into_inner);
            if waited.timed_out() {
                return sealer.detach(&mut inbox);
            }
            inbox
        } else {
            let goes_on = |it: &mut _| may_wait(it, UNSEALED_KEPT);
            let woken = sealer.changed().wait_timeout_while(inbox, PAUSE, goes_on);
            woken.unwrap_or_else(PoisonError::into_inner).0
        };
        inbox.tasks = false;
        let stop = inbox.is_stopped;
        drop(inbox);
        log.awaited.queue.finish(&log.appender);
        if stop {
            return;
        }
        let is_due = full_since.is_some_and(|since| {
            log.writer.appended() == appended || since.elapsed() >= UNSEALED_TIME_MAX
        });
        if is_due || unsealed() >= UNSEALED_KEPT {
            // A failure poisons the log, and the next append reports that.
            let _ = log.commit.lead().seal_all();
            let _ = log.producers.store_if_behind();
            full_since = None;
        }
        full_since = (unsealed() > 0).then(|| full_since.unwrap_or_else(Instant::now));
    }
}

/// The remover thread's main loop. Retention can take minutes, for which the worker's syncs must not wait.
fn run_remover(log: &Shared<FsBackend>) {
    let remover = log.scheduler.remover();
    let _guard = PanicGuard(log, remover);
    let mut inbox = remover.lock();
    while mem::take(&mut inbox.tasks) {
        drop(inbox);
        // Ignore errors: the next search for expired segments tries again.
        let _ = log.retainer.enforce();
        inbox = remover.lock();
    }
    remover.detach(&mut inbox);
}

/// The compressor thread's main loop. An append that needs the space compresses in turn with it.
fn run_compressor(log: &Shared<FsBackend>) {
    let compressor = log.scheduler.compressor();
    let _guard = PanicGuard(log, compressor);
    let (mut inbox, mut is_outrun) = (compressor.lock(), false);
    while mem::take(&mut inbox.tasks) && !inbox.is_stopped {
        drop(inbox);
        let (began, durable) = (Instant::now(), log.commit.durable());
        // The next append reports a poisoned log.
        let has_more = log.rewriter.compress_step().unwrap_or(false);
        if !is_outrun && log.commit.durable() != durable {
            // A busy core slows syncs down. So take it easy, until the writer fills another segment.
            thread::sleep((began.elapsed() * COMPRESSOR_PAUSES).min(PAUSE));
        }
        inbox = compressor.lock();
        is_outrun |= inbox.tasks;
        inbox.tasks |= has_more;
    }
    compressor.detach(&mut inbox);
}

/// Frees the memory and the disk space that an idle log holds for its next appends.
fn shrink(log: &Shared<FsBackend>) {
    log.commit.forget_synced_bytes();
    let _wakes = Postponed::begin();
    if let Ok(mut writer) = log.writer.lock() {
        let _ = (log.directory).write_retryable(|_| writer.active().shrink());
    }
}

/// Preallocates as many bytes as the log has synced since it was last idle. Stops as soon as a record is appended.
fn preallocate_in_pause(log: &Shared<FsBackend>, appended: Offset) {
    let ahead = log
        .commit
        .synced_bytes()
        .min(log.directory.backend().prepare_bytes());
    let (segment, end) = {
        let mut writer = log.writer.lock_unchecked();
        let active = writer.active();
        (Arc::clone(active.files()), active.store_bytes())
    };
    let is_paused =
        || log.writer.appended() == appended && !log.scheduler.worker().lock().is_stopped;
    let _ = log
        .directory
        .preallocate(&segment, end.saturating_add(ahead), is_paused);
}

/// Poisons the log if a background thread panics, and fails the appends that wait for it. Otherwise its tasks would
/// silently remain undone.
struct PanicGuard<'a, T>(&'a Shared<FsBackend>, &'a Worker<T>);

impl<T> Drop for PanicGuard<'_, T> {
    fn drop(&mut self) {
        let Self(log, worker) = self;
        if thread::panicking() {
            let cause = "a thread panicked while doing background work";
            log.status.poison_with(cause.to_owned());
            worker.lock().is_stopped = true;
            log.awaited.queue.abandon();
        }
    }
}

/// Returns how often to search for expired segments.
pub fn retention_interval(age_max: Duration) -> Duration {
    (age_max / 8).clamp(Duration::from_secs(1), Duration::from_secs(60))
}
