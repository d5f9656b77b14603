//! The homes of joined servers: any number of them create, change and erase the same streams.
//!
//! Every write of a log's metadata is conditional on the *version* of all its files: the sequence of their last
//! message. A server takes a *lease* on a stream's name by writing the placeholder [`DISCARDED`] to `stream.json`, and
//! may then create or delete the log. Another server can always take the lease by writing the placeholder again: the
//! version changes, so the former holder can no longer finish. Servers wait before taking a lease only to let a running
//! creation finish.
//!
//! A former Raft leader may respond until all nodes follow its successor (`Term`). Until then, its refusals prove
//! nothing, and each read of metadata is confirmed by a conditional write.

mod catalog;

use std::{
    fmt,
    ops::Range,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use proglog::{Durability, Options, format::Frame};
use proglog_engine::{
    catalog::{Catalog, Keys, LIFE_MAX},
    home::{JoinedHome, Wake, Watching},
    joined::{is_lost_race, lost_race},
    numbers::{Era, FilesVersion, Life, StreamId},
};
use serde::Deserialize;

use crate::{
    CONFIG_FILE, DISCARDED, Engine, Error, ErrorKind, HomeBackend, Mode, NatsHome, OutageReporter,
    Result, STREAMS,
    block::Head,
    claim::Claim,
    files::{Files, OWNER},
    jet_stream::JetStream,
    lock, random,
};

/// How long a placeholder must stay unchanged before another server takes its lease.
const LEASE: Duration = Duration::from_secs(5);
const RENEW_AFTER: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_millis(20);
/// Joined servers write this prefix to the [`OWNER`] file, followed by their [era](JoinedHome::era).
const JOINED: &str = "joined ";

pub(super) struct Joined {
    home: NatsHome,
    server: Arc<Membership>,
    role: Role,
}

#[derive(Default)]
struct Membership {
    era: OnceLock<u64>,
    /// The shared claim on the log at `/`. It excludes writers that run without `--join`.
    claim: OnceLock<Claim>,
    index: catalog::Index,
    /// The highest life of the streams that this server has erased. A full cluster may not have stored it yet.
    removed_life: AtomicU64,
    /// Locked while lives are reserved, so that only servers race for them.
    reserved: Mutex<Option<Reserved>>,
    /// How many threads wait for that lock.
    lives_wanted: AtomicU64,
}

/// Unused lives or a failure, for the threads that have asked before this time.
type Reserved = (Instant, Result<Range<u64>>);

enum Role {
    /// The server's own home.
    Server,
    /// The home of the stream that currently has this home's name, regardless of its id.
    Named,
    /// The home of the stream with this id.
    Pinned(u64),
    /// The home of a stream that is being created, with the stream's id and the lease on its name.
    Leased(u64, Mutex<Lease>),
}

struct Lease {
    version: u64,
    renewed: Instant,
    has_log: bool,
}

impl Joined {
    pub(super) fn server(home: &NatsHome) -> Self {
        let mut cluster = home.files.cluster.clone();
        cluster.member = Some(random().max(1));
        let (name, files) = (home.name.clone(), Files::new(cluster, &home.name).into());
        Self {
            home: NatsHome { name, files },
            server: Arc::default(),
            role: Role::Server,
        }
    }

    fn with(&self, name: String, role: Role) -> Arc<dyn HomeBackend> {
        let (home, server) = (self.home.beside(name), Arc::clone(&self.server));
        Arc::new(Self { home, server, role })
    }

    fn files(&self) -> &Files {
        &self.home.files
    }

    fn gone(&self) -> Error {
        Error::new(ErrorKind::NotFound, format!("{self} was deleted"))
    }

    /// Returns whether `stream.json` exists and belongs to the stream with `id`.
    fn has_stream(&self, id: u64) -> Result<bool> {
        #[derive(Deserialize)]
        struct Identified {
            id: u64,
        }
        let Some(config) = self.read(CONFIG_FILE)? else {
            return Ok(false);
        };
        let config: Identified = serde_json::from_slice(&config).map_err(|error| {
            let message = format!(
                "{self}/{CONFIG_FILE} is damaged: {error}; restore it, or delete the stream"
            );
            Error::new(ErrorKind::Corrupt, message)
        })?;
        Ok(config.id == id)
    }

    /// Returns the era of the joined servers, or `None` if a single server was the last to start.
    fn stored_era(&self) -> Result<Option<u64>> {
        let owner = self.files().read(OWNER.0, OWNER.1)?.unwrap_or_default();
        let era = String::from_utf8_lossy(&owner);
        Ok(era.strip_prefix(JOINED).and_then(|it| it.parse().ok()))
    }

    /// Stores [`Membership::removed_life`]. Returns `false` if the cluster is too full for that.
    fn store_removed_life(&self) -> Result<bool> {
        match (self.files()).raise_last_life(|_| self.server.removed_life.load(SeqCst)) {
            Err(error) if error.kind() == ErrorKind::Full => Ok(false),
            stored => stored.map(|_| true),
        }
    }

    /// Writes [`DISCARDED`] to `stream.json` if the files are still at `version`. Returns the new version.
    fn take_lease(&self, version: u64) -> Result<u64> {
        (self.files()).write_if(&self.home.name, CONFIG_FILE, DISCARDED, version)
    }

    /// Deletes the log. `lease` is the version of the caller's lease.
    fn clear(&self, lease: u64) -> Result<()> {
        if let Some(stream) = self.home.find()? {
            // Check the lease first, because a later lease holder may have created this stream.
            if self
                .changed_after(CONFIG_FILE, FilesVersion(lease))?
                .is_some()
            {
                return Err(lost_race());
            }
            stream.delete()?;
        }
        Ok(())
    }

    /// Takes the lease on an unused stream name, and deletes any leftover log and files under that name.
    fn lease_name(&self) -> Result<u64> {
        let name = &self.home.name;
        let found = self.home.find()?;
        if found.is_none() {
            match self.take_lease(0) {
                Err(error) if is_lost_race(&error) => {}
                leased => return leased,
            }
        }
        let (version, began) = (self.files().version(name)?, Instant::now());
        match (self.files().read(name, CONFIG_FILE)?, found) {
            (Some(content), _) if content != DISCARDED => return Err(lost_race()),
            (Some(_), _) => {}
            (None, Some(found)) if is_leftover(&found)? => {}
            (None, Some(found)) if self.home.find()?.is_some_and(|it| it.name == found.name) => {
                return Err(self.home.taken());
            }
            (None, found) if found.is_some() || version == 0 => return Err(lost_race()),
            (None, _) => {}
        }
        while began.elapsed() < LEASE {
            thread::sleep(RETRY_AFTER);
            if self.files().version(name)? != version {
                return Err(lost_race());
            }
        }
        let lease = self.take_lease(version)?;
        self.clear(lease)?;
        self.files().remove_below(name, lease)?;
        Ok(lease)
    }

    /// Returns the NATS stream for the log that is being created. The first call creates that stream.
    fn leased_stream(&self, id: u64, lease: &mut Lease, options: &Options) -> Result<JetStream> {
        let cluster = &self.files().cluster;
        if options.durability != Durability::Written {
            self.home.check_syncs(cluster.options.in_memory, &[])?;
        }
        let is_new = !std::mem::replace(&mut lease.has_log, true);
        let stream = match is_new {
            true => Some(self.home.create(id)?),
            false => self.home.find()?,
        };
        // A different number means that another lease holder created the stream.
        let mut stream = (stream.filter(|it| it.number() == id)).ok_or_else(lost_race)?;
        (stream.is_new, stream.is_served) = (is_new, !is_new);
        Ok(stream)
    }
}

impl HomeBackend for Joined {
    fn open(
        &self,
        mode: Mode,
        options: Options,
        report: OutageReporter,
    ) -> Result<Box<dyn Engine>> {
        options.validate()?;
        let stream = match (&self.role, mode) {
            (Role::Server, Mode::Write) => {
                let stream = self.home.find_or_create(mode, &options)?;
                if self.server.claim.get().is_none() {
                    let claim = stream.cluster.retry(|| Claim::take(&stream))?;
                    self.server.claim.get_or_init(|| claim);
                }
                stream
            }
            (Role::Leased(id, lease), _) => self.leased_stream(*id, &mut lock(lease), &options)?,
            _ => {
                let mut stream = self.home.find()?.ok_or_else(|| self.gone())?;
                stream.is_served = true;
                stream
            }
        };
        let role = match self.role {
            Role::Pinned(id) | Role::Leased(id, _) => Role::Pinned(id),
            Role::Server | Role::Named => Role::Named,
        };
        let home = self.with(self.home.name.clone(), role);
        self.home.open_stream(stream, home, mode, options, report)
    }

    fn take_over(&self) -> Result<()> {
        self.home.check_files()
    }

    fn check_in_charge(&self) -> Result<()> {
        match self.server.era.get() {
            Some(&era) if self.stored_era()? != Some(era) => {
                let message = "a server without --join has taken over these logs; start all servers with --join";
                Err(Error::new(ErrorKind::Locked, message))
            }
            _ => Ok(()),
        }
    }

    fn check_fit(&self, frames: &[Frame]) -> Result<()> {
        self.home.check_fit(frames)
    }

    fn read_start(&self, file: &str, bytes: usize) -> Result<Option<Vec<u8>>> {
        self.home.read_start(file, bytes)
    }

    fn write(&self, file: &str, content: &[u8]) -> Result<()> {
        if let Role::Leased(_, lease) = &self.role {
            let (lease, name) = (&mut *lock(lease), &self.home.name);
            lease.version = self.files().write_if(name, file, content, lease.version)?;
            return Ok(());
        }
        let (began, timeout) = (Instant::now(), self.files().cluster.options.timeout);
        loop {
            match self.write_if(file, content, self.version()?) {
                Err(error) if is_lost_race(&error) && began.elapsed() < timeout => {}
                written => return written,
            }
        }
    }

    fn remove(&self, file: &str) -> Result<()> {
        self.write(file, DISCARDED)
    }

    fn stream(&self, name: &str) -> Arc<dyn HomeBackend> {
        self.with(format!("{}/{STREAMS}/{name}", self.home.name), Role::Named)
    }

    fn streams(&self) -> Result<Vec<Arc<dyn HomeBackend>>> {
        let names = self.files().logs_with(CONFIG_FILE)?.into_iter();
        Ok(names.map(|name| self.with(name, Role::Named)).collect())
    }

    fn is_discarded(&self) -> Result<bool> {
        self.home.is_discarded()
    }

    fn begin(&self, StreamId(id): StreamId) -> Result<Arc<dyn HomeBackend>> {
        let lease = Lease {
            version: self.lease_name()?,
            renewed: Instant::now(),
            has_log: false,
        };
        Ok(self.with(self.home.name.clone(), Role::Leased(id, lease.into())))
    }

    fn discard(&self, _: StreamId) -> Result<Option<Arc<dyn HomeBackend>>> {
        self.erase_if(self.version()?).map(|()| None)
    }

    /// Undoes an unfinished creation. Does nothing unless this home holds a lease.
    fn delete(&self) -> Result<()> {
        let Role::Leased(id, lease) = &self.role else {
            return Ok(());
        };
        match self.erase_if(FilesVersion(lock(lease).version)) {
            Err(error) if is_lost_race(&error) => {}
            erased => return erased,
        }
        // The lease was lost. Delete the log created under it, because the next holder may have missed that log.
        match self.home.find()?.filter(|it| it.number() == *id) {
            Some(own) if !self.has_stream(*id)? => own.delete(),
            _ => Ok(()),
        }
    }

    fn watch(&self, with_streams: bool, wake: Wake) -> Option<Watching> {
        self.home.watch(with_streams, wake)
    }

    fn joined(&self) -> Option<&dyn JoinedHome> {
        Some(self)
    }
}

impl JoinedHome for Joined {
    fn join(&self, prepare: &dyn Fn() -> Result<()>) -> Result<()> {
        while self.server.era.get().is_none() {
            let version = self.files().version(OWNER.0)?;
            if let Some(era) = self.stored_era()? {
                self.server.era.get_or_init(|| era);
                break;
            }
            prepare()?;
            let owner = format!("{JOINED}{}", random());
            match (self.files()).write_if(OWNER.0, OWNER.1, owner.as_bytes(), version) {
                Err(error) if !is_lost_race(&error) => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    fn era(&self) -> Era {
        Era(self.server.era.get().copied().unwrap_or(0))
    }

    fn issue_life(&self, after: Life, by_clock: &dyn Fn(Life) -> Life) -> Result<Life> {
        let asked = Instant::now();
        self.server.lives_wanted.fetch_add(1, SeqCst);
        let mut reserved = lock(&self.server.reserved);
        let others = self.server.lives_wanted.fetch_sub(1, SeqCst) - 1;
        if let Some((_, lives)) = reserved.as_mut().filter(|it| it.0 > asked)
            && let Some(life) = lives
                .as_mut()
                .map_err(|it| it.clone())?
                .find(|&it| it > after.0)
        {
            return Ok(Life(life));
        }
        let began = Instant::now();
        let last =
            (self.files()).raise_last_life(|last| by_clock(after.max(Life(last))).0 + others);
        // Share an outage, so that each waiting thread does not add its own timeout.
        let last = last.inspect_err(|it| *reserved = Some((Instant::now(), Err(it.clone()))))?;
        *reserved = Some((began, Ok(last - others..last)));
        Ok(Life(last))
    }

    fn pinned(&self, StreamId(id): StreamId) -> Arc<dyn HomeBackend> {
        self.with(self.home.name.clone(), Role::Pinned(id))
    }

    fn version(&self) -> Result<FilesVersion> {
        let version = self.files().version(&self.home.name)?;
        match self.role {
            Role::Pinned(id) if !self.has_stream(id)? => Err(self.gone()),
            _ => Ok(FilesVersion(version)),
        }
    }

    fn changed_after(
        &self,
        file: &str,
        FilesVersion(version): FilesVersion,
    ) -> Result<Option<FilesVersion>> {
        let changed = self.files().changed_after(&self.home.name, file, version)?;
        Ok(changed.map(FilesVersion))
    }

    fn write_if(
        &self,
        file: &str,
        content: &[u8],
        FilesVersion(version): FilesVersion,
    ) -> Result<()> {
        (self
            .files()
            .write_if(&self.home.name, file, content, version))
        .map(drop)
    }

    fn remove_if(&self, file: &str, version: FilesVersion) -> Result<()> {
        self.write_if(file, DISCARDED, version)
    }

    fn erase_if(&self, FilesVersion(version): FilesVersion) -> Result<()> {
        let config = match self.read(CONFIG_FILE) {
            Err(error) if error.kind() == ErrorKind::Corrupt => None,
            config => config?,
        };
        let life = config.map(|it| Keys::of(&it).life);
        let life = life.filter(|it| *it <= LIFE_MAX).unwrap_or(Life(0));
        self.server.removed_life.fetch_max(life.0, SeqCst);
        let is_life_stored = self.store_removed_life()?;
        let lease = match self.take_lease(version) {
            // On a full cluster, delete without the lease: deletion frees space, and no creation can succeed meanwhile.
            Err(error) if error.kind() == ErrorKind::Full => version,
            lease => lease?,
        };
        match self.clear(lease) {
            // Another server has taken the lease, and will finish the erasure.
            Err(error) if is_lost_race(&error) => Ok(()),
            cleared => {
                cleared?;
                if !is_life_stored {
                    // Ignore errors: the next erasure tries again.
                    let _ = self.store_removed_life();
                }
                self.files().remove_below(&self.home.name, lease + 1)?;
                self.server.index.remove(&self.home.name, lease);
                Ok(())
            }
        }
    }

    fn renew(&self) -> Result<()> {
        if let Role::Leased(_, lease) = &self.role
            && let lease = &mut *lock(lease)
            && lease.renewed.elapsed() > RENEW_AFTER
        {
            (lease.version, lease.renewed) = (self.take_lease(lease.version)?, Instant::now());
        }
        Ok(())
    }

    fn catalog(&self) -> &dyn Catalog {
        self
    }

    fn note_size(&self, bytes: u64) {
        lock(&self.server.index.sizes).insert(self.home.name.clone(), bytes);
    }
}

/// Returns whether a log is marked as deleted, or has never had a record. Such a log can be orphaned if NATS carries
/// out a create request late, or fails to list the log during an erasure.
fn is_leftover(stream: &JetStream) -> Result<bool> {
    stream.cluster.retry(|| {
        let sequence = stream.status()?.state.last_seq;
        let last = stream.next(sequence.max(1), ">")?;
        let head = last.and_then(|it| Head::of(&it).ok().flatten());
        Ok(sequence == 0 || head.is_some_and(|it| it.is_end || it.total_frames == 0))
    })
}

impl fmt::Display for Joined {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.home.fmt(f)
    }
}
