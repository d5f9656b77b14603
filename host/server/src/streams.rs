//! Logs with names, in homes of their own. The server offers them at `/v1/stream/{name}`.

mod config;
mod descriptors;
mod limits;
mod readers;
mod redact;
mod snapshot;
mod state;
mod stream;

use std::{
    collections::HashMap,
    iter,
    ops::Range,
    path::Path,
    sync::{Arc, Mutex, MutexGuard},
    thread,
    time::{Duration, Instant},
};

use proglog::{Offset, Options};
pub(crate) use proglog_engine::wire::time_of;
use tokio::sync::watch;

pub(crate) use self::{
    config::{Config, Expiry, Fork, Kept, NAME_CHARS_MAX, home_of, media_type},
    readers::{Position, Readers},
    state::{Append, Appended, FILES, ProducerSeq, is_reserved},
    stream::{Chunk, Stream, Tail},
};
use self::{descriptors::Descriptors, stream::Settings};
pub use self::{limits::StreamLimits, snapshot::snapshot_streams};
use crate::{
    EngineKind, Error, ErrorKind, Home, Mode, Result, copy::copy_portion, lock,
    posted::PostedRecord,
};

/// How long the files of a removed stream are kept while the server runs. If a wrong clock has expired it, they can be
/// put back by hand.
const REMOVED_KEPT: Duration = Duration::from_secs(24 * 60 * 60);
/// A stream that was not used for this time is closed, until it is used again.
const IDLE: Duration = Duration::from_secs(30);
/// How often messages that are too old are removed from streams that get no new ones.
const RETAIN_EVERY: Duration = Duration::from_secs(10 * 60);
/// How many streams are closed at the same time when the server stops. Their syncs share the disk's flushes.
const CLOSED_AT_ONCE: usize = 32;

/// The streams of a server. Each is a log with a name, in a directory of its own below `streams/` in the server's
/// directory.
pub struct Streams {
    home: Home,
    settings: Arc<Settings>,
    named: Arc<Named>,
    /// Held while streams are created or removed. Has the last outage that such a change met, and its time.
    changing: Mutex<Option<(Instant, Error)>>,
    /// The files of removed streams, and the time of their removal, or of the server's start.
    removed: Mutex<Vec<(Instant, Home)>>,
    stopping: watch::Sender<bool>,
    unreadable: Vec<String>,
    retained: Mutex<Instant>,
    /// The readers of the log at `/`.
    pub(crate) own_readers: Arc<Readers>,
}

/// The streams by their names.
type Named = Mutex<HashMap<String, Arc<Stream>>>;

/// The reason why a request was not carried out.
#[derive(Debug)]
pub(crate) enum Refusal {
    NoSuchStream,
    /// The stream was deleted, but has forks.
    Deleted,
    /// The name belongs to a deleted stream that has forks.
    NameInUse,
    /// There is a stream of this name that was created in another way.
    Differs,
    /// The stream has this type.
    ContentType(String),
    Closed {
        next: Offset,
    },
    OldEpoch {
        epoch: u64,
    },
    ProducerGap {
        expected: u64,
        received: u64,
    },
    StreamSeq,
    /// A reader has given an offset outside of those that the stream has.
    Outside {
        offset: Offset,
        offsets: Range<Offset>,
    },
    /// The stream is as large as it may be.
    StreamFull {
        bytes_max: u64,
    },
    /// What is left of the disk is kept for the log at `/`.
    DiskFull,
    Invalid(String),
    Log(Error),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Self::Log(error)
    }
}

/// How a stream is to be created.
pub(crate) struct Create {
    /// `None` for the type of the fork's source, or of any bytes.
    pub(crate) content_type: Option<String>,
    pub(crate) expiry: Expiry,
    pub(crate) kept: Kept,
    pub(crate) fork: Option<ForkFrom>,
    pub(crate) messages: Vec<Vec<u8>>,
    pub(crate) is_closed: bool,
}

pub(crate) struct ForkFrom {
    pub(crate) name: String,
    /// `None` for the end of the source.
    pub(crate) offset: Option<Offset>,
    pub(crate) sub_offset: u64,
}

impl Streams {
    /// Opens the streams below a server's directory. Nothing is created there before the first stream is.
    #[must_use]
    pub fn open(server: &Path, kind: EngineKind, options: Options, limits: StreamLimits) -> Self {
        Self::load(Home::directory(kind, server), options, limits).0
    }

    /// Opens the streams of a server, like [`Streams::open`], in any home.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`] if a cluster does not say which streams there are.
    pub fn open_in(server: Home, options: Options, limits: StreamLimits) -> Result<Self> {
        server.backend.take_over()?;
        let (streams, outage) = Self::load(server, options, limits);
        outage.map_or(Ok(streams), Err)
    }

