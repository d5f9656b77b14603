//! Defines the rows: what each one measures, which contenders it compares, and its goals.

mod compression;
#[cfg(feature = "wasm")]
mod concurrent;
#[cfg(feature = "wasm")]
mod one_thread;

use crate::{
    floors::{self, *},
    peers,
    proglog::{KEPT, NO_CLOCK, PROGLOG, RESERVED},
    subject::{Group, Kind, Promise},
    workload::{Kill, Workload},
};

/// A comparison of several contenders. It becomes a table and a plot.
pub struct Row {
    pub id: &'static str,
    pub title: &'static str,
    pub unit: Unit,
    pub contenders: Vec<Contender>,
    pub goals: Vec<Goal>,
    pub only: Only,
    /// Whether to measure only once, because the numbers do not vary.
    pub once: bool,
    pub note: &'static str,
}

/// The contender name for proglog built from another commit.
pub const OTHER_COMMIT: &str = "the other commit";

impl Row {
    /// Replaces the contenders with two builds of the row's main proglog variant: this commit's and the other's.
    pub fn compare_with_other_commit(&mut self) {
        let variants = || (self.contenders.iter()).filter(|c| c.kind.group == Group::Proglog);
        let own = variants().find(|c| c.name == PROGLOG.name);
        let own = own.or(variants().next_back());
        let own = *own.expect("every row measures proglog");
        let mut other = own;
        (other.name, other.kind.name, other.kind.group) = (OTHER_COMMIT, OTHER_COMMIT, Group::Peer);
        self.contenders = vec![own, other];
        self.goals = vec![Goal {
            text: "≥ 0.95 × the other commit",
            check: Check::Ratio {
                own: own.name,
                factor: 0.95,
                others: vec![OTHER_COMMIT],
            },
        }];
    }
}

/// A subject, with the name and workload that it has in one row.
#[derive(Clone, Copy)]
pub struct Contender {
    pub name: &'static str,
    pub kind: Kind,
    pub workload: Workload,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// Records per second.
    Records,
    /// MiB per second. The measured numbers are records per second, and are converted with `value_bytes`.
    MiB {
        value_bytes: usize,
    },
    Milliseconds,
    /// Bytes on disk per byte of payload.
    Times,
    /// MiB of memory.
    Memory,
}

impl Unit {
    pub fn more_is_better(self) -> bool {
        matches!(self, Self::Records | Self::MiB { .. })
    }
}

/// When a row is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Only {
    Always,
    /// With `--long`, because the row takes minutes.
    Long,
    /// With the feature `wasm`, because the row needs the wasm engine.
    Wasm,
}

pub struct Goal {
    pub text: &'static str,
    pub check: Check,
}

