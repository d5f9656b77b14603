//! A log on a disk that fails loses no acknowledged record, and neither does a server with many busy streams. The tests
//! use ext4 and XFS, on a disk that is full or on which single reads, writes and flushes fail. After a failed write, Linux
//! treats its cached pages as if they had been written. So the tests drop the page cache before they check the log.
//!
//! `PROGLOG_FAILING_DISK_ROUNDS` is the number of faults to try for each file system and engine; a million covers every
//! fault. `PROGLOG_SEED` selects a different sample. To reproduce a failure, set the
//! `PROGLOG_FAILING_DISK_CASE` that it prints.

#[cfg(target_os = "linux")]
mod disk;
#[cfg(target_os = "linux")]
mod held;
#[cfg(target_os = "linux")]
mod life;
#[cfg(target_os = "linux")]
mod machine;
#[cfg(target_os = "linux")]
mod mapped;
#[cfg(target_os = "linux")]
mod process;
#[cfg(target_os = "linux")]
mod search;
#[cfg(target_os = "linux")]
mod sectors;
#[cfg(target_os = "linux")]
mod served;
#[cfg(target_os = "linux")]
mod streams;
#[cfg(target_os = "linux")]
mod trusting;
#[cfg(target_os = "linux")]
mod unwritten;

#[cfg(not(target_os = "linux"))]
fn main() {}

#[cfg(target_os = "linux")]
fn main() -> std::process::ExitCode {
    if process::is_log_process() {
        process::perform_tasks();
        return std::process::ExitCode::SUCCESS;
    }
    let needed = "root with CAP_SYS_ADMIN, and `unshare` of util-linux";
    proglog_tests::mounts::run(&["-m"], needed, trials)
}

#[cfg(target_os = "linux")]
fn trials(may_mount: bool) -> Vec<libtest_mimic::Trial> {
    use libtest_mimic::Trial;
    use machine::{FileSystem, Machine};

    let mut trials = Vec::new();
    for kind in [FileSystem::Ext4, FileSystem::Xfs] {
        let report = |e: &_| eprintln!("{kind:?} cannot be mounted here: {e}");
        let is_ignored = !may_mount || Machine::new(kind).inspect_err(report).is_err();
        for (engine, native) in [("native", true), ("wasm", false)] {
            let mut add = |name: &str, run: fn(FileSystem, bool) -> Result<(), String>| {
                let name = format!("{name}::{kind:?}_{engine}").to_lowercase();
                let trial = Trial::test(name, move || Ok(run(kind, native)?));
                trials.push(trial.with_ignored_flag(is_ignored));
            };
            add("nothing_acknowledged_is_lost", search::of_log);
            // The native log writes nothing in the background at this size.
            if !native {
                add(
                    "a_failure_in_the_background_is_reported",
                    search::of_steady_load,
                );
                add("a_mapped_read_survives_a_bad_sector", mapped::read);
                add("mapped_writes_report_failures", mapped::write);
            }
            add(
                "recovery_copies_only_after_a_failed_write",
                search::of_recovery,
            );
            if native {
                add(
                    "a_recovery_that_trusts_the_cache_is_caught",
                    search::of_planted_recovery,
                );
            }
            add(
                "lost_bytes_are_not_confirmed_on_a_full_disk",
                unwritten::wait_for_space,
            );
            add("busy_streams_lose_nothing", search::of_server);
            add("a_bad_sector_is_read_around", sectors::read_around);
        }
    }
    trials
}
