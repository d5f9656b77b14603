//! Opens the streams of simultaneous appends with one request to the storage, and on one thread.
//!
//! The appends then continue together, so they also share their commits. With a thread for each, they drift apart, and
//! need more statements.

use std::{
    iter,
    num::NonZero,
    sync::{Arc, OnceLock, Weak, mpsc},
    thread,
    time::Duration,
};

use proglog_engine::home::JoinedHome;
use tokio::sync::{Semaphore, oneshot};

use super::Clustered;
use crate::{
    ErrorKind, Home, Outcome, ServerError,
    limits::{
        blocking::{self, Permits},
        tenant::Work,
    },
    log::{Queue, Worker, submit},
    storage::home::directory_name,
};

/// The time that a batch gets for each stream. After that, the unopened streams get their own threads, so that one which
/// waits for the storage holds up no others.
const OPENING_MAX: Duration = Duration::from_micros(250);
const LOADERS_MAX: usize = 4;

#[derive(Default)]
pub(super) struct Loader(Queue<Job>);

/// Dropping the sender lets the request continue.
type Job = (Arc<Load>, oneshot::Sender<()>);

pub(super) struct Load {
    streams: Arc<Clustered>,
    name: String,
    /// The stream's entry in the result of [`JoinedHome::preload`].
    preloaded: OnceLock<Option<Home>>,
    opened: OnceLock<Outcome<()>>,
    _permits: Permits,
}

impl Clustered {
    /// Caches and opens a stream without confirming it.
    pub(crate) async fn load(
        self: &Arc<Self>,
        name: &str,
        threads: &Arc<Semaphore>,
    ) -> Outcome<()> {
        let load = Arc::new(Load {
            streams: Arc::clone(self),
            name: name.to_owned(),
            preloaded: OnceLock::new(),
            opened: OnceLock::new(),
            _permits: blocking::permits(Work::Thread, threads).await?,
        });
        if !self.loaders.is_empty() && directory_name(name).is_some() {
            let index = usize::from(crate::random().to_le_bytes()[0]) % self.loaders.len();
            let (sender, batch) = oneshot::channel();
            submit(&self.loaders[index], (Arc::clone(&load), sender), false);
            let _ = batch.await;
        }
        match load.opened.get() {
            Some(opened) => opened.clone(),
            None => (blocking::spawn(move || load.open()).await).unwrap_or(Err(ServerError::Bug)),
        }
    }
}

impl Load {
    /// Opens the stream, or waits for the thread that does.
    fn open(&self) -> Outcome<()> {
        let open = || {
            let stream = match self.preloaded.get() {
                Some(Some(home)) => self.streams.read_stream_in(home.clone())?,
                Some(None) => None,
                None => self.streams.read_stream(&self.name)?,
            };
            match stream.map(|it| it.log().inspect(|_, _| Ok(()))) {
                Some(Err(error)) if error.log_kind() == Some(ErrorKind::Unavailable) => Err(error),
                // Ignore other errors: the request will try to open the stream again.
                _ => Ok(()),
            }
        };
        self.opened.get_or_init(open).clone()
    }
}

impl Loader {
    /// Returns one loader for two processors, or none if the storage cannot preload.
    pub(super) fn all_for(storage: &dyn JoinedHome) -> Vec<Arc<Self>> {
        let processors = thread::available_parallelism().map_or(1, NonZero::get);
        let count = (storage.preload(&[])).map_or(0, |_| (processors / 2).clamp(1, LOADERS_MAX));
        iter::repeat_with(Arc::default).take(count).collect()
    }
}

impl Worker for Loader {
    type Job = Job;

    fn queue(&self) -> &Queue<Job> {
        &self.0
    }

    fn carry_out(&self, jobs: Vec<Job>) {
        let names = Vec::from_iter(jobs.iter().filter_map(|it| directory_name(&it.0.name)));
        match jobs[0].0.streams.storage().preload(&names) {
            Ok(homes) => {
                for ((load, _), home) in jobs.iter().zip(homes) {
                    load.preloaded.get_or_init(|| home.map(Home::of));
                }
                open_together(&jobs);
            }
            // Share an outage with the waiting requests, so that none waits for two timeouts.
            Err(error) if error.kind() == ErrorKind::Unavailable => {
                for (load, _sender) in jobs.into_iter().chain(self.0.take_waiting()) {
                    load.opened.get_or_init(|| Err(error.clone().into()));
                }
            }
            // The error may be due to one stream, so each request tries alone.
            Err(_) => {}
        }
    }
}

fn open_together(jobs: &[Job]) {
    // A slow stream must not keep the other requests' permits.
    let loads = Vec::from_iter(jobs.iter().map(|it| Arc::downgrade(&it.0)));
    let (sender, finished) = mpsc::sync_channel::<()>(0);
    blocking::spawn(move || {
        let _sender = sender;
        (loads.iter().filter_map(Weak::upgrade)).for_each(|it| drop(it.open()));
    });
    let _ = finished.recv_timeout(jobs.iter().map(|_| OPENING_MAX).sum());
}
