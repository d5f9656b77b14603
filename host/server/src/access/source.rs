//! A file or URL with tokens or keys. It is read again periodically, and when a request brings an unknown token.

use std::{
    collections::HashMap,
    fmt,
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError, RwLock,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant, SystemTime},
};

use proglog_engine::{RemoteAccess, remote, secret};
use tokio::time::sleep;

use super::fingerprint;
use crate::{Outcome, ServerError, limits::blocking, lock, system::open_without_waiting};

const FILE_BYTES_MAX: u64 = 16 << 20;
/// The minimum interval between file checks triggered by unknown tokens.
const FILE_PAUSE: Duration = Duration::from_millis(10);
/// The coarsest resolution of modification times. Two writes within this interval may get the same timestamp.
const TIME_RESOLUTION: Duration = Duration::from_secs(2);
const URL_BYTES_MAX: u64 = 1 << 20;
const URL_TIMEOUT: Duration = Duration::from_secs(5);
/// The time between periodic fetches of a URL that works.
const URL_PERIOD: Duration = Duration::from_secs(30);
/// Rate limit for fetches triggered by unknown tokens: one per this interval, with bursts of [`URL_BURST`].
const URL_PAUSE: Duration = Duration::from_secs(5);
const URL_BURST: u32 = 3;
/// How many unknown tokens are remembered.
const UNKNOWN_MAX: usize = 50_000;

pub(super) struct Reloaded<T> {
    place: Address,
    /// The name of the source's entries in messages: "tokens" or "keys".
    noun: &'static str,
    parse: Box<Parse<T>>,
    content: RwLock<Arc<T>>,
    /// Held during a read.
    last: Mutex<LastRead>,
    has_failed: AtomicBool,
    /// Locked while a request or the background thread reloads the source. Other requests wait asynchronously.
    pace: Arc<tokio::sync::Mutex<Pace>>,
}

/// Parses new content, and revokes the old entries that are missing from it. On an error, the old content stays in use.
type Parse<T> = dyn Fn(&[u8], &T) -> Result<Parsed<T>, String> + Send + Sync;

pub(super) struct Parsed<T> {
    pub(super) content: T,
    pub(super) count: usize,
    /// Why a part of the source was left out.
    pub(super) flaw: Option<String>,
}

pub(super) enum Address {
    File(PathBuf),
    Url(String, ureq::Agent),
}

impl Address {
    /// The file is read again later, when the process may have another working directory.
    pub(super) fn file(path: &Path) -> Self {
        Self::File(proglog::storage::FsBackend::anchored(path))
    }
}

#[derive(Default)]
struct LastRead {
    /// A hash of the bytes, or why they could not be read.
    outcome: Option<Result<[u8; 32], String>>,
    stamp: Option<Stamp>,
    /// Whether the source was no regular file at the start. A pipe is empty once it has been read.
    is_pipe: bool,
    /// How many tokens or keys are valid.
    count: usize,
}

/// A file's size and modification time.
type Stamp = (u64, SystemTime);

struct Pace {
    /// When the last read began.
    began: Option<Instant>,
    /// The earliest time at which an unknown token may trigger another read, not counting a burst.
    next: Instant,
    /// When each unknown token first arrived, by its hash.
    unknown: HashMap<[u8; 32], Instant>,
}

