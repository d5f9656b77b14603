//! The part of a log that is in memory and in the journal, but not yet in the log's own files.

use std::{ops::Range, sync::Arc};

use proglog::{GapCause, Offset, Record, format::Frames};
use proglog_engine::outage::describe_offsets;

use crate::{Engine, Error, ErrorKind, Home, Result, metrics::METRICS};

/// The frames of a deleted stream that its stores could not take.
pub(crate) const TAIL_FILE: &str = "tail.new";

/// The newest frames of a log, and its newest description.
#[derive(Clone, Default)]
pub(crate) struct Tail {
    /// The pending content of the log's configuration file.
    pub(crate) description: Option<Arc<[u8]>>,
    /// Sorted by offset. Contiguous unless the journal was damaged.
    pub(super) pieces: Vec<Piece>,
    /// Whether there may be a gap before or between the pieces. If so, reads cannot use the pieces directly.
    pub(super) has_gap: bool,
}

/// The frames of one append.
#[derive(Clone)]
pub(super) struct Piece {
    pub(super) offsets: Range<Offset>,
    pub(super) frames: Box<[u8]>,
}

impl Tail {
    /// Moves the records of the [`TAIL_FILE`] in `home`, if there is one, to the log.
    pub(crate) fn store_saved(engine: &dyn Engine, home: &Home) -> Result<()> {
        let Some(content) = home
            .backend
            .path()
            .map_or(Ok(None), |_| home.backend.read(TAIL_FILE))?
        else {
            return Ok(());
        };
        let records = Frames::new(content).collect::<Result<Vec<_>, _>>();
        let records = records.map_err(|it| {
            Error::new(ErrorKind::Corrupt, format!("{TAIL_FILE} in {home} is damaged ({it}); remove it to give up the stream's last records"))
        })?;
        let batches = records.chunk_by(|a, b| a.batch_last() == b.batch_last());
        let pieces = batches.map(|batch| Piece {
            offsets: batch[0].offset()..batch[0].batch_last().next(),
            frames: batch.iter().flat_map(Record::frame).copied().collect(),
        });
        let tail = Self {
            pieces: pieces.collect(),
            ..Self::default()
        };
        tail.store(engine, home)?;
        home.backend.remove(TAIL_FILE)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.description.is_none() && self.pieces.is_empty()
    }

    /// Returns the offset of the first record, if there is one.
    pub(crate) fn start(&self) -> Option<Offset> {
        Some(self.pieces.first()?.offsets.start)
    }

    /// Adds a piece in its place. Replaces a piece with the same first offset: the journal may hold a piece twice.
    pub(super) fn insert(&mut self, piece: Piece) {
        let first = piece.offsets.start;
        if self.pieces.last().is_none_or(|it| it.offsets.start < first) {
            return self.pieces.push(piece);
        }
        match self
            .pieces
            .binary_search_by_key(&first, |it| it.offsets.start)
        {
            Ok(at) => self.pieces[at] = piece,
            Err(at) => self.pieces.insert(at, piece),
        }
    }

    /// Removes the pieces that end at or below `offset`, and returns them.
    pub(super) fn take_below(&mut self, offset: Offset) -> Self {
        let count = self.pieces.partition_point(|it| it.offsets.end <= offset);
        let later = self.pieces.split_off(count);
        Self {
            pieces: std::mem::replace(&mut self.pieces, later),
            ..Self::default()
        }
    }

    /// Returns the offset after the last record, or `None` unless the records are contiguous from `start`.
    pub(super) fn end_from(&self, start: Offset) -> Option<Offset> {
        self.pieces.iter().try_fold(start, |next, piece| {
            (piece.offsets.start == next).then_some(piece.offsets.end)
        })
    }

    pub(super) fn bytes(&self) -> usize {
        self.pieces.iter().map(|it| it.frames.len()).sum()
    }

