//! Finds the streams that have changed since a cursor.
//!
//! Each change stores its transaction's id, and a cursor holds a snapshot, so a commit that becomes visible late is not
//! missed. A *pass* names, in the order of their names, the streams whose last change the snapshot does not see. The
//! snapshot of its first page then replaces the old one.
//!
//! `proglog.changes` indexes the recent changes by period and name. For an older snapshot, a pass examines each stream in
//! its ranges instead. See schema/changes.sql.

mod cursor;

use std::ops::Range;

use proglog_engine::{
    Result,
    catalog::{Change, Changes, EndParts, Removal, Since},
    joined::Edition,
    numbers::{Cut, Era, Rewrite},
};

use self::cursor::{Cursor, Progress, Snapshot, Witness};
use crate::{
    block::Block,
    home::PostgresHome,
    transaction::Transaction,
    value::{Row, array},
};

const NAMES: &str = "SELECT * FROM proglog.changed_names($1, $2, $3, $4, $5, $6)";
/// The most names that one poll returns.
const POLLED_MAX: u64 = 5000;
/// The largest last block or `state.json` that a page fetches. Beyond that, the server opens the log.
const PART_BYTES_MAX: u64 = 256 << 10;
/// A page ends once it has fetched this much.
const PAGE_BYTES_MAX: u64 = 16 << 20;
/// Limits the transactions of [`PostgresHome::forget_changes`], so that it does not delay other background work.
const FORGET_STEPS: usize = 16;

/// The result of `proglog.changed_names`.
struct Found {
    snapshot: Snapshot,
    names: Vec<Vec<u8>>,
    /// Set if the pass has more pages.
    last_name: Option<Vec<u8>>,
    /// Whether a removal since the given snapshot was forgotten.
    is_too_old: bool,
    /// Whether the given snapshot should be replaced even if nothing has changed, before it gets costly or too old.
    is_aging: bool,
}

impl PostgresHome {
    pub(crate) fn page_of_changes(
        &self,
        names: &[Range<Vec<u8>>],
        since: Since<'_>,
        count: usize,
    ) -> Result<Changes> {
        self.database.pool.note_use();
        self.database.transaction(|it| {
            // See `proglog.reset_cursors`.
            it.query("LOCK TABLE proglog.witnesses IN ROW EXCLUSIVE MODE", &[])?;
            let (names, cursor) = match since {
                Since::Now => (&[][..], None),
                Since::Beginning => (names, None),
                Since::Cursor(text) => (names, self.usable_cursor(it, text)?),
            };
            if let Some(cursor) = cursor
                && let found = self.find_names(it, names, &cursor.progress, count)?
                && !found.is_too_old
            {
                let is_quiet = found.names.is_empty() && found.last_name.is_none();
                // Keep the cursor if possible, because a new one takes a commit.
                if is_quiet && cursor.progress.pass.is_none() && !found.is_aging {
                    return Ok(Changes {
                        streams: Vec::new(),
                        cursor: cursor.text(),
                        is_reset: false,
                        is_up_to_date: true,
                    });
                }
                return self.page(it, cursor.progress, found);
            }
            let found = self.find_names(it, names, &Progress::default(), count)?;
            Ok(Changes {
                is_reset: !matches!(since, Since::Now),
                ..self.page(it, Progress::default(), found)?
            })
        })
    }

    /// Does the work of [`Catalog::poll_changes`](proglog_engine::catalog::Catalog::poll_changes). Writes nothing.
    pub(crate) fn poll_names(&self, cursor: &mut String) -> Result<Option<Vec<String>>> {
        let (pool, server) = (&self.database.pool, self.place.path());
        pool.note_use();
        let epoch = format!("{:x}.", pool.epoch());
        let seen = cursor.strip_prefix(&epoch).and_then(Snapshot::parse);
        let (seen_below, unseen) = seen.map(|it| (it.next_xid, it.running)).unzip();
        let (starts, belows, unseen) = (
            vec![&b""[..]],
            vec![seen_below.map_or(&b""[..], |_| b"\xff")],
            unseen.unwrap_or_default(),
        );
        let rows = self.database.query(
            NAMES,
            &[&server, &starts, &belows, &POLLED_MAX, &seen_below, &unseen],
        )?;
        let found = Found::of(&rows[0])?;
        *cursor = epoch + &found.snapshot.text();
        let is_complete = seen_below.is_some() && found.last_name.is_none() && !found.is_too_old;
        Ok(is_complete.then(|| array(&found.names, |it| String::from_utf8_lossy(it).into())))
    }

    /// Deletes old changes, witnesses and names of removed streams.
    pub(crate) fn forget_changes(&self) -> Result<()> {
        const SQL: &str = "SELECT WHERE proglog.forget_changes($1)";
        for _ in 0..FORGET_STEPS {
            if self.database.query(SQL, &[&self.place.path()])?.is_empty() {
                break;
            }
        }
        Ok(())
    }