impl<T: Default + Send + Sync + 'static> Reloaded<T> {
    /// Loads a file immediately, and fails if it has only invalid entries. Defers fetching a URL, which may be down.
    pub(super) fn open(
        place: Address,
        noun: &'static str,
        parse: impl Fn(&[u8], &T) -> Result<Parsed<T>, String> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, String> {
        let (mut content, mut last) = (T::default(), LastRead::default());
        if let Address::File(file) = &place {
            last.stamp = stamp(file);
            last.is_pipe = fs::metadata(file).is_ok_and(|it| !it.is_file());
            let bytes = read_file(file, noun)?;
            last.outcome = Some(Ok(fingerprint(&[&bytes])));
            let parsed = parse(&bytes, &content).map_err(|error| format!("{place}, {error}"))?;
            match (parsed.flaw, parsed.count) {
                (Some(flaw), 0) => return Err(format!("{place}, {flaw}")),
                (Some(flaw), count) => tracing::warn!("{place}, {flaw}; valid {noun}: {count}"),
                (None, _) => {}
            }
            (content, last.count) = (parsed.content, parsed.count);
        }
        let pace = Pace {
            began: None,
            next: Instant::now(),
            unknown: HashMap::new(),
        };
        Ok(Arc::new(Self {
            place,
            noun,
            parse: Box::new(parse),
            content: RwLock::new(Arc::new(content)),
            last: Mutex::new(last),
            has_failed: AtomicBool::new(false),
            pace: Arc::new(pace.into()),
        }))
    }

    pub(super) fn get(&self) -> Arc<T> {
        Arc::clone(&self.content.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// For a file, rereads it and returns a message if it changed. For a URL, starts a background fetch if one is due.
    pub(super) fn reload(self: &Arc<Self>) -> Option<String> {
        if let Address::File(_) = self.place {
            return self.read();
        }
        let mut pace = Arc::clone(&self.pace).try_lock_owned().ok()?;
        if self.has_failed.load(SeqCst) || pace.began.is_none_or(|it| it.elapsed() >= URL_PERIOD) {
            let this = Arc::clone(self);
            // Ignore an error: the next call tries again.
            let _ = thread::Builder::new().spawn(move || {
                pace.began = Some(Instant::now());
                this.read_and_log();
                drop(pace);
            });
        }
        None
    }

    /// Rereads the source for an unknown token. Fails with status 503 if the content may still predate the token.
    pub(super) async fn refresh(self: &Arc<Self>, token: &[u8]) -> Outcome<()> {
        let (noun, was_read) = (self.noun, self.read_after(token).await);
        let reason = match self.has_failed.load(SeqCst) {
            true => format!("the server could not read its {noun}, and its log says why"),
            false if was_read => return Ok(()),
            false => format!("the token may be newer than the server's {noun}"),
        };
        let message = format!("{reason}; try again in a few seconds");
        Err(ServerError::protocol(503, "unavailable", message))
    }

    /// Waits for a read that begins after this call. Concurrent calls share the read. Skips a rate-limited URL.
    ///
    /// Returns whether the source was read after `token` was first seen. So after one fetch, retries with an invalid
    /// token get a definite refusal, even while further fetches are rate-limited.
    async fn read_after(self: &Arc<Self>, token: &[u8]) -> bool {
        let (arrived, hash) = (Instant::now(), fingerprint(&[token]));
        let mut pace = Arc::clone(&self.pace).lock_owned().await;
        if pace.unknown.len() >= UNKNOWN_MAX {
            pace.unknown.clear();
        }
        let first_arrived = *pace.unknown.entry(hash).or_insert(arrived);
        if pace.began > Some(arrived) {
            return true;
        }
        let early = pace.next.saturating_duration_since(Instant::now());
        match self.place {
            Address::Url(..) if early > URL_PAUSE * (URL_BURST - 1) => {
                return pace.began > Some(first_arrived);
            }
            Address::File(_) if !early.is_zero() => sleep(early).await,
            _ => {}
        }
        let this = Arc::clone(self);
        // Move the lock into the thread, so that other requests keep waiting even if this one is cancelled.
        let read = blocking::spawn(move || {
            let began = Instant::now();
            pace.began = Some(began);
            pace.next = match &this.place {
                Address::Url(..) => {
                    this.read_and_log();
                    pace.next.max(began) + URL_PAUSE
                }
                Address::File(file) => {
                    if stamp(file).is_none_or(|it| lock(&this.last).stamp != Some(it)) {
                        this.read_and_log();
                    }
                    // Scale the pause with the read time, so that a large file uses at most 25% of one thread.
                    began + FILE_PAUSE.max(began.elapsed() * 4)
                }
            };
            drop(pace);
        });
        read.await.is_ok()
    }

    fn read_and_log(&self) {
        match self.read() {
            Some(message) if self.has_failed.load(SeqCst) => tracing::warn!("{message}"),
            Some(message) => tracing::info!("{message}"),
            None => {}
        }
    }

    /// Returns a message for the operator if the outcome differs from that of the last read.
    fn read(&self) -> Option<String> {
        let (Self { place, noun, .. }, last) = (self, &mut *lock(&self.last));
        let bytes = match place {
            Address::File(file) => {
                last.stamp = stamp(file);
                match last.is_pipe {
                    true => read_with(file, noun, open_without_waiting),
                    false => read_file(file, noun),
                }
            }
            Address::Url(url, agent) => fetch(url, agent)
                .map_err(|error| format!("could not fetch the {noun} at {place}: {error}")),
        };
        if last.is_pipe && bytes.as_ref().is_ok_and(Vec::is_empty) {
            return None;
        }
        let outcome = (bytes.as_ref().map(|it| fingerprint(&[it]))).map_err(String::clone);
        let before = last.outcome.replace(outcome);
        if before == last.outcome {
            return None;
        }
        let parse = |bytes: Vec<u8>| {
            (self.parse)(&bytes, &self.get()).map_err(|error| format!("{place}, {error}"))
        };
        let parsed = bytes.and_then(parse);
        self.has_failed.store(parsed.is_err(), SeqCst);
        let Parsed {
            content,
            count,
            flaw,
        } = match parsed {
            Ok(parsed) => parsed,
            Err(error) if last.count == 0 => {
                return Some(format!("{error}; the server has no {noun} from there"));
            }
            Err(error) => return Some(format!("{error}; the previous {noun} remain valid")),
        };
        last.count = count;
        *self.content.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(content);
        let again = if before.is_some() { " again" } else { "" };
        Some(match flaw {
            None => format!("read {place}{again}; valid {noun}: {count}"),
            Some(flaw) => format!("{place}, {flaw}; valid {noun}: {count}"),
        })
    }
}

impl<T> fmt::Debug for Reloaded<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {} in {}", self.noun, self.place)
    }
}

