//! Readers with names, whose positions in a log the server keeps in `readers.json`.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::SystemTime,
};

use proglog::Offset;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::{Refusal, config::NAME_CHARS_MAX};
use crate::{
    Error, ErrorKind, Home, Result,
    queue::{Queue, Worker, submit},
};

pub(super) const FILE: &str = "readers.json";
/// How many readers a log has at most. The whole file is written for each change.
const READERS_MAX: usize = 1000;

/// The readers of a log.
pub(crate) struct Readers {
    home: Home,
    /// `None` until the file was read.
    known: Mutex<Option<Positions>>,
    queue: Queue<Job>,
}

type Positions = BTreeMap<String, Position>;

/// The next offset that a reader wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) offset: Offset,
    /// When the reader told it, in milliseconds since 1970.
    pub(crate) told_ms: u64,
}

pub(crate) struct Job {
    reader: String,
    /// `None` to forget the reader.
    position: Option<Position>,
    answer: oneshot::Sender<Result<(), Refusal>>,
}

impl Readers {
    pub(crate) fn new(home: Home) -> Arc<Self> {
        Arc::new(Self {
            home,
            known: Mutex::default(),
            queue: Queue::default(),
        })
    }

    pub(crate) fn all(&self) -> Result<Positions> {
        self.known().map(|known| known.clone().unwrap_or_default())
    }

    /// Keeps the position of a reader durably, or forgets the reader. Positions that arrive together are written
    /// together.
    pub(crate) async fn set(
        self: &Arc<Self>,
        reader: String,
        offset: Option<Offset>,
    ) -> Result<(), Refusal> {
        if !(1..=NAME_CHARS_MAX).contains(&reader.chars().count()) {
            let message = format!("a reader's name has 1 to {NAME_CHARS_MAX} characters");
            return Err(Refusal::Invalid(message));
        }
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let told_ms = u64::try_from(now.as_millis()).unwrap_or_default();
        let (answer, answered) = oneshot::channel();
        let job = Job {
            reader,
            position: offset.map(|offset| Position { offset, told_ms }),
            answer,
        };
        submit(self, job);
        answered.await.unwrap_or_else(|_| {
            Err(Error::new(ErrorKind::Trapped, "the position may not have been kept").into())
        })
    }

    /// Moves readers back that were beyond an offset at which the log ends now.
    pub(crate) fn cut(&self, next: Offset) -> Result<()> {
        let mut known = self.known()?;
        let positions = known.get_or_insert_default();
        let beyond = positions.values_mut().filter(|it| it.offset > next);
        if beyond.map(|it| it.offset = next).count() == 0 {
            return Ok(());
        }
        self.home.write_json(FILE, positions)
    }

    fn known(&self) -> Result<MutexGuard<'_, Option<Positions>>> {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if known.is_none() {
            *known = Some(self.home.read_json(FILE)?.unwrap_or_default());
        }
        Ok(known)
    }
}

impl Worker for Readers {
    type Job = Job;

    fn queue(&self) -> &Queue<Job> {
        &self.queue
    }

    fn carry_out(&self, jobs: Vec<Job>) {
        let written = self.known().and_then(|mut known| {
            let mut positions = known.clone().unwrap_or_default();
            for job in &jobs {
                match job.position {
                    Some(position) => positions.insert(job.reader.clone(), position),
                    None => positions.remove(&job.reader),
                };
            }
            if positions.len() > READERS_MAX {
                let message =
                    format!("the log has {READERS_MAX} readers; delete some that are not used");
                return Err(Error::new(ErrorKind::InvalidArgument, message));
            }
            self.home.write_json(FILE, &positions)?;
            *known = Some(positions);
            Ok(())
        });
        for job in jobs {
            let _ = job.answer.send(written.clone().map_err(Refusal::from));
        }
    }
}
