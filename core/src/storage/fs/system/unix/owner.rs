//! The owner of a log's files.
//!
//! An administrator may work on a service's log as another user, and the service must still be able to use the files.
//! So a new file gets the owner, group and mode of the log's existing files, as far as the process may set them.
//! Everything else that root creates, such as a server's metadata and its streams' directories, gets the owner of its
//! directory.

use std::{
    fs::{self, File, Metadata, OpenOptions, Permissions},
    io,
    os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt},
    path::Path,
};

use rustix::{
    fs::{Mode, OFlags},
    process::geteuid,
};

use super::{file_metadata, metadata, off_standard_streams, symlink_metadata, uninterrupted};

/// The mode of a directory in which everyone may create files, but only remove their own, such as `/tmp`.
const STICKY: u32 = 0o1000;
/// How many times to look for the newest store again if a writer removes it in the meantime.
const LOOKS_MAX: u32 = 100;

/// The owner, group and mode of a file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Owner {
    user: u32,
    group: u32,
    /// `None` means the default mode of new files.
    mode: Option<u32>,
}

impl Owner {
    /// Returns the owner, group and mode of the newest store in a log's directory. If there is no store, returns the
    /// owner and group of the directory.
    pub(super) fn of_log(directory: &Path) -> io::Result<Self> {
        for _ in 0..LOOKS_MAX {
            match Self::of_newest(directory) {
                // A writer has just removed the newest store, so look again.
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                found => return found,
            }
        }
        Self::of_newest(directory)
    }

    fn of_newest(directory: &Path) -> io::Result<Self> {
        let mut newest = None;
        let entries = uninterrupted(|| fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>())?;
        for name in entries.iter().map(fs::DirEntry::file_name) {
            let base = name.to_str().and_then(|name| name.strip_suffix(".store"));
            let base = base.and_then(|base| base.parse::<u64>().ok());
            newest = newest.max(base.map(|base| (base, name)));
        }
        let newest = newest.map(|(_, name)| symlink_metadata(&directory.join(name)));
        Ok(match newest.transpose()? {
            // The log's owner must always be able to read and write the new file.
            Some(found) if found.is_file() => Self::of(&found, Some(found.mode() & 0o777 | 0o600)),
            _ => {
                let found = metadata(directory)?;
                Self::of(
                    &found,
                    is_foreign(&found).then(|| found.mode() & 0o664 | 0o600),
                )
            }
        })
    }

    /// Returns the owner for a new file at `path`, or `None` to keep the default. Only root can change a file's owner,
    /// so for other users this returns `None` after one system call.
    pub(super) fn of_new_file(path: &Path, mode_max: u32) -> Option<Self> {
        let owner = Self::of_log(foreign_parent(path)?.0).ok()?;
        let mode = Some(owner.mode? & mode_max);
        Self { mode, ..owner }.unless_root()
    }

    /// If root has just created the directory `path`, sets its owner to that of its parent.
    pub(crate) fn give_new_directory(path: &Path) {
        let owner = foreign_parent(path).and_then(|(parent, found)| {
            let mode = Some(found.mode() & 0o2775 | 0o700);
            // If the parent belongs to root and is world-writable, take the owner from the log's files.
            match found.uid() == 0 && found.mode() & 0o002 != 0 {
                true => Self {
                    mode,
                    ..Self::of_log(parent).ok()?
                },
                false => Self::of(&found, mode),
            }
            .unless_root()
        });
        // Do not follow links: the parent's owner could have replaced the directory with one.
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        if let Some(owner) = owner
            && let Ok(directory) = uninterrupted(|| rustix::fs::open(path, flags, Mode::empty()))
        {
            owner.take(&directory.into());
        }
    }

    fn unless_root(self) -> Option<Self> {
        Some(self).filter(|it| (it.user, it.group) != (0, 0))
    }

    fn of(found: &Metadata, mode: Option<u32>) -> Self {
        Self {
            user: found.uid(),
            group: found.gid(),
            mode,
        }
    }

    /// Creates a file with this owner, group and mode. `options` must have `create` or `create_new` set.
    pub(super) fn make_file(self, options: &mut OpenOptions, path: &Path) -> io::Result<File> {
        // Set the mode at creation. Otherwise a user without access to the log could open the file before `take`
        // restricts it.
        let file = off_standard_streams(options.mode(self.mode.unwrap_or(0o666)).open(path)?)?;
        self.take(&file);
        Ok(file)
    }

    /// Gives an open file or directory this owner, group and mode, as far as the process may set them.
    fn take(self, file: &File) {
        let Ok(found) = file_metadata(file) else {
            return;
        };
        let has_group = found.gid() == self.group || fchown(file, None, Some(self.group)).is_ok();
        if let Some(mode) = self.mode {
            // If the group could not be set, give the file's present group no access.
            let mode = if has_group { mode } else { mode & !0o070 };
            if found.mode() & 0o7777 != mode {
                let _ = file.set_permissions(Permissions::from_mode(mode));
            }
        }
        // Set the owner last, because the process may then no longer be allowed to change the group and mode.
        if found.uid() != self.user {
            let _ = fchown(file, Some(self.user), None);
        }
    }
}

fn fchown(file: &File, user: Option<u32>, group: Option<u32>) -> io::Result<()> {
    uninterrupted(|| std::os::unix::fs::fchown(file, user, group))
}

/// Returns whether this process is root, and the directory is owned or writable by another user, and not sticky.
fn is_foreign(directory: &Metadata) -> bool {
    let others = if directory.gid() == 0 { 0o002 } else { 0o022 };
    let is_of_another = directory.uid() != 0 || directory.mode() & others != 0;
    is_of_another && directory.mode() & STICKY == 0 && geteuid().is_root()
}

/// Returns the directory of `path` if it [`is_foreign`].
fn foreign_parent(path: &Path) -> Option<(&Path, Metadata)> {
    let parent = path.parent().filter(|_| geteuid().is_root())?;
    let parent = if parent.as_os_str().is_empty() {
        Path::new(".")
    } else {
        parent
    };
    Some((parent, metadata(parent).ok().filter(is_foreign)?))
}

/// The owners of a log's directory and files, for a copy that will replace the log.
#[derive(Debug)]
pub(crate) struct LogOwner {
    directory: Owner,
    files: Owner,
}

impl LogOwner {
    pub(crate) fn of(log: &Path) -> io::Result<Self> {
        let directory = metadata(log)?;
        Ok(Self {
            files: Owner::of_log(log)?,
            directory: Owner::of(&directory, Some(directory.mode() & 0o7777 | 0o700)),
        })
    }

    /// Gives a file of a copy the same owner, group and mode as the log's files.
    pub(crate) fn take_file(&self, file: &File) -> io::Result<()> {
        // A file with a second name is a hard link to one of the log's own files, so do not change it.
        if file_metadata(file)?.nlink() == 1 {
            self.files.take(file);
        }
        Ok(())
    }

    /// Gives a copy's directory the same owner, group and mode as the log's.
    pub(crate) fn take_directory(&self, copy: &Path) -> io::Result<()> {
        self.directory.take(&File::open(copy)?);
        Ok(())
    }
}
