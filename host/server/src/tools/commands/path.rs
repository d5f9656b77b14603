//! Decides which stream and which directory the argument `DIR/streams/NAME` means.

use std::{
    collections::HashSet,
    path::{self, Component, Path, PathBuf, is_separator},
};

use proglog::storage::FsBackend;
use proglog_engine::remote::StreamSettings;

use super::{
    direct::DirectStreams,
    offline::{stream_home, stream_name},
};
use crate::{
    EngineKind, Error, ErrorKind, Home, Mode, Result,
    log::Observer,
    metadata::{
        config::{Config, Expiry},
        lost,
    },
    storage::{
        directory::ServerDirectory,
        files::{self, CATALOG_FILE},
        home::{CONFIG_FILE, disk::Disk},
    },
    streams::standalone::catalog::listed_names,
    tools::{
        backlog::is_being_created,
        journal::check_server,
        verify::{DISK, home_at},
    },
};

/// A path below a server's `streams/`. The stream need not exist.
///
/// `streams/shop/orders` and `streams/shop%2forders` both name the stream `shop/orders`. However, a path that has a log
/// always leads to that log, even if the server does not serve it.
pub struct StreamPath {
    /// The server's directory.
    pub server: PathBuf,
    /// The stream's name, not percent-encoded.
    pub name: String,
    /// The directory of the log.
    pub directory: PathBuf,
    /// Where the server keeps the stream of this name.
    own_directory: PathBuf,
}

impl StreamPath {
    /// Returns `None` if the path is not below a server's `streams/`.
    pub fn parse(path: &Path) -> Result<Option<Self>> {
        let real = |path: &Path| path.canonicalize().ok();
        let absolute = path::absolute(path).unwrap_or_default();
        // The working directory or a symbolic link may hide the server's part of the path.
        let resolved = |above: &Path| Some(real(above)?.join(absolute.strip_prefix(above).ok()?));
        let parts = split(path)
            .or_else(|| split(&absolute))
            .or_else(|| split(&without_parents(&absolute.ancestors().find_map(resolved)?)));
        let Some((server, encoded)) = parts else {
            return Ok(None);
        };
        let (top, is_log) = (home_at(&server), has_log(path));
        let name = match stream_name(&top, &encoded) {
            Err(_) if is_log => return Ok(None),
            name => name?,
        };
        let home = stream_home(&top, &encoded);
        let own = home.backend.path().unwrap_or(path);
        let directory = if is_log { path } else { own }.to_owned();
        Ok(Some(Self {
            own_directory: own.to_owned(),
            server,
            name,
            directory,
        }))
    }

    /// Returns whether the parent log merely has a subdirectory called `streams`, and no sign of a server.
    pub fn is_below_plain_log(&self) -> bool {
        !self.directory.join(CONFIG_FILE).exists()
            && !files::with(files::OF_SERVER).any(|it| self.server.join(it.name).exists())
    }

    /// Returns whether the path leads to another directory than the one in which the server keeps this stream.
    pub fn is_elsewhere(&self) -> bool {
        self.directory.canonicalize().ok() != self.own_directory.canonicalize().ok()
    }

    /// Returns whether the path has a log that the server does not serve under this name, such as a stray log.
    fn is_unserved(&self) -> bool {
        let config = Config::read_if_whole(&home_at(&self.directory));
        let is_served =
            !self.is_elsewhere() && matches!(config, Ok(Some(it)) if it.name == self.name);
        !is_served && has_log(&self.directory)
    }

    /// Returns whether the path has a log without settings, or with those of a stream that belongs elsewhere.
    pub fn is_stray_or_copy(&self) -> bool {
        let has_settings = || {
            matches!(
                Config::read_if_whole(&home_at(&self.directory)),
                Ok(Some(_))
            )
        };
        self.is_unserved() && (!self.directory.join(CONFIG_FILE).exists() || has_settings())
    }

    /// Finds the stream's directory if it was renamed by hand, as the server does. May read every stream's settings.
    pub fn find_renamed(&mut self) -> Option<()> {
        let server = home_at(&self.server);
        if self.directory.exists()
            || listed_names(&server).is_some_and(|it| !it.contains(&self.name))
        {
            return None;
        }
        let mut entries = ServerDirectory(&server).streams().ok()?.into_iter();
        let entry = entries.find(|it| it.misplaced().is_some_and(|it| it.name == self.name))?;
        self.directory = entry.path()?.to_owned();
        self.own_directory.clone_from(&self.directory);
        Some(())
    }