impl Address {
    pub(super) fn url(url: String) -> Result<Self, String> {
        let agent = remote::agent(&url, &RemoteAccess::default());
        Ok(Self::Url(url, agent.map_err(|error| error.to_string())?))
    }
}

impl fmt::Display for Address {
    /// Leaves out the login and the query of a URL, which may be secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let url = match self {
            Self::File(file) => return file.display().fmt(f),
            Self::Url(url, _) => url.split('?').next().unwrap_or_default(),
        };
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        // Find the `@` that ends the login. An `@` after the first `/` belongs to the path, unless the port is invalid:
        // then the `/` is part of a password.
        let authority = rest.split('/').next().unwrap_or_default();
        let host_end = authority.rsplit(['@', ']']).next().unwrap_or_default();
        let login = match host_end.split_once(':') {
            Some((_, port)) if port.parse::<u16>().is_err() => rest.rfind('@'),
            _ => authority.rfind('@'),
        };
        write!(f, "{scheme}://{}", &rest[login.map_or(0, |at| at + 1)..])
    }
}

/// Returns the file's stamp, or `None` if the file is missing or too recent for the stamp to reveal another change.
fn stamp(file: &Path) -> Option<Stamp> {
    let metadata = fs::metadata(file).ok()?;
    let modified = metadata.modified().ok()?;
    let age = modified.elapsed().unwrap_or_else(|ahead| ahead.duration());
    (age > TIME_RESOLUTION).then_some((metadata.len(), modified))
}

pub(super) fn read_file(file: &Path, noun: &str) -> Result<Vec<u8>, String> {
    read_with(file, noun, |it| File::open(it))
}

fn read_with(
    file: &Path,
    noun: &str,
    open: fn(&Path) -> io::Result<File>,
) -> Result<Vec<u8>, String> {
    let (mut bytes, name) = (Vec::new(), file.display());
    if let Some(read) = secret::read_variable(file) {
        let advice = match noun {
            "tokens" => {
                "; give the lines that `proglog token` writes to its file, and not the token that it prints"
            }
            _ => "",
        };
        return read
            .map_err(|error| format!("could not read the {noun} in {name}: {error}{advice}"));
    }
    match open(file).and_then(|it| it.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)) {
        Ok(length) if length as u64 > FILE_BYTES_MAX => Err(format!(
            "{name} is larger than 16 MiB; give a file that has only {noun}"
        )),
        // Some editors begin a file with a byte-order mark.
        Ok(_) if bytes.starts_with("\u{feff}".as_bytes()) => Ok(bytes.split_off(3)),
        Ok(_) => Ok(bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound && noun == "tokens" => Err(format!(
            "could not read the tokens in {name}: {error}; create the file with `proglog token`"
        )),
        Err(error) => Err(format!("could not read the {noun} in {name}: {error}")),
    }
}

