//! Tests a real file system that is full. An append must fail with a disk-full error, never with a signal, and all
//! acknowledged records must stay readable. The log must reopen on the full disk, and accept appends once space is
//! freed.
//!
//! The tests mount small disks that only this program sees. For that, the program runs itself again in a mount
//! namespace of its own.

#[cfg(not(target_os = "linux"))]
fn main() {}

#[cfg(target_os = "linux")]
fn main() -> std::process::ExitCode {
    linux::main()
}

#[cfg(target_os = "linux")]
mod linux {
    use std::{
        fs,
        io::{ErrorKind, Write},
        path::{Path, PathBuf},
        process::{Command, ExitCode},
        thread,
        time::{Duration, Instant},
    };

    use fastrand::Rng;
    use libtest_mimic::Trial;
    use proglog::{Clock, Durability, Error, Log, NewRecord, Next, Offset, Options, Retention};
    use proglog_engine::{Engine, Mode};
    use proglog_sandbox::{WasmLog, sandboxed};
    use proglog_tests::{mounts, seeds};
    use tempfile::TempDir;

    pub(super) fn main() -> ExitCode {
        let needed = "`unshare` of util-linux and either root with CAP_SYS_ADMIN or user namespaces (`unshare -rm true` \
                      has to work)";
        mounts::run(&["-m", "-rm"], needed, |_| trials())
    }

    /// Fills a queue's disk to the last byte, and drains it, several times. The two types of log share no trait.
    macro_rules! a_queue_drains {
        ($log:ty, $kind:expr) => {{
            let disk = Disk::new($kind);
            let options = Options::new().retention(Retention::new().remove_consumed(true));
            let log = <$log>::open(disk.log(), options).unwrap();
            let mut consumers = ["a", "b"].map(|name| log.consumer(name).unwrap());
            for round in 0..3 {
                let first = log.next_offset();
                let e = (0..1000).find_map(|_| log.append(&[7; 50_000]).err());
                let kind = e.map(|e| std::io::Error::from(e).kind());
                assert_eq!(kind, Some(ErrorKind::StorageFull));
                let offsets = first.0..log.next_offset().0;
                assert!(offsets.end > first.0 + 40, "round {round}: {offsets:?}");
                let filler = disk.fill();
                for consumer in &mut consumers {
                    for offset in offsets.clone() {
                        let found = consumer.try_next().unwrap();
                        assert!(matches!(found, Next::Record(it) if it.offset().0 == offset));
                        consumer.commit().unwrap();
                    }
                }
                log.append(&[7; 50_000]).unwrap();
                for consumer in &mut consumers {
                    assert!(matches!(consumer.try_next(), Ok(Next::Record(_))));
                    consumer.commit().unwrap();
                }
                fs::remove_file(filler).unwrap();
            }
        }};
    }

    /// Fills a disk under a size limit that is too high for it, and then lowers the limit.
    macro_rules! a_lowered_limit_makes_room {
        ($log:ty, $kind:expr) => {{
            // With a chosen segment size, the full log exceeds its new limit by less than a removal's usual slack.
            let chosen = Options::new().segment_bytes_max(1 << 20);
            for (options, lowered) in [(Options::new(), 2 << 20), (chosen, 5 << 19)] {
                let disk = Disk::new($kind);
                let open = |bytes_max| {
                    let retention = Retention::new().bytes_max(bytes_max);
                    <$log>::open(disk.log(), options.clone().retention(retention)).unwrap()
                };
                let log = open(16 << 20);
                let e = (0..1000).find_map(|_| log.append(&[7; 50_000]).err());
                let kind = e.map(|e| std::io::Error::from(e).kind());
                assert_eq!(kind, Some(ErrorKind::StorageFull));
                assert_eq!(log.lowest_offset(), Offset(0));
                let next = log.next_offset();
                log.close().unwrap();

                let log = open(lowered);
                assert_eq!(log.append(&[7; 50_000]).unwrap(), next);
                assert!(log.scan(..).count() * 50_000 > 1 << 20);
                for _ in 0..200 {
                    log.append(&[7; 50_000]).unwrap();
                }
            }
        }};
    }

