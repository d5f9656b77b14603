//! Announces changes to the programs that follow a log. Notices may be lost, so they serve only as wake-ups.
//!
//! A transaction with `NOTIFY` locks the whole instance while it commits, so a thread sends the notices of many commits
//! in a separate transaction, and only if another program listens. Each notice is a line with the sender, the kind, the
//! server and the stream. Where `LISTEN` does not work, one query polls all followed logs.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU64, Ordering::SeqCst},
        mpsc::{SyncSender, sync_channel},
    },
    thread,
    time::{Duration, Instant},
};

use proglog_engine::{
    home::{Wake, Watching},
    lock, random,
};

use crate::{
    connection::Connection,
    fault::Fault,
    lookup::Place,
    pool::{Lane, Pool},
    value::array,
};

const SEND_EVERY: Duration = Duration::from_millis(4);
/// PostgreSQL's size limit for a `NOTIFY` payload.
const PAYLOAD_BYTES_MAX: usize = 7999;
const POLL_EVERY: Duration = Duration::from_millis(25);
/// How often the listening connection is checked.
const CHECK_EVERY: Duration = Duration::from_secs(2);

pub(crate) struct Notices {
    pool: Arc<Pool>,
    /// The queued notices, as (log, sender's id, whether metadata changed).
    unsent: Mutex<BTreeSet<(Place, u64, bool)>>,
    /// Held while notices are sent.
    sending: Mutex<()>,
    wake_sender: SyncSender<()>,
    watchers: Mutex<BTreeMap<(Place, u64), Watcher>>,
    /// While a thread listens or polls: whether its first attempt to listen has succeeded. Lock it before `watchers`.
    could_listen: Mutex<Option<bool>>,
    /// The listener's slot, or 0: see schema/notices.sql.
    slot: AtomicU64,
}

struct Watcher {
    /// The id of the watching joined server, or 0 for other programs. Used to filter out the server's own notices.
    member: u64,
    with_streams: bool,
    wake: Wake,
    /// The versions of the log and of its files at the last poll.
    polled: [u64; 2],
}

struct Watch(Arc<Notices>, (Place, u64));

impl Drop for Watch {
    fn drop(&mut self) {
        lock(&self.0.watchers).remove(&self.1);
    }
}

impl Notices {
    pub(crate) fn start(pool: Arc<Pool>) -> Arc<Self> {
        let (wake_sender, woken) = sync_channel(1);
        let notices = Arc::new(Self {
            pool,
            unsent: Mutex::default(),
            sending: Mutex::default(),
            wake_sender,
            watchers: Mutex::default(),
            could_listen: Mutex::default(),
            slot: AtomicU64::new(0),
        });
        let weak = Arc::downgrade(&notices);
        thread::spawn(move || {
            for () in woken {
                weak.upgrade().inspect(|it| it.send());
                thread::sleep(SEND_EVERY);
            }
        });
        notices
    }

    pub(crate) fn slot(&self) -> u64 {
        self.slot.load(SeqCst)
    }

    /// Wakes this process's watchers, and if `is_heard` those of others.
    pub(crate) fn announce(&self, place: &Place, member: u64, is_metadata: bool, is_heard: bool) {
        self.wake_all(place, member, is_metadata);
        if is_heard {
            lock(&self.unsent).insert((place.clone(), member, is_metadata));
            // Ignore a full channel: one pending wake-up is enough.
            let _ = self.wake_sender.try_send(());
        }
    }

    /// Sends the queued notices now.
    pub(crate) fn send(&self) {
        let (_sending, mut payloads) = (lock(&self.sending), Vec::<String>::new());
        let unsent = mem::take(&mut *lock(&self.unsent));
        for (Place { server, name }, member, is_metadata) in unsent {
            let line = format!("{member:x}\t{}\t{server}\t{name}\n", u8::from(is_metadata));
            match payloads.last_mut() {
                Some(last) if last.len() + line.len() <= PAYLOAD_BYTES_MAX => *last += &line,
                _ => payloads.push(line),
            }
        }
        if !payloads.is_empty() {
            let sql = "SELECT count(pg_notify(channel, payload)) FROM unnest($2) payload, proglog.schema WHERE version = 1";
            let send = || self.pool.call(Lane::Write, true, sql, &[&payloads]);
            // Ignore a second failure: receivers also poll periodically.
            if let Err(Fault::Unknown(_)) = send() {
                let _ = send();
            }
        }
    }

    pub(crate) fn watch(
        self: &Arc<Self>,
        place: &Place,
        member: u64,
        with_streams: bool,
        wake: Wake,
    ) -> Option<Watching> {
        let mut receiver = lock(&self.could_listen);
        let could_listen = *receiver.get_or_insert_with(|| {
            let (weak, listener) = (Arc::downgrade(self), self.listener());
            let could_listen = listener.is_some();
            thread::spawn(move || receive(&weak, listener));
            could_listen
        });
        // Watching all streams needs `LISTEN`, because a poll covers only logs that are watched by name.
        if with_streams && !could_listen {
            return None;
        }
        let (key, polled) = ((place.clone(), random()), [u64::MAX; 2]);
        lock(&self.watchers).insert(
            key.clone(),
            Watcher {
                member,
                with_streams,
                wake,
                polled,
            },
        );
        Some(Box::new(Watch(Arc::clone(self), key)))
    }

