//! A machine that has a file system on a disk that can fail.

use std::{
    fs::{self, File},
    io::Write,
    path::PathBuf,
    process::Command,
    sync::Arc,
};

use fastrand::Rng;
use rustix::fs::{FallocateFlags, fallocate};
use tempfile::TempDir;

use crate::{
    disk::{Disk, Failure, Fault, PAGE_BYTES, Pages},
    served::Served,
};

#[derive(Clone, Copy, Debug)]
pub(crate) enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    /// Returns the command that creates the file system, and the smallest possible size of its disk in bytes.
    fn make(self) -> (&'static str, u64) {
        match self {
            // Disable lazy initialization, which would write to the disk in the background during the test.
            Self::Ext4 => (
                "mkfs.ext4 -q -F -b 4096 -m 0 -J size=4 -E nodiscard,lazy_itable_init=0,lazy_journal_init=0",
                32 << 20,
            ),
            Self::Xfs => ("mkfs.xfs -q -f -K", 300 << 20),
        }
    }
}

/// A simulated disk with a file system for the log.
pub(crate) struct Machine {
    // The fields are dropped in this order.
    mounted: Option<Mounted>,
    served: Served,
    pub(crate) disk: Arc<Disk>,
    scratch: TempDir,
    new: Pages,
}

impl Machine {
    /// Creates the disk and the file system. If that is not possible here, the error says what is missing.
    pub(crate) fn new(kind: FileSystem) -> Result<Self, String> {
        let scratch = TempDir::new().unwrap();
        let (make, bytes) = kind.make();
        let disk = Arc::new(Disk::new(bytes));
        let served = Served::new(Arc::clone(&disk), scratch.path().join("disk"));
        let served = served.map_err(|e| format!("FUSE: {e}"))?;
        run(&format!("{make} {}", served.path.display()))?;
        fs::create_dir(scratch.path().join("mounted")).unwrap();
        let mut machine = Self {
            mounted: None,
            served,
            disk,
            scratch,
            new: Pages::new(),
        };
        machine.try_to_mount()?;
        fs::create_dir(machine.directory()).unwrap();
        // `mkfs.xfs` zeroes the pages that the first file will get, so writes to them count as `WriteTables`. Occupy
        // them with a dummy file, so that the log does not get them.
        fs::write(machine.path("first"), vec![1; 128 << 10]).unwrap();
        machine.unmount();
        machine.new = machine.disk.formatted();
        Ok(machine)
    }

    /// Starts again with an empty file system.
    pub(crate) fn begin(&mut self) {
        self.disk.heal();
        self.start_with(self.new.clone());
    }

    /// Mounts a disk with this content.
    pub(crate) fn start_with(&mut self, pages: Pages) {
        self.unmount();
        self.disk.replace(pages);
        self.try_to_mount().unwrap();
    }

    /// Cuts the power, and starts again with what the disk has kept.
    pub(crate) fn cut_power(&mut self, rng: &mut Rng) {
        let pages = self.disk.cut_power(rng);
        self.start_with(pages);
        // The power cut may have restored the file that filled the disk.
        self.remove_filler();
    }

    fn try_to_mount(&mut self) -> Result<(), String> {
        let on = self.path("");
        run(&format!(
            "mount -o loop {} {}",
            self.served.path.display(),
            on.display()
        ))?;
        self.mounted = Some(Mounted(on));
        Ok(())
    }

    /// Unmounts the file system, so that none of its pages stay cached. All files have to be closed.
    pub(crate) fn unmount(&mut self) {
        if let Some(mounted) = &self.mounted {
            run(&format!("umount {}", mounted.0.display())).unwrap();
            std::mem::forget(self.mounted.take());
        }
    }

    /// Starts a fault, which lasts until [`Self::heal`] is called.
    pub(crate) fn fail(&self, fault: Fault) {
        if fault.failure == Failure::Full {
            self.fill(fault.after * PAGE_BYTES as u64);
        } else {
            self.disk.fail(fault);
        }
    }

    /// Clears all faults. Returns whether an operation failed or the disk was filled.
    pub(crate) fn heal(&self) -> bool {
        self.disk.heal() | self.remove_filler()
    }

    /// Fills the disk until only `free_bytes` are free.
    pub(crate) fn fill(&self, free_bytes: u64) {
        let filler = File::create(self.path("filler")).unwrap();
        let (mut filled, mut more) = (0, 256 << 20);
        while more >= PAGE_BYTES as u64 {
            match fallocate(&filler, FallocateFlags::empty(), filled, more) {
                Ok(()) => filled += more,
                Err(_) => more /= 2,
            }
        }
        filler.set_len(filled.saturating_sub(free_bytes)).unwrap();
    }

    fn remove_filler(&self) -> bool {
        fs::remove_file(self.path("filler")).is_ok()
    }

    /// Whether files can be written. A file system that failed to read or write its own tables refuses all writes until
    /// it is mounted again.
    pub(crate) fn takes_files(&self) -> bool {
        let probe = self.path("probe");
        let written = File::create(&probe).and_then(|mut file| {
            file.write_all(&[1; PAGE_BYTES])?;
            file.sync_all()
        });
        fs::remove_file(&probe).is_ok() && written.is_ok()
    }

    /// Returns the directory of the log.
    pub(crate) fn directory(&self) -> PathBuf {
        self.path("log")
    }

    /// Mounts an overlay that writes to the directory of the log, as a container does.
    pub(crate) fn overlay(&self) -> Result<Mounted, String> {
        let [lower, upper, work, merged] = ["lower", "log", "work", "merged"].map(|name| {
            fs::create_dir_all(self.path(name)).unwrap();
            self.path(name).display().to_string()
        });
        run(&format!(
            "mount -t overlay -o lowerdir={lower},upperdir={upper},workdir={work} overlay {merged}"
        ))?;
        Ok(Mounted(merged.into()))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join("mounted").join(name)
    }
}

/// A mounted file system. Dropping it unmounts the file system.
pub(crate) struct Mounted(pub(crate) PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = run(&format!("umount -l {}", self.0.display()));
    }
}

/// Runs a program until it ends. If the program fails, returns its standard error.
fn run(command: &str) -> Result<(), String> {
    let mut words = command.split(' ');
    let mut program = Command::new(words.next().expect("its name"));
    let output = program.args(words).output();
    let output = output.map_err(|e| format!("{command}: {e}"))?;
    if output.status.success() {
        return Ok(());
    }
    let told = String::from_utf8_lossy(&output.stderr);
    Err(format!("{command}: {}", told.trim()))
}
