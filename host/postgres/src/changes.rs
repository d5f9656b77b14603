//! Finds the streams that have changed since a cursor.
//!
//! Each change stores its transaction's id, and a cursor holds a snapshot, so a commit that becomes visible late is not
//! missed. A *pass* names, in the order of their names, the streams whose last change the snapshot does not see. The
//! snapshot of its first page then replaces the old one.
//!
//! `proglog.changes` indexes the recent changes by period and name. For an older snapshot, a pass examines each stream in
//! its ranges instead. See schema/changes.sql.
//!
//! A page only reads. Its cursor then needs a [`Witness`], which pages share. Live followers mostly use a [`Window`].

mod cursor;
mod window;

use std::ops::Range;

use proglog_engine::{
    ErrorKind, Result,
    catalog::{Change, Changes, EndParts, Removal, Since},
    joined::Edition,
    numbers::{Cut, Era, Rewrite},
};

use self::cursor::{Cursor, Progress, Snapshot, Witness};
pub(crate) use self::window::Window;
use crate::{
    block::Block,
    fault::Fault,
    group::Group,
    home::PostgresHome,
    pool::Lane,
    value::{Row, array},
};

/// The largest last block or `state.json` that a page fetches. Beyond that, the server opens the log.
const PART_BYTES_MAX: u64 = 256 << 10;
/// A page ends once it has fetched this much.
const PAGE_BYTES_MAX: u64 = 16 << 20;
/// Limits the transactions of [`PostgresHome::forget_changes`], so that it does not delay other background work.
const FORGET_STEPS: usize = 16;

/// Commits one witness for all pages of a server's name that wait for one.
pub(crate) type Witnesses = Group<String, (Witness, Origin)>;

/// Where a snapshot was taken. Until it has a witness of the same origin, it is valid only there.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Origin {
    epoch: u64,
    /// The last series of witnesses that the snapshot sees.
    series: Option<u64>,
    /// See `proglog.crash_mark`.
    crash_mark: u64,
}

/// The result of `proglog.changed_names`.
struct Found {
    origin: Origin,
    snapshot: Snapshot,
    names: Vec<Vec<u8>>,
    /// Set if the pass has more pages.
    last_name: Option<Vec<u8>>,
    /// Whether the given cursor has lost its witness, or a removal since then was forgotten.
    is_unusable: bool,
    /// Whether the given snapshot should be replaced even if nothing has changed, before it gets costly or too old.
    is_aging: bool,
}

