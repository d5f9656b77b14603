//! Fuzzes the ABI. Each part of the input is a call: a letter for the function, numeric arguments, and then bytes.

use std::collections::BTreeMap;

use proglog::{Drafts, Header, NewRecord, Offset, Record, format::Frames};
use proglog_wasm::{Failure, Input, Memory, Session, abi};

use crate::input::{SEAL, join, options, sample_frames, sealed, split};

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let headers = [Header::new("by", "me")];
    let records = [
        NewRecord::new("one")
            .key("k")
            .timestamp_ms(5)
            .headers(&headers),
        NewRecord::new("two")
            .key("k")
            .timestamp_ms(3)
            .appended_ms(9),
    ];
    let batch = |records: &[NewRecord<'_>]| {
        let mut request = b"b\0\xff".to_vec();
        (records.iter()).for_each(|it| abi::put_entry(it, 7, &mut request));
        request
    };
    let drafts = Drafts::new(&records, Offset(0), &options()).unwrap();
    let mut drafted = vec![0; usize::try_from(drafts.bytes()).unwrap()];
    drafts.write(&mut drafted);
    let others: [&[u8]; 15] = [
        b"a\x07\0\xffvalue",
        b"pid",
        b"s\x20\x01",
        b"a\0\x03\x20later",
        b"r\0\x64",
        b"t\x04",
        b"x\0",
        b"g\x02\x03\x01",
        b"c\0\0\x09",
        b"l\x01",
        b"o\x04\x64\x18\0",
        b"e\x32\0\0",
        b">\x20",
        b"<\x02",
        b"0",
    ];
    let firsts = [
        batch(&records),
        batch(&[1, 2].map(|it| NewRecord::new("sent").producer("id", it))),
        [b"d\0\xff", &drafted[..]].concat(),
        [b"v\0", &drafted[..]].concat(),
        [b"f", &sample_frames()[..]].concat(),
    ];
    let seed = |first: &Vec<u8>| {
        [
            join(SEAL, &[first]),
            join(SEAL, &[&[&first[..]], &others[..]].concat()),
        ]
    };
    firsts.iter().flat_map(seed).collect()
}

/// Consumes a number: a single byte, or the marker `0xfe` and eight bytes.
fn number(bytes: &mut &[u8]) -> i64 {
    match bytes.split_off_first().copied().unwrap_or(0) {
        0xff => -1,
        0xfe => bytes
            .split_off(..8)
            .map_or(i64::MIN, |it| i64::from_le_bytes(it.try_into().unwrap())),
        high @ 0xf0.. => i64::MAX - i64::from(high - 0xf0),
        small => small.into(),
    }
}

fn narrow(bytes: &mut &[u8]) -> i32 {
    i32::try_from(number(bytes)).unwrap_or(i32::MAX)
}

struct Caller {
    session: Session<Memory>,
    log: i32,
    /// The acknowledged values by offset, except those that a later call removed.
    values: BTreeMap<i64, Vec<u8>>,
    /// Whether `append_verbatim` has stored invalid drafts, as it is documented to do.
    is_damaged: bool,
}

/// Checks that a refused call appends nothing, acknowledged records survive, and the log reopens without damage.
pub(crate) fn check(input: &[u8]) {
    let (flags, calls) = split(input);
    let mut session = Session::new(Memory::default());
    let log = session.open(Input::Bytes(b"log"), 0, 300, 0, 0, 0).unwrap();
    let values = BTreeMap::new();
    let mut caller = Caller {
        session,
        log,
        values,
        is_damaged: false,
    };
    for call in calls {
        let next = caller.session.next_offset(caller.log).unwrap();
        if let Err(failure) = caller.call(flags, call) {
            let expected = !matches!(
                failure.status,
                abi::Status::Io | abi::Status::Poisoned | abi::Status::Corrupt
            );
            assert!(expected, "{failure:?}");
            assert_eq!(
                caller.session.next_offset(caller.log),
                Ok(next),
                "{failure:?}"
            );
        }
        if caller.is_damaged {
            return;
        }
    }
    caller.call(0, b"o").unwrap();
    let Caller {
        mut session,
        log,
        values,
        ..
    } = caller;
    for (offset, value) in values {
        let frame = session.read(log, offset).unwrap();
        assert_eq!(Record::first_in(frame).unwrap().value(), value);
    }
    let report: proglog::report::Report =
        serde_json::from_slice(session.verify(log).unwrap()).unwrap();
    assert!(report.is_sound(), "{report:?}");
}

