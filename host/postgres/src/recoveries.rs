//! Finds the times at which the streams became available again: in a new epoch, or after no server had run.
//!
//! A server notes its *presence* every few seconds, and before a rest for the whole rest. Commands only read it.

use std::{
    cmp::Reverse,
    time::{Duration, Instant},
};

use proglog_engine::{Result, catalog::Recovery, lock};

use crate::{
    home::PostgresHome,
    pool::Lane,
    value::{Row, milliseconds},
};

/// How often a server notes its presence, and how long the recoveries are cached.
const NOTE_EVERY: Duration = Duration::from_secs(3);
/// A longer time without any server's note is an outage.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The cached recoveries of one server's streams.
#[derive(Clone)]
pub(crate) struct Recoveries {
    epoch: u64,
    /// Oldest first, with their ages at `read`.
    all: Vec<Recovery>,
    read: Instant,
    /// When this program last noted its presence, and the end of that note by the database's clock.
    presence: Option<(Instant, u64)>,
}

impl PostgresHome {
    pub(crate) fn recent_recoveries(&self) -> Result<Vec<Recovery>> {
        let cached = self.cached_recoveries(|it| Some(it.read));
        let Recoveries { mut all, read, .. } =
            cached.map_or_else(|| self.read_recoveries(None), Ok)?;
        all.iter_mut().for_each(|it| it.age += read.elapsed());
        Ok(all)
    }

    /// Stores that a server runs, and that it will now `rest` this long. Also stores when a new epoch was first seen.
    pub(crate) fn note_presence(&self, rest: Duration) -> Result<()> {
        const END_REST: &str = "UPDATE proglog.presence SET until_ms = seen_ms + $2 WHERE server = $1 AND until_ms > seen_ms + $2";
        let (server, cache) = (&self.place.server, &self.database.recoveries);
        if lock(cache)
            .get(server)
            .is_none_or(|it| it.presence.is_none())
        {
            // This server is starting, and the one that announced a rest may have been killed. If that one still runs,
            // its rest counts as an outage, which only delays expiry. Ignore errors: expiry must go on.
            let _ = (self.database).query(END_REST, &[&&**server, &milliseconds(SILENCE_MAX)]);
        }
        let cached = self.cached_recoveries(|it| Some(it.presence?.0));
        if cached.is_none() || !rest.is_zero() {
            self.read_recoveries(Some(rest + SILENCE_MAX))?;
        }
        Ok(())
    }

    /// Stores that a server has run until now, in place of any rest that it has announced.
    pub(crate) fn note_stop(&self) -> Result<()> {
        self.read_recoveries(Some(SILENCE_MAX)).map(drop)
    }

    /// Returns the cache if it is from this epoch, and its `time` is recent.
    fn cached_recoveries(&self, time: fn(&Recoveries) -> Option<Instant>) -> Option<Recoveries> {
        let cache = lock(&self.database.recoveries);
        let cached = cache.get(&self.place.server)?;
        let is_recent = time(cached)?.elapsed() < NOTE_EVERY;
        (is_recent && cached.epoch == self.database.pool.epoch()).then(|| cached.clone())
    }

    fn read_recoveries(&self, present_for: Option<Duration>) -> Result<Recoveries> {
        // Check for writing here, because the epoch may end after the lane is chosen.
        const NOTE_EPOCH: &str = "
            UPDATE proglog.epoch SET epoch = $1, began_ms = CASE WHEN epoch <> $1 THEN proglog.now_ms() ELSE began_ms END,
                earlier_ms = earlier_ms[cardinality(earlier_ms) - 998:] || began_ms
            WHERE epoch IS DISTINCT FROM proglog.check_epoch($1, true)";
        const NOTE_PRESENCE: &str = "SELECT proglog.note_presence($1, $2, $3) AS until_ms";
        // An outage that no server has ended yet counts as ending now.
        const READ: &str = "
            SELECT greatest(proglog.now_ms() - end_ms, 0) AS age_ms, length_ms FROM (
                SELECT unnest(earlier_ms || began_ms), NULL::bigint FROM proglog.epoch
                UNION ALL
                SELECT unnest(outage_ends_ms), unnest(outage_lengths_ms) FROM proglog.presence WHERE server = $1
                UNION ALL
                SELECT proglog.now_ms(), proglog.now_ms() - seen_ms FROM proglog.presence
                WHERE server = $1 AND greatest(until_ms, $2) < proglog.now_ms()
            ) recovery (end_ms, length_ms)";
        let (cache, server) = (&self.database.recoveries, &self.place.server);
        let before = lock(cache).get(server).map(|it| (it.epoch, it.presence));
        let (known_epoch, presence) = before.unwrap_or_default();
        let pool = &self.database.pool;
        let lane = match present_for.is_none() && known_epoch == pool.epoch() {
            true => Lane::Read,
            false => Lane::Write,
        };
        let mut recoveries = pool.transaction(lane, |it| {
            let (epoch, mut presence) = (it.epoch(), presence);
            if epoch != known_epoch {
                it.query(NOTE_EPOCH, &[&epoch])?;
            }
            if let Some(for_ms) = present_for.map(milliseconds) {
                let until_ms = presence.map(|it| it.1);
                let rows = it.query(NOTE_PRESENCE, &[&&**server, &until_ms, &for_ms])?;
                presence = Some((Instant::now(), rows[0].get("until_ms")?));
            }
            let rows = it.query(READ, &[&&**server, &presence.map(|it| it.1)])?;
            Ok(Recoveries {
                epoch,
                all: rows.iter().map(recovery_of).collect::<Result<_>>()?,
                read: Instant::now(),
                presence,
            })
        })?;
        (recoveries.all).sort_by_key(|it| Reverse((it.age, it.outage)));
        let cache = &mut *lock(cache);
        // Keep a presence that another thread has noted meanwhile.
        let noted = cache.get(server).and_then(|it| it.presence);
        recoveries.presence = recoveries.presence.max(noted);
        cache.insert(server.clone(), recoveries.clone());
        Ok(recoveries)
    }
}

fn recovery_of(row: &Row) -> Result<Recovery> {
    let length_ms: Option<u64> = row.get("length_ms")?;
    Ok(Recovery {
        age: Duration::from_millis(row.get("age_ms")?),
        outage: length_ms.map_or(Duration::MAX, Duration::from_millis),
    })
}
