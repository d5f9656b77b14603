//! An outbox on a real, small disk.
#![cfg(target_os = "linux")]

use std::{
    env, fs,
    io::{self, Write},
    path::{Path, PathBuf},
    process::Command,
    thread,
};

use futures_lite::future::block_on;
use proglog::{
    Durability, Error, Log, Offset, Options, Result,
    storage::{FileAccess, FsBackend},
};

const DISK_BYTES: u64 = 4 << 20;

/// Runs the current test again, in a process that has a tmpfs of its own. Returns its path only in that process.
fn small_disk() -> Option<PathBuf> {
    if let Some(disk) = env::var_os("SMALL_DISK") {
        return Some(disk.into());
    }
    let (disk, test) = (tempfile::tempdir().unwrap(), thread::current());
    let name = test.name().unwrap();
    let script = format!(r#"mount -t tmpfs -o size={DISK_BYTES} tmpfs "$SMALL_DISK" && "$@""#);
    let run = |program: &Path| {
        let mut command = Command::new("unshare");
        command
            .args(["-rm", "sh", "-c", &script, "sh"])
            .arg(program);
        command
            .args(["--exact", name])
            .env("SMALL_DISK", disk.path())
            .output()
    };
    if run(Path::new("true")).is_ok_and(|it| it.status.success()) {
        let output = run(&env::current_exe().unwrap()).unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(
            printed.contains("ok. 1 passed"),
            "{}: {printed}",
            output.status
        );
    } else {
        // Do not use `eprintln!`: the output of a test that passes is hidden.
        let line = format!("\nSKIPPED {name}: needs the right to mount\n");
        io::stderr().write_all(line.as_bytes()).unwrap();
    }
    None
}

fn ship(log: &Log) -> Result<u64> {
    log.ship_with(|_, _| Ok(()))
}

fn is_full(e: &Error) -> bool {
    matches!(e, Error::Io { source, .. } if source.kind() == io::ErrorKind::StorageFull)
}

/// Appends events of this size until the disk is full. Returns their number.
fn fill(log: &Log, bytes: u64) -> u64 {
    let (event, first) = (vec![7; bytes.try_into().unwrap()], log.next_offset());
    loop {
        if let Err(e) = log.append(&event) {
            assert!(is_full(&e), "{e}");
            return log.next_offset().0 - first.0;
        }
    }
}

fn fill_by_another(disk: &Path) {
    let mut file = fs::File::create(disk.join("other")).unwrap();
    io::copy(&mut io::repeat(7), &mut file).unwrap_err();
}

#[test]
fn an_outbox_that_filled_its_disk_ships_and_takes_appends_again() -> Result<()> {
    let Some(disk) = small_disk() else {
        return Ok(());
    };
    for options in [Options::new(), Options::new().segment_bytes_max(1 << 20)] {
        for durability in [
            Durability::Synced,
            Durability::Written,
            Durability::Buffered,
        ] {
            for (bytes, openings) in [(1000, 0), (3000, 4), (100_000, 0)] {
                println!("{options:?}, {durability:?}, {bytes} bytes");
                let open =
                    || Log::open(disk.join("outbox"), options.clone().durability(durability));
                let mut taken: u64 = (0..openings).map(|_| fill(&open().unwrap(), bytes)).sum();
                let outbox = open()?;
                for _ in 0..3 {
                    taken += fill(&outbox, bytes);
                    assert!(taken * bytes > DISK_BYTES * 2 / 3, "{taken}");
                    assert_eq!((outbox.undelivered()?, ship(&outbox)?), (taken, taken));
                    taken = 0;
                }
                outbox.remove()?;
            }
        }
    }
    Ok(())
}

#[test]
fn the_indexes_of_unsealed_segments_do_not_take_the_margin() -> Result<()> {
    let Some(disk) = small_disk() else {
        return Ok(());
    };
    // Without threads, three full segments stay unsealed. Tiny events make their indexes larger than the margin.
    let files = FsBackend::open(disk.join("outbox"))?.file_access(FileAccess::Calls);
    let options = Options::new().segment_bytes_max(512 << 10);
    let outbox = Log::open_on(files, options.durability(Durability::Written))?;
    let taken = fill(&outbox, 1);
    assert_eq!(ship(&outbox)?, taken);
    Ok(())
}

#[test]
fn delivered_events_give_way_only_when_space_runs_out() -> Result<()> {
    let Some(disk) = small_disk() else {
        return Ok(());
    };
    let outbox = Log::open(disk.join("outbox"), Options::new())?;
    for n in 0..3 * DISK_BYTES / 4000 {
        // The newest event always waits, so the active segment is never delivered whole.
        let newest = outbox.append(&[7; 4000])?;
        let shipped = outbox.ship_with(|_, it| {
            if it.offset() < newest {
                Ok(())
            } else {
                Err(Error::Closed)
            }
        });
        assert!(matches!(shipped, Err(Error::Closed)), "{shipped:?}");
        assert!(
            outbox.lowest_offset() == Offset(0) || n * 4000 > DISK_BYTES * 4 / 5,
            "{n}"
        );
    }
    let taken = fill(&outbox, 4000);
    assert!(taken * 4000 > DISK_BYTES * 2 / 3, "{taken}");
    assert_eq!(ship(&outbox)?, taken + 1);
    Ok(())
}

#[test]
fn on_a_disk_that_another_filled_only_the_first_cursor_needs_space() -> Result<()> {
    let Some(disk) = small_disk() else {
        return Ok(());
    };
    let open = || Log::open(disk.join("outbox"), Options::new());
    open()?.append_batch([&[7; 4000]; 100])?;
    fill_by_another(&disk);
    let outbox = open()?;
    let refusal: Error = outbox
        .ship_with(|_, _| panic!("its key is not stored"))
        .unwrap_err();
    assert!(
        is_full(&refusal) && refusal.to_string().contains("cursor"),
        "{refusal}"
    );
    fs::remove_file(disk.join("other")).unwrap();
    assert_eq!(ship(&outbox)?, 100);
    outbox.append_batch([&[7; 4000]; 100])?;
    outbox.close()?;
    fill_by_another(&disk);
    let outbox = open()?;
    assert_eq!(ship(&outbox)?, 100);
    assert!(fill(&outbox, 4000) > 100);
    Ok(())
}

#[test]
fn no_awaited_append_takes_the_place_of_one_that_the_disk_has_refused() -> Result<()> {
    let Some(disk) = small_disk() else {
        return Ok(());
    };
    let log = Log::open(disk.join("log"), Options::new())?;
    let mut refused = log.append_async(&vec![7; 5 << 20]);
    let queued = log.append_async("beside it");
    assert!(is_full(&block_on(queued).unwrap_err()));
    assert!(is_full(
        &block_on(log.append_async("after it")).unwrap_err()
    ));
    assert!(is_full(&block_on(&mut refused).unwrap_err()));
    assert_eq!(block_on(log.append_async("knowing of it"))?, Offset(0));
    Ok(())
}

#[test]
fn reserved_space_is_not_kept_for_the_cursor() -> Result<()> {
    let Some(disk) = small_disk() else {
        return Ok(());
    };
    let log = Log::open(
        disk.join("log"),
        Options::new().durability(Durability::Written),
    )?;
    log.reserve(32 << 10)?;
    fill_by_another(&disk);
    assert!(fill(&log, 1000) >= 30);
    Ok(())
}

#[test]
fn a_sync_uses_the_space_that_full_segments_have_preallocated() -> Result<()> {
    let Some(disk) = small_disk() else {
        return Ok(());
    };
    // Without threads, the first segment stays unsealed until the sync.
    let files = FsBackend::open(disk.join("log"))?.file_access(FileAccess::Calls);
    let log = Log::open_on(files, Options::new().index_bytes_max(12))?;
    log.reserve(1 << 20)?;
    log.append_with("first", Durability::Buffered)?;
    log.append_with("second", Durability::Buffered)?;
    fill_by_another(&disk);
    log.sync()?;
    assert_eq!(log.durable_offset(), Offset(2));
    Ok(())
}
