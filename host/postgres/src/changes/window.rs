//! Answers live followers from memory.
//!
//! Each poll adds the changed names with their transactions, so any recent cursor finds its own changes. The first page
//! that needs a stream's entry reads those of all followed streams, and commits one witness. Whatever the window cannot
//! answer becomes an ordinary page.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    mem,
    ops::Range,
    sync::Mutex,
    time::{Duration, Instant},
};

use proglog_engine::{
    Result,
    catalog::{ChangeWindow, Changes, Since},
    lock,
};

use super::{
    Origin, PAGE_BYTES_MAX,
    cursor::{Cursor, Progress, Snapshot, Witness},
    last_page, origin_of, snapshot_of,
};
use crate::{fault::Fault, home::PostgresHome, pool::Lane, value::Row};

/// The most changes that one poll returns. Beyond that, the window begins again.
const POLLED_MAX: u64 = 5000;
/// After this many new names, the window drops its older half.
const HALF_NAMES: usize = 16_000;
/// A quiet follower's cursor is replaced after this many transactions, before it gets costly.
const AGING_XIDS: u64 = 2048;
/// How long one witness serves quiet followers, and entries stay in memory.
const SHARED_FOR: Duration = Duration::from_secs(5);

pub(crate) struct Window {
    home: PostgresHome,
    /// Locked during statements, so all followers together take one connection. `None` after a failure.
    recent: Mutex<Option<Recent>>,
}

/// The changes between two snapshots of one origin.
struct Recent {
    origin: Origin,
    first: Snapshot,
    /// The next `first`, and the number of names that were added since.
    middle: (Snapshot, usize),
    last: Snapshot,
    /// A time before `last` was taken.
    polled: Instant,
    /// Each changed name, with its transactions in the last poll that had it. Those have committed after all its others.
    names: BTreeMap<Vec<u8>, Vec<u64>>,
    /// The highest of those transactions.
    changed_xid: u64,
    /// The last known witness of the series.
    witness_xid: u64,
    /// The names of the last poll that have followers, until their entries are read.
    followed: BTreeSet<Vec<u8>>,
    entries: HashMap<Vec<u8>, Row>,
    /// The cursor that pages share, and its time. Its witness is younger than all `entries`.
    shared: Option<(Snapshot, Witness, Instant)>,
}

impl Window {
    pub(crate) fn new(home: PostgresHome) -> Self {
        let recent = Mutex::default();
        Self { home, recent }
    }
}

impl ChangeWindow for Window {
    fn poll(&self, wake: &dyn Fn(&str) -> bool) -> Result<bool> {
        const SQL: &str = "
            SELECT next_xid, running, recent.*, series, xid, proglog.crash_mark(),
                recent.names IS NOT NULL AND NOT is_too_old AS is_complete
            FROM proglog.check_epoch($1, false), proglog.last_witness($2, $1, NULL),
                proglog.changed_names($2, '{}', '{}', 1, $3, $4), proglog.recent_changes($2, ended, $5) recent";
        let (pool, server) = (&self.home.database.pool, self.home.place.path());
        pool.note_use();
        let mut locked = lock(&self.recent);
        let (before, polled) = (locked.take(), Instant::now());
        let seen_below = before.as_ref().map(|it| it.last.next_xid);
        let unseen = before
            .as_ref()
            .map_or(Vec::new(), |it| it.last.running.clone());
        let (rows, epoch) = pool.retry(|| {
            pool.call(
                Lane::Write,
                true,
                SQL,
                &[&server, &seen_below, &unseen, &POLLED_MAX],
            )
        })?;
        let row = &rows[0];
        let (origin, last, is_complete) = (
            origin_of(row, epoch)?,
            snapshot_of(row)?,
            row.get("is_complete")?,
        );
        let before = before.filter(|it| is_complete && it.origin == origin);
        let continues = before.is_some();
        let mut recent = before.unwrap_or_else(|| Recent::new(origin, &last));
        (recent.last, recent.polled) = (last, polled);
        recent.witness_xid = row.get::<Option<_>>("xid")?.unwrap_or(0);
        if continues {
            recent.add(row.get("names")?, row.get("xids")?, wake);
        }
        *locked = Some(recent);
        Ok(continues)
    }

    fn changes(
        &self,
        names: &[Range<Vec<u8>>],
        since: Since<'_>,
        count: usize,
        asked: Instant,
    ) -> Result<Changes> {
        if let Since::Cursor(text) = since
            && let Some(cursor) = Cursor::parse(text)
            && let locked = &mut *lock(&self.recent)
            && let Some(recent) = locked.as_mut().filter(|it| it.polled >= asked)
        {
            match recent.page(&self.home, names, &cursor, count) {
                Ok(Some(page)) => return Ok(page),
                Ok(None) => {}
                // The ordinary page waits for the fault to end, or reports it.
                Err(_) => *locked = None,
            }
        }
        // Ask for a new cursor, which lies within the window.
        self.home.page_of_changes(names, since, count, true)
    }
}

