//! All engines store identical frames for a large batch, although the wasm engine has a separate code path for it.

use proglog::{
    AppendOptions, Clock, Header, Log, NewRecord, Offset, Options, storage::MemoryBackend,
};
use proglog_engine::{Engine, Mode};
use proglog_tests::{cases, subject::Subject, trials::Case};

pub(crate) fn cases() -> Vec<Case> {
    cases![are_stored_and_refused_as_in_memory]
}

fn are_stored_and_refused_as_in_memory(subject: &dyn Subject) {
    let options = Options::new()
        .clock(Clock::custom(|| 1_000))
        .segment_bytes_max(1 << 20)
        .record_bytes_max(400_000);
    let model: &dyn Engine = &Log::open_on(MemoryBackend::new(), options.clone()).unwrap();
    let log = subject.open(Mode::Write, options.clone()).unwrap();
    let bytes: Vec<u8> = (0..=250).cycle().take(500_000).collect();
    let headers = [Header::new("name", "value")];
    let plain: Vec<_> = bytes[..300_000].chunks(3_000).map(NewRecord::new).collect();
    let numbered = || (0..).zip(plain.iter().copied());
    let keyed: Vec<_> = numbered()
        .map(|(n, it)| it.key("k").headers(&headers).timestamp_ms(2_000 - n))
        .collect();
    let produced: Vec<_> = numbered().map(|(n, it)| it.producer("p", n)).collect();
    let [large, too_large] = [300_000, 500_000].map(|end| vec![NewRecord::new(&bytes[..end])]);
    let any = AppendOptions::new();
    let at = |next| {
        let mut how = any;
        how.expected_next_offset = Some(Offset(next));
        how
    };
    for (records, how) in [
        (&plain, any),
        (&plain, at(99)),
        (&plain, at(100)),
        (&large, any),
        (&too_large, any),
        (&keyed, any),
        // This batch's timestamps are older than those of the records before it.
        (&plain, any),
        (&produced, any),
        (&produced, any),
    ] {
        let [found, expected] = [&*log, model].map(|log| {
            log.append_batch_with(records, how)
                .map_err(|e| e.to_string())
        });
        assert_eq!(found, expected);
    }
    assert_eq!(log.durable_offset().unwrap(), Offset(501));
    let beside = subject.open(Mode::Read, options).unwrap();
    for offset in (0..501).map(Offset) {
        let [found, expected] = [&*beside, model].map(|log| log.read(offset).unwrap());
        assert!(found.frame() == expected.frame(), "record {offset}");
    }
}