fn fetch(url: &str, agent: &ureq::Agent) -> Result<Vec<u8>, String> {
    let request = agent.get(url).config().timeout_global(Some(URL_TIMEOUT));
    let describe = |error| remote::describe(&error);
    let mut response = request.build().call().map_err(describe)?;
    match response.status() {
        status if status.is_redirection() => Err("it redirects; give the final URL".to_owned()),
        status if !status.is_success() => Err(format!("it answers with status {status}")),
        _ => {
            let body = response.body_mut().with_config().limit(URL_BYTES_MAX);
            body.read_to_vec().map_err(describe)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use futures_util::future::join_all;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn concurrent_requests_share_a_read_and_an_old_file_is_not_read() {
        let directory = tempfile::tempdir().unwrap();
        let (file, parses) = (directory.path().join("file"), Arc::new(AtomicUsize::new(0)));
        let write = |text: &str, modified| {
            fs::write(&file, text).unwrap();
            let file = File::options().write(true).open(&file).unwrap();
            file.set_modified(modified).unwrap();
        };
        let long_ago = SystemTime::now() - Duration::from_secs(60);
        write("one", long_ago);
        let counter = Arc::clone(&parses);
        let parse = move |bytes: &[u8], _: &Vec<u8>| {
            counter.fetch_add(1, SeqCst);
            Ok(Parsed {
                content: bytes.to_vec(),
                count: 1,
                flaw: None,
            })
        };
        let source = Reloaded::open(Address::File(file.clone()), "tokens", parse).unwrap();
        write("two", long_ago);
        assert!(source.refresh(b"").await.is_ok());
        assert_eq!(*source.get(), b"one");
        assert!(source.reload().is_some());
        assert_eq!(*source.get(), b"two");

        write("three", SystemTime::now());
        let seen = join_all((0..1000).map(async |_| {
            assert!(source.refresh(b"").await.is_ok());
            source.get()
        }));
        assert!(seen.await.iter().all(|it| **it == b"three"));
        assert_eq!(parses.load(SeqCst), 3);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn tokens_from_a_pipe_stay_valid() {
        use std::{io::Write, os::fd::AsRawFd};

        let (reader, mut writer) = io::pipe().unwrap();
        let hash = crate::Token::hash("secret");
        write!(writer, r#"{{"name":"a","sha256":"{hash}"}}"#).unwrap();
        drop(writer);
        let path = format!("/proc/self/fd/{}", reader.as_raw_fd());
        let source = crate::access::Lines::open(path.into()).unwrap();
        assert_eq!(source.reload(), None);
        assert!(source.get().find(b"secret").is_some());
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_named_pipe_without_a_writer_does_not_block_a_reload() {
        use rustix::fs::{CWD, FileType, Mode, mknodat};

        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("tokens");
        mknodat(CWD, &path, FileType::Fifo, Mode::RWXU, 0).unwrap();
        let hash = crate::Token::hash("secret");
        let source = thread::scope(|scope| {
            scope.spawn(|| fs::write(&path, format!(r#"{{"name":"a","sha256":"{hash}"}}"#)));
            crate::access::Lines::open(path.clone()).unwrap()
        });
        assert_eq!(source.reload(), None);
        assert!(source.get().find(b"secret").is_some());
    }

    #[test]
    fn a_failed_read_claims_previous_tokens_only_if_there_are_any() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let source = crate::access::Lines::open(file.path().to_owned()).unwrap();
        drop(file);
        assert!(source.reload().unwrap().ends_with("no tokens from there"));
    }

    #[test]
    fn a_url_is_shown_without_its_secrets() {
        for (url, shown) in [
            ("me:secret@127.0.0.1:1/keys?key=secret", "127.0.0.1:1/keys"),
            ("me:sec/ret@127.0.0.1/keys", "127.0.0.1/keys"),
            ("me:secret@127.0.0.1/a@b.example", "127.0.0.1/a@b.example"),
            ("[::1]:1/a@b.example", "[::1]:1/a@b.example"),
        ] {
            let place = Address::Url(format!("http://{url}"), ureq::agent());
            assert_eq!(place.to_string(), format!("http://{shown}"));
        }
    }
}