/// The condition of a goal. It is tested on the median result or, for a comparison, the median of the per-round ratios.
pub enum Check {
    /// `own` must be at least `factor` times as good as each of `others`.
    Ratio {
        own: &'static str,
        factor: f64,
        others: Vec<&'static str>,
    },
    /// `own` must take at most `factor` times as long as `other`.
    Slowdown {
        own: &'static str,
        factor: f64,
        other: &'static str,
    },
    /// The result of `own` must not exceed `most`, in the row's unit.
    Limit { own: &'static str, most: f64 },
}

fn at_least(text: &'static str, factor: f64, others: &[Kind]) -> Goal {
    Goal {
        text,
        check: Check::Ratio {
            own: PROGLOG.name,
            factor,
            others: others.iter().map(|kind| kind.name).collect(),
        },
    }
}

/// Returns the same goal for a log with reserved space.
fn reserved(mut goal: Goal) -> Goal {
    if let Check::Ratio { own, .. } = &mut goal.check {
        *own = RESERVED.name;
    }
    goal
}

fn at_most(text: &'static str, most: f64) -> Goal {
    Goal {
        text,
        check: Check::Limit {
            own: PROGLOG.name,
            most,
        },
    }
}

fn contenders(workload: Workload, floors: &[Kind], peers: &[Kind]) -> Vec<Contender> {
    let own = [PROGLOG];
    let kinds = floors.iter().chain(&own).chain(peers);
    kinds
        .map(|&kind| Contender {
            name: kind.name,
            kind,
            workload,
        })
        .collect()
}

fn row(
    id: &'static str,
    title: &'static str,
    unit: Unit,
    workload: Workload,
    floors: &[Kind],
    peers: &[Kind],
    goals: Vec<Goal>,
) -> Row {
    Row {
        id,
        title,
        unit,
        contenders: contenders(workload, floors, peers),
        goals,
        only: Only::Always,
        once: false,
        note: "",
    }
}

/// Adds another variant of proglog to a row, after proglog itself.
fn beside(mut row: Row, kind: Kind) -> Row {
    let own = row.contenders.iter().position(|c| c.name == PROGLOG.name);
    let workload = row.contenders[0].workload;
    row.contenders.insert(
        own.map_or(row.contenders.len(), |own| own + 1),
        Contender {
            name: kind.name,
            kind,
            workload,
        },
    );
    row
}

const KIB: usize = 1 << 10;

pub fn all() -> Vec<Row> {
    let mut rows = appends();
    rows.extend(syncs());
    rows.extend(reads());
    rows.extend(opens());
    rows.extend(sizes());
    rows.extend(compression::all());
    rows.extend(engines());
    #[cfg(feature = "wasm")]
    rows.extend(one_thread::all());
    #[cfg(feature = "wasm")]
    rows.extend(concurrent::all());
    rows.extend(long());
    rows
}

fn appends() -> Vec<Row> {
    let append = |promise, value_bytes| Workload::Append {
        promise,
        value_bytes,
    };
    let buffered_floors = [
        MEMCPY,
        BUFFERED_RAW,
        BUFFERED,
        BUFFERED_RAW_ZEROED,
        BUFFERED_ZEROED,
        BUFFERED_FALLOCATED,
    ];
    let written_floors = [
        WRITE,
        PWRITE,
        PWRITE_FALLOCATED,
        PWRITE_ZEROED_4K,
        PWRITE_ZEROED,
        PWRITE_ZEROED_1M,
        MAPPED,
        MAPPED_INLINE,
        MAPPED_SHARED,
        MAPPED_THREAD,
        MAPPED_BEFORE,
        MAPPED_ZEROED,
        MAPPED_ZEROED_INLINE,
        MAPPED_ZEROED_THREAD,
        MAPPED_ZEROED_BEFORE,
    ];
    let no_clock = |row| beside(row, NO_CLOCK);
    vec![
        no_clock(row(
            "append_buffered",
            "Append, buffered, 1 KiB",
            Unit::Records,
            append(Promise::Buffered, KIB),
            &buffered_floors,
            &peers::ALL,
            vec![
                at_least(
                    "≥ 0.9 × the buffered-write-with-checksum floor",
                    0.9,
                    &[BUFFERED],
                ),
                at_least(
                    "≥ 2.5 × commitlog and raft-engine",
                    2.5,
                    &[peers::COMMITLOG, peers::RAFT_ENGINE],
                ),
            ],
        )),
        no_clock(row(
            "append_buffered_100",
            "Append, buffered, 100 B",
            Unit::Records,
            append(Promise::Buffered, 100),
            &buffered_floors,
            &peers::ALL,
            vec![],
        )),
        no_clock(row(
            "append_written",
            "Append, written (kept by kill -9), 1 KiB",
            Unit::Records,
            append(Promise::Written, KIB),
            &written_floors,
            &peers::ALL,
            vec![
                at_least("≥ 0.95 × the write-a-record floor", 0.95, &[WRITE]),
                at_least("> commitlog", 1.0, &[peers::COMMITLOG]),
            ],
        )),
        no_clock(row(
            "append_written_100",
            "Append, written (kept by kill -9), 100 B",
            Unit::Records,
            append(Promise::Written, 100),
            &written_floors,
            &peers::ALL,
            vec![
                at_least(
                    "≥ 0.55 × the mapped-and-populated floor (fallocated, populated inline)",
                    0.55,
                    &[MAPPED_INLINE],
                ),
                at_least("≥ 4 × commitlog", 4.0, &[peers::COMMITLOG]),
            ],
        )),
        row(
            "append_large",
            "Append, buffered, 64 KiB",
            Unit::MiB {
                value_bytes: 64 << 10,
            },
            append(Promise::Buffered, 64 << 10),
            &[MEMCPY, BUFFERED, WRITE, WRITEV, WRITEV_ZEROED],
            &peers::ALL,
            vec![at_least("≥ 0.9 × the writev floor", 0.9, &[WRITEV])],
        ),
    ]
}

fn syncs() -> Vec<Row> {
    let synced_zeroed = || at_least("≥ 0.95 × the zero-filled floor", 0.95, &[SYNC_ZEROED]);
    let sharing_peers = || {
        at_least(
            "≥ 2 × raft-engine and okaywal",
            2.0,
            &[peers::RAFT_ENGINE, peers::OKAYWAL],
        )
    };
    vec![
        beside(
            row(
                "batch_sync",
                "Append 1,000 of 1 KiB, then one sync",
                Unit::Records,
                Workload::BatchSync,
                &[
                    BUFFERED,
                    BUFFERED_FALLOCATED,
                    BUFFERED_ZEROED_4K,
                    BUFFERED_ZEROED,
                    BUFFERED_ZEROED_1M,
                    BUFFERED_ZEROS_AHEAD,
                    BUFFERED_ZEROS_ELSEWHERE,
                    BUFFERED_DEVICE_ZEROED,
                ],
                &peers::ALL,
                vec![
                    at_least("≥ the growing floor", 1.0, &[BUFFERED]),
                    reserved(at_least(
                        "≥ 0.9 × the zero-filled floor",
                        0.9,
                        &[BUFFERED_ZEROED],
                    )),
                    at_least("≥ 1.05 × every peer", 1.05, &peers::ALL),
                    reserved(at_least("≥ 1.3 × every peer", 1.3, &peers::ALL)),
                ],
            ),
            RESERVED,
        ),
        beside(
            row(
                "synced_1",
                "Append, synced, 1 KiB, 1 thread",
                Unit::Records,
                Workload::Synced { threads: 1 },
                &[
                    SYNC_GROWING,
                    SYNC_FALLOCATED,
                    SYNC_ZEROED_4K,
                    SYNC_ZEROED,
                    SYNC_ZEROED_1M,
                    SYNC_DSYNC,
                    SYNC_MAPPED_4K,
                    SYNC_MAPPED,
                ],
                &peers::ALL,
                vec![synced_zeroed(), reserved(synced_zeroed())],
            ),
            RESERVED,
        ),
        Row {
            note: "In the row `synced_1`, okaywal writes into 64 MiB of zeros that it has prepared before the clock starts. Here \
                   those are used up, and all records are kept: okaywal grows its file, and proglog prepares more space.",
            ..row(
                "synced_later",
                "Append, synced, 1 KiB, 1 thread, after 65 MiB",
                Unit::Records,
                Workload::SyncedLater,
                &[],
                &[peers::OKAYWAL, peers::RAFT_ENGINE],
                vec![at_least("≥ okaywal", 1.0, &[peers::OKAYWAL])],
            )
        },
        with_eights(beside(
            row(
                "synced_8",
                "Append, synced, 1 KiB, 8 threads",
                Unit::Records,
                Workload::Synced { threads: 8 },
                &[SYNC_GROWING, SYNC_FALLOCATED, SYNC_ZEROED_4K, SYNC_ZEROED],
                &peers::ALL,
                vec![
                    at_least(
                        "≥ the growing floor with eight records a sync",
                        1.0,
                        &[SYNC_EIGHTS_GROWING],
                    ),
                    reserved(at_least(
                        "≥ 0.8 × the zero-filled floor with eight records a sync",
                        0.8,
                        &[SYNC_EIGHTS],
                    )),
                    sharing_peers(),
                    reserved(sharing_peers()),
                ],
            ),
            RESERVED,
        )),
        awaited(),
    ]
}

/// Adds the floors that sync eight records at a time on one thread, without the cost of waking other threads.
fn with_eights(mut row: Row) -> Row {
    let eights =
        [SYNC_EIGHTS_GROWING, SYNC_EIGHTS_ZEROS_AHEAD, SYNC_EIGHTS].map(|kind| Contender {
            name: kind.name,
            kind,
            workload: Workload::Synced { threads: 1 },
        });
    row.contenders.splice(..0, eights);
    row
}

/// Compares proglog's awaited appends with its own blocking ones.
fn awaited() -> Row {
    let threads = Kind {
        name: "proglog, 64 threads",
        group: Group::Peer,
        ..PROGLOG
    };
    let mut row = row(
        "awaited",
        "Append, synced, 1 KiB, 1,000 tasks that await",
        Unit::Records,
        Workload::Awaited { tasks: 1000 },
        &[],
        &[threads],
        vec![at_least("≥ 64 threads that block", 1.0, &[threads])],
    );
    row.contenders[1].workload = Workload::Synced { threads: 64 };
    row
}

fn reads() -> Vec<Row> {
    let scan_floors = [
        READ_MEMCPY,
        READ_MMAP_RAW,
        READ_MMAP,
        READ_PREAD_RAW,
        READ_PREAD,
    ];
    let of_mmap = || at_least("≥ 0.95 × the mmap-with-checksum floor", 0.95, &[READ_MMAP]);
    let kept = |row| beside(row, KEPT);
    let random_peers = [&peers::ALL[..], &[peers::LMDB_HELD]].concat();
    vec![
        kept(row(
            "scan",
            "Scan, every record verified, 1 KiB",
            Unit::Records,
            Workload::Scan { verify_once: false },
            &scan_floors,
            &peers::ALL,
            vec![of_mmap()],
        )),
        kept(row(
            "scan_verified_once",
            "Scan, verified once before, 1 KiB",
            Unit::Records,
            Workload::Scan { verify_once: true },
            &[READ_MMAP_RAW],
            &[peers::LMDB],
            vec![at_least("≥ 0.9 × LMDB", 0.9, &[peers::LMDB])],
        )),
        row(
            "random_1",
            "Random read, 1 KiB, 1 thread",
            Unit::Records,
            Workload::Random { threads: 1 },
            &scan_floors,
            &random_peers,
            vec![of_mmap()],
        ),
        row(
            "random_2",
            "Random read, 1 KiB, 2 threads",
            Unit::Records,
            Workload::Random { threads: 2 },
            &scan_floors,
            &random_peers,
            vec![of_mmap()],
        ),
    ]
}

fn opens() -> Vec<Row> {
    vec![
        row(
            "open_closed",
            "Open 512 MiB after a clean close",
            Unit::Milliseconds,
            Workload::Open,
            &[],
            &peers::ALL,
            vec![at_most("≤ 1 ms", 1.0)],
        ),
        row(
            "open_segments",
            "Open 10,000 segments",
            Unit::Milliseconds,
            Workload::OpenSegments { segments: 10_000 },
            &[],
            &[],
            vec![at_most("≤ 100 ms", 100.0)],
        ),
        Row {
            note: "The floors work on proglog's log. Of the 64 MiB that a segment can have, its active one has 60.",
            ..row(
                "open_killed",
                "Open about 490 MiB after kill -9, never synced",
                Unit::Milliseconds,
                Workload::OpenKilled(Kill::AtOnce),
                &[CHECK_NEWEST, RECOVER_NEWEST, COPY_UNSYNCED],
                &peers::ALL,
                vec![at_least(
                    "≥ 0.9 × the floor that recovers only the active segment",
                    0.9,
                    &[RECOVER_NEWEST],
                )],
            )
        },
        row(
            "open_killed_later",
            "Open about 490 MiB after kill -9, never synced, killed 10 s after the last append",
            Unit::Milliseconds,
            Workload::OpenKilled(Kill::AfterPause),
            &[COPY_UNSYNCED],
            &[],
            vec![],
        ),
        row(
            "open_killed_synced",
            "Open about 490 MiB after kill -9, synced before",
            Unit::Milliseconds,
            Workload::OpenKilled(Kill::AfterSync),
            &[],
            &[],
            vec![at_most("≤ 25 ms", 25.0)],
        ),
        row(
            "open_killed_appending",
            "Open about 490 MiB after kill -9 during a synced append",
            Unit::Milliseconds,
            Workload::OpenKilled(Kill::BeforeLastSync),
            &[],
            &[peers::RAFT_ENGINE],
            vec![at_least("ahead of raft-engine", 1.0, &[peers::RAFT_ENGINE])],
        ),
    ]
}

fn sizes() -> Vec<Row> {
    let disk = |id, title, value_bytes, closed, goals| Row {
        once: true,
        ..row(
            id,
            title,
            Unit::Times,
            Workload::Disk {
                value_bytes,
                closed,
            },
            &[],
            &[&[NO_CLOCK], &peers::ALL[..]].concat(),
            goals,
        )
    };
    vec![
        disk(
            "disk",
            "Disk per payload byte, 1 KiB, closed",
            KIB,
            true,
            vec![at_most("≤ 1.04", 1.04)],
        ),
        disk(
            "disk_100",
            "Disk per payload byte, 100 B, closed",
            100,
            true,
            vec![at_most("≤ 1.40", 1.40)],
        ),
        Row {
            note: "While a log is open, proglog prepares space for later segments.",
            ..disk(
                "disk_open",
                "Disk per payload byte, 1 KiB, while open",
                KIB,
                false,
                vec![],
            )
        },
        disk(
            "disk_open_100",
            "Disk per payload byte, 100 B, while open",
            100,
            false,
            vec![],
        ),
        Row {
            once: true,
            ..row(
                "memory",
                "Memory beyond the mappings after scanning and reading 512 MiB",
                Unit::Memory,
                Workload::Memory,
                &[],
                &peers::ALL,
                vec![at_most("≤ 16 MiB", 16.0)],
            )
        },
    ]
}

#[cfg(feature = "wasm")]
fn engines() -> Vec<Row> {
    use crate::engines::{NATIVE, NATIVE_THREADED, WASM};
    let engine_row = |id, title, unit, workload, goal| Row {
        contenders: [NATIVE_THREADED, NATIVE, WASM]
            .map(|kind| Contender {
                name: kind.name,
                kind,
                workload,
            })
            .into(),
        only: Only::Wasm,
        ..row(id, title, unit, workload, &[], &[], vec![goal])
    };
    let slower = |text, factor| Goal {
        text,
        check: Check::Slowdown {
            own: WASM.name,
            factor,
            other: NATIVE.name,
        },
    };
    vec![
        engine_row(
            "engine_batch",
            "Engines: append batches of 1,000 of 1 KiB",
            Unit::Records,
            Workload::EngineBatch,
            slower("wasm ÷ native, no threads ≤ 1.25 ×", 1.25),
        ),
        engine_row(
            "engine_single",
            "Engines: append one by one, written, 1 KiB",
            Unit::Records,
            Workload::Append {
                promise: Promise::Written,
                value_bytes: KIB,
            },
            slower("wasm ÷ native, no threads ≤ 1.6 ×", 1.6),
        ),
        engine_row(
            "engine_scan",
            "Engines: scan, 1 KiB",
            Unit::Records,
            Workload::Scan { verify_once: false },
            slower("wasm ÷ native, no threads ≤ 1.5 ×", 1.5),
        ),
        engine_row(
            "engine_longest",
            "Engines: the longest append, at 100 MiB a second",
            Unit::Milliseconds,
            Workload::LongestAppend,
            Goal {
                text: "wasm ≤ 50 ms",
                check: Check::Limit {
                    own: WASM.name,
                    most: 50.0,
                },
            },
        ),
        engine_row(
            "engine_open",
            "Engines: open an instance",
            Unit::Milliseconds,
            Workload::OpenAgain,
            Goal {
                text: "wasm ≤ 1 ms",
                check: Check::Limit {
                    own: WASM.name,
                    most: 1.0,
                },
            },
        ),
    ]
}

#[cfg(not(feature = "wasm"))]
fn engines() -> Vec<Row> {
    Vec::new()
}

fn long() -> Vec<Row> {
    const SMALL: &str = "proglog, 512 MiB";
    const LARGE: &str = "proglog, 10 GiB";
    let long_row = |id,
                    title,
                    workload: fn(u64) -> Workload,
                    floors: &[(&'static str, Kind, u64)],
                    (text, factor, other)| {
        let own = [(SMALL, PROGLOG, 512 << 20), (LARGE, PROGLOG, 10 << 30)];
        Row {
            contenders: floors
                .iter()
                .chain(&own)
                .map(|&(name, kind, bytes)| Contender {
                    name,
                    kind,
                    workload: workload(bytes),
                })
                .collect(),
            only: Only::Long,
            ..row(
                id,
                title,
                Unit::Records,
                workload(0),
                &[],
                &[],
                vec![Goal {
                    text,
                    check: Check::Ratio {
                        own: LARGE,
                        factor,
                        others: vec![other],
                    },
                }],
            )
        }
    };
    vec![
        Row {
            only: Only::Long,
            ..row(
                "long_removal",
                "The longest append, written, during a removal of 5 GB",
                Unit::Milliseconds,
                Workload::LongestAppendInRemoval,
                &[],
                &[],
                vec![at_most("≤ 50 ms", 50.0)],
            )
        },
        long_row(
            "long_append",
            "Append, buffered, 1 KiB, to a log of 10 GiB",
            |bytes| Workload::LongAppend { bytes },
            &[],
            ("10 GiB within 10 % of 512 MiB", 0.9, SMALL),
        ),
        long_row(
            "long_random",
            "Random read, 1 KiB, in a log of 10 GiB",
            |bytes| Workload::LongRandom { bytes },
            &[
                ("mmap read, 512 MiB", floors::READ_MMAP, 512 << 20),
                ("mmap read, 10 GiB", floors::READ_MMAP, 10 << 30),
            ],
            (
                "≥ 0.95 × the mmap-with-checksum floor of 10 GiB",
                0.95,
                "mmap read, 10 GiB",
            ),
        ),
    ]
}
