//! Sleeps until a file or a directory changes. Where the system does not report changes, the caller must poll.

pub use self::system::Waker;
pub(crate) use self::system::Watcher;

/// The changes seen during one wait.
#[derive(Default)]
pub(crate) struct Events {
    pub(crate) files: std::collections::HashSet<crate::Identity>,
    /// Whether a path may lead to another file now, or events were lost.
    pub(crate) has_moves: bool,
}

#[cfg(target_os = "linux")]
mod system {
    use std::{
        collections::{HashMap, HashSet},
        ffi::{OsStr, OsString},
        io::{self, PipeReader, PipeWriter},
        mem::MaybeUninit,
        os::{fd::OwnedFd, unix::ffi::OsStrExt},
        path::{Path, PathBuf},
        time::Duration,
    };

    use rustix::{
        event::{PollFd, PollFlags, Timespec, poll},
        fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags},
        io::Errno,
    };

    use super::Events;
    use crate::{Identity, part::Part, pattern::Trail};

    /// Magic numbers of local file systems, where inotify works: ext4, XFS, Btrfs, tmpfs, ZFS, overlayfs, F2FS,
    /// bcachefs.
    const LOCAL: [u32; 8] = [
        0xef53,
        0x5846_5342,
        0x9123_683e,
        0x0102_1994,
        0x2fc1_2fc1,
        0x794c_7630,
        0xf2f5_2010,
        0xca45_1a4e,
    ];

    /// Ends all waits when it is dropped.
    pub type Waker = PipeWriter;

    pub(crate) struct Watcher {
        /// `None` if inotify is unavailable, for example because the user's limit on instances is reached.
        inotify: Option<OwnedFd>,
        woken: PipeReader,
        /// The watch descriptor of each file. `files` is the inverse map.
        watches: HashMap<Identity, i32>,
        files: HashMap<i32, Identity>,
        /// The entry names to watch, keyed by the directory's watch descriptor. `None` means all names.
        directories: HashMap<i32, HashSet<Option<OsString>>>,
    }

    impl Watcher {
        pub(crate) fn new() -> io::Result<(Self, Waker)> {
            let (woken, waker) = io::pipe()?;
            let this = Self {
                inotify: inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok(),
                woken,
                watches: HashMap::new(),
                files: HashMap::new(),
                directories: HashMap::new(),
            };
            Ok((this, waker))
        }

        fn add(&self, path: &Path, flags: WatchFlags) -> Result<i32, Errno> {
            let kind = rustix::fs::statfs(path)?.f_type;
            let is_local = LOCAL
                .iter()
                .any(|&it| i128::from(kind) & 0xffff_ffff == i128::from(it));
            let inotify = self.inotify.as_ref().filter(|_| is_local);
            inotify::add_watch(inotify.ok_or(Errno::NOTSUP)?, path, flags)
        }

        fn remove(&self, watch: i32) {
            // Ignore errors: deleting a file has already removed its watch.
            let _ = self
                .inotify
                .as_ref()
                .map(|it| inotify::remove_watch(it, watch));
        }

        /// Watches a file. Returns `true` only if it was already watched, so that no change can have been missed.
        pub(crate) fn watch_file(&mut self, part: &Part) -> bool {
            if self.watches.contains_key(&part.identity) {
                return true;
            }
            let flags = WatchFlags::MODIFY | WatchFlags::ATTRIB | WatchFlags::MOVE_SELF;
            if let Ok(watch) = self.add(&part.path, flags)
                && !self.files.contains_key(&watch)
            {
                if matches!(Part::at(&part.path), Ok(Some(now)) if now.is_same_file(part)) {
                    self.watches.insert(part.identity, watch);
                    self.files.insert(watch, part.identity);
                } else {
                    self.remove(watch);
                }
            }
            false
        }

        /// Watches the entries of `trail`, and removes all other watches except those of `files`. Returns `true` only
        /// if all entries were already watched, so that no change can have been missed.
        pub(crate) fn watch_only(&mut self, trail: Trail, files: &HashSet<Identity>) -> bool {
            let mut names = HashMap::<PathBuf, HashSet<_>>::new();
            for (directory, name) in trail.entries {
                names.entry(directory).or_default().insert(name);
            }
            let own = WatchFlags::MOVE_SELF
                | WatchFlags::DELETE_SELF
                | WatchFlags::ONLYDIR
                | WatchFlags::MASK_ADD;
            let all = own | WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE;
            let (mut directories, mut is_complete) = (HashMap::<_, HashSet<_>>::new(), true);
            for (directory, names) in names {
                let has_entries = names
                    .iter()
                    .any(|it| it.as_ref().is_none_or(|it| !it.is_empty()));
                match self.add(&directory, if has_entries { all } else { own }) {
                    Ok(watch) => {
                        let known = self.directories.get(&watch);
                        is_complete &=
                            known.is_some_and(|it| it.contains(&None) || it.is_superset(&names));
                        directories.entry(watch).or_default().extend(names);
                    }
                    // The parent's watch covers a missing directory. If it vanished after the search, an event was
                    // missed.
                    Err(Errno::NOENT | Errno::NOTDIR) => {
                        is_complete &= !names.contains(&Some(OsString::new()))
                    }
                    Err(_) => is_complete = false,
                }
            }
            let unused = self
                .watches
                .extract_if(|identity, _| !files.contains(identity));
            let mut unused: Vec<_> = unused.map(|it| it.1).collect();
            unused.extend(
                self.directories
                    .keys()
                    .filter(|it| !directories.contains_key(it)),
            );
            for watch in unused {
                self.files.remove(&watch);
                self.remove(watch);
            }
            self.directories = directories;
            is_complete
        }

        /// Sleeps for a time, or until the waker is dropped.
        pub(crate) fn sleep(&self, time: Duration) {
            wait(&mut [PollFd::new(&self.woken, PollFlags::IN)], time);
        }

        /// Like [`Watcher::sleep`], but returns early when an event arrives.
        pub(crate) fn wait(&mut self, time: Duration) -> Events {
            let mut events = Events::default();
            let Some(inotify) = &self.inotify else {
                self.sleep(time);
                return events;
            };
            let woken = PollFd::new(&self.woken, PollFlags::IN);
            wait(&mut [woken, PollFd::new(inotify, PollFlags::IN)], time);
            let mut buffer = [MaybeUninit::uninit(); 16 << 10];
            let mut reader = inotify::Reader::new(inotify, &mut buffer);
            // Limit the number of events, so that busy writers cannot keep this loop running forever.
            let mut left = 20_000_u32;
            while (left > 0 || !reader.is_buffer_empty())
                && let Ok(event) = reader.next()
            {
                left = left.saturating_sub(1);
                let (watch, flags) = (event.wd(), event.events());
                let name = event
                    .file_name()
                    .map(|it| OsStr::from_bytes(it.to_bytes()).to_owned());
                let names = self.directories.get(&watch);
                events.has_moves |= flags.contains(ReadFlags::QUEUE_OVERFLOW)
                    || names.is_some_and(|it| {
                        name.is_none() || it.contains(&None) || it.contains(&name)
                    });
                events.files.extend(self.files.get(&watch));
                if flags.contains(ReadFlags::IGNORED)
                    && let Some(file) = self.files.remove(&watch)
                {
                    self.watches.remove(&file);
                    // Force a search: a new file may have reused the inode, and been wrongly considered watched.
                    events.has_moves = true;
                }
            }
            events
        }
    }

    fn wait(sources: &mut [PollFd<'_>], time: Duration) {
        // Ignore errors such as EINTR: the caller waits again.
        let _ = poll(sources, Timespec::try_from(time).ok().as_ref());
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use std::{
        collections::HashSet,
        io,
        sync::mpsc::{Receiver, Sender, channel},
        time::Duration,
    };

    use super::Events;
    use crate::{Identity, part::Part, pattern::Trail};

    /// Ends all waits when it is dropped.
    pub type Waker = Sender<()>;

    pub(crate) struct Watcher(Receiver<()>);

    impl Watcher {
        pub(crate) fn new() -> io::Result<(Self, Waker)> {
            let (waker, woken) = channel();
            Ok((Self(woken), waker))
        }

        pub(crate) fn watch_file(&mut self, _: &Part) -> bool {
            false
        }

        pub(crate) fn watch_only(&mut self, _: Trail, _: &HashSet<Identity>) -> bool {
            false
        }

        pub(crate) fn sleep(&self, time: Duration) {
            let _ = self.0.recv_timeout(time);
        }

        pub(crate) fn wait(&mut self, time: Duration) -> Events {
            self.sleep(time);
            Events::default()
        }
    }
}
