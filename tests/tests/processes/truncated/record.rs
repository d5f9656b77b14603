//! Self-describing record values, of which a reader can verify every byte.

use std::ops::Range;

use fastrand::Rng;
use proglog::{Offset, Record};
use proglog_tests::seeds;

/// Returns a record's value: the three arguments, then random bytes seeded by `generation` and `offset`.
pub(crate) fn value(generation: u64, offset: u64, batch: &Range<u64>) -> Vec<u8> {
    let mut value = Vec::new();
    for number in [generation, offset, batch.start, batch.end] {
        value.extend_from_slice(&number.to_be_bytes());
    }
    let mut rng = Rng::with_seed(generation << 40 ^ offset);
    let bytes = if rng.u8(..50) == 0 {
        rng.usize(3_000..9_000)
    } else {
        // Favour one length, so that records of different generations often have the same position in the store.
        [40, rng.usize(..200)][usize::from(rng.u8(..4) == 0)]
    };
    seeds::extend(&mut value, bytes, &mut rng);
    value
}

/// Checks every byte of a record, and returns its generation and its batch.
pub(crate) fn check(record: &Record, at: u64) -> (u64, Range<u64>) {
    assert_eq!(record.offset(), Offset(at));
    let number = |n: usize| {
        let bytes = record.value().get(n * 8..).and_then(<[u8]>::first_chunk);
        u64::from_be_bytes(*bytes.expect("a value of this test"))
    };
    let (generation, batch) = (number(0), number(2)..number(3));
    assert!(batch.contains(&at), "{at} in {batch:?}");
    assert_eq!(u64::from(record.batch_remaining()), batch.end - 1 - at);
    assert!(
        record.value() == value(generation, at, &batch),
        "record {at} is not what generation {generation} appended"
    );
    (generation, batch)
}