    /// Compresses on a small disk, with and without a size limit.
    macro_rules! compression_makes_room {
        ($log:ty, $kind:expr) => {{
            let options = Options::new().durability(Durability::Written);
            let fill = |log: &$log, value: &dyn Fn() -> Vec<u8>| {
                let e = (0..10_000).find_map(|_| log.append(&value()).err());
                let kind = e.map(|e| std::io::Error::from(e).kind());
                assert_eq!(kind, Some(ErrorKind::StorageFull));
                log.next_offset().0
            };
            // The copy of a segment that does not shrink takes no space from appends.
            let random = || Vec::from_iter((0..20_000).map(|_| fastrand::u8(..)));
            let [plain, compressed] = [false, true].map(|compress| {
                let disk = Disk::new($kind);
                let options = options.clone().segment_bytes_max(1600 << 10);
                let log = <$log>::open(disk.log(), options.compress(compress)).unwrap();
                let records = fill(&log, &random);
                log.close().unwrap();
                records
            });
            assert!(compressed + 5 >= plain, "{compressed} of {plain}");

            // On a disk without space for a copy, a lowered limit removes only enough to compress the rest.
            let (disk, options) = (Disk::new($kind), options.segment_bytes_max(200_000));
            let log = <$log>::open(disk.log(), options.clone()).unwrap();
            fill(&log, &|| vec![7; 20_000]);
            log.close().unwrap();
            disk.fill();
            let limited = options.retention(Retention::new().bytes_max(1 << 20));
            let log = <$log>::open(disk.log(), limited.compress(true)).unwrap();
            (0..100).for_each(|_| _ = log.append(&[7; 20_000]).unwrap());
            log.enforce_retention().unwrap();
            assert!(log.lowest_offset() <= Offset(20), "{}", log.lowest_offset());
            assert!(log.disk_bytes().unwrap() <= 1 << 20);
        }};
    }

    /// Truncates across segments whose files another program has open, so that removing them frees nothing.
    macro_rules! a_truncation_without_space_does_not_poison {
        ($log:ty, $kind:expr) => {{
            let (disk, options) = (Disk::new($kind), Options::new().segment_bytes_max(500_000));
            let log = <$log>::open(disk.log(), options.clone()).unwrap();
            (0..45).for_each(|_| _ = log.append(&[7; 49_000]).unwrap());
            log.close().unwrap();
            let log = <$log>::open(disk.log(), options).unwrap();
            let files = fs::read_dir(disk.log()).unwrap();
            let held = Vec::from_iter(files.map(|it| fs::File::open(it.unwrap().path())));
            let mut follower = log.subscribe(Offset(45));
            disk.fill();
            let refusal = log.truncate_after(Offset(7)).unwrap_err().to_string();
            assert!(refusal.contains("more bytes needed"), "{refusal}");
            assert_eq!(log.scan(..).flatten().count(), 10);
            let told = follower.try_next();
            assert!(matches!(
                told,
                Err(Error::Truncated {
                    next: Offset(10),
                    ..
                })
            ));
            drop(held);
            log.truncate_after(Offset(7)).unwrap();
            assert_eq!(log.append("next").unwrap(), Offset(8));
        }};
    }

