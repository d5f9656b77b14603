//! Tests drafts, which are batches that are encoded before they are given to the log.

use std::collections::BTreeMap;

use proglog::{
    Clock, Drafts, Durability, Error, Gap, GapCause, Header, Log, NewRecord, Offset, Options,
    storage::{Access, Backend, BackendFile, MemoryBackend},
    testing::{Fault, FaultBackend},
};

const DURABILITIES: [Durability; 3] = [
    Durability::Synced,
    Durability::Written,
    Durability::Buffered,
];

fn files(backend: &MemoryBackend) -> BTreeMap<String, Vec<u8>> {
    let bytes = |name: &String| {
        let file = backend.open(name, Access::Read).unwrap();
        let mut bytes = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
        assert_eq!(file.read_at(&mut bytes, 0).unwrap(), bytes.len());
        bytes
    };
    let names = backend.list().unwrap();
    names
        .into_iter()
        .map(|name| (name.clone(), bytes(&name)))
        .collect()
}

fn written(records: &[NewRecord<'_>], first: u64, options: &Options) -> Vec<u8> {
    let drafts = Drafts::new(records, Offset(first), options).unwrap();
    let mut bytes = vec![0xee; usize::try_from(drafts.bytes()).unwrap()];
    drafts.write(&mut bytes);
    assert_eq!(Drafts::count(&bytes), records.len() as u64);
    bytes
}

/// Creates random records, with and without keys and headers. Their timestamps go up and down.
struct Values {
    random: fastrand::Rng,
    headers: Vec<Header>,
    bytes: Vec<u8>,
}

impl Values {
    fn new(seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        Self {
            headers: vec![
                Header::new("trace", "4bf9"),
                Header::new("", "nameless"),
                Header::new("empty", ""),
                Header::new("", ""),
            ],
            bytes: (0..100_000).map(|_| random.u8(..)).collect(),
            random,
        }
    }

    fn part(&mut self, bytes_max: usize) -> std::ops::Range<usize> {
        let bytes = self.random.usize(..bytes_max);
        let start = self.random.usize(..self.bytes.len() - bytes);
        start..start + bytes
    }

    fn record(&mut self) -> NewRecord<'_> {
        let bytes_max = *self.random.choice(&[1, 2, 200, 3000, 40_000]).unwrap();
        let value = self.part(bytes_max);
        let key = self.part(20);
        let (has_key, headers) = (self.random.bool(), self.random.usize(..8));
        let timestamp_ms = match self.random.u32(..4) {
            0 => 0,
            1 => self.random.u64(..300),
            _ => 1_700_000_000_000 + self.random.u64(..1_000_000),
        };
        let headers = &self.headers[..headers.min(4)];
        let appended_ms = [timestamp_ms, 0, 1_700_000_500_000][self.random.usize(..3)];
        let record = NewRecord::new(&self.bytes[value])
            .timestamp_ms(timestamp_ms)
            .appended_ms(appended_ms);
        let record = record.headers(headers);
        match has_key {
            true => record.key(&self.bytes[key]),
            false => record,
        }
    }
}

#[test]
fn drafts_become_what_a_batch_becomes_wherever_they_were_expected() {
    let mut verbatim = 0;
    for seed in proglog_seeds::take(40) {
        let mut random = fastrand::Rng::with_seed(seed);
        let options = Options::new()
            .segment_bytes_max(200_000)
            .initial_offset(random.u64(..300))
            .clock(Clock::NONE);
        let backends = [MemoryBackend::new(), MemoryBackend::new()];
        let [drafted, batched] = backends
            .clone()
            .map(|backend| Log::open_on(backend, options.clone()).unwrap());
        let values: Vec<_> = (0..30).map(|n| Values::new(seed * 100 + n)).collect();
        for mut shape in values {
            let count = *random.choice(&[1, 2, 3, 40]).unwrap();
            let mut shapes: Vec<_> = (0..count)
                .map(|n| Values::new(n + shape.random.u64(..)))
                .collect();
            let records: Vec<_> = shapes.iter_mut().map(Values::record).collect();
            let next = batched.next_offset().0;
            // Encode the drafts for the offset that they will get, for one nearby, or for any other.
            let expected = match random.u32(..4) {
                0 => random.u64(..),
                1 => next + random.u64(..200),
                _ => next,
            };
            let durability = *random.choice(&DURABILITIES).unwrap();
            let mut drafts = written(&records, expected.min(1 << 62), &options);
            let offsets = batched
                .append_batch_with(records.iter().copied(), durability)
                .unwrap();
            let as_they_are = (seed % 2 == 0).then(|| drafted.append_verbatim(&drafts, durability));
            let appended = match as_they_are.transpose().unwrap().flatten() {
                Some(appended) => {
                    verbatim += 1;
                    appended
                }
                None => drafted.append_drafts(&mut drafts, durability).unwrap(),
            };
            assert_eq!(appended, offsets, "seed {seed}");
            assert_eq!(drafted.next_offset(), offsets.end);
            for offset in offsets.start.0..offsets.end.0 {
                assert_eq!(
                    drafted.read(Offset(offset)).unwrap().frame(),
                    batched.read(Offset(offset)).unwrap().frame(),
                    "seed {seed}"
                );
            }
        }
        assert!(drafted.verify().unwrap().is_sound());
        drafted.close().unwrap();
        batched.close().unwrap();
        let [drafted, batched] = backends.map(|backend| files(&backend));
        assert_eq!(drafted, batched, "seed {seed}");
        assert!(drafted.len() > 2, "the log has only one segment");
    }
    assert!(verbatim > 20, "{verbatim} batches were appended verbatim");
}

