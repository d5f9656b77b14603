//! The newest frames of a deleted stream whose directory could not be written. They wait beside it, in `streams/.tail-ID`.

use proglog_engine::{home::STREAMS, numbers::StreamId};

use crate::{Home, Result, served::TAIL_FILE};

pub(in crate::streams) struct TailApart {
    /// `None` without a disk.
    streams: Option<Home>,
    file: String,
}

impl TailApart {
    pub(in crate::streams) fn of(server: &Home, id: StreamId) -> Self {
        let place = server.disk.clone().zip(server.backend.path());
        Self {
            streams: place.map(|(disk, path)| Home::on_disk(disk, path.join(STREAMS))),
            file: format!(".tail-{id:016x}"),
        }
    }

    pub(super) fn save(&self, frames: &[u8]) -> Result<()> {
        self.streams
            .iter()
            .try_for_each(|it| it.backend.write(&self.file, frames))
    }

    pub(in crate::streams) fn read(&self) -> Result<Option<Vec<u8>>> {
        self.streams
            .as_ref()
            .map_or(Ok(None), |it| it.backend.read(&self.file))
    }

    /// Moves the frames, if there are any, to the [`TAIL_FILE`] of their removed stream.
    pub(super) fn move_to(&self, removed: &Home) -> Result<()> {
        self.read()?
            .map_or(Ok(()), |it| removed.backend.write(TAIL_FILE, &it))?;
        self.remove()
    }

    pub(super) fn remove(&self) -> Result<()> {
        self.files()?
            .iter()
            .try_for_each(|(streams, file)| streams.backend.remove(file))
    }

    /// Returns the files that exist. An interrupted [`TailApart::save`] leaves one too.
    pub(super) fn files(&self) -> Result<Vec<(&Home, String)>> {
        let mut found = Vec::new();
        for file in [self.file.clone(), format!("{}.new", self.file)] {
            if let Some(streams) = &self.streams
                && streams.backend.read_start(&file, 0)?.is_some()
            {
                found.push((streams, file));
            }
        }
        Ok(found)
    }
}
