//! Gives a copy's files the modification times of their originals, so that a backup program skips the unchanged ones.

use std::{
    fs::File,
    path::Path,
    time::{Duration, SystemTime},
};

use crate::storage::home::disk::Disk;

/// A file can change without getting a new time for this long: a tick of the kernel's clock, or on some file systems
/// two seconds.
const TICK: Duration = Duration::from_millis(20);
const COARSE_TICK: Duration = Duration::from_secs(2);

/// The modification times of a log's files before it was copied.
#[derive(Default)]
pub(super) struct Times(Vec<(String, SystemTime)>);

impl Times {
    /// Leaves out the files that have only just changed: another content could still get the same time.
    pub(super) fn of(disk: &dyn Disk, directory: &Path) -> Self {
        let now = SystemTime::now();
        let is_settled = |time: &SystemTime| {
            let is_coarse = time
                .duration_since(SystemTime::UNIX_EPOCH)
                .is_ok_and(|it| it.subsec_nanos() == 0);
            now.duration_since(*time)
                .is_ok_and(|it| it > if is_coarse { COARSE_TICK } else { TICK })
        };
        let with_time = |name: String| {
            let time = modified(disk, &directory.join(&name)).filter(is_settled)?;
            Some((name, time))
        };
        let names = disk.names(directory).unwrap_or_default();
        Self(names.into_iter().filter_map(with_time).collect())
    }

    /// Leaves a file out, because its copy has another content.
    pub(super) fn skip(&mut self, name: &str) {
        self.0.retain(|it| it.0 != name);
    }

    /// Sets the times in `to` of the files that have not changed in `from` meanwhile.
    pub(super) fn apply(self, disk: &dyn Disk, from: &Path, to: &Path) {
        for (name, time) in self.0 {
            let copy = to.join(&name);
            if disk
                .metadata(&copy)
                .is_some_and(|it| it.is_file() && it.modified().ok() != Some(time))
                && modified(disk, &from.join(&name)) == Some(time)
            {
                // Ignore errors: a backup program then only reads the file again.
                let _ =
                    (File::options().write(true).open(copy)).and_then(|it| it.set_modified(time));
            }
        }
    }
}

fn modified(disk: &dyn Disk, file: &Path) -> Option<SystemTime> {
    disk.metadata(file)?.modified().ok()
}