#[test]
fn buffered_drafts_share_writes_and_stay_whole_batches_whichever_write_fails() {
    let (options, bytes) = (Options::new().clock(Clock::NONE), vec![7; 40_000]);
    // One batch begins with a record that bypasses the buffer, and one has such a record in its middle.
    let value_at = |offset: u64| &bytes[..if offset % 1550 == 1000 { 40_000 } else { 256 }];
    let assert_whole = |log: &Log<FaultBackend>| {
        let next = log.next_offset().0;
        assert_eq!(next % 100, 0);
        assert!((0..next).all(|it| log.read(Offset(it)).unwrap().value() == value_at(it)));
        next
    };
    // Returns the number of operations, and of the records that a kill leaves.
    let run = |fault: Option<(u64, Fault)>| {
        let disk = FaultBackend::new();
        let log = Log::open_on(disk.clone(), options.clone()).unwrap();
        let before = disk.operations();
        fault.inspect(|&(at, fault)| disk.fail(before + at, fault));
        let appended = (0..4000).step_by(100).try_for_each(|first| {
            let records = (first..first + 100).map(|it| NewRecord::new(value_at(it)));
            let drafts = written(&Vec::from_iter(records), first, &options);
            (log.append_verbatim(&drafts, Durability::Buffered)).map(|it| assert!(it.is_some()))
        });
        assert_eq!(appended.is_err(), fault.is_some(), "{fault:?}");
        assert!(fault.is_some() || assert_whole(&log) == 4000);
        let reopened = Log::open_on(disk.killed(), options.clone()).unwrap();
        (disk.operations() - before, assert_whole(&reopened))
    };
    let (operations, kept) = run(None);
    assert!(operations < 10 && kept > 3000, "{operations}, {kept}");
    for at in 0..operations {
        for fault in [Fault::Error, Fault::Half, Fault::Full] {
            assert!(run(Some((at, fault))).1 <= kept);
        }
    }
}

#[test]
fn what_is_no_draft_is_refused_and_changes_nothing() {
    let options = Options::new().clock(Clock::NONE);
    let headers = [Header::new("name", "value"), Header::new("n", "")];
    let records = [
        NewRecord::new("first").key("k").timestamp_ms(1 << 41),
        NewRecord::new("second")
            .headers(&headers)
            .timestamp_ms(7)
            .appended_ms(8),
        NewRecord::new(""),
    ];
    let log = Log::open_on(MemoryBackend::new(), options.clone()).unwrap();
    let sound = written(&records, 0, &options);
    let mut refused = 0;
    let mut attempt = |mut drafts: Vec<u8>, what: &str| {
        let next = log.next_offset();
        match log.append_drafts(&mut drafts, Durability::Written) {
            // The changed bytes can be a valid draft too, for example one with another value, key or checksum.
            Ok(offsets) => {
                assert_eq!(offsets, next..log.next_offset());
                for offset in offsets.start.0..offsets.end.0 {
                    log.read(Offset(offset)).unwrap();
                }
            }
            Err(Error::InvalidArgument(_)) => {
                refused += 1;
                assert_eq!(log.next_offset(), next, "{what}");
            }
            Err(e) => panic!("{what}: {e}"),
        }
    };
    for at in 0..sound.len() {
        for bit in 0..8 {
            let mut flipped = sound.clone();
            flipped[at] ^= 1 << bit;
            attempt(flipped, &format!("bit {bit} of byte {at}"));
        }
        attempt(sound[..at].to_vec(), &format!("{at} bytes"));
        let mut longer = sound.clone();
        longer.insert(at, 0);
        attempt(longer, &format!("an additional byte at {at}"));
    }
    assert!(refused > sound.len() * 4, "{refused} of {}", sound.len());

    let gap = Gap::of(Offset(0)..=Offset(4), GapCause::Compacted).unwrap();
    let next = log.next_offset();
    for mut with_gap in [gap.to_frame(), [sound, gap.to_frame()].concat()] {
        let result = log.append_drafts(&mut with_gap, Durability::Written);
        assert!(matches!(result, Err(Error::InvalidArgument(_))));
        assert_eq!(log.next_offset(), next);
    }
    assert!(log.verify().unwrap().is_sound());
}

