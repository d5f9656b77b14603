//! Reads a log's row, and some of its blocks and files, from one consistent snapshot.

use std::{sync::Arc, time::Instant};

use proglog::Offset;
use proglog_engine::{
    ErrorKind, Result,
    home::STREAMS,
    joined::Edition,
    numbers::{Cut, Era, Rewrite},
};

use crate::{
    block::Block,
    fault::Fault,
    group::Group,
    pool::{Lane, Pool},
    value::{Row, array},
};

/// A lookup that asks for more than this many bytes of blocks or of a file gets its own statement.
pub(crate) const SMALL_BYTES: u64 = 32 << 10;

/// Identifies a log by its server and its name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub(crate) server: Arc<str>,
    /// The encoded name of a stream. Empty for the log at `/`.
    pub(crate) name: Arc<str>,
}

impl Place {
    pub(crate) fn is_stream(&self) -> bool {
        !self.name.is_empty()
    }

    pub(crate) fn path(&self) -> String {
        match &*self.name {
            "" => self.server.to_string(),
            name => format!("{}/{STREAMS}/{name}", self.server),
        }
    }
}

/// A log's row in `proglog.heads`. Its columns are described in schema/tables.sql.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Head {
    /// The epoch in which the row was read.
    pub(crate) epoch: u64,
    pub(crate) id: u64,
    pub(crate) stream_id: Option<u64>,
    pub(crate) version: u64,
    pub(crate) lowest: Offset,
    pub(crate) next: Offset,
    pub(crate) bytes: u64,
    pub(crate) latest_ms: u64,
    pub(crate) used_ms: u64,
    pub(crate) reloads: u64,
    pub(crate) cuts: u64,
    pub(crate) rewrites: u64,
    pub(crate) files_version: u64,
    pub(crate) has_ended: bool,
    pub(crate) is_pending: bool,
}

impl Head {
    pub(crate) fn of(row: &Row, epoch: u64) -> Result<Self> {
        Ok(Self {
            epoch,
            id: row.get("id")?,
            stream_id: row.get("stream_id")?,
            version: row.get("version")?,
            lowest: row.get("lowest")?,
            next: row.get("next")?,
            bytes: row.get("bytes")?,
            latest_ms: row.get("latest_ms")?,
            used_ms: row.get("used_ms")?,
            reloads: row.get("reloads")?,
            cuts: row.get("cuts")?,
            rewrites: row.get("rewrites")?,
            files_version: row.get("files_version")?,
            has_ended: row.get("has_ended")?,
            is_pending: row.get("is_pending")?,
        })
    }

    pub(crate) fn edition(&self) -> Edition {
        Edition {
            era: Era(self.epoch),
            cut: Cut(self.cuts),
            rewrite: Rewrite(self.rewrites),
        }
    }

    /// Returns whether each offset means the same record under both heads.
    pub(crate) fn has_offsets_of(&self, other: &Self) -> bool {
        (self.epoch, self.cuts) == (other.epoch, other.cuts)
    }

    /// Returns a number that changes whenever stored blocks may have changed.
    pub(crate) fn stamp(&self) -> u64 {
        self.epoch ^ self.reloads
    }
}

/// Selects the blocks and files to fetch along with a log's row.
#[derive(Clone, Default)]
pub(crate) struct Lookup {
    /// An offset in the first block to fetch. `None` fetches the blocks with the last 32 offsets.
    pub(crate) start: Option<Offset>,
    pub(crate) block_bytes: u64,
    /// If true, fetches blocks until they total at least `block_bytes`. If false, `block_bytes` is an upper limit.
    pub(crate) needs_block: bool,
    /// The name of the file to fetch, or `None` for all files.
    pub(crate) file: Option<String>,
    /// How many bytes to fetch from the start of each file. `None` fetches no files.
    pub(crate) file_bytes: Option<u64>,
}

impl Lookup {
    /// Selects what a server needs to open a stream: the last blocks, and the start of each file.
    pub(crate) fn to_open() -> Self {
        Self {
            block_bytes: SMALL_BYTES,
            file_bytes: Some(SMALL_BYTES),
            ..Self::default()
        }
    }
}

