//! The ways in which a workload makes calls fail.

use fastrand::Rng;
use proglog::testing::{Fault, FaultBackend};

use super::change::pick;

pub(super) enum Faults {
    None,
    /// The log is on this disk instead of in the subject's directory.
    Disk(FaultBackend),
    /// The process runs out of file descriptors. Unlike a simulated disk, this also reaches the sandbox.
    #[cfg(target_os = "linux")]
    Descriptors,
}

impl Faults {
    pub(super) fn disk(rng: &mut Rng) -> Self {
        let disk = FaultBackend::with_sector_bytes(pick(rng, [64, 512]));
        Self::Disk(if rng.bool() {
            disk.with_windows_rules()
        } else {
            disk
        })
    }

    /// Runs `call`, at times with a fault. Returns its result, and a description of the fault.
    pub(super) fn during<T>(&self, rng: &mut Rng, call: impl FnOnce() -> T) -> (T, Option<String>) {
        match self {
            Self::Disk(disk) if rng.u8(0..3) == 0 => {
                let operations = pick(rng, [3, 8, 30]);
                let delay = rng.u64(0..operations);
                let fault = pick(
                    rng,
                    [
                        Fault::Error,
                        Fault::Half,
                        Fault::Full,
                        Fault::After,
                        Fault::After,
                    ],
                );
                let at = disk.operations() + delay;
                disk.fail(at, fault);
                let result = call();
                disk.heal();
                let has_struck = disk.operations() > at;
                (
                    result,
                    has_struck.then(|| format!("Fault::{fault:?} at operation {delay}")),
                )
            }
            #[cfg(target_os = "linux")]
            Self::Descriptors if rng.u8(0..3) == 0 => {
                use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
                use std::os::fd::AsRawFd;

                // New files get the lowest free numbers, so exactly `free` numbers are free below that of the last.
                let free = pick(rng, [0, 1, 1, 2, 3, 4]);
                let files = [(); 5].map(|()| std::fs::File::open("/dev/null").unwrap());
                let current = u64::try_from(files[free].as_raw_fd()).ok();
                drop(files);
                let limit = getrlimit(Resource::Nofile);
                setrlimit(Resource::Nofile, Rlimit { current, ..limit }).unwrap();
                let result = call();
                setrlimit(Resource::Nofile, limit).unwrap();
                (result, Some(format!("{free} free descriptors")))
            }
            _ => (call(), None),
        }
    }
}
