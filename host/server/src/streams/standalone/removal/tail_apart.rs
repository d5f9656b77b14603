//! The newest frames of a deleted stream whose directory could not be written. They wait beside it, in `streams/.tail-ID`.
//!
//! The file's name also gets the time of the removal once the directory has that, because a restored stream has the same id.

use proglog_engine::{home::STREAMS, numbers::StreamId};

use crate::{Home, Result, log::TAIL_FILE, storage::home::disk::failed};

pub(in crate::streams) struct TailApart {
    streams: Home,
    /// The file's first name, its name with the time, and what an interrupted write leaves.
    names: [String; 3],
}

impl TailApart {
    /// Returns `None` without a disk.
    pub(in crate::streams) fn of(server: &Home, id: StreamId, removed_ms: u64) -> Option<Self> {
        Some(Self {
            streams: Home::on_disk(server.disk.clone()?, server.backend.path()?.join(STREAMS)),
            names: ["", &format!("-{removed_ms}"), ".new"].map(|it| format!(".tail-{id:016x}{it}")),
        })
    }

    pub(super) fn save(&self, frames: &[u8]) -> Result<()> {
        self.streams.backend.write(&self.names[0], frames)
    }

    pub(super) fn add_time(&self) -> Result<()> {
        let place = self.streams.locate(&self.streams);
        let Some((disk, path)) = place.filter(|_| self.is_saved()) else {
            return Ok(());
        };
        let [from, to, _] = self.names.each_ref().map(|it| path.join(it));
        disk.rename(&from, &to)
            .map_err(|it| failed("rename", &from, &it))
    }

    /// Returns whether the file may exist under its first name.
    pub(in crate::streams) fn is_saved(&self) -> bool {
        !matches!(self.streams.backend.read_start(&self.names[0], 0), Ok(None))
    }

    /// Moves the frames, if there are any, to the [`TAIL_FILE`] of their removed stream.
    pub(super) fn move_to(&self, removed: &Home) -> Result<()> {
        for name in &self.names[..2] {
            if let Some(frames) = self.streams.backend.read(name)? {
                removed.backend.write(TAIL_FILE, &frames)?;
            }
        }
        self.remove()
    }

    pub(super) fn remove(&self) -> Result<()> {
        for name in &self.names {
            if self.streams.backend.read_start(name, 0)?.is_some() {
                self.streams.backend.remove(name)?;
            }
        }
        Ok(())
    }
}