pub(crate) struct Found {
    pub(crate) head: Head,
    /// A time before the statement began.
    pub(crate) asked: Instant,
    pub(crate) now_ms: u64,
    pub(crate) blocks: Vec<Block>,
    pub(crate) files: Vec<File>,
}

pub(crate) struct File {
    pub(crate) name: String,
    pub(crate) version: u64,
    pub(crate) bytes: u64,
    /// The first bytes. `None` if the file was removed.
    pub(crate) start: Option<Vec<u8>>,
}

pub(crate) struct Lookups {
    pool: Arc<Pool>,
    group: Group<(Place, Lookup), Option<(Row, u64)>>,
}

impl Lookups {
    pub(crate) fn new(pool: Arc<Pool>) -> Self {
        let group = Group::new();
        Self { pool, group }
    }

    pub(crate) fn find(&self, place: &Place, lookup: &Lookup) -> Result<Option<Found>> {
        self.pool.retry(|| self.attempt(place, lookup))
    }

    /// Runs small lookups as one statement.
    pub(crate) fn find_all(&self, all: &[(Place, Lookup)]) -> Result<Vec<Option<Found>>> {
        let asked = Instant::now();
        let rows = self.pool.retry(|| self.run(all, true))?;
        let found = |(row, epoch)| Found::of(&row, epoch, asked);
        rows.into_iter()
            .map(|it| it.map(found).transpose())
            .collect()
    }

    pub(crate) fn attempt(&self, place: &Place, lookup: &Lookup) -> Result<Option<Found>, Fault> {
        let is_large = lookup.needs_block || lookup.file_bytes > Some(SMALL_BYTES);
        let asked = Instant::now();
        let ask = |is_alone| {
            (self.group).ask((place.clone(), lookup.clone()), is_alone, |all| {
                self.run(all, !is_alone)
            })
        };
        let row = match ask(is_large) {
            // The error may be due to another log in the statement.
            Err(Fault::Final(error)) if !is_large && error.kind() == ErrorKind::Io => ask(true)?,
            row => row?,
        };
        Ok(row
            .map(|(row, epoch)| Found::of(&row, epoch, asked))
            .transpose()?)
    }

    fn run(
        &self,
        all: &[(Place, Lookup)],
        is_shared: bool,
    ) -> Result<Vec<Option<(Row, u64)>>, Fault> {
        const SQL: &str = "
            SELECT request, (head).*, proglog.now_ms(), firsts, nexts, payloads,
                file_names, file_versions, file_sizes, file_starts
            FROM proglog.find($1, $2, $3, $4, $5, $6, $7, $8)";
        let (rows, epoch) = self.pool.call(
            Lane::Read,
            is_shared,
            SQL,
            &[
                &array(all, |it| &*it.0.server),
                &array(all, |it| &*it.0.name),
                &array(all, |it| it.1.start),
                &array(all, |it| it.1.block_bytes),
                &array(all, |it| it.1.needs_block),
                &array(all, |it| it.1.file.as_deref()),
                &array(all, |it| it.1.file_bytes),
            ],
        )?;
        let mut rows = rows.into_iter().peekable();
        let row_of = |request| Some((rows.next_if(|it| it.get("request") == Ok(request))?, epoch));
        Ok((1..=all.len() as u64).map(row_of).collect())
    }
}

impl Found {
    fn of(row: &Row, epoch: u64, asked: Instant) -> Result<Self> {
        let blocks = (row.get::<Vec<_>>("firsts")?.into_iter())
            .zip(row.get::<Vec<_>>("nexts")?)
            .zip(row.get::<Vec<_>>("payloads")?)
            .map(|((first, next), frames)| Block {
                first,
                next,
                frames,
            });
        let files = (row.get::<Vec<_>>("file_names")?.into_iter())
            .zip(row.get::<Vec<_>>("file_versions")?)
            .zip(row.get::<Vec<_>>("file_sizes")?)
            .zip(row.get::<Vec<_>>("file_starts")?)
            .map(|(((name, version), bytes), start)| File {
                name,
                version,
                bytes,
                start,
            });
        Ok(Self {
            head: Head::of(row, epoch)?,
            asked,
            now_ms: row.get("now_ms")?,
            blocks: blocks.collect(),
            files: files.collect(),
        })
    }
}