impl PostgresHome {
    /// Returns the given cursor again if nothing has changed, unless it is aging or the caller `wants_new`.
    pub(crate) fn page_of_changes(
        &self,
        names: &[Range<Vec<u8>>],
        since: Since<'_>,
        count: usize,
        wants_new: bool,
    ) -> Result<Changes> {
        let (names, cursor) = match since {
            Since::Now => (&[][..], None),
            Since::Beginning => (names, None),
            Since::Cursor(text) => (names, Cursor::parse(text)),
        };
        self.database.pool.note_use();
        self.database.pool.retry(|| {
            if let Some(cursor) = &cursor
                && let found = self.find_names(names, Some(cursor), count)?
                && !found.is_unusable
            {
                let progress = cursor.progress.clone();
                let is_quiet =
                    found.names.is_empty() && found.last_name.is_none() && progress.pass.is_none();
                // Keep the cursor if possible, because a new one takes a commit.
                if is_quiet && !found.is_aging && !wants_new {
                    return Ok(last_page(Vec::new(), cursor));
                }
                return match self.page(progress, found) {
                    Err(fault) if is_quiet && is_full(&fault) => Ok(last_page(Vec::new(), cursor)),
                    page => page,
                };
            }
            let found = self.find_names(names, None, count)?;
            Ok(Changes {
                is_reset: !matches!(since, Since::Now),
                ..self.page(Progress::default(), found)?
            })
        })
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

    /// Commits a witness of all that was read at this origin. Fails if the origin has changed.
    fn store_witness(&self, origin: Origin) -> Result<Witness, Fault> {
        const SQL: &str = "
            SELECT server, series, xid, proglog.crash_mark()
            FROM (SELECT DISTINCT unnest($2)) own (server), proglog.add_witness($1, server)";
        let (witness, current) =
            self.database
                .witnesses
                .ask(self.place.path(), false, |servers| {
                    let (rows, epoch) =
                        self.database
                            .pool
                            .call(Lane::Write, true, SQL, &[&servers.to_vec()])?;
                    let row_of = |server| {
                        rows.iter()
                            .find(|it| it.get("server").as_ref() == Ok(server))
                    };
                    let witness_of = |row: &Row| {
                        let (series, xid) = (row.get("series")?, row.get("xid")?);
                        Ok((Witness { epoch, series, xid }, origin_of(row, epoch)?))
                    };
                    servers.iter().filter_map(row_of).map(witness_of).collect()
                })?;
        // As after a new epoch, the caller begins again at once.
        (current == origin)
            .then_some(witness)
            .ok_or(Fault::Epoch(witness.epoch))
    }

    fn find_names(
        &self,
        names: &[Range<Vec<u8>>],
        cursor: Option<&Cursor>,
        count: usize,
    ) -> Result<Found, Fault> {
        const SQL: &str = "
            SELECT next_xid, running, names, last_name, is_aging, (proglog.last_witness($2, $1, NULL)).series, proglog.crash_mark(),
                is_too_old OR ((proglog.last_witness($2, $8, $9)).xid >= $10) IS NOT TRUE AS is_unusable
            FROM proglog.check_epoch($1, false), proglog.changed_names($2, $3, $4, $5, $6, $7)";
        let seen = cursor.and_then(|it| it.progress.seen.as_ref());
        let pass = cursor.and_then(|it| it.progress.pass.as_ref());
        // A pass begins after the empty name, under which the catalog lists damaged streams.
        let first = [pass.map_or(&[][..], |it| &it.1), &[0]].concat();
        let (rows, epoch) = self.database.pool.call(
            Lane::Write,
            false,
            SQL,
            &[
                &self.place.path(),
                &array(names, |it| &(&it.start).max(&first)[..]),
                &array(names, |it| &it.end[..]),
                &(count as u64),
                &seen.map(|it| it.next_xid),
                &seen.map_or(Vec::new(), |it| it.running.clone()),
                &cursor.map(|it| it.witness.epoch),
                &cursor.map(|it| it.witness.series),
                &cursor.map(|it| it.witness.xid),
            ],
        )?;
        let row = &rows[0];
        Ok(Found {
            origin: origin_of(row, epoch)?,
            snapshot: snapshot_of(row)?.shortened(),
            names: row.get("names")?,
            last_name: row.get("last_name")?,
            is_unusable: row.get("is_unusable")?,
            is_aging: row.get("is_aging")?,
        })
    }

    /// Returns a row of `proglog.changed_entries` for each of the first names.
    fn find_entries(&self, names: &Vec<Vec<u8>>) -> Result<Vec<Row>, Fault> {
        const SQL: &str =
            "SELECT * FROM proglog.check_epoch($1, false), proglog.changed_entries($2, $3, $4, $5)";
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let (pool, server) = (&self.database.pool, self.place.path());
        let (rows, _) = pool.call(
            Lane::Write,
            false,
            SQL,
            &[&server, names, &PART_BYTES_MAX, &PAGE_BYTES_MAX],
        )?;
        Ok(rows)
    }

    /// Describes the streams that were found, and moves `progress` past them.
    fn page(&self, mut progress: Progress, mut found: Found) -> Result<Changes, Fault> {
        let rows = self.find_entries(&found.names)?;
        if rows.len() < found.names.len() {
            found.last_name = rows.last().map(|it| it.get("name")).transpose()?;
        }
        // Only a pass of one page has seen all changes up to now.
        let is_up_to_date = progress.pass.is_none() && found.last_name.is_none();
        let ends_reset = progress.is_second && found.last_name.is_none() && !is_up_to_date;
        let began = progress.pass.take().map_or(found.snapshot, |it| it.0);
        match found.last_name {
            Some(name) => progress.pass = Some((began, name)),
            None => progress.is_second = progress.seen.replace(began).is_none() && !is_up_to_date,
        }
        let witness = self.store_witness(found.origin)?;
        Ok(Changes {
            streams: (rows.iter().map(|it| self.change(it, found.origin.epoch)))
                .collect::<Result<_>>()?,
            cursor: Cursor { witness, progress }.text(),
            is_reset: false,
            is_up_to_date,
            ends_reset,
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

/// Returns a page that is up to date.
fn last_page(streams: Vec<Change>, cursor: &Cursor) -> Changes {
    let mut cursor = cursor.clone();
    cursor.progress.is_second = false;
    Changes {
        streams,
        cursor: cursor.text(),
        is_reset: false,
        is_up_to_date: true,
        ends_reset: false,
    }
}

fn origin_of(row: &Row, epoch: u64) -> Result<Origin> {
    Ok(Origin {
        epoch,
        series: row.get("series")?,
        crash_mark: row.get("crash_mark")?,
    })
}

fn snapshot_of(row: &Row) -> Result<Snapshot> {
    let (next_xid, running) = (row.get("next_xid")?, row.get("running")?);
    Ok(Snapshot { next_xid, running })
}

fn is_full(fault: &Fault) -> bool {
    match fault {
        Fault::Final(error) => error.kind() == ErrorKind::Full,
        fault => matches!(fault, Fault::Denied(_)),
    }
}
