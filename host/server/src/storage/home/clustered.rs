//! Compare-and-set updates for joined servers, which share their storage. In other homes, updates are unconditional.

use std::{
    thread,
    time::{Duration, Instant},
};

use proglog_engine::{
    home::JoinedHome,
    joined::is_lost_race,
    numbers::{Era, FilesVersion, StreamId},
};
use serde::Serialize;

use super::Home;
use crate::{Error, ErrorKind, Result, random};

/// How long to retry an update that keeps losing races.
const RACING_MAX: Duration = Duration::from_secs(20);
const PAUSE_MAX: Duration = Duration::from_millis(50);

impl Home {
    /// Returns this home in joined mode, in which several servers serve the same logs. Only a server can use it.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`] unless the home is on NATS or in PostgreSQL.
    pub fn to_joined(&self) -> Result<Self> {
        let message = "only servers on NATS or PostgreSQL can share their logs; give --engine nats or postgres, or leave out --join";
        let joined = self.backend.to_joined().map(Self::of);
        joined.ok_or_else(|| Error::new(ErrorKind::Unsupported, message))
    }

    pub(crate) fn joined(&self) -> Option<&dyn JoinedHome> {
        self.backend.joined()
    }

    pub(crate) fn is_joined(&self) -> bool {
        self.joined().is_some()
    }

    /// Returns the storage's [era](JoinedHome::era). A single server has none.
    pub(crate) fn era(&self) -> Option<Era> {
        self.joined().map(JoinedHome::era)
    }

    /// Binds this home to the stream `id`, as opposed to a later stream of the same name: see [`JoinedHome::pinned`].
    pub(crate) fn pinned(self, id: StreamId) -> Self {
        let pinned = self.joined().map(|it| Self::of(it.pinned(id)));
        pinned.unwrap_or(self)
    }

    /// Returns the version of the metadata files. Call this before reading the data for a conditional write.
    pub(crate) fn version(&self) -> Result<FilesVersion> {
        self.joined()
            .map_or(Ok(FilesVersion(0)), JoinedHome::version)
    }

    /// Replaces a metadata file durably. Returns a lost-race error if [`Home::version`] is no longer `version`.
    pub(crate) fn write_if(&self, file: &str, content: &[u8], version: FilesVersion) -> Result<()> {
        match self.joined() {
            Some(joined) => joined.write_if(file, content, version),
            None => self.backend.write(file, content),
        }
    }

    /// Like [`Home::write_if`]. Returns the file's size.
    pub(crate) fn write_json_if(
        &self,
        file: &str,
        content: &impl Serialize,
        version: FilesVersion,
    ) -> Result<u64> {
        let sealed = self.seal(file, content)?;
        self.write_if(file, &sealed, version)?;
        Ok(sealed.len() as u64)
    }
}

/// An error type that can report a lost race: a conditional write failed because another server wrote first.
pub(crate) trait Racing {
    fn is_lost_race(&self) -> bool;
}

impl Racing for Error {
    fn is_lost_race(&self) -> bool {
        is_lost_race(self)
    }
}

/// Repeats `attempt` while it loses races against other servers.
pub(crate) fn until_won<T, E: Racing>(mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let (mut began, mut losses) = (None, 0_u32);
    loop {
        match attempt() {
            Err(error)
                if error.is_lost_race()
                    && began.get_or_insert_with(Instant::now).elapsed() < RACING_MAX => {}
            done => return done,
        }
        // From the third loss on, back off with jitter, so that competing servers stop colliding.
        losses += 1;
        let limit = Duration::from_micros(250 << losses.min(10)).min(PAUSE_MAX);
        if losses > 2 {
            thread::sleep(limit.mul_f32(f32::from(random().to_le_bytes()[0]) / 255.0));
        }
    }
}
