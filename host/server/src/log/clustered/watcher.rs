//! The background task that follows a clustered log for its waiting readers.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU8, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use proglog_engine::home::Watching;
use tokio::{runtime::Handle, sync::Notify, time::timeout};

use crate::{limits::blocking, log::ServedLog};

/// How often to poll the log's end for waiting readers, in case a notice was lost. Metadata is polled less often.
const RECHECK_EVERY: Duration = Duration::from_secs(10);
const RECHECKS_PER_METADATA: u32 = 6;
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The bits of [`Watcher::unread`].
const RECORDS: u8 = 1;
const METADATA: u8 = 2;

/// Receives change notifications from other servers.
pub(super) struct Watcher {
    is_started: AtomicBool,
    unread: AtomicU8,
    arrived: Notify,
}

impl Watcher {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            is_started: AtomicBool::new(false),
            unread: AtomicU8::new(RECORDS),
            arrived: Notify::new(),
        })
    }

    /// Starts the task unless it is running. Wakes it if readers are waiting and notifications are unread.
    pub(super) fn start(self: &Arc<Self>, log: &ServedLog) {
        if !self.is_started.load(SeqCst)
            && let Ok(runtime) = Handle::try_current()
            && !self.is_started.swap(true, SeqCst)
        {
            runtime.spawn(Arc::clone(self).run(log.this.clone()));
        }
        if self.unread.load(SeqCst) != 0 && log.reader.waiting() > 0 {
            self.arrived.notify_one();
        }
    }

    fn subscribe(self: Arc<Self>, log: &ServedLog) -> Option<Watching> {
        let wake = move |_: &str, is_metadata| {
            (self.unread).fetch_or(if is_metadata { METADATA } else { RECORDS }, SeqCst);
            self.arrived.notify_one();
        };
        log.home().backend.watch(false, Box::new(wake))
    }

    /// Follows a log while readers wait for it, and reports its use to other servers. Ends when the log is idle or deleted.
    async fn run(self: Arc<Self>, log: Weak<ServedLog>) {
        let (mut watching, mut rechecked, mut rechecks) = (None, Instant::now(), 0_u32);
        let mut waited = Instant::now();
        while let Some(log) = log.upgrade().filter(|it| !it.is_deleted()) {
            let Some(clustered) = log.as_clustered() else {
                return;
            };
            let mut unread = 0;
            if log.reader.waiting() > 0 {
                (unread, waited) = (self.unread.swap(0, SeqCst), Instant::now());
                if watching.is_none() {
                    let (log, this) = (Arc::clone(&log), Arc::clone(&self));
                    watching = blocking::spawn(move || this.subscribe(&log))
                        .await
                        .ok()
                        .flatten();
                    unread |= METADATA;
                } else if rechecked.elapsed() >= RECHECK_EVERY {
                    (rechecked, rechecks) = (Instant::now(), rechecks.wrapping_add(1));
                    unread |= if rechecks % RECHECKS_PER_METADATA == 0 {
                        METADATA
                    } else {
                        RECORDS
                    };
                }
            } else if waited.elapsed() >= RECHECK_EVERY && watching.take().is_some() {
                // With a notification unread, the next reader wakes this task.
                self.unread.fetch_or(RECORDS, SeqCst);
                continue;
            }
            let used = clustered.unshared_use();
            let mut pause = clustered
                .use_step()
                .unwrap_or(Duration::MAX)
                .min(RECHECK_EVERY / 4);
            if unread != 0 || used.is_some() {
                let since = Instant::now();
                let confirm = move || {
                    let log = log.clustered()?;
                    let tip = log.confirm(since, unread & METADATA != 0)?;
                    used.map_or(Ok(()), |ago| log.share_use(&tip, ago))
                };
                // On an error, only retry: readers get the error from their own requests.
                if !matches!(blocking::spawn(confirm).await, Ok(Ok(()))) {
                    self.unread.fetch_or(unread, SeqCst);
                    pause = pause.min(RETRY_AFTER);
                }
            } else {
                drop(log);
            }
            let _ = timeout(pause, self.arrived.notified()).await;
        }
    }
}
