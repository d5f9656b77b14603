//! Named readers. The server stores their positions in the log's `readers.json`.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex, OnceLock},
    time::Instant,
};

use proglog::Offset;
use proglog_engine::numbers::FilesVersion;
use serde::{Deserialize, Serialize};

use crate::{
    Error, ErrorKind, Home, Outcome, Quotas, Result, ServerError,
    access::split_owner,
    limits::quota::{exceeded, noun, raise},
    lock,
    log::{Cursor, ServedLog, rewritable},
    sha256,
    storage::home::{Content, MetadataFile, NAME_CHARS_MAX},
};

pub(crate) const FILE: &str = "readers.json";

/// The named readers of a log. A stored position is never beyond the log's durable records, so a crash cannot make a
/// reader skip records.
pub(crate) struct Readers {
    file: MetadataFile<Positions>,
    /// The pending edits, in order. The next write stores them all at once.
    edits: Mutex<Vec<Edit>>,
    /// Whether all writes are refused. Locked during a write.
    is_closed: Mutex<bool>,
}

type Positions = BTreeMap<String, Position>;
/// A function that edits the positions. The `Instant` is taken just after the positions were loaded.
type Apply = Box<dyn Fn(&mut Positions, Instant) -> Outcome<()> + Send>;

/// A pending edit, and the slot that receives its result for [`Readers::edit`].
type Edit = (Apply, Arc<OnceLock<Result<Outcome<()>>>>);

impl Content for Positions {
    fn load(home: &Home, _: &Self) -> Result<Self> {
        Ok(home.read_json(FILE)?.unwrap_or_default())
    }

    fn store(&self, home: &Home, version: FilesVersion) -> Result<()> {
        home.write_json_if(FILE, self, version).map(drop)
    }

    fn is_blank(&self) -> bool {
        self.is_empty()
    }
}

/// The next offset that a reader needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) offset: Offset,
    /// When the position was stored, in milliseconds since 1970.
    #[serde(rename = "told_ms")]
    pub(crate) stored_ms: u64,
    /// The hashed key of the tenant that created the reader, and whose quota it counts toward.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) owner: Option<u32>,
}

/// The limits on the number of named readers.
#[derive(Clone)]
pub(crate) struct ReaderQuota {
    /// The key of the tenant that adds the reader.
    pub(crate) tenant: Option<Arc<str>>,
    pub(crate) quotas: Quotas,
}

impl ReaderQuota {
    /// Returns the owner of a reader that is added to `positions`. Fails if it would exceed a limit.
    fn admit(&self, positions: &Positions) -> Outcome<Option<u32>> {
        let owner_of = |key: &str| u32::from_str_radix(&sha256(key.as_bytes())[..8], 16).ok();
        let owner = self.tenant.as_deref().and_then(owner_of);
        let own = positions.values().filter(|it| it.owner == owner).count() as u64;
        let (who, count_max, advice) = match self.tenant.as_deref() {
            Some(key) if own >= self.quotas.of(key).readers_max => (
                noun(key),
                self.quotas.of(key).readers_max,
                raise(key, "readers-max"),
            ),
            _ if positions.len() as u64 >= self.quotas.readers_max => (
                "log",
                self.quotas.readers_max,
                "raise `proglog serve --readers-max`".to_owned(),
            ),
            _ => return Ok(owner),
        };
        Err(exceeded(format!(
            "the {who} has reached its limit of {count_max} named readers; delete unused ones, or {advice}"
        )))
    }
}

impl Readers {
    pub(crate) fn new(home: Home) -> Self {
        Self {
            file: MetadataFile::unread(home),
            edits: Mutex::default(),
            is_closed: Mutex::new(false),
        }
    }

    /// Returns whether the file is known to match the positions in memory.
    pub(in crate::log) fn are_stored(&self) -> bool {
        !*lock(&self.is_closed) && !self.file.is_in_doubt()
    }

    /// See [`MetadataFile::take_miss`].
    pub(crate) fn take_miss(&self) -> bool {
        self.file.take_miss()
    }

    pub(crate) fn all(&self) -> Result<Arc<Positions>> {
        self.file.read()
    }

    pub(crate) fn get(&self, reader: &str) -> Result<Option<Position>> {
        Ok(self.all()?.get(reader).copied())
    }

    pub(crate) fn forget(&self, reader: String) -> Outcome<()> {
        check_name(&reader)?;
        self.edit(Box::new(move |positions, _| {
            positions.remove(&reader);
            Ok(())
        }))?
    }

    /// Like [`Readers::move_back_to`], conditional on the metadata `version`. Returns whether any position changed.
    pub(crate) fn move_back_if(home: &Home, end: Offset, version: FilesVersion) -> Result<bool> {
        let mut positions = match home.read_json(FILE) {
            Err(error) if error.kind() == ErrorKind::Corrupt => return Ok(false),
            read => read?.unwrap_or_default(),
        };
        let is_changed = move_back(&mut positions, end);
        if is_changed {
            home.write_json_if(FILE, &positions, version)?;
        }
        Ok(is_changed)
    }

