//! Named readers, whose positions in a log the server stores in `readers.json`.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use proglog::Offset;
use serde::{Deserialize, Serialize};

use super::{Cursor, ServedLog};
use crate::{ErrorKind, Home, Outcome, Result, ServerError, lock};

pub(crate) const FILE: &str = "readers.json";
/// The longest name of a stream or a reader.
pub(crate) const NAME_CHARS_MAX: usize = 200;
/// The maximum number of named readers per log. It is limited because each change rewrites the whole file.
const READERS_MAX: usize = 1000;

/// The named readers of a log. A stored position is never beyond the log's durable records, so a crash cannot make a
/// reader skip records.
pub(crate) struct Readers {
    /// `None` for a server without streams, which has no named readers.
    home: Option<Home>,
    is_closed: AtomicBool,
    /// `None` until the file was read.
    table: Mutex<Option<Table>>,
    /// The version of the table that was last written. This lock is held during a write, so that the changes that
    /// arrive meanwhile share the next write.
    stored_version: Mutex<u64>,
}

struct Table {
    positions: BTreeMap<String, Position>,
    version: u64,
}

/// The next offset that a reader needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) offset: Offset,
    /// When the position was stored, in milliseconds since 1970.
    #[serde(rename = "told_ms")]
    pub(crate) stored_ms: u64,
}

impl Readers {
    pub(super) fn new(home: Option<Home>) -> Self {
        Self {
            home,
            is_closed: AtomicBool::new(false),
            table: Mutex::default(),
            stored_version: Mutex::default(),
        }
    }

    pub(crate) fn all(&self) -> Result<BTreeMap<String, Position>> {
        self.with_table(|table| table.positions.clone())
    }

    pub(crate) fn get(&self, reader: &str) -> Result<Option<Position>> {
        self.with_table(|table| table.positions.get(reader).copied())
    }

    pub(crate) fn forget(&self, reader: &str) -> Outcome<()> {
        check_name(reader)?;
        self.with_table(|table| {
            table.version += u64::from(table.positions.remove(reader).is_some())
        })?;
        Ok(self.store()?)
    }

    /// Lowers each position that is beyond `end` to `end`.
    pub(super) fn move_back_to(&self, end: Offset) -> Result<()> {
        let moved = self.with_table(|table| {
            for position in table.positions.values_mut().filter(|it| it.offset > end) {
                position.offset = end;
                table.version += 1;
            }
        });
        match moved {
            // Ignore a damaged file: it must not block appends, and no reader can get a position from it.
            Err(error) if error.kind() == ErrorKind::Corrupt => Ok(()),
            moved => moved.and_then(|()| self.store()),
        }
    }

    /// Refuses all later writes, because a new stream may reuse the same home.
    pub(super) fn close(&self) {
        let _written = lock(&self.stored_version);
        self.is_closed.store(true, Relaxed);
    }

    fn with_table<T>(&self, call: impl FnOnce(&mut Table) -> T) -> Result<T> {
        let table = &mut *lock(&self.table);
        if let Some(table) = table {
            return Ok(call(table));
        }
        let stored = self
            .home
            .as_ref()
            .map(|home| home.read_json(FILE))
            .transpose()?;
        let positions = stored.flatten().unwrap_or_default();
        Ok(call(table.insert(Table {
            positions,
            version: 0,
        })))
    }

    /// Makes all changes so far durable.
    fn store(&self) -> Result<()> {
        let mut stored_version = lock(&self.stored_version);
        if self.is_closed.load(Relaxed) {
            return Err(proglog::Error::Closed.into());
        }
        let changed = self.with_table(|it| {
            (it.version > *stored_version).then(|| (it.positions.clone(), it.version))
        })?;
        if let (Some(home), Some((positions, version))) = (&self.home, changed) {
            home.write_json(FILE, &positions)?;
            *stored_version = version;
        }
        Ok(())
    }
}

impl ServedLog {
    /// Stores a reader's position durably. First makes the records below that position durable.
    pub(crate) fn store_position(
        &self,
        reader: String,
        cursor: Cursor,
        now_ms: u64,
    ) -> Outcome<()> {
        check_name(&reader)?;
        self.inspect(|engine, bounds| {
            let offsets = bounds.lowest..bounds.next;
            if cursor.offset > bounds.next || !bounds.lives.has(cursor) {
                return Err(ServerError::UnknownOffset { offsets });
            }
            if cursor.offset > engine.durable_offset()? {
                self.flush()?;
            }
            self.readers.with_table(|table| {
                if self.view.borrow().bounds.cuts != bounds.cuts {
                    return Err(ServerError::UnknownOffset { offsets });
                }
                if table.positions.len() >= READERS_MAX && !table.positions.contains_key(&reader) {
                    let message = format!("the log has {READERS_MAX} readers; delete unused ones");
                    return Err(crate::Error::new(ErrorKind::InvalidArgument, message).into());
                }
                table.positions.insert(
                    reader,
                    Position {
                        offset: cursor.offset,
                        stored_ms: now_ms,
                    },
                );
                table.version += 1;
                Ok(())
            })?
        })?;
        Ok(self.readers.store()?)
    }
}

fn check_name(reader: &str) -> Outcome<()> {
    match (1..=NAME_CHARS_MAX).contains(&reader.chars().count()) {
        true => Ok(()),
        false => Err(ServerError::invalid(format!(
            "a reader's name must have 1 to {NAME_CHARS_MAX} characters"
        ))),
    }
}
