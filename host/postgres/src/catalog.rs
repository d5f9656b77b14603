//! The catalog of a server's streams. Every call reads an index, so its cost does not depend on the other streams.
//!
//! A stream's row in `proglog.streams` is written with its configuration. Appends and triggers update the usage totals
//! when a log's size changes. [`Entry::ticket`] holds the time of the stream's next check.

use std::{
    collections::HashSet,
    ops::Range,
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use proglog_engine::{
    ErrorKind, Result,
    catalog::{
        ABANDONED_AFTER, Catalog, ChangeWindow, Changes, Entry, FORKS_FILE, LogState, Recovery,
        RemovedName, Since, Totals,
    },
    home::HomeBackend,
    lock,
    numbers::{Life, LogId, LogVersion},
};

use crate::{
    changes::Window,
    erasure::STEP_BLOCKS,
    home::PostgresHome,
    lookup::Place,
    value::{Row, array, milliseconds},
};

/// The maximum number of streams that [`Catalog::take_due`] returns.
const TAKEN_MAX: u64 = 500;
/// The longest rest. A resting server does not see the checks that other programs schedule.
const REST_MAX: Duration = Duration::from_secs(6 * 60 * 60);
/// How long a stopping server waits for the database to note the end of its rest.
const END_REST_TIMEOUT: Duration = Duration::from_secs(5);

/// A time in which nothing is due, and the catalog does not ask the database.
#[derive(Clone, Copy)]
pub(crate) struct Rest {
    /// Another use ends the rest.
    last_use: Instant,
    until: Instant,
    streams: u64,
}

impl Catalog for PostgresHome {
    fn list(&self, names: Range<&[u8]>, count: usize) -> Result<Vec<Entry>> {
        const SQL: &str = "SELECT * FROM proglog.entries(proglog.list($1, $2, $3, $4))";
        let rows = self.database.read(
            SQL,
            &[
                &self.place.path(),
                &names.start,
                &names.end,
                &(count as u64),
            ],
        )?;
        rows.iter().map(|it| self.entry(it)).collect()
    }

    fn changes(&self, names: &[Range<Vec<u8>>], since: Since<'_>, count: usize) -> Result<Changes> {
        self.page_of_changes(names, since, count, false)
    }

    fn change_window(&self) -> Option<Box<dyn ChangeWindow>> {
        Some(Box::new(Window::new(self.clone())))
    }

    fn forks(&self) -> Result<Vec<Arc<dyn HomeBackend>>> {
        const SQL: &str =
            "SELECT name FROM proglog.logs WHERE server = $1 AND is_fork AND NOT is_pending";
        let rows = self.database.read(SQL, &[&self.place.path()])?;
        rows.iter()
            .map(|it| Ok(self.stream(&it.get::<String>("name")?)))
            .collect()
    }

    fn take_due(&self) -> Result<Vec<Entry>> {
        const SQL: &str = "SELECT * FROM proglog.entries(proglog.take_due($1, $2, $3))";
        const PEEK: &str = "
            SELECT * FROM proglog.entries(ARRAY(
                SELECT streams FROM proglog.streams WHERE server = $1 AND check_ms <= proglog.now_ms() ORDER BY check_ms LIMIT $2
            ))";
        if self.rest().is_some() {
            return Ok(Vec::new());
        }
        let (server, for_ms) = (self.place.path(), milliseconds(ABANDONED_AFTER));
        let taken = (self.note_presence(Duration::ZERO))
            .and_then(|()| self.database.query(SQL, &[&server, &TAKEN_MAX, &for_ms]));
        let rows = match taken {
            // Expiry frees space, so go on without postponing the streams.
            Err(error) if error.kind() == ErrorKind::Full => {
                self.database.query(PEEK, &[&server, &TAKEN_MAX])?
            }
            taken => taken?,
        };
        if let Some(last_use) = self
            .database
            .pool
            .unused_since()
            .filter(|_| rows.is_empty())
        {
            self.begin_rest(last_use)?;
        }
        rows.iter().map(|it| self.entry(it)).collect()
    }

    fn postpone(&self, checked: &[(Entry, Option<Duration>)]) -> Result<()> {
        let (ids, tickets) = (
            array(checked, |it| id_of(&it.0)),
            array(checked, |it| it.0.ticket),
        );
        let delays_ms = array(checked, |it| it.1.map(milliseconds));
        self.database.query(
            "SELECT FROM proglog.postpone($1, $2, $3)",
            &[&ids, &tickets, &delays_ms],
        )?;
        Ok(())
    }

    fn name_again(&self, name: &str) -> Result<()> {
        const SQL: &str = "
            UPDATE proglog.logs SET changed_xid = proglog.note_change(id) FROM proglog.check_epoch($1, true)
            WHERE id = (SELECT log FROM proglog.streams WHERE server = $2 AND name = $3)";
        self.database
            .pool
            .commit(SQL, &[&self.place.path(), &name.as_bytes()])
            .map(drop)
    }

    fn erase_unchanged(&self, mut expired: Vec<Entry>) -> Result<Vec<Entry>> {
        const SQL: &str = "SELECT * FROM proglog.erase_unchanged($1, $2, $3, $4, $5)";
        while !expired.is_empty() {
            let ids = array(&expired, id_of);
            let versions = array(&expired, |it| it.log.map(|it| it.version.0));
            let tickets = array(&expired, |it| it.ticket);
            let rows = self
                .database
                .query(SQL, &[&ids, &versions, &tickets, &STEP_BLOCKS, &FORKS_FILE]);
            let rows = match rows {
                // Erasing one stream at a time needs no space.
                Err(error) if error.kind() == ErrorKind::Full => break,
                rows => rows?,
            };
            if rows.is_empty() {
                break;
            }
            let mut erased = HashSet::<Option<u64>>::new();
            for row in rows {
                erased.insert(row.get("erased_id")?);
                let place = Place {
                    server: self.place.server.clone(),
                    name: row.get::<String>("home")?.into(),
                };
                // Pass 0 as the sender, so that the notice also wakes this server's own readers.
                self.database.notices.announce(&place, 0, true, true);
            }
            expired.retain(|it| !erased.contains(&id_of(it)));
        }
        Ok(expired)
    }

    fn removed(&self, name: &str) -> Result<Option<RemovedName>> {
        const SQL: &str = "SELECT * FROM proglog.removed($1, $2)";
        let row = self
            .database
            .read(SQL, &[&self.place.path(), &name.as_bytes()])?
            .pop();
        let Some(row) = row else { return Ok(None) };
        let (life, was_deleted) = (Life(row.get("life")?), row.get("was_deleted")?);
        Ok(Some(RemovedName { life, was_deleted }))
    }

    fn erase_abandoned(&self) -> Result<()> {
        if self.is_resting() {
            return Ok(());
        }
        self.database.sweep()?;
        self.forget_changes()
    }

    fn recoveries(&self) -> Result<Vec<Recovery>> {
        self.recent_recoveries()
    }

    fn is_resting(&self) -> bool {
        self.rest().is_some()
    }

    fn end_rest(&self) {
        // Include a rest that a request has just ended, because the database may not know that yet.
        let has_rested = lock(&self.database.rests).contains_key(&self.place.server);
        if !has_rested || self.database.pool.is_down() {
            return;
        }
        let (home, (sender, noted)) = (self.clone(), mpsc::channel());
        thread::spawn(move || sender.send(home.note_stop().is_ok()));
        if noted.recv_timeout(END_REST_TIMEOUT) != Ok(true) {
            tracing::warn!(
                "could not note the stop in PostgreSQL, so streams may expire without a grace period"
            );
        }
    }

    fn count(&self) -> Result<u64> {
        (self.rest()).map_or_else(|| Ok(self.totals("")?.streams), |it| Ok(it.streams))
    }

    fn totals(&self, owner: &str) -> Result<Totals> {
        const SQL: &str = "SELECT streams, forks, kib << 10 AS bytes FROM proglog.shares($1, $2)";
        let rows = self
            .database
            .read(SQL, &[&self.place.path(), &owner.as_bytes()])?;
        let sum = |column| -> Result<u64> {
            let sum: Result<i64> = rows.iter().map(|it| it.get::<i64>(column)).sum();
            Ok(sum?.try_into().unwrap_or(0))
        };
        Ok(Totals {
            streams: sum("streams")?,
            forks: sum("forks")?,
            bytes: sum("bytes")?,
        })
    }
}

impl PostgresHome {
    fn rest(&self) -> Option<Rest> {
        let rest = *lock(&self.database.rests).get(&self.place.server)?;
        let is_unused = self.database.pool.unused_since() == Some(rest.last_use);
        (is_unused && Instant::now() < rest.until).then_some(rest)
    }

    fn begin_rest(&self, last_use: Instant) -> Result<()> {
        const SQL: &str = "
            SELECT greatest(0, least($3,
                (SELECT min(check_ms) FROM proglog.streams WHERE server = $1 AND check_ms IS NOT NULL) - proglog.now_ms(),
                (SELECT min(used_ms) FROM proglog.logs WHERE is_pending) + $2 - proglog.now_ms()
            )) AS time_ms";
        let streams = self.totals("")?.streams;
        let [abandoned_ms, max_ms] = [ABANDONED_AFTER, REST_MAX].map(milliseconds);
        let rows = (self.database).read(SQL, &[&self.place.path(), &abandoned_ms, &max_ms])?;
        let time = Duration::from_millis(rows.first().map_or(Ok(0), |it| it.get("time_ms"))?);
        let until = Instant::now() + time;
        // Ignore errors: the rest may then count as an outage, which only delays expiry.
        let _ = self.note_presence(time);
        let rest = Rest {
            last_use,
            until,
            streams,
        };
        lock(&self.database.rests).insert(self.place.server.clone(), rest);
        Ok(())
    }

    pub(crate) fn entry(&self, row: &Row) -> Result<Entry> {
        let (now_ms, check_ms): (u64, Option<u64>) = (row.get("now_ms")?, row.get("check_ms")?);
        Ok(Entry {
            home: self.stream(&row.get::<String>("home")?),
            name: String::from_utf8_lossy(&row.get::<Vec<u8>>("name")?).into_owned(),
            config: row.get::<Option<_>>("config")?.unwrap_or_default(),
            ticket: check_ms.unwrap_or(0),
            is_due: check_ms.is_some_and(|it| it <= now_ms),
            log: Some(LogState {
                identity: LogId(row.get("id")?),
                version: LogVersion(row.get("version")?),
                idle: Duration::from_millis(now_ms.saturating_sub(row.get("used_ms")?)),
                now_ms,
                is_empty: row.get("is_empty")?,
                has_ended: row.get("has_ended")?,
            }),
            end: None,
        })
    }
}

fn id_of(entry: &Entry) -> Option<u64> {
    entry.log.map(|it| it.identity).map(|it| it.0)
}