    /// Opens a `LISTEN` connection. Returns `None` behind a connection pooler, where `LISTEN` is unreliable. Detects a
    /// pooler by sending a custom startup option, which poolers reject or drop.
    fn listener(&self) -> Option<Connection> {
        let mut connection = self
            .pool
            .connect(Some("-c proglog_engine.listens=on"))
            .ok()?;
        let sql = "SELECT WHERE current_setting('proglog_engine.listens', true) = 'on'";
        connection.query(sql, &[]).ok()?.pop()?;
        connection.timeout = connection.timeout.min(self.pool.patience() * 4);
        self.listen(&mut connection, Duration::ZERO).ok()?;
        Some(connection)
    }

    /// Returns whether the listener has just got a slot. Until then, writers may have sent no notices.
    fn listen(&self, connection: &mut Connection, time: Duration) -> Result<bool, Fault> {
        let slot = connection.listen(self.slot(), time, |it| self.deliver(it))?;
        Ok(self.slot.swap(slot, SeqCst) != slot)
    }

    fn deliver(&self, payload: &str) {
        for line in payload.lines() {
            if let [sender, kind, server, name] = Vec::from_iter(line.split('\t'))[..] {
                let place = Place {
                    server: server.into(),
                    name: name.into(),
                };
                self.wake_all(
                    &place,
                    u64::from_str_radix(sender, 16).unwrap_or(0),
                    kind == "1",
                );
            }
        }
    }

    fn wake_all(&self, place: &Place, sender: u64, is_metadata: bool) {
        let watchers = lock(&self.watchers);
        if watchers.is_empty() {
            return;
        }
        let root = Place {
            server: place.server.clone(),
            name: "".into(),
        };
        let at = |it: &Place| watchers.range((it.clone(), 0)..=(it.clone(), u64::MAX));
        for (_, watcher) in at(place).chain(at(&root).filter(|it| it.1.with_streams)) {
            if sender == 0 || sender != watcher.member {
                self.wake(watcher, place, is_metadata);
            }
        }
    }

    /// Returns whether nothing is watched. The receiving thread must then end, and the next watcher starts another.
    fn is_unwatched(&self) -> bool {
        let mut receiver = lock(&self.could_listen);
        let is_unwatched = lock(&self.watchers).is_empty();
        if is_unwatched {
            *receiver = None;
            self.slot.store(0, SeqCst);
        }
        is_unwatched
    }

    fn wake(&self, watcher: &Watcher, place: &Place, is_metadata: bool) {
        (watcher.wake)(
            &format!("{}/{}", self.pool.address.label, place.path()),
            is_metadata,
        );
    }

    /// Wakes the watchers whose logs have changed since the last poll.
    fn poll(&self) -> Result<(), Fault> {
        const SQL: &str = "
            SELECT * FROM (
                SELECT i, seen, files_seen, coalesce(version # lowest # $1, 0) AS version, coalesce(files_version, 0) AS files
                FROM unnest($2, $3, $4, $5) WITH ORDINALITY watched (server, name, seen, files_seen, i) LEFT JOIN LATERAL (
                    SELECT * FROM proglog.heads WHERE server = watched.server AND name = watched.name LIMIT 1
                ) log ON true
            ) polled WHERE proglog.check_epoch($1, false) = $1 AND (version, files) <> (seen, files_seen)";
        let all = Vec::from_iter(
            lock(&self.watchers)
                .iter()
                .map(|((place, id), it)| (place.clone(), *id, it.polled)),
        );
        if all.is_empty() {
            return Ok(());
        }
        let (servers, names) = (
            array(&all, |it| &*it.0.server),
            array(&all, |it| &*it.0.name),
        );
        let [versions, files] = [0, 1].map(|index| array(&all, |it| it.2[index]));
        for row in (self.pool.call(
            Lane::Read,
            true,
            SQL,
            &[&servers, &names, &versions, &files],
        )?)
        .0
        {
            let polled = [row.get("version")?, row.get("files")?];
            if let Ok(index) = usize::try_from(row.get::<u64>("i")?.wrapping_sub(1))
                && let Some((place, id, before)) = all.get(index)
                && let Some(watcher) = lock(&self.watchers).get_mut(&(place.clone(), *id))
            {
                watcher.polled = polled;
                self.wake(watcher, place, polled[1] != before[1]);
            }
        }
        Ok(())
    }
}

/// Listens or polls until nothing is watched.
fn receive(notices: &Weak<Notices>, mut listener: Option<Connection>) {
    // Back off between attempts to listen, because a pooler logs each attempt. An outage resets the pause.
    let (mut tried, mut pause) = (Instant::now(), CHECK_EVERY);
    let began = Instant::now();
    let is_wanted = |it: &Arc<Notices>| began.elapsed() < CHECK_EVERY || !it.is_unwatched();
    while let Some(notices) = notices.upgrade().filter(is_wanted) {
        if let Some(connection) = &mut listener {
            let epoch = notices.pool.epoch();
            match (
                notices.listen(connection, CHECK_EVERY),
                epoch == notices.pool.epoch(),
            ) {
                (Ok(false), true) => continue,
                (Ok(true), true) => {}
                _ => (listener, pause) = (None, CHECK_EVERY),
            }
        }
        if listener.is_none() {
            notices.slot.store(0, SeqCst);
            if tried.elapsed() >= pause {
                (listener, tried, pause) = (notices.listener(), Instant::now(), pause * 4);
            }
        }
        // Poll after connecting too, to find the changes that the new listener has missed.
        let began = Instant::now();
        if notices.poll().is_err() {
            (listener, pause) = (None, CHECK_EVERY);
            thread::sleep(CHECK_EVERY / 8);
        } else if listener.is_none() {
            thread::sleep((began.elapsed() * 4).clamp(POLL_EVERY, CHECK_EVERY));
        }
    }
}