    /// Finds the streams. Stops at an outage of the cluster, and returns it too.
    fn load(home: Home, options: Options, limits: StreamLimits) -> (Self, Option<Error>) {
        let options = options.initial_offset(Offset(0));
        let named = Arc::default();
        let mut streams = Self {
            settings: Arc::new(Settings {
                options,
                limits,
                descriptors: Descriptors::new(&home, &named),
            }),
            named,
            changing: Mutex::default(),
            removed: Mutex::default(),
            stopping: watch::Sender::new(false),
            unreadable: Vec::new(),
            retained: Mutex::new(Instant::now()),
            own_readers: Readers::new(home.clone()),
            home,
        };
        let homes = match streams.home.streams() {
            Ok(homes) => homes.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        };
        for home in homes {
            match home.and_then(|home| streams.adopt(home)) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::Unavailable => {
                    return (streams, Some(error));
                }
                Err(error) => streams.unreadable.push(error.to_string()),
            }
        }
        (streams, None)
    }

    /// Takes charge of the stream in a home, or of its remains. Leaves anything else alone.
    fn adopt(&self, home: Home) -> Result<()> {
        if home.backend.is_discarded()? {
            lock(&self.removed).push((Instant::now(), home));
        } else if let Some(config) = Config::read(&home)? {
            let name = config.name.clone();
            let stream = Stream::new(config, home, Arc::clone(&self.settings));
            self.named().entry(name).or_insert(Arc::new(stream));
        }
        Ok(())
    }

    /// Returns whether a stream keeps its state in record headers of this name: its producers, and whether it is closed.
    /// Leave them out of records that join another stream.
    #[must_use]
    pub fn is_state_header(name: &str) -> bool {
        state::HEADERS.contains(&name)
    }

    /// Returns for each stream that could not be opened the reason. The others work all the same.
    #[must_use]
    pub fn unreadable(&self) -> &[String] {
        &self.unreadable
    }

    /// Checks that these streams are still this server's. On NATS, another takes over if this one does not answer.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Locked`] if another server has taken over; this one must stop then. [`ErrorKind::Unavailable`].
    pub fn check_in_charge(&self) -> Result<()> {
        self.home.backend.check_in_charge()
    }

    /// Ends the requests that wait for new messages.
    pub fn stop(&self) {
        self.stopping.send_replace(true);
    }

    pub(crate) fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.subscribe()
    }

    /// Closes all streams. Running calls finish first.
    ///
    /// # Errors
    ///
    /// Returns the first error. The other streams are closed all the same.
    pub fn close(&self) -> Result<()> {
        // The next start would begin their time to live again.
        let expired: Vec<_> = self
            .named()
            .values()
            .filter(|it| it.is_expired())
            .cloned()
            .collect();
        expired
            .iter()
            .for_each(|stream| drop(self.remove_if_due(stream)));
        let streams: Vec<_> = self.named().drain().map(|(_, stream)| stream).collect();
        let helpers = streams.len().min(CLOSED_AT_ONCE);
        let (left, outcomes) = (Mutex::new(streams), Mutex::new(Vec::new()));
        let close_all = || {
            for stream in iter::from_fn(|| lock(&left).pop()) {
                let closed = stream.close();
                lock(&outcomes).push(closed);
            }
        };
        thread::scope(|scope| {
            for _ in 1..helpers {
                // Ignore errors: the other threads do the work.
                let _ = thread::Builder::new().spawn_scoped(scope, close_all);
            }
            close_all();
        });
        lock(&outcomes).drain(..).collect()
    }

    /// Closes streams that are not used, removes those that are expired, and the files of those that were removed long
    /// ago, or whose space is needed. Call this every few seconds.
    pub fn tidy(&self) {
        let streams: Vec<_> = self.named().values().cloned().collect();
        let mut retained = lock(&self.retained);
        let must_retain = retained.elapsed() > RETAIN_EVERY;
        if must_retain {
            *retained = Instant::now();
        }
        for stream in streams {
            if must_retain && let Err(Refusal::Log(error)) = stream.retain_by_age() {
                tracing::warn!("stream {}: {error}", stream.config.name);
            }
            if stream.is_expired() || stream.is_gone() {
                // Ignore errors: the stream is not found any more, and the next call tries again.
                let _ = self.remove_if_due(&stream);
            } else if stream.unused() > IDLE {
                let _ = stream.close_if_unused();
            }
        }
        let needs_space = self.settings.limits.is_disk_full(&self.home);
        let is_due =
            |(since, _): &mut (Instant, Home)| needs_space || since.elapsed() >= REMOVED_KEPT;
        let due: Vec<_> = lock(&self.removed).extract_if(.., is_due).collect();
        for (since, home) in due {
            // On NATS, a new stream of the same name is built in the same home.
            let _changing = self.changing();
            if home.backend.delete().is_err() {
                lock(&self.removed).push((since, home));
            }
        }
    }

    /// Returns all streams, sorted by name.
    pub(crate) fn list(&self) -> Vec<Arc<Stream>> {
        let streams = self.named();
        let listed = streams
            .values()
            .filter(|stream| !stream.is_deleted() && !stream.is_expired());
        let mut listed: Vec<_> = listed.cloned().collect();
        listed.sort_by(|a, b| a.config.name.cmp(&b.config.name));
        listed
    }

    pub(crate) fn get(&self, name: &str) -> Result<Arc<Stream>, Refusal> {
        let stream = self.named().get(name).cloned();
        let stream = stream.ok_or(Refusal::NoSuchStream)?;
        if stream.is_deleted() {
            return Err(Refusal::Deleted);
        }
        if stream.is_expired() {
            return Err(if self.forks(&stream) == 0 {
                Refusal::NoSuchStream
            } else {
                Refusal::Deleted
            });
        }
        Ok(stream)
    }

    /// Creates a stream. Returns whether it is new: if there is one that was created in the same way, that is returned.
    pub(crate) fn create(
        &self,
        name: &str,
        create: Create,
    ) -> Result<(Arc<Stream>, bool), Refusal> {
        self.change(|| self.find_or_make(name, create))
    }

    /// Makes one change at a time. Those that wait for one that meets an outage fail with it, so that waits do not add up.
    fn change<T>(&self, change: impl FnOnce() -> Result<T, Refusal>) -> Result<T, Refusal> {
        let arrived = Instant::now();
        let mut outage = self.changing();
        if let Some((_, error)) = outage.as_ref().filter(|(time, _)| *time > arrived) {
            return Err(error.clone().into());
        }
        let changed = change();
        if let Err(Refusal::Log(error)) = &changed
            && error.kind() == ErrorKind::Unavailable
        {
            *outage = Some((Instant::now(), error.clone()));
        }
        changed
    }

    fn find_or_make(&self, name: &str, create: Create) -> Result<(Arc<Stream>, bool), Refusal> {
        let home =
            home_of(&self.home, name).map_err(|error| Refusal::Invalid(error.to_string()))?;
        if !self.named().contains_key(name) {
            // An earlier request may have created the stream although it got an error.
            self.adopt(home.clone())?;
        }
        let found = self.named().get(name).cloned();
        if let Some(stream) = found {
            if stream.is_expired() || stream.is_gone() {
                self.remove(&stream)?;
            }
            if stream.is_deleted() {
                return Err(Refusal::NameInUse);
            }
            if !stream.is_gone() {
                let is_same = stream.is_like(&create)?;
                return if is_same {
                    Ok((stream, false))
                } else {
                    Err(Refusal::Differs)
                };
            }
        }
        let stream = Arc::new(self.make(name, home, create)?);
        self.named().insert(name.to_owned(), Arc::clone(&stream));
        Ok((stream, true))
    }

    /// Creates a stream. It gets its name when it is complete.
    fn make(&self, name: &str, home: Home, create: Create) -> Result<Stream, Refusal> {
        let source = match &create.fork {
            None => None,
            Some(fork) => Some(self.source(fork, create.content_type.as_deref())?),
        };
        let mut expiry = create.expiry;
        if let Some((source, _)) = &source
            && expiry == Expiry::default()
        {
            expiry = source.config.expiry.clone();
        }
        let content_type = match (create.content_type, &source) {
            (Some(given), _) => given,
            (None, Some((source, _))) => source.config.content_type.clone(),
            (None, None) => "application/octet-stream".to_owned(),
        };
        let fork = source.as_ref().map(|(_, fork)| fork.clone());
        let config = Config::new(name, content_type, expiry, create.kept, fork);
        if self.settings.limits.is_disk_full(&self.home) {
            return Err(Refusal::DiskFull);
        }
        let unfinished = Home::of(home.backend.begin(config.id)?);
        let filled = self.fill(
            &unfinished,
            &config,
            source,
            create.messages,
            create.is_closed,
        );
        if let Err(refusal) = filled {
            // If this fails too, the next start finds the remains.
            let _ = unfinished.backend.delete();
            return Err(refusal);
        }
        home.backend.finish(config.id)?;
        Ok(Stream::new(config, home, Arc::clone(&self.settings)))
    }

    fn fill(
        &self,
        home: &Home,
        config: &Config,
        source: Option<(Arc<Stream>, Fork)>,
        messages: Vec<Vec<u8>>,
        is_closed: bool,
    ) -> Result<(), Refusal> {
        let mut first = Vec::new();
        if let Some((source, fork)) = &source {
            first = source.beginning_of_next(fork)?;
            copy(source, fork.offset, home, &self.settings, config)?;
        }
        let stream = Stream::new(config.clone(), home.clone(), Arc::clone(&self.settings));
        // This creates the log.
        stream.tail()?;
        for (messages, closes) in [(first, false), (messages, is_closed)] {
            if !messages.is_empty() || closes {
                stream.append_now(Append {
                    messages: messages.into_iter().map(PostedRecord::from).collect(),
                    closes,
                    ..Append::default()
                })?;
            }
        }
        stream.close()?;
        Ok(config.write(home)?)
    }

    /// Finds the source of a fork, and checks that it has the offset.
    fn source(
        &self,
        from: &ForkFrom,
        content_type: Option<&str>,
    ) -> Result<(Arc<Stream>, Fork), Refusal> {
        let source = self.get(&from.name).map_err(|refusal| match refusal {
            Refusal::Deleted => Refusal::NameInUse,
            other => other,
        })?;
        let of_source = &source.config.content_type;
        if content_type.is_some_and(|given| media_type(given) != media_type(of_source)) {
            return Err(Refusal::ContentType(of_source.clone()));
        }
        let next = source.tail()?.next;
        let offset = from.offset.unwrap_or(next);
        if offset > next {
            return Err(Refusal::Invalid(format!(
                "Stream-Fork-Offset is beyond the end of {:?}; give one that a read has returned",
                from.name
            )));
        }
        let fork = Fork {
            from: from.name.clone(),
            id: source.config.id,
            offset,
            sub_offset: from.sub_offset,
        };
        Ok((source, fork))
    }

    pub(crate) fn delete(&self, name: &str) -> Result<(), Refusal> {
        self.change(|| self.remove(&self.get(name)?))
    }

    /// Removes a stream if it is expired, or if its removal failed before.
    fn remove_if_due(&self, stream: &Arc<Stream>) -> Result<(), Refusal> {
        let _changing = self.changing();
        let is_named = self
            .named()
            .get(&stream.config.name)
            .is_some_and(|it| Arc::ptr_eq(it, stream));
        if is_named && (stream.is_gone() || stream.is_expired() && !stream.is_deleted()) {
            self.remove(stream)?;
        }
        Ok(())
    }

    /// Removes a stream, or only marks it as deleted while it has forks. Then also removes its source, if that was
    /// deleted before and has no other fork.
    fn remove(&self, stream: &Arc<Stream>) -> Result<(), Refusal> {
        if self.forks(stream) > 0 {
            return Ok(stream.mark_deleted()?);
        }
        stream.leave()?;
        let remains = stream.home.backend.discard(stream.config.id)?;
        lock(&self.removed).extend(remains.map(|home| (Instant::now(), Home::of(home))));
        self.named().remove(&stream.config.name);
        let source = stream.config.fork.as_ref().and_then(|fork| {
            let source = self.named().get(&fork.from).cloned();
            source.filter(|source| source.config.id == fork.id && source.is_deleted())
        });
        match source {
            Some(source) if self.forks(&source) == 0 => self.remove(&source),
            _ => Ok(()),
        }
    }

    /// Returns how many streams were forked from this one.
    fn forks(&self, source: &Stream) -> usize {
        self.forks_of(source).len()
    }

    fn forks_of(&self, source: &Stream) -> Vec<Arc<Stream>> {
        let id = source.config.id;
        let is_fork =
            |stream: &&Arc<Stream>| stream.config.fork.as_ref().is_some_and(|f| f.id == id);
        self.named().values().filter(is_fork).cloned().collect()
    }

    fn named(&self) -> MutexGuard<'_, HashMap<String, Arc<Stream>>> {
        lock(&self.named)
    }

    fn changing(&self) -> MutexGuard<'_, Option<(Instant, Error)>> {
        lock(&self.changing)
    }
}

/// Copies the records of a stream below `end` into another home. Directories share the stores of sealed segments.
fn copy(
    source: &Stream,
    end: Offset,
    home: &Home,
    settings: &Settings,
    config: &Config,
) -> Result<(), Refusal> {
    let lowest = source.with_untouched(|log| log.lowest_offset())?;
    if lowest < end
        && let Some(copied) = source.home.backend.snapshot_to(&*home.backend)
    {
        copied?;
        let copy = settings.open(home, config)?;
        if copy.next_offset()? > end {
            copy.truncate_after(Offset(end.0 - 1))?;
        }
        return Ok(copy.close()?);
    }
    let options = settings.options.clone().initial_offset(lowest.min(end));
    let copy = home.open(Mode::Write, options)?;
    while copy.next_offset()? < end {
        source.with_untouched(|log| copy_portion(log, &*copy, end))?;
    }
    Ok(copy.close()?)
}
