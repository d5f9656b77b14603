//! Announces changes to the programs that follow a log. Notices may be lost, so they serve only as wake-ups.
//!
//! A transaction with `NOTIFY` locks the whole instance while it commits, so a thread sends the notices of many commits
//! in a separate transaction. Each notice is a line with the sender, the kind, the server and the stream. Where
//! `LISTEN` does not work, one query polls all followed logs.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{
        Arc, Mutex, OnceLock, Weak,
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
    connection::{Connection, Fault},
    lookup::Place,
    pool::Pool,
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
    /// Whether the first attempt to listen has succeeded.
    could_listen: OnceLock<bool>,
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
            could_listen: OnceLock::new(),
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

    pub(crate) fn announce(&self, place: &Place, member: u64, is_metadata: bool) {
        lock(&self.unsent).insert((place.clone(), member, is_metadata));
        // Ignore a full channel: one pending wake-up is enough.
        let _ = self.wake_sender.try_send(());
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
            let sql = "SELECT count(pg_notify(channel, payload)) FROM unnest($1) payload, proglog.schema WHERE version = 1";
            // Ignore errors: receivers also poll periodically.
            let _ = self.pool.attempt(|it, _| it.query(sql, &[&payloads]));
        }
    }

    pub(crate) fn watch(
        self: &Arc<Self>,
        place: &Place,
        member: u64,
        with_streams: bool,
        wake: Wake,
    ) -> Option<Watching> {
        let could_listen = *self.could_listen.get_or_init(|| {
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
        let mut connection = self.pool.connect(Some("-c proglog.listens=on")).ok()?;
        let sql = "SELECT WHERE current_setting('proglog.listens', true) = 'on'";
        connection.query(sql, &[]).ok()?.pop()?;
        connection
            .listen(Duration::ZERO, |it| self.deliver(it))
            .ok()?;
        Some(connection)
    }

    fn deliver(&self, payload: &str) {
        let watchers = lock(&self.watchers);
        for line in payload.lines() {
            let [sender, kind, server, name] = Vec::from_iter(line.split('\t'))[..] else {
                continue;
            };
            let sender = u64::from_str_radix(sender, 16).ok().filter(|it| *it != 0);
            let [root, place] = ["", name].map(|name| Place {
                server: server.into(),
                name: name.into(),
            });
            let at = |it: &Place| watchers.range((it.clone(), 0)..=(it.clone(), u64::MAX));
            for (_, watcher) in at(&place).chain(at(&root).filter(|it| it.1.with_streams)) {
                if sender != Some(watcher.member) {
                    self.wake(watcher, &place, kind == "1");
                }
            }
        }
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
                    SELECT * FROM proglog.logs WHERE server = watched.server AND name = watched.name LIMIT 1
                ) log ON true
            ) polled WHERE proglog.check_epoch($1) = $1 AND (version, files) <> (seen, files_seen)";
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
        let poll = |it: &mut Connection, epoch: u64| {
            it.query(SQL, &[&epoch, &servers, &names, &versions, &files])
        };
        for row in self.pool.attempt(poll)? {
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

/// Listens or polls until [`Notices`] is dropped.
fn receive(notices: &Weak<Notices>, mut listener: Option<Connection>) {
    // Back off between attempts to listen, because a pooler logs each attempt. An outage resets the pause.
    let (mut tried, mut pause) = (Instant::now(), CHECK_EVERY);
    while let Some(notices) = notices.upgrade() {
        if let Some(connection) = &mut listener {
            let epoch = notices.pool.epoch();
            let heard = connection.listen(CHECK_EVERY, |it| notices.deliver(it));
            if heard.is_ok() && epoch == notices.pool.epoch() {
                continue;
            }
            (listener, pause) = (None, CHECK_EVERY);
        }
        if tried.elapsed() >= pause {
            (listener, tried, pause) = (notices.listener(), Instant::now(), pause * 4);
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