impl Recent {
    fn new(origin: Origin, now: &Snapshot) -> Self {
        Self {
            origin,
            first: now.clone(),
            middle: (now.clone(), 0),
            last: now.clone(),
            polled: Instant::now(),
            names: BTreeMap::new(),
            changed_xid: 0,
            witness_xid: 0,
            followed: BTreeSet::new(),
            entries: HashMap::new(),
            shared: None,
        }
    }

    /// Adds the changes of one poll.
    fn add(&mut self, names: Vec<Vec<u8>>, xids: Vec<u64>, wake: &dyn Fn(&str) -> bool) {
        let mut changed = HashMap::<_, Vec<_>>::new();
        for (name, xid) in names.into_iter().zip(xids) {
            changed.entry(name).or_default().push(xid);
            self.changed_xid = self.changed_xid.max(xid);
        }
        self.followed.clear();
        for (name, xids) in changed {
            self.entries.remove(&name);
            if wake(&String::from_utf8_lossy(&name)) {
                self.followed.insert(name.clone());
            }
            let before = self.names.insert(name, xids);
            self.middle.1 += usize::from(before.is_none_or(|it| self.middle.0.sees_all(&it)));
        }
        if self.middle.1 >= HALF_NAMES {
            self.first = mem::replace(&mut self.middle, (self.last.clone(), 0)).0;
            self.names.retain(|_, it| !self.first.sees_all(it));
        }
        if self
            .shared
            .take_if(|it| it.2.elapsed() > SHARED_FOR)
            .is_some()
        {
            self.entries = HashMap::new();
        }
    }

    /// Returns `None` if the cursor lies outside the window, or its changes need several pages.
    fn page(
        &mut self,
        home: &PostgresHome,
        names: &[Range<Vec<u8>>],
        cursor: &Cursor,
        count: usize,
    ) -> Result<Option<Changes>, Fault> {
        let Cursor { witness, progress } = cursor;
        let is_usable = (witness.epoch, Some(witness.series))
            == (self.origin.epoch, self.origin.series)
            && witness.xid <= self.witness_xid
            && progress.pass.is_none();
        let Some(seen) = (progress.seen.as_ref()).filter(|it| is_usable && it.covers(&self.first))
        else {
            return Ok(None);
        };
        let own = names.iter().flat_map(|it| self.names.range(it.clone()));
        let changed = own.filter(|it| !seen.sees_all(it.1)).take(count + 1);
        let changed = Vec::from_iter(changed.map(|it| it.0.clone()));
        // Any change may be a removal, which makes older cursors unusable once it is forgotten.
        let is_aging =
            !seen.sees(self.changed_xid) || self.last.next_xid > seen.next_xid + AGING_XIDS;
        if changed.len() > count {
            return Ok(None);
        } else if changed.is_empty() && !is_aging {
            return Ok(Some(last_page(Vec::new(), cursor)));
        }
        let (snapshot, witness) = self.describe(home, &changed)?;
        if changed.is_empty() && !snapshot.covers(seen) {
            return Ok(Some(last_page(Vec::new(), cursor)));
        }
        let progress = Progress {
            seen: Some(snapshot),
            ..Progress::default()
        };
        let change = |name| Some(home.change(self.entries.get(name)?, self.origin.epoch));
        let streams: Option<Result<_>> = changed.iter().map(change).collect();
        Ok((streams.transpose()?).map(|it| last_page(it, &Cursor { witness, progress })))
    }

    /// Reads the missing entries of these names, as far as they fit into a page. Returns a cursor after their changes.
    fn describe(
        &mut self,
        home: &PostgresHome,
        names: &[Vec<u8>],
    ) -> Result<(Snapshot, Witness), Fault> {
        if let Some((snapshot, witness, _)) = &self.shared
            && (names.iter())
                .all(|it| self.entries.contains_key(it) && snapshot.sees_all(&self.names[it]))
        {
            return Ok((snapshot.clone(), *witness));
        }
        let sizes = self.entries.values().map(|it| it.0.raw_size_bytes() as u64);
        if sizes.sum::<u64>() > PAGE_BYTES_MAX / 4 {
            self.entries.clear();
        }
        self.followed.retain(|it| names.binary_search(it).is_err());
        let wanted = names.iter().cloned().chain(mem::take(&mut self.followed));
        let missing = Vec::from_iter(wanted.filter(|it| !self.entries.contains_key(it)));
        let rows = home.find_entries(&missing)?;
        let witness = home.store_witness(self.origin)?;
        self.entries.extend(missing.into_iter().zip(rows));
        self.witness_xid = witness.xid;
        self.shared = Some((self.last.shortened(), witness, Instant::now()));
        Ok((self.last.shortened(), witness))
    }
}