    /// Takes the place of the stream's server. Returns `None` if that is impossible, for example because the server is
    /// running, but there is a log that can be opened by itself.
    fn open_server(&self, kind: EngineKind, mode: Mode) -> Result<Option<DirectStreams>> {
        // Probe the lock, because opening would wait for it.
        if self.is_unserved() || has_log(&self.directory) && DISK.lock_log(&self.server).is_none() {
            return Ok(None);
        }
        let open = |()| DirectStreams::open(Home::directory(kind, &self.server), mode);
        match check_server(&self.server).and_then(open) {
            Err(_) if has_log(&self.directory) => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// Takes the place of the server if a redaction needs it to reach forks or a removed stream. Never does so in a
    /// snapshot or a mirror, where a server could expire streams. Those have no catalog.
    pub fn open_to_redact(&self, kind: EngineKind) -> Result<Option<DirectStreams>> {
        if !self.server.join(CATALOG_FILE).exists() || !self.may_have_relatives() {
            return Ok(None);
        }
        Observer::check_present(&self.server)?;
        if !self.is_unserved() && has_log(&self.directory) && DISK.lock_log(&self.server).is_none()
        {
            let message = format!(
                "the stream's forks may have the record too, and {} is in use; stop its server, or give the stream's \
                 URL, which ends in /v1/stream/{}",
                self.server.display(),
                self.name
            );
            return Err(Error::new(ErrorKind::Locked, message));
        }
        // A new stream may be only in the journal. Look there first, because a checkpoint may be writing its files.
        let is_missing = || {
            check_server(&self.server).is_ok()
                && !is_being_created(&self.directory)
                && !has_log(&self.directory)
        };
        match self.open_server(kind, Mode::Write) {
            // Only a stream without a log needs the server's lock.
            Err(error) if error.kind() == ErrorKind::Locked && is_missing() => {
                let message = format!(
                    "there is no stream {:?}; to redact in a deleted stream, give its URL or stop the server",
                    self.name
                );
                Err(Error::new(ErrorKind::NotFound, message))
            }
            opened => opened,
        }
    }

    /// Creates the stream if it is missing, and returns whether it did. Fails if the stream is deleted or its fixed expiry
    /// time has passed, because no server would serve the appended records.
    pub fn prepare_append(&self, warn: fn(&str)) -> Result<bool> {
        let open = |mode| self.open_server(EngineKind::Native, mode);
        let Ok(Some(config)) = Config::read_if_whole(&home_at(&self.directory)) else {
            let create = |it: &DirectStreams| it.create(&self.name, StreamSettings::default());
            return open(Mode::Write)?.map_or(Ok(false), |it| it.close_after(create));
        };
        let may_expire = config.expiry != Expiry::NEVER;
        let has_expired = may_expire && open(Mode::Read)?.is_some_and(|it| it.lacks(&self.name));
        if config.is_deleted || has_expired && config.expiry.ttl_seconds.is_none() {
            let message = "the stream was deleted or has expired; run `proglog undelete` or `proglog create` first";
            return Err(Error::new(ErrorKind::Refused, message));
        } else if has_expired {
            // A change to the files renews a time to live, unless the server has already recorded the expiry.
            warn(
                "the stream's time to live has expired, so its server may remove it with these records",
            );
        }
        Ok(false)
    }

    /// Returns `false` if the stream is in place and certainly has no source, fork or replaced copy, not even a removed one.
    pub fn may_have_relatives(&self) -> bool {
        self.has_relatives().unwrap_or(true)
    }

    fn has_relatives(&self) -> Option<bool> {
        // A repair may have lost the link between a fork and its source.
        let read = |home: &Home| {
            Config::read_if_whole(home)
                .ok()?
                .filter(|it| !it.was_repaired)
        };
        let own = read(&home_at(&self.directory))?;
        let (mut others, mut sources) = (HashSet::new(), HashSet::new());
        for entry in ServerDirectory(&home_at(&self.server)).scan().ok()? {
            let config = read(&entry.home)?;
            // A stream that a restore has replaced is kept with the same id.
            if !others.insert(config.id) && config.id == own.id {
                return Some(true);
            }
            sources.extend(config.fork.as_ref().map(|it| it.id));
        }
        others.remove(&own.id);
        // A source that is gone may have been a fork of this stream.
        Some(own.fork.is_some() || !sources.is_subset(&others))
    }
}

/// Splits `DIR/streams/NAME`, where `DIR` has a log and is not itself a stream. `NAME` may contain `/streams/` too.
fn split(path: &Path) -> Option<(PathBuf, String)> {
    let given = path.to_str()?.trim_end_matches(is_separator);
    let text = given.replace(is_separator, "/");
    text.rmatch_indices("/streams").find_map(|(at, word)| {
        let (server, name) = (
            Path::new(&given[..at]),
            text[at + word.len()..].strip_prefix('/')?,
        );
        let is_name = !name.starts_with('/') && name.split('/').all(|it| it != "." && it != "..");
        (is_name && has_log(server) && !server.join(CONFIG_FILE).exists())
            .then(|| (server.to_owned(), name.to_owned()))
    })
}

/// Resolves each `..` in the text alone, as is needed after a directory that does not exist.
fn without_parents(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => _ = plain.pop(),
            _ => plain.push(part),
        }
    }
    plain
}

fn has_log(directory: &Path) -> bool {
    let names = DISK.names(directory).unwrap_or_default();
    names
        .iter()
        .any(|it| it == CONFIG_FILE || lost::is_of_segment(it))
        || FsBackend::check_format(directory).is_err()
}