#[test]
fn drafts_are_refused_where_a_batch_would_be() {
    let backend = MemoryBackend::new();
    let roomy = Options::new().clock(Clock::NONE);
    let narrow = roomy.clone().record_bytes_max(30);
    let log = Log::open_on(backend.clone(), narrow.clone()).unwrap();
    let long = [NewRecord::new(&[7; 40])];
    assert!(matches!(
        Drafts::new(&long, Offset(0), &narrow),
        Err(Error::TooLarge { .. })
    ));
    let mut drafts = written(&long, 0, &roomy);
    assert!(matches!(
        log.append_drafts(&mut drafts, Durability::Synced),
        Err(Error::TooLarge { .. })
    ));
    assert_eq!(
        log.append_drafts(&mut [], Durability::Synced).unwrap(),
        Offset(0)..Offset(0)
    );

    let mut short = written(&[NewRecord::new("x")], 0, &roomy);
    let reader = Log::open_read_only_on(backend, roomy.clone()).unwrap();
    assert!(matches!(
        reader.append_drafts(&mut short, Durability::Synced),
        Err(Error::ReadOnly)
    ));
    let few = roomy.index_bytes_max(24);
    let log = Log::open_on(MemoryBackend::new(), few.clone()).unwrap();
    let three = ["a", "b", "c"].map(NewRecord::new);
    assert!(matches!(
        log.append_drafts(&mut written(&three, 0, &few), Durability::Synced),
        Err(Error::InvalidArgument(_))
    ));
}

#[test]
fn only_a_whole_batch_that_continues_the_log_is_appended_verbatim() {
    let options = Options::new().clock(Clock::NONE);
    let log = Log::open_on(MemoryBackend::new(), options.clone().record_bytes_max(100)).unwrap();
    let at = |ms| NewRecord::new("value").timestamp_ms(ms);
    log.append(at(50)).unwrap();
    let drafts = |records: &[NewRecord<'_>], first| written(records, first, &options);
    let sound = drafts(&[at(0), at(70), at(60)], 1);
    let gap = Gap::of(Offset(1)..=Offset(1), GapCause::Compacted).unwrap();
    let of_longer = drafts(&[at(0), at(0), at(0)], 0);
    let first_bytes = 8 + usize::from(of_longer[7]);
    let mut declined = vec![
        drafts(&[at(50)], 0),
        drafts(&[at(50)], 2),
        drafts(&[at(0), at(49)], 1),
        drafts(&[at(50).producer("p", 1)], 1),
        drafts(&[NewRecord::new(&[0; 100])], 1),
        [drafts(&[at(50)], 1), drafts(&[at(50)], 2)].concat(),
        of_longer[first_bytes..].to_vec(),
        [&sound[..], &[0]].concat(),
        gap.to_frame(),
    ];
    declined.extend((0..sound.len()).map(|end| sound[..end].to_vec()));
    for drafts in declined {
        let appended = log.append_verbatim(&drafts, Durability::Written).unwrap();
        assert_eq!(appended, None, "{drafts:?}");
    }
    let mut elsewhere = proglog::AppendOptions::new();
    elsewhere.expected_next_offset = Some(Offset(2));
    assert_eq!(log.append_verbatim(&sound, elsewhere).unwrap(), None);
    let appended = log.append_verbatim(&sound, Durability::Synced).unwrap();
    assert_eq!(appended, Some(Offset(1)..Offset(4)));
    assert_eq!(log.durable_offset(), Offset(4));
    let earlier = log.append_verbatim(&drafts(&[at(69)], 4), Durability::Synced);
    assert_eq!(earlier.unwrap(), None);
    assert!(log.verify().unwrap().is_sound());
}

#[test]
fn zeros_after_drafts_are_refused() {
    let options = Options::new().clock(Clock::NONE);
    let log = Log::open_on(MemoryBackend::new(), options.clone()).unwrap();
    let mut smallest = written(&[NewRecord::new("")], 0, &options);
    let mut padded = [&smallest[..], &[0; 64]].concat();
    let refused = log.append_drafts(&mut padded, Durability::Written);
    assert!(matches!(refused, Err(Error::InvalidArgument(_))));
    let appended = log.append_drafts(&mut smallest, Durability::Written);
    assert_eq!(appended.unwrap(), Offset(0)..Offset(1));
}
