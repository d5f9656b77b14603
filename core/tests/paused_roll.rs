//! A compaction must not take a segment for sealed while another thread is still rolling it. This test has a program of
//! its own, because its allocator stands in for the scheduler: it pauses the appending thread at one allocation.

#[allow(dead_code, reason = "the log's tests use the rest")]
#[path = "log/hooked.rs"]
mod hooked;

use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
    sync::{
        atomic::{AtomicBool, Ordering::SeqCst},
        mpsc,
    },
    thread,
    time::Duration,
};

use proglog::{
    Durability, Log, NewRecord, Offset, Options, Result, maintain::Compaction,
    storage::MemoryBackend,
};

use crate::hooked::{Hooked, Moment};

thread_local!(static ALLOCATIONS_LEFT: Cell<i64> = const { Cell::new(-1) });
static HAS_PAUSED: AtomicBool = AtomicBool::new(false);

struct Pausing;

#[global_allocator]
static ALLOCATOR: Pausing = Pausing;

#[allow(unsafe_code, reason = "an allocator has no safe interface")]
// SAFETY: both methods pass their arguments to the system's allocator.
unsafe impl GlobalAlloc for Pausing {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if ALLOCATIONS_LEFT.replace(ALLOCATIONS_LEFT.get() - 1) == 0 {
            HAS_PAUSED.store(true, SeqCst);
            thread::sleep(Duration::from_millis(20));
        }
        // SAFETY: the caller keeps the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: the caller keeps the same contract.
        unsafe { System.dealloc(memory, layout) }
    }
}

#[test]
fn a_compaction_during_a_roll_does_not_poison_the_log() -> Result<()> {
    for allocation in 0..50 {
        let moment = Moment::default();
        let passing = moment.clone();
        // The log asks for the free space after the compaction's sync, and holds no lock then.
        let mut files = Hooked::new(MemoryBackend::new(), move |operation, _, _| {
            if operation == "free space" {
                passing.pass();
            }
        });
        files.preallocates = true;
        let options = Options::new().segment_bytes_max(200);
        let log = Log::open_on(files, options.durability(Durability::Written))?;
        log.append_batch(["old", "new"].map(|it| NewRecord::new(it).key("k")))?;
        let (clone, (done, appended)) = (log.clone(), mpsc::channel());
        HAS_PAUSED.store(false, SeqCst);
        moment.set(0, move || {
            thread::spawn(move || {
                ALLOCATIONS_LEFT.set(allocation);
                let offset = clone.append(&[0_u8; 190]);
                ALLOCATIONS_LEFT.set(-1);
                HAS_PAUSED.store(true, SeqCst);
                done.send(offset)
            });
            while !HAS_PAUSED.load(SeqCst) {
                thread::yield_now();
            }
        });
        log.compact(&Compaction::new())?;
        assert!(moment.is_over());
        assert_eq!(appended.recv().unwrap()?, Offset(2));
        log.close()?;
    }
    Ok(())
}
