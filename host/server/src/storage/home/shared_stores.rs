//! Copies sealed stores to another file system, so that those which forks share are shared in the copy too.

use std::{
    collections::HashMap,
    fs::{self, File, Metadata},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::SystemTime,
};

use crate::{
    lock,
    system::{Identity, copy_owner, inode_of},
};

/// Identifies the content of a file. An inode's number alone may be reused.
pub(crate) type Version = (Identity, u64, SystemTime);
/// The first copy of a store. Locked while it is written.
type FirstCopy = Mutex<Option<(PathBuf, Version)>>;

/// The copies of the stores that have several names.
#[derive(Default)]
pub(crate) struct SharedStores(Mutex<HashMap<Version, Arc<FirstCopy>>>);

impl SharedStores {
    /// Copies a sealed store, or links `to` to an earlier copy of it.
    pub(crate) fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut source = File::open(from)?;
        let found = source.metadata()?;
        let Some(version) = shared_version(&found) else {
            return io::copy(&mut source, &mut File::create(to)?).map(drop);
        };
        let first = Arc::clone(lock(&self.0).entry(version).or_default());
        let first = &mut *lock(&first);
        if let Some((path, copied)) = first
            && fs::hard_link(path, to).is_ok()
        {
            // A new attempt to copy the first stream may have replaced the file.
            if version_of(&fs::metadata(to)?) == Some(*copied) {
                return Ok(());
            }
            fs::remove_file(to)?;
        }
        let mut copy = File::create(to)?;
        io::copy(&mut source, &mut copy)?;
        // Set these now: once the file has a second name, the copy takes it for the source's, and leaves it alone.
        // Ignore errors: only root can give a file away, and not every file system has modes.
        let _ = copy.set_modified(version.2);
        let _ = copy.set_permissions(found.permissions());
        copy_owner(&found, &copy);
        *first = version_of(&copy.metadata()?).map(|it| (to.to_owned(), it));
        Ok(())
    }
}

/// Returns `None` unless the file has several names.
pub(crate) fn shared_version(file: &Metadata) -> Option<Version> {
    version_of(file).filter(|_| inode_of(file).is_some_and(|(_, links)| links > 1))
}

fn version_of(file: &Metadata) -> Option<Version> {
    Some((inode_of(file)?.0, file.len(), file.modified().ok()?))
}
