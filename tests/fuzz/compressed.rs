//! Fuzzes the reading of a compressed segment. The input's parts are its store and its index.

use proglog::{Log, Offset, storage::MemoryBackend};
use xxhash_rust::xxh3::xxh3_64;

use crate::input::{SEAL, join, options, sample_frames, split};

/// Returns a log whose only sealed segment has these files.
fn log_of(store: &[u8], index: Option<&[u8]>) -> MemoryBackend {
    let files = MemoryBackend::new();
    files.insert("0.store", store);
    index.into_iter().for_each(|it| files.insert("0.index", it));
    files.insert("14.store", []);
    files
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let files = log_of(&sample_frames(), None);
    let log = Log::open_on(files.clone(), options()).unwrap();
    assert!(log.compress_segment(Offset(0)).unwrap());
    let [store, index] = ["0.store", "0.index"].map(|it| files.get(it).unwrap());
    let mut seeds = vec![join(0, &[&store, &index]), join(SEAL, &[&store])];
    // Random changes, with which the tests reach the checks behind the table's checksum.
    let mut random = fastrand::Rng::with_seed(proglog_seeds::first());
    for _ in 0..300 {
        let mut store = store.clone();
        let from = [8, store.len() - 28][random.usize(..2)];
        let at = random.usize(from..store.len());
        store[at] = random.u8(..);
        seeds.push(join(SEAL, &[store]));
    }
    seeds
}

/// Corrects the checksum of the table at the end of a file.
fn seal(file: &mut [u8]) -> Option<()> {
    let (rest, checksum) = file.split_last_chunk_mut()?;
    let rows = u32::from_be_bytes(*rest.last_chunk::<8>()?.first_chunk()?);
    let start = rest.len().checked_sub(rows as usize * 12 + 8)?;
    *checksum = xxh3_64(&rest[start..]).to_be_bytes();
    Some(())
}

/// Checks that each record is read at its own offset or not at all, and that a repair leaves a sound log.
pub(crate) fn check(input: &[u8]) {
    let (flags, parts) = split(input);
    let mut store = parts[0].to_vec();
    if flags & SEAL != 0 {
        seal(&mut store);
    }
    let files = log_of(&store, parts.get(1).copied());
    let log = Log::open_read_only_on(files.clone(), options()).unwrap();
    log.verify().unwrap();
    for offset in (0..14).map(Offset) {
        assert!(log.read(offset).ok().is_none_or(|it| it.offset() == offset));
    }
    assert!(log.scan(..).rev().count() <= 14);
    Log::repair_on(files.clone(), options()).unwrap();
    let log = Log::open_on(files, options()).unwrap();
    let report = log.verify().unwrap();
    assert!(report.is_sound(), "after a repair: {report:?}");
}
