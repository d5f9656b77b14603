//! The catalog of the streams in the [`Database`]. A ticket is the time of a stream's next check.

use std::{ops::Range, sync::Arc, time::Duration};

use proglog_engine::{
    catalog::{ABANDONED_AFTER, Catalog, Changes, Entry, LogState, Recovery, Since, Totals},
    home::{CONFIG_FILE, HomeBackend},
    numbers::{LogId, LogVersion},
};

use super::{database::Database, home::MemoryHome};
use crate::Result;

impl MemoryHome {
    pub(super) fn entries(&self, database: &Database) -> impl Iterator<Item = Entry> {
        database.rows.iter().filter_map(|(name, row)| {
            Some(Entry {
                home: self.stream(name),
                name: row.keys.as_ref()?.name.clone(),
                config: row.file(CONFIG_FILE)?.to_vec(),
                ticket: row.check_ms.unwrap_or(0),
                is_due: row.check_ms.is_some_and(|it| it <= database.now_ms),
                log: Some(LogState {
                    identity: LogId(row.id),
                    version: LogVersion(row.version),
                    idle: database.since(row.used_ms),
                    now_ms: database.now_ms,
                    is_empty: row.frames.is_empty(),
                    has_ended: row.has_ended,
                }),
                end: None,
            })
        })
    }
}

/// Moves a stream's next check, unless its ticket has changed. Returns the new ticket.
fn schedule(database: &mut Database, entry: &Entry, delay: Option<Duration>) -> Option<u64> {
    let now_ms = database.now_ms;
    let row = database.log(entry.log?.identity.0).ok()?;
    if row.check_ms == Some(entry.ticket) {
        row.check_ms = delay.map(|it| now_ms + u64::try_from(it.as_millis()).unwrap());
    }
    row.check_ms
}

impl Catalog for MemoryHome {
    fn list(&self, names: Range<&[u8]>, count: usize) -> Result<Vec<Entry>> {
        self.connection.query("list", |it| {
            let listed = (self.entries(it)).filter(|it| names.contains(&it.name.as_bytes()));
            Ok(listed.take(count).collect())
        })
    }

    fn changes(&self, names: &[Range<Vec<u8>>], since: Since<'_>, count: usize) -> Result<Changes> {
        let page = |it: &Database| Ok(self.page_of_changes(it, names, since, count));
        self.connection.query("changes", page)
    }

    fn forks(&self) -> Result<Vec<Arc<dyn HomeBackend>>> {
        self.homes(|row| row.keys.as_ref().is_some_and(|it| it.is_fork))
    }

    fn take_due(&self) -> Result<Vec<Entry>> {
        self.connection.commit("due", |database| {
            let mut due = Vec::from_iter(self.entries(database).filter(|it| it.is_due));
            for entry in &mut due {
                entry.ticket = schedule(database, entry, Some(ABANDONED_AFTER)).unwrap();
            }
            Ok(due)
        })
    }

    fn postpone(&self, checked: &[(Entry, Option<Duration>)]) -> Result<()> {
        self.connection.commit("postpone", |database| {
            for (entry, delay) in checked {
                schedule(database, entry, *delay);
            }
            Ok(())
        })
    }

    fn erase_abandoned(&self) -> Result<()> {
        self.connection.commit("sweep", |database| {
            let abandoned_ms = database.now_ms - ABANDONED_AFTER.as_secs() * 1000;
            (database.rows).retain(|_, it| !it.is_pending || it.used_ms >= abandoned_ms);
            Ok(())
        })
    }

    fn recoveries(&self) -> Result<Vec<Recovery>> {
        self.connection.query("recovery", |it| {
            let (age, outage) = (it.since(it.recovered_ms), Duration::MAX);
            Ok(vec![Recovery { age, outage }])
        })
    }

    fn count(&self) -> Result<u64> {
        Ok(self.totals("")?.streams)
    }

    fn totals(&self, owner: &str) -> Result<Totals> {
        self.connection.query("totals", |database| {
            let mut totals = Totals::default();
            for row in database.rows.values() {
                if let Some(keys) = &row.keys
                    && (owner.is_empty() || keys.owner.as_deref() == Some(owner))
                {
                    totals.streams += 1;
                    totals.forks += u64::from(keys.is_fork);
                    totals.bytes += row.bytes();
                }
            }
            Ok(totals)
        })
    }
}
