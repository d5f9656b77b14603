//! Fuzzes the parsing of blocks on NATS. The input is a message: its header, a newline, and its payload.

use crate::input::{SEAL, halves, join, sample_frames, sealed, split};

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let seed = |frames: Vec<u8>, is_split| {
        let header = proglog_nats::fuzzing::header_for(&frames, is_split);
        join(SEAL, &[[header.as_bytes(), b"\n", &frames].concat()])
    };
    vec![
        seed(sample_frames(), false),
        seed(sample_frames(), true),
        seed(Vec::new(), false),
    ]
}

pub(crate) fn check(input: &[u8]) {
    let (flags, parts) = split(input);
    let (header, payload) = halves(parts[0], "\n");
    proglog_nats::fuzzing::check(&String::from_utf8_lossy(header), &sealed(flags, payload));
}
