//! Tests batches larger than the write buffer. They are written in parts, which may end in the middle of a frame.

use proglog::{
    Durability, Log, Offset, Options,
    storage::{FileAccess, FsBackend},
};

#[test]
fn every_record_is_read_wherever_the_parts_end() {
    for seed in proglog_seeds::take(24) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let directory = tempfile::tempdir().unwrap();
        let access = rng.choice([FileAccess::Calls, FileAccess::Mapped]).unwrap();
        let open = || {
            let files = FsBackend::open(directory.path())
                .unwrap()
                .file_access(access);
            Log::open_on(files, Options::new()).unwrap()
        };
        let assert_has = |log: &Log, values: &[Vec<u8>]| {
            let mut scan = log.scan(..);
            for (n, value) in (0..).zip(values) {
                assert!(log.read(Offset(n)).unwrap().value() == value, "{seed}: {n}");
                assert!(
                    scan.next().unwrap().unwrap().value() == value,
                    "{seed}: {n}"
                );
            }
            assert!(scan.next().is_none());
        };
        let (log, mut values) = (open(), Vec::new());
        for _ in 0..6 {
            let bytes_max = rng.choice([500, 3_000, 30_000, 50_000]).unwrap();
            let count = rng.usize(2..1_500_000 / bytes_max);
            let batch: Vec<_> = (0..count)
                .map(|_| vec![rng.u8(1..); rng.usize(..bytes_max)])
                .collect();
            let durabilities = [
                Durability::Buffered,
                Durability::Written,
                Durability::Synced,
            ];
            log.append_batch_with(&batch, rng.choice(durabilities).unwrap())
                .unwrap();
            values.extend(batch);
            // `reserve` zero-fills the part of the file where the buffered frames will be written.
            log.reserve(rng.u64(..100_000)).unwrap();
            assert_has(&log, &values);
        }
        log.close().unwrap();
        assert_has(&open(), &values);
    }
}