    fn trials() -> Vec<Trial> {
        let mut trials = Vec::new();
        for disk in [DiskKind::Tmpfs, DiskKind::Ext4] {
            let ignored = disk == DiskKind::Ext4 && !has_loop_devices();
            let mut add = |name: String, run: Box<dyn FnOnce() + Send>| {
                let trial = Trial::test(format!("{name}_{disk:?}"), move || {
                    run();
                    Ok(())
                });
                trials.push(trial.with_ignored_flag(ignored));
            };
            for engine in [EngineKind::Native, EngineKind::Wasm] {
                for durability in [
                    Durability::Synced,
                    Durability::Written,
                    Durability::Buffered,
                ] {
                    for records in [Records::Small, Records::Large, Records::Mixed] {
                        let case = Case {
                            disk,
                            engine,
                            durability,
                            records,
                        };
                        let name = format!("{engine:?}_{durability:?}_{records:?}");
                        if matches!(records, Records::Mixed) {
                            add(
                                format!("removals_without_room::{name}"),
                                Box::new(move || case.removals_without_room()),
                            );
                        }
                        add(
                            format!("filled_by_appends::{name}"),
                            Box::new(move || case.filled_by_appends()),
                        );
                        if durability == Durability::Buffered {
                            add(
                                format!("refused_in_time::{name}"),
                                Box::new(move || case.refused_in_time()),
                            );
                        }
                        add(
                            format!("filled_by_another::{name}"),
                            Box::new(move || case.filled_by_another()),
                        );
                        if engine == EngineKind::Native {
                            add(
                                format!("filled_with_space_reserved::{name}"),
                                Box::new(move || case.filled_with_space_reserved()),
                            );
                        }
                    }
                }
            }
            add(
                "a_lowered_limit_makes_room::Native".to_owned(),
                Box::new(move || a_lowered_limit_makes_room!(Log, disk)),
            );
            add(
                "a_lowered_limit_makes_room::Wasm".to_owned(),
                Box::new(move || a_lowered_limit_makes_room!(sandboxed::Log, disk)),
            );
            add(
                "compression_makes_room::Native".to_owned(),
                Box::new(move || compression_makes_room!(Log, disk)),
            );
            add(
                "compression_makes_room::Wasm".to_owned(),
                Box::new(move || compression_makes_room!(sandboxed::Log, disk)),
            );
            add(
                "a_truncation_without_space_does_not_poison::Native".to_owned(),
                Box::new(move || a_truncation_without_space_does_not_poison!(Log, disk)),
            );
            add(
                "a_truncation_without_space_does_not_poison::Wasm".to_owned(),
                Box::new(move || a_truncation_without_space_does_not_poison!(sandboxed::Log, disk)),
            );
            add(
                "a_queue_drains::Native".to_owned(),
                Box::new(move || a_queue_drains!(Log, disk)),
            );
            add(
                "a_queue_drains::Wasm".to_owned(),
                Box::new(move || a_queue_drains!(sandboxed::Log, disk)),
            );
            add(
                "a_failed_sync_in_time_poisons".to_owned(),
                Box::new(move || a_failed_sync_in_time_poisons(disk)),
            );
        }
        trials.push(Trial::test("reserved_on_a_disk_without_a_limit", || {
            reserved_on_a_disk_without_a_limit();
            Ok(())
        }));
        trials.push(Trial::test(
            "a_compacted_offset_is_read_on_a_full_tmpfs",
            || {
                a_compacted_offset_is_read_on_a_full_tmpfs();
                Ok(())
            },
        ));
        trials
    }

    /// The index of a long gap has a hole.
    fn a_compacted_offset_is_read_on_a_full_tmpfs() {
        let disk = Disk::new(DiskKind::Tmpfs);
        let log = Log::open(disk.log(), Options::new()).unwrap();
        log.append_batch(vec![NewRecord::new("21.5").key("kitchen"); 5000])
            .unwrap();
        log.redact(log.append("ends the segment").unwrap()).unwrap();
        log.compact(&proglog::maintain::Compaction::new()).unwrap();
        disk.fill();
        let reader = Log::open_read_only(disk.log(), Options::new()).unwrap();
        for log in [log, reader] {
            assert!(matches!(log.read(Offset(2500)), Err(Error::Gap { .. })));
            assert_eq!(log.read(Offset(4999)).unwrap().value(), b"21.5");
        }
    }

