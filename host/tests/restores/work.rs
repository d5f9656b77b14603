//! Brings logs and servers into the random states that ordinary work leaves.

use std::{fs, path::Path, time::Duration};

use fastrand::Rng;
use proglog::{Log, NewRecord, Offset, Options, Retention, maintain::Compaction};
use proglog_engine::Mode;
use proglog_server::{
    EngineKind, Home,
    metadata::{self, DirectStreams},
};

/// Creates a log, or a server with these streams, and works on each. Every value begins with `label`.
pub(crate) fn create(directory: &Path, streams: &[&str], label: &str, random: &mut Rng) {
    work_on(directory, label, random);
    if !streams.is_empty() {
        let server = Home::directory(EngineKind::Native, directory);
        let create = |server: &DirectStreams| {
            (streams.iter()).try_for_each(|it| server.create(it, Default::default()).map(drop))
        };
        let server = DirectStreams::open(server, Mode::Write).unwrap();
        server.close_after(create).unwrap();
    }
    for stream in streams.iter().map(|it| directory.join("streams").join(it)) {
        work_on(&stream, label, random);
        metadata::mark_changed(&stream);
    }
}

fn work_on(directory: &Path, label: &str, random: &mut Rng) {
    let options = Options::new().segment_bytes_max(random.u64(200..2000));
    let open = || Log::open(directory, options.clone()).unwrap();
    let mut log = open();
    for step in 0..random.usize(1..8) {
        let records = Vec::from_iter(log.scan(..).map(Result::unwrap));
        let Some(record) = random.choice(&records).filter(|_| random.u8(..4) > 0) else {
            let values = (0..random.usize(1..12)).map(|it| format!("{label}-{step}-{it};"));
            let values = Vec::from_iter(values);
            let keyed = |it| NewRecord::new(it).key(["a", "b", "c"][random.usize(..3)]);
            log.append_batch(Vec::from_iter(values.iter().map(keyed)))
                .unwrap();
            continue;
        };
        match random.u8(..6) {
            0 => drop(log.redact(record.offset()).unwrap()),
            1 => log.truncate_after(record.offset()).unwrap(),
            2 => log.truncate_before(record.offset()).unwrap(),
            3 => {
                log.roll().unwrap();
                log.compact(&Compaction::new()).unwrap();
            }
            4 => {
                let retention = Retention::new().age_max(Duration::from_secs(1));
                let now_ms = record.appended_ms().map(|it| it + random.u64(..3000));
                log.enforce_retention_with(&retention, now_ms).unwrap();
            }
            _ => {
                let bases = log.segments().into_iter().map(|it| it.base);
                let base = bases.filter(|it| *it <= record.offset()).max().unwrap();
                log.close().unwrap();
                damage(directory, base, record.value());
                Log::repair(directory, options.clone()).unwrap();
                log = open();
            }
        }
    }
    log.close().unwrap();
}

fn damage(directory: &Path, base: Offset, value: &[u8]) {
    let store = directory.join(format!("{base}.store"));
    let mut bytes = fs::read(&store).unwrap();
    let at = bytes.windows(value.len()).position(|it| it == value);
    bytes[at.unwrap()] ^= 1;
    fs::write(store, bytes).unwrap();
}