    /// Returns `None` if `text` is not a cursor, or its witness is lost.
    fn usable_cursor(
        &self,
        transaction: &mut Transaction<'_>,
        text: &str,
    ) -> Result<Option<Cursor>> {
        const SQL: &str = "
            SELECT FROM (
                SELECT xmin AS row_xmin, xid FROM proglog.witnesses WHERE server = $1 AND epoch = $2 AND series = $3
                ORDER BY xid DESC LIMIT 1
            ) latest WHERE xid >= $4 AND proglog.is_original(row_xmin, xid)";
        let Some(cursor) = Cursor::parse(text) else {
            return Ok(None);
        };
        let Witness { epoch, series, xid } = &cursor.witness;
        let rows = transaction.query(SQL, &[&self.place.path(), epoch, series, xid])?;
        Ok((!rows.is_empty()).then_some(cursor))
    }

    fn store_witness(&self, transaction: &mut Transaction<'_>) -> Result<Witness> {
        const SQL: &str = "
            INSERT INTO proglog.witnesses (server, epoch, xid, series) VALUES ($1, $2, proglog.own_xid(), coalesce(
                (SELECT max(series) FROM proglog.witnesses WHERE server = $1 AND epoch = $2), proglog.own_xid()
            )) RETURNING series, xid";
        let epoch = transaction.epoch();
        let row = &transaction.query(SQL, &[&self.place.path(), &epoch])?[0];
        let (series, xid) = (row.get("series")?, row.get("xid")?);
        Ok(Witness { epoch, series, xid })
    }

    fn find_names(
        &self,
        transaction: &mut Transaction<'_>,
        names: &[Range<Vec<u8>>],
        Progress { seen, pass }: &Progress,
        count: usize,
    ) -> Result<Found> {
        // A pass begins after the empty name, under which the catalog lists damaged streams.
        let first = [pass.as_ref().map_or(&[][..], |it| &it.1), &[0]].concat();
        let rows = transaction.query(
            NAMES,
            &[
                &self.place.path(),
                &array(names, |it| &(&it.start).max(&first)[..]),
                &array(names, |it| &it.end[..]),
                &(count as u64),
                &seen.as_ref().map(|it| it.next_xid),
                &seen.as_ref().map_or(Vec::new(), |it| it.running.clone()),
            ],
        )?;
        Found::of(&rows[0])
    }

    /// Describes the streams that were found, and moves `progress` past them.
    fn page(
        &self,
        transaction: &mut Transaction<'_>,
        mut progress: Progress,
        mut found: Found,
    ) -> Result<Changes> {
        const SQL: &str = "SELECT * FROM proglog.changed_entries($1, $2, $3, $4)";
        let (server, epoch) = (self.place.path(), transaction.epoch());
        let rows = transaction.query(
            SQL,
            &[&server, &found.names, &PART_BYTES_MAX, &PAGE_BYTES_MAX],
        )?;
        if rows.len() < found.names.len() {
            found.last_name = rows.last().map(|it| it.get("name")).transpose()?;
        }
        // Only a pass of one page has seen all changes up to now.
        let is_up_to_date = progress.pass.is_none() && found.last_name.is_none();
        let began = progress.pass.take().map_or(found.snapshot, |it| it.0);
        match found.last_name {
            Some(name) => progress.pass = Some((began, name)),
            None => progress.seen = Some(began),
        }
        let witness = self.store_witness(transaction)?;
        Ok(Changes {
            streams: (rows.iter().map(|it| self.change(it, epoch))).collect::<Result<_>>()?,
            cursor: Cursor { witness, progress }.text(),
            is_reset: false,
            is_up_to_date,
        })
    }

    /// Converts a row of `proglog.changed_entries`.
    fn change(&self, row: &Row, epoch: u64) -> Result<Change> {
        if row.get::<Option<bool>>("has_ended")? != Some(false) {
            let name = String::from_utf8_lossy(&row.get::<Vec<u8>>("name")?).into_owned();
            let removal = match row.get::<Option<String>>("removal")?.as_deref() {
                Some("deleted") => Some(Removal::Deleted),
                Some("expired") => Some(Removal::Expired),
                _ => None,
            };
            return Ok(Change::Removed(name, removal));
        } else if row.get("is_large")? {
            return self.entry(row).map(Change::Present);
        }
        let (next, first) = (row.get("next")?, row.get::<Option<_>>("first")?);
        let block = first.zip(row.get::<Option<_>>("frames")?);
        let block = block.map(|(first, frames)| Block {
            first,
            next,
            frames,
        });
        let parts = EndParts {
            lowest: row.get("lowest")?,
            next,
            edition: Edition {
                era: Era(epoch),
                cut: Cut(row.get("cuts")?),
                rewrite: Rewrite(row.get("rewrites")?),
            },
            last: block.and_then(|it| it.parse().ok()?.pop()),
            checkpoint: row.get("checkpoint")?,
            summary: row.get("summary")?,
        };
        Ok(Change::Stored(self.entry(row)?, Box::new(parts)))
    }
}

impl Found {
    fn of(row: &Row) -> Result<Self> {
        Ok(Self {
            snapshot: Snapshot::new(row.get("next_xid")?, row.get("running")?),
            names: row.get("names")?,
            last_name: row.get("last_name")?,
            is_too_old: row.get("is_too_old")?,
            is_aging: row.get("is_aging")?,
        })
    }
}