    /// Whether loop devices are available. They require root, and some containers lack them.
    fn has_loop_devices() -> bool {
        let found = Command::new("losetup").arg("--find").output();
        found.is_ok_and(|found| found.status.success())
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum DiskKind {
        Tmpfs,
        Ext4,
    }

    /// A small disk that is mounted for one test.
    struct Disk {
        mounted: TempDir,
        _image: Option<TempDir>,
    }

    impl Disk {
        fn new(kind: DiskKind) -> Self {
            let mounted = TempDir::new().unwrap();
            let image = match kind {
                DiskKind::Tmpfs => {
                    mount_tmpfs(&mounted, "size=4m");
                    None
                }
                DiskKind::Ext4 => {
                    let directory = TempDir::new().unwrap();
                    let image = directory.path().join("image");
                    fs::File::create(&image).unwrap().set_len(16 << 20).unwrap();
                    run(Command::new("mkfs.ext4")
                        .args(["-q", "-F", "-m", "0"])
                        .arg(&image));
                    run(Command::new("mount")
                        .args(["-o", "loop"])
                        .arg(&image)
                        .arg(mounted.path()));
                    Some(directory)
                }
            };
            Self {
                mounted,
                _image: image,
            }
        }

        fn log(&self) -> PathBuf {
            self.mounted.path().join("log")
        }

        /// Fills the rest of the disk with a file, to the last byte. Returns the path of the file.
        fn fill(&self) -> PathBuf {
            let path = self.mounted.path().join("filler");
            let mut file = fs::File::create(&path).unwrap();
            let mut bytes = 1 << 20;
            while bytes > 0 {
                match file.write(&vec![1; bytes]) {
                    Ok(_) => {}
                    Err(e) if e.kind() == ErrorKind::StorageFull => bytes /= 2,
                    Err(e) => panic!("{e}"),
                }
            }
            // Sync, because some file systems delay allocation until then.
            let _ = file.sync_all();
            path
        }
    }

    impl Drop for Disk {
        fn drop(&mut self) {
            let _ = Command::new("umount")
                .arg("-l")
                .arg(self.mounted.path())
                .status();
        }
    }

    fn mount_tmpfs(on: &TempDir, size: &str) {
        run(Command::new("mount")
            .args(["-t", "tmpfs", "-o", size, "tmpfs"])
            .arg(on.path()));
    }

    fn run(command: &mut Command) {
        let output = command.output().unwrap();
        let told = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{command:?}: {told}");
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum EngineKind {
        Native,
        Wasm,
    }

    #[derive(Clone, Copy, Debug)]
    enum Records {
        /// Small records, which the log first copies into memory.
        Small,
        /// Large records, which the log writes directly.
        Large,
        Mixed,
    }

    #[derive(Clone, Copy, Debug)]
    struct Case {
        disk: DiskKind,
        engine: EngineKind,
        durability: Durability,
        records: Records,
    }

    impl Case {
        fn filled_by_appends(self) {
            let disk = Disk::new(self.disk);
            let log = self.open(&disk);
            let told = self.append_until_full(&log);
            assert!(told > 0, "the disk must have room for some records");
            self.go_on_after(log, told, &disk);
        }

        /// The log refuses an append while the disk still has room for all that it has buffered.
        fn refused_in_time(self) {
            let disk = Disk::new(self.disk);
            let log = self.open_with(&disk, Options::new());
            let told = self.append_until_full(&log);
            // The sync may fail for the index, which the next open rebuilds.
            let _ = log.engine().sync();
            drop(log);
            self.check(&self.open(&disk), 0..told);
        }

        /// Another file fills the disk while the log has part of its store mapped.
        fn filled_by_another(self) {
            let disk = Disk::new(self.disk);
            let log = self.open(&disk);
            let mut next = 0;
            for _ in 0..20 {
                next = self.append(&log, next).unwrap();
            }
            let filler = disk.fill();
            let told = self.append_until_full(&log);
            assert!(told >= next);
            let (durable, held) = self.check_full(log, told);
            let log = self.open(&disk);
            let next = self.check_reopened(&log, durable, held);
            drop(log);
            fs::remove_file(filler).unwrap();
            let log = self.open(&disk);
            self.check(&log, 0..next);
            let mut next = next;
            // Append only a little: the log has filled the space that it had preallocated, so not much is free.
            for _ in 0..6 {
                next = self.append(&log, next).unwrap();
            }
            self.check(&log, 0..next);
            self.check_closed(log, 0..next, &disk);
        }

        /// The log can use space that it reserved before the disk was full.
        fn filled_with_space_reserved(self) {
            let disk = Disk::new(self.disk);
            let log = self.open(&disk);
            let next = self.append(&log, 0).unwrap();
            let Opened::Native(native) = &log else {
                panic!("only the native engine reserves");
            };
            native.reserve(400 << 10).unwrap();
            let filler = disk.fill();
            let told = self.append_until_full(&log);
            // No space was reserved for the index, so there may be no room for another record.
            assert!(told >= next);
            let (durable, held) = self.check_full(log, told);
            fs::remove_file(filler).unwrap();
            let log = self.open(&disk);
            self.check_reopened(&log, durable, held);
            let told = self.append_until_full(&log);
            self.go_on_after(log, told, &disk);
        }

        /// A removal that has no room changes nothing, and the log goes on without being opened again.
        fn removals_without_room(self) {
            let disk = Disk::new(self.disk);
            let log = self.open_with(&disk, Options::new());
            let (engine, mut next) = (log.engine(), 0);
            while engine.segments().unwrap()[0].store_bytes < 1 << 20 {
                next = self.append(&log, next).unwrap();
            }
            // Closing frees the prepared space, which a removal would use.
            log.close();
            let log = self.open_with(&disk, Options::new());
            let (engine, filler) = (log.engine(), disk.fill());
            let removals: [&dyn Fn() -> proglog_engine::Result<()>; 2] =
                [&|| engine.truncate_after(Offset(next - 2)), &|| {
                    engine.redact(Offset(0)).map(drop)
                }];
            for remove in removals {
                let refusal = remove().unwrap_err().to_string();
                let (before, _) = refusal.split_once(" more bytes needed").expect(&refusal);
                let needed: u64 = before.rsplit(' ').next().unwrap().parse().unwrap();
                assert!((800 << 10..1400 << 10).contains(&needed), "{refusal}");
                self.check(&log, 0..next);
                assert_eq!(engine.next_offset().unwrap(), Offset(next));
                let mut names = fs::read_dir(disk.log())
                    .unwrap()
                    .map(|it| it.unwrap().path());
                assert!(names.all(|it| {
                    it.extension()
                        .is_some_and(|it| it == "store" || it == "index")
                }));
            }
            fs::remove_file(filler).unwrap();
            next = self.append(&log, next).unwrap();
            engine.truncate_after(Offset(next - 3)).unwrap();
            self.check(&log, 0..next - 2);

            // Removing whole segments needs no room, not even for the index entries of unsynced records.
            for _ in 0..2000 {
                engine
                    .append_batch_with(&["x".into()], Durability::Written.into())
                    .unwrap();
            }
            disk.fill();
            engine
                .truncate_before(engine.next_offset().unwrap())
                .unwrap();
            engine.append_batch(&["fits".into()]).unwrap();
            assert_eq!(engine.generation(), 0);

            // A cut across several segments makes its own room.
            let disk = Disk::new(self.disk);
            let open = || self.open_with(&disk, Options::new().segment_bytes_max(64 << 10));
            let (log, mut next) = (open(), 0);
            while log.engine().segments().unwrap().len() < 6 {
                next = self.append(&log, next).unwrap();
            }
            let kept = log.engine().segments().unwrap()[1].base.0 - 1;
            log.close();
            let log = open();
            disk.fill();
            log.engine().truncate_after(Offset(kept - 1)).unwrap();
            self.check(&log, 0..kept);
        }

        fn go_on_after(self, log: Opened, told: u64, disk: &Disk) {
            let (durable, held) = self.check_full(log, told);

            let log = self.open(disk);
            let next = self.check_reopened(&log, durable, held);
            // There may be a little free space again, but not much.
            let told = self.append_until_full(&log);
            assert!(told >= next);
            let (durable, held) = self.check_full(log, told);

            let log = self.open(disk);
            let next = self.check_reopened(&log, durable, held);
            log.engine().truncate_before(Offset(next / 2)).unwrap();
            let lowest = log.engine().lowest_offset().unwrap().0;
            assert!(
                lowest > next / 4 && lowest <= next / 2,
                "{lowest} of {next}"
            );
            self.check(&log, lowest..next);
            let mut next = next;
            for _ in 0..8 {
                next = self.append(&log, next).unwrap();
            }
            self.check(&log, lowest..next);
            self.check_closed(log, lowest..next, disk);
        }

        /// Checks a log whose disk is full. `told` is the offset after the last acknowledged record. Returns the
        /// durable offset, and the offset below which all records must survive a reopen.
        fn check_full(self, log: Opened, told: u64) -> (u64, u64) {
            let engine = log.engine();
            self.check(&log, 0..told);
            let durable = engine.durable_offset().unwrap().0;
            let held = match self.durability {
                Durability::Synced => {
                    assert!(
                        durable >= told,
                        "records below {told} were synced, but the durable offset is {durable}"
                    );
                    told
                }
                Durability::Written => told,
                Durability::Buffered => durable,
            };
            drop(log);
            (durable, held)
        }

        fn check_reopened(self, log: &Opened, durable: u64, held: u64) -> u64 {
            let engine = log.engine();
            let report = engine.recovery_report().unwrap();
            assert!(report.is_sound(), "{report:?}");
            let next = engine.next_offset().unwrap().0;
            assert!(
                next >= held.max(durable),
                "the next offset is {next}, but {held} was expected, and {durable} was durable"
            );
            self.check(log, 0..next);
            next
        }

        fn check_closed(self, log: Opened, held: std::ops::Range<u64>, disk: &Disk) {
            log.close();
            let log = self.open(disk);
            let report = log.engine().recovery_report().unwrap();
            assert!(
                report.segments.is_empty(),
                "a closed log needs no recovery: {report:?}"
            );
            assert_eq!(log.engine().lowest_offset().unwrap().0, held.start);
            assert_eq!(log.engine().next_offset().unwrap().0, held.end);
            self.check(&log, held);
            let report = log.engine().verify().unwrap();
            assert!(report.is_sound(), "{report:?}");
            log.close();
        }

        fn open(self, disk: &Disk) -> Opened {
            let small = Options::new().segment_bytes_max(512 << 10);
            self.open_with(disk, small.index_bytes_max(1 << 20))
        }

        fn open_with(self, disk: &Disk, options: Options) -> Opened {
            let options = options.clock(Clock::NONE).durability(self.durability);
            match self.engine {
                EngineKind::Native => Opened::Native(Log::open(disk.log(), options).unwrap()),
                EngineKind::Wasm => Opened::Wasm(
                    WasmLog::open(disk.log(), Mode::Write, options)
                        .unwrap()
                        .into(),
                ),
            }
        }

        /// Appends until an append fails because the disk is full. Returns the offset after the last acknowledged
        /// record.
        fn append_until_full(self, log: &Opened) -> u64 {
            let mut next = log.engine().next_offset().unwrap().0;
            loop {
                match self.append(log, next) {
                    Ok(after) => next = after,
                    Err(failure) => {
                        // If the background thread ran out of space first, the append reports a poisoned log.
                        let full = matches!(failure, Failure::Full)
                            || matches!(&failure, Failure::Poisoned(cause) if cause.contains("space"));
                        assert!(full, "{failure:?}");
                        return next;
                    }
                }
            }
        }

        /// Appends a record or a batch, and returns the offset after it.
        fn append(self, log: &Opened, next: u64) -> Result<u64, Failure> {
            let records = match self.records {
                Records::Small | Records::Mixed => Rng::with_seed(next).u64(1..40),
                Records::Large => 1,
            };
            let values: Vec<_> = (next..next + records).map(|n| self.value(n)).collect();
            let first = log.append(&values)?;
            assert_eq!(first, next);
            Ok(next + records)
        }

        fn value(self, n: u64) -> Vec<u8> {
            let mut rng = Rng::with_seed(n);
            let bytes = match self.records {
                Records::Small => rng.usize(0..700),
                Records::Large => rng.usize(40_000..120_000),
                Records::Mixed if rng.u8(0..30) == 0 => rng.usize(30_000..40_000),
                Records::Mixed => rng.usize(0..100),
            };
            let mut value = n.to_string().into_bytes();
            seeds::extend(&mut value, bytes, &mut rng);
            value
        }

        /// Checks that the log returns these records.
        fn check(self, log: &Opened, offsets: std::ops::Range<u64>) {
            let engine = log.engine();
            for n in offsets {
                let record = engine.read(Offset(n)).unwrap();
                assert_eq!(record.offset(), Offset(n));
                assert!(record.value() == self.value(n), "record {n}");
            }
        }
    }

    enum Opened {
        Native(Log),
        Wasm(Box<WasmLog>),
    }

    #[derive(Debug, PartialEq, Eq)]
    enum Failure {
        Full,
        Poisoned(String),
        Other(String),
    }

    impl Opened {
        fn engine(&self) -> &dyn Engine {
            match self {
                Self::Native(log) => log,
                Self::Wasm(log) => &**log,
            }
        }

        fn close(self) {
            match self {
                Self::Native(log) => log.close().unwrap(),
                Self::Wasm(log) => log.close().unwrap(),
            }
        }

        fn append(&self, values: &[Vec<u8>]) -> Result<u64, Failure> {
            let records = values.iter().map(NewRecord::new);
            match self {
                Self::Native(log) => {
                    let appended = match values {
                        [value] => log.append(value),
                        _ => log.append_batch(records).map(|offsets| offsets.start),
                    };
                    appended.map(|offset| offset.0).map_err(|e| match e {
                        Error::Io { source, .. } if source.kind() == ErrorKind::StorageFull => {
                            Failure::Full
                        }
                        Error::Poisoned { cause } => Failure::Poisoned(cause),
                        e => Failure::Other(format!("{e:?}")),
                    })
                }
                Self::Wasm(log) => {
                    let appended = log.append_batch(&records.collect::<Vec<_>>());
                    appended
                        .map(|offsets| offsets.start.0)
                        .map_err(|e| match e.kind() {
                            proglog_engine::ErrorKind::Io if e.to_string().contains("space") => {
                                Failure::Full
                            }
                            proglog_engine::ErrorKind::Poisoned => Failure::Poisoned(e.to_string()),
                            kind => Failure::Other(format!("{kind:?}: {e}")),
                        })
                }
            }
        }
    }

    /// A file system without a size limit reports 0 blocks in total, and 0 available ones.
    fn reserved_on_a_disk_without_a_limit() {
        let mounted = TempDir::new().unwrap();
        mount_tmpfs(&mounted, "size=0");
        let disk = Disk {
            mounted,
            _image: None,
        };
        let log = Log::open(disk.log(), Options::new()).unwrap();
        log.reserve(1 << 20).unwrap();
        log.append("a").unwrap();
    }

    /// If a scheduled sync fails, the next append reports the error.
    fn a_failed_sync_in_time_poisons(disk: DiskKind) {
        for durability in [Durability::Buffered, Durability::Written] {
            let disk = Disk::new(disk);
            let options = Options::new()
                .durability(Durability::Buffered)
                .sync_interval(Duration::from_millis(20));
            let log = Log::open(disk.log(), options).unwrap();
            let filler = disk.fill();
            let value = [7_u8; 1000];
            // Append more than can fit into the rest of a block.
            let mut appended = 0;
            if durability == Durability::Buffered {
                // Use one batch, because the interval may end between two appends.
                log.append_batch([&value; 20]).unwrap();
                appended += 20;
                let since = Instant::now();
                let e = loop {
                    assert!(
                        since.elapsed() < Duration::from_secs(10),
                        "an append must report the failed sync"
                    );
                    thread::sleep(Duration::from_millis(40));
                    match log.append(&value) {
                        Ok(_) => appended += 1,
                        Err(e) => break e,
                    }
                };
                assert!(matches!(e, Error::Poisoned { .. }), "{e}");
                assert!(matches!(log.sync(), Err(Error::Poisoned { .. })));
            } else {
                let failed = (0..20).find_map(|_| match log.append_with(&value, durability) {
                    Ok(_) => {
                        appended += 1;
                        None
                    }
                    Err(e) => Some(e),
                });
                let e = failed.expect("one of the appends fails");
                assert!(
                    matches!(&e, Error::Io { source, .. } if source.kind() == ErrorKind::StorageFull),
                    "{e}"
                );
            }
            assert_eq!(log.durable_offset(), Offset(0));
            for n in 0..appended {
                assert_eq!(log.read(Offset(n)).unwrap().value(), value);
            }
            assert!(log.close().is_err());
            reopens(&disk.log(), &filler);
        }
    }

    fn reopens(directory: &Path, filler: &Path) {
        fs::remove_file(filler).unwrap();
        let log = Log::open(directory, Options::new()).unwrap();
        log.append("on it goes").unwrap();
        log.close().unwrap();
    }
}
