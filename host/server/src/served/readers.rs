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
/// The most readers of one log. Each change writes the whole file.
const READERS_MAX: usize = 1000;

/// The readers of a log. No stored position is beyond the log's durable records, so a crash cannot make one skip any.
pub(crate) struct Readers {
    /// `None` for a server without streams, which has no named readers.
    home: Option<Home>,
    is_closed: AtomicBool,
    /// `None` until the file was read.
    table: Mutex<Option<Table>>,
    /// The table's version in the file. Held while the file is written, so that changes that wait share the next write.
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
    /// When the reader stored it, in milliseconds since 1970.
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

    /// Moves the readers that are beyond the log's end back to it.
    pub(super) fn move_back_to(&self, end: Offset) -> Result<()> {
        let moved = self.with_table(|table| {
            for position in table.positions.values_mut().filter(|it| it.offset > end) {
                position.offset = end;
                table.version += 1;
            }
        });
        match moved {
            // A damaged file stops no append. It gives no reader a position either.
            Err(error) if error.kind() == ErrorKind::Corrupt => Ok(()),
            moved => moved.and_then(|()| self.store()),
        }
    }

    /// Refuses all later writes, because another stream may get the home.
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
    /// Stores a reader's position durably, after the records before it.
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