impl Caller {
    fn call(&mut self, flags: u8, mut call: &[u8]) -> Result<(), Box<Failure>> {
        let (session, values) = (&mut self.session, &mut self.values);
        let (log, rest) = (self.log, &mut call);
        match rest.split_off_first().unwrap_or(&0) {
            b'a' => {
                let (time, promise, expected) = (number(rest), narrow(rest), number(rest));
                let offset = session.append(log, Input::Bytes(rest), time, promise, expected)?;
                assert_eq!(values.insert(offset, rest.to_vec()), None);
            }
            b'b' => {
                let (promise, expected, next) =
                    (narrow(rest), number(rest), session.next_offset(log)?);
                session.append_batch(log, Input::Bytes(rest), promise, expected)?;
                // A producer's retry appends only the entries that are new.
                let appended = (next..session.next_offset(log)?).rev();
                let entries = abi::decode_entries(rest).unwrap();
                values.extend(appended.zip(entries.iter().rev().map(|it| it.value.to_vec())));
            }
            b'd' => {
                let (promise, expected, buffers) = (narrow(rest), number(rest), session.buffers());
                let span = buffers
                    .alloc(u32::try_from(rest.len()).unwrap())
                    .unwrap_or_default();
                buffers.get_mut(span).unwrap().copy_from_slice(rest);
                session.append_drafts(log, span, promise, expected)?;
            }
            b'v' => {
                let (promise, drafts) = (narrow(rest), sealed(flags, rest));
                let next = Offset(session.next_offset(log)?.cast_unsigned());
                let is_appended =
                    session.append_verbatim(log, Input::Bytes(&drafts), promise)? == 1;
                self.is_damaged = is_appended && Frames::new(drafts).checked_from(next).is_err();
            }
            b'f' => session.append_frames(log, Input::Bytes(&sealed(flags, rest)))?,
            b'p' => _ = session.producer_last(log, Input::Bytes(rest))?,
            b'r' => _ = session.read_batch(log, number(rest), narrow(rest))?,
            b't' => _ = session.first_since(log, number(rest))?,
            b'l' => assert!(abi::place_of(session.locate(log, number(rest))?).is_some()),
            b's' => session.skip_to(log, number(rest), narrow(rest))?,
            b'x' => {
                let offset = number(rest);
                session.redact(log, offset)?;
                values.remove(&offset);
            }
            b'g' => {
                let [first, last, cause] = [(); 3].map(|()| number(rest));
                let gap = [first, last, cause].map(i64::to_le_bytes).concat();
                let removed = session.apply_gaps(log, Input::Bytes(&[&gap, *rest].concat()))?;
                let known = values.len();
                values.retain(|&it, _| session.read(log, it).is_ok());
                assert!((known - values.len()) as u64 <= removed.cast_unsigned());
                let goes = first.cast_unsigned()..=last.cast_unsigned();
                assert!(values.keys().all(|it| !goes.contains(&it.cast_unsigned())));
            }
            b'<' => {
                let offset = number(rest);
                session.truncate_before(log, offset)?;
                values.retain(|&it, _| it >= offset);
            }
            b'>' => {
                let offset = number(rest);
                session.truncate_after(log, offset)?;
                values.retain(|&it, _| it <= offset);
            }
            b'e' => {
                session.enforce_retention(log, number(rest), number(rest), number(rest))?;
                *values = values.split_off(&session.lowest_offset(log)?);
            }
            b'c' => {
                let has_key = |frame: &[u8]| Record::first_in(frame).unwrap().key().is_some();
                values.retain(|&it, _| !has_key(session.read(log, it).unwrap()));
                session.compact(log, number(rest), number(rest), number(rest))?;
            }
            b'0' => {
                session.reset(log)?;
                values.clear();
            }
            b'o' => {
                session.close(log).unwrap();
                let (name, flags) = (Input::Bytes(b"log"), narrow(rest) & !1);
                let opened = session.open(name, flags, number(rest), number(rest), number(rest), 0);
                self.log = opened
                    .or_else(|_| session.open(name, 0, 0, 0, 0, 0))
                    .unwrap();
            }
            _ => {}
        }
        Ok(())
    }
}