    /// Lowers each position that is beyond `end` to `end`.
    pub(crate) fn move_back_to(&self, end: Offset) -> Result<()> {
        let moved = self.edit(Box::new(move |positions, _| {
            move_back(positions, end);
            Ok(())
        }));
        match moved {
            // Ignore a damaged file: it must not block appends, and no reader can get a position from it.
            Err(error) if error.kind() == ErrorKind::Corrupt => Ok(()),
            moved => moved.map(drop),
        }
    }

    /// Replaces another metadata file of the log like [`Home::write_if`], unless the log was closed for good.
    pub(crate) fn write_beside(
        &self,
        file: &str,
        content: &impl Serialize,
        version: FilesVersion,
    ) -> Result<()> {
        let is_closed = lock(&self.is_closed);
        match *is_closed {
            false => self
                .file
                .home()
                .write_json_if(file, content, version)
                .map(drop),
            true => Err(proglog::Error::Closed.into()),
        }
    }

    /// Refuses all later writes, because a new stream may reuse the same storage location.
    pub(in crate::log) fn close(&self) {
        *lock(&self.is_closed) = true;
    }

    /// Changes the positions durably, and returns the outcome of `apply`. Readers see the change only once it is stored.
    fn edit(&self, apply: Apply) -> Result<Outcome<()>> {
        let result = Arc::new(OnceLock::new());
        lock(&self.edits).push((apply, Arc::clone(&result)));
        let is_closed = lock(&self.is_closed);
        if result.get().is_none() {
            let edits = mem::take(&mut *lock(&self.edits));
            let applied = match *is_closed {
                true => Err(proglog::Error::Closed.into()),
                false => self.write(&edits),
            };
            for (at, (_, result)) in edits.iter().enumerate() {
                result.get_or_init(|| Ok(applied.as_ref().map_err(Error::clone)?[at].clone()));
            }
        }
        let result = result.get().cloned();
        result.unwrap_or(Err(proglog::Error::Closed.into()))
    }

    fn write(&self, edits: &[Edit]) -> Result<Vec<Outcome<()>>> {
        let mut outcomes = vec![Ok(()); edits.len()];
        self.file.update(|positions| {
            let (before, now) = (positions.clone(), Instant::now());
            outcomes = Vec::from_iter(edits.iter().map(|(apply, _)| apply(positions, now)));
            Ok(*positions != before)
        })?;
        Ok(outcomes)
    }
}

/// Stores a reader's position durably. First makes the records below that position durable.
pub(crate) fn store_position(
    log: &ServedLog,
    reader: String,
    cursor: Cursor,
    now_ms: u64,
    quota: ReaderQuota,
) -> Outcome<()> {
    check_name(&reader)?;
    log.until_current(|| try_to_store_position(log, reader.clone(), cursor, now_ms, quota.clone()))
}

fn try_to_store_position(
    log: &ServedLog,
    reader: String,
    cursor: Cursor,
    now_ms: u64,
    quota: ReaderQuota,
) -> Outcome<()> {
    let (open, bounds) = log.opened()?;
    if cursor.offset > bounds.next || !bounds.lives.has(cursor) {
        return Err(ServerError::UnknownOffset {
            offsets: bounds.lowest..bounds.next,
        });
    }
    if cursor.offset > open.engine().durable_offset()? {
        log.flush()?;
    }
    // Keep the engine only if `check_history` needs it, so that a single server can close the log meanwhile.
    let open = Some(open).filter(|it| rewritable(it.engine()).is_some());
    let this = log.this.upgrade().ok_or(ServerError::Bug)?;
    log.reader
        .positions
        .edit(Box::new(move |positions, since| {
            if let Some(open) = &open {
                if let Some(clustered) = this.as_clustered() {
                    clustered.check_history(open, bounds.edition, since)?;
                }
            } else if this.view().borrow().bounds.truncations != bounds.truncations {
                let message = "the log was truncated during this request; read the log again";
                return Err(Error::new(ErrorKind::Conflict, message).into());
            }
            let known = positions.get(&reader).map(|it| Ok(it.owner));
            let position = Position {
                offset: cursor.offset,
                stored_ms: now_ms,
                owner: known.unwrap_or_else(|| quota.admit(positions))?,
            };
            positions.insert(reader.clone(), position);
            Ok(())
        }))?
}

/// Lowers each position beyond `end` to `end`. Returns whether any changed.
fn move_back(positions: &mut Positions, end: Offset) -> bool {
    let is_beyond = positions.values().any(|it| it.offset > end);
    for position in positions.values_mut() {
        position.offset = position.offset.min(end);
    }
    is_beyond
}

fn check_name(reader: &str) -> Outcome<()> {
    match (1..=NAME_CHARS_MAX).contains(&split_owner(reader).1.chars().count()) {
        true => Ok(()),
        false => Err(ServerError::invalid(format!(
            "a reader's name must have 1 to {NAME_CHARS_MAX} characters"
        ))),
    }
}
