//! Tests `Log::reserve`. The reserved space is allocated on the disk even if another thread maps the store at the same
//! time. It does not slow down logs that are opened read-only.
#![cfg(target_os = "linux")]

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    sync::{
        Arc, Barrier, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
        mpsc::{Receiver, Sender, channel},
    },
    thread,
    time::{Duration, Instant},
};

use proglog::{
    Durability, Log, Options,
    storage::{Access, Backend, BackendFile, FsBackend, FsFile, Tail, Views},
};

/// A directory that pauses in some calls, so that other threads can run, and counts the bytes that `read_at` reads.
#[derive(Debug)]
struct Watched(FsBackend, Arc<Watcher>);

#[derive(Debug)]
struct WatchedFile {
    file: FsFile,
    watcher: Arc<Watcher>,
    held: Option<Held>,
}

#[derive(Debug, Default)]
struct Watcher {
    read: AtomicU64,
    /// If set, blocks the syncs of the next file that is reopened, as the store is by `Log::reserve`.
    held: Mutex<Option<Held>>,
}

/// Pauses a sync: the sync signals its start on the sender, then waits on the receiver.
#[derive(Debug)]
struct Held(Sender<()>, Mutex<Receiver<()>>);

impl Backend for Watched {
    type File = WatchedFile;

    fn name(&self) -> String {
        self.0.name()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn open(&self, name: &str, access: Access) -> io::Result<WatchedFile> {
        let file = self.0.open(name, access)?;
        Ok(WatchedFile {
            file,
            watcher: Arc::clone(&self.1),
            held: None,
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn prepare_bytes(&self) -> u64 {
        self.0.prepare_bytes()
    }

    /// `Log::reserve` calls this after it has looked up where the records end, and before it allocates space. The pause
    /// lets another thread append in between.
    fn available_bytes(&self) -> io::Result<Option<u64>> {
        thread::sleep(Duration::from_millis(40));
        self.0.available_bytes()
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.0.sync_directory()
    }
}

impl BackendFile for WatchedFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let read = self.file.read_at(buffer, position)?;
        self.watcher.read.fetch_add(read as u64, Relaxed);
        Ok(read)
    }

    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        self.file.write_at(bytes, position)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        if let Some(Held(begun, go_on)) = &self.held {
            begun.send(()).expect("the test waits");
            let go_on = go_on.lock().expect("no panic").recv_timeout(HELD_FOR);
            go_on.expect("appends and syncs must not wait for this sync");
        }
        self.file.sync()
    }

    fn reopen(&self) -> io::Result<Option<Self>> {
        let again = self.file.reopen()?;
        Ok(again.map(|file| Self {
            file,
            watcher: Arc::clone(&self.watcher),
            held: self.watcher.held.lock().expect("no panic").take(),
        }))
    }

    fn map(&self, bytes: u64) -> io::Result<Option<Views>> {
        self.file.map(bytes)
    }

    fn map_tail(&self, position: u64, bytes: usize) -> io::Result<Option<Tail>> {
        thread::sleep(Duration::from_millis(80));
        self.file.map_tail(position, bytes)
    }
}

const HELD_FOR: Duration = Duration::from_secs(20);

#[test]
fn records_are_synced_while_the_reserved_space_still_is() {
    let directory = tempfile::tempdir().expect("a directory");
    let backend = FsBackend::open(directory.path()).expect("opened");
    let watcher = Arc::new(Watcher::default());
    let log = Log::open_on(Watched(backend, Arc::clone(&watcher)), Options::new());
    let log = log.expect("opened");
    let ((begin, begun), (go_on, wait)) = (channel(), channel());
    *watcher.held.lock().expect("no panic") = Some(Held(begin, Mutex::new(wait)));
    thread::scope(|threads| {
        let reserved = threads.spawn(|| log.reserve(1 << 20));
        begun.recv().expect("the space is being synced");
        log.append("synced").expect("appended");
        log.append_with("written", Durability::Written)
            .expect("appended");
        log.sync().expect("synced");
        assert_eq!(log.durable_offset().0, 2);
        go_on.send(()).expect("the space is still being synced");
        reserved.join().expect("no panic").expect("reserved");
    });
}

/// A hole is a part of a file that has no space on the disk. If a hole is mapped and the disk is full, a write to it
/// kills the process.
#[test]
fn what_is_mapped_has_no_holes_while_space_is_reserved() {
    let directory = tempfile::tempdir().expect("a directory");
    let backend = FsBackend::open(directory.path()).expect("opened");
    let backend = Watched(backend, Arc::default());
    let log = Log::open_on(backend, Options::new().durability(Durability::Buffered));
    let log = log.expect("opened");
    let together = Barrier::new(2);
    thread::scope(|threads| {
        threads.spawn(|| {
            together.wait();
            log.reserve(1 << 20).expect("reserved");
        });
        together.wait();
        thread::sleep(Duration::from_millis(20));
        log.append("a").expect("appended");
    });
    let store = fs::metadata(directory.path().join("0.store")).expect("the store");
    assert!(store.len() >= 1 << 20);
    let there = store.blocks() * 512;
    assert!(there >= store.len(), "{there} of {} bytes", store.len());
}

#[test]
fn a_follower_does_not_look_through_what_is_reserved() {
    let directory = tempfile::tempdir().expect("a directory");
    let options = Options::new().durability(Durability::Written);
    let log = Log::open(directory.path(), options.clone()).expect("opened");
    let watcher = Arc::new(Watcher::default());
    let backend = FsBackend::open_read_only(directory.path()).expect("opened");
    let backend = Watched(backend, Arc::clone(&watcher));
    let reader = Log::open_read_only_on(backend, options).expect("opened");
    log.reserve(8 << 20).expect("reserved");
    for n in 0..20 {
        // The first refresh is a special case: in an empty log, the first eight reserved zeros look like an empty
        // record with offset 0.
        reader.refresh().expect("refreshed");
        assert_eq!(reader.next_offset().0, n);
        log.append("a").expect("appended");
    }
    let read = watcher.read.load(Relaxed);
    assert!(read < 4 << 20, "{read} bytes were read");
}

#[test]
fn a_log_with_space_reserved_is_opened_to_read_while_it_is_appended_to() {
    const APPENDED_FOR: Duration = Duration::from_secs(5);

    let directory = tempfile::tempdir().expect("a directory");
    let options = Options::new().durability(Durability::Written);
    let log = Log::open(directory.path(), options.clone()).expect("opened");
    log.append("a").expect("appended");
    log.reserve(32 << 20).expect("reserved");
    let (stop, since) = (AtomicBool::new(false), Instant::now());
    thread::scope(|threads| {
        threads.spawn(|| {
            while !stop.load(Relaxed) && since.elapsed() < APPENDED_FOR {
                log.append("a").expect("appended");
                thread::sleep(Duration::from_millis(1));
            }
        });
        let reader = Log::open_read_only(directory.path(), options).expect("opened");
        let report = reader.verify().expect("verified");
        let took = since.elapsed();
        stop.store(true, Relaxed);
        assert!(report.is_sound());
        assert!(took < APPENDED_FOR, "it took until the appends ended");
    });
}