    /// Returns all frames, concatenated.
    pub(super) fn joined(&self) -> Vec<u8> {
        join(&self.pieces)
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = Record> + use<> {
        Frames::new(self.joined()).flatten()
    }

    /// Returns up to `bytes_max` of frames from the start of `offsets`, and the offset after them. The first frame is
    /// returned even if it is larger.
    pub(super) fn read(&self, offsets: Range<Offset>, bytes_max: usize) -> (Frames, Offset) {
        let skipped = self
            .pieces
            .partition_point(|it| it.offsets.end <= offsets.start);
        let (mut read, mut next) = (Vec::new(), offsets.start);
        for (offset, frame) in self.pieces[skipped..].iter().flat_map(Piece::split) {
            if offset >= offsets.end || !read.is_empty() && read.len() + frame.len() > bytes_max {
                break;
            }
            if offset >= offsets.start {
                read.extend_from_slice(frame);
                next = offset.next();
            }
        }
        (Frames::new(read), next)
    }

    /// Durably appends the frames that the log lacks. Frames that conflict with the log's records are saved to a
    /// separate file in `home`. Offsets missing from both the log and the tail become a gap.
    pub(crate) fn store(&self, engine: &dyn Engine, home: &Home) -> Result<()> {
        let differing = self.differing(engine, engine.next_offset()?)?;
        differing.set_aside(home, "")?;
        self.append_missing(engine, |gap| {
            let message = format!(
                "neither the log nor the journal has {}; the offsets become a gap",
                describe_offsets(&gap)
            );
            METRICS.report_damage(&home.to_string(), &Error::new(ErrorKind::Corrupt, message));
        })
    }

    /// Appends the frames from the log's end on. Calls `report` for the offsets that become a gap.
    pub(super) fn append_missing(
        &self,
        engine: &dyn Engine,
        report: impl Fn(Range<Offset>),
    ) -> Result<()> {
        let next = engine.next_offset()?;
        let rest = &self.pieces[self.pieces.partition_point(|it| it.offsets.start < next)..];
        for run in rest.chunk_by(|a, b| a.offsets.end == b.offsets.start) {
            let (next, first) = (engine.next_offset()?, run[0].offsets.start);
            if next < first {
                report(next..first);
                engine.skip_to_because(first, GapCause::Lost)?;
            }
            engine.append_frames(Frames::new(join(run)))?;
        }
        Ok(())
    }

    /// Returns the tail's records that the log lacks. Checks only pieces that begin below `end`, and ignores records
    /// removed on purpose.
    pub(super) fn differing(&self, engine: &dyn Engine, end: Offset) -> Result<Self> {
        let (mut differing, lowest) = (Self::default(), engine.lowest_offset()?);
        let pieces = self.pieces.iter().take_while(|it| it.offsets.start < end);
        for (offset, frame) in pieces.flat_map(Piece::split).filter(|it| it.0 >= lowest) {
            let is_same = match engine.read(offset) {
                Ok(record) => record.frame() == frame,
                Err(error) => match error.kind() {
                    ErrorKind::Gap => engine.locate(offset)?.gap.is_some_and(|it| {
                        matches!(it.cause, GapCause::Compacted | GapCause::Redacted)
                    }),
                    ErrorKind::Corrupt | ErrorKind::OffsetOutOfRange => false,
                    _ => return Err(error),
                },
            };
            differing.pieces.extend((!is_same).then(|| Piece {
                offsets: offset..offset.next(),
                frames: frame.into(),
            }));
        }
        Ok(differing)
    }

    /// Saves the frames durably in `home`, in a file whose name begins with `prefix`, and reports the damage.
    pub(crate) fn set_aside(&self, home: &Home, prefix: &str) -> Result<()> {
        let Some(first) = self.start() else {
            return Ok(());
        };
        let file = format!("{prefix}{first}.store.damaged-journal");
        home.backend.write(&file, &self.joined())?;
        let message = format!(
            "the stream is gone, or has other records at offset {first}; the journal's are kept in {file}; read them \
             with `proglog import NEW FILE --format binary`"
        );
        METRICS.report_damage(&home.to_string(), &Error::new(ErrorKind::Corrupt, message));
        Ok(())
    }
}

fn join(pieces: &[Piece]) -> Vec<u8> {
    Vec::from_iter(pieces.iter().map(|it| &*it.frames)).concat()
}

impl Piece {
    /// Returns each frame with its offset.
    fn split(&self) -> impl Iterator<Item = (Offset, &[u8])> {
        let mut rest = &*self.frames;
        (self.offsets.start.0..self.offsets.end.0).map_while(move |offset| {
            let length = usize::try_from(u64::from_be_bytes(*rest.first_chunk()?)).ok()?;
            let frame;
            (frame, rest) = rest.split_at_checked(length.checked_add(size_of::<u64>())?)?;
            Some((Offset(offset), frame))
        })
    }
}
