//! `append_frames` makes an exact copy, and refuses frames that do not continue the log.

use proglog::{Log, NewRecord, Offset, Options, format::Frames, storage::MemoryBackend};
use proglog_engine::{Engine, ErrorKind, Mode};
use proglog_tests::{cases, subject::Subject, trials::Case};

pub(crate) fn cases() -> Vec<Case> {
    cases![
        a_copy_keeps_batches_with_gaps_and_without_their_ends,
        nothing_is_copied_if_one_frame_is_wrong
    ]
}

fn all_frames(log: &dyn Engine) -> Vec<u8> {
    let (mut all, mut next) = (Vec::new(), Offset(0));
    while next < log.next_offset().unwrap() {
        if let Some(gap) = log.locate(next).unwrap().gap {
            all.extend(gap.to_frame());
            next = gap.next();
        } else {
            all.extend(log.read(next).unwrap().frame());
            next = next.next();
        }
    }
    all
}

fn a_copy_keeps_batches_with_gaps_and_without_their_ends(subject: &dyn Subject) {
    let log = Log::open_on(MemoryBackend::new(), Options::new()).unwrap();
    log.append_batch(["a", "b", "c", "d"]).unwrap();
    log.redact(Offset(1)).unwrap();
    log.truncate_after(Offset(2)).unwrap();
    log.append(NewRecord::new("e").producer("p", 5)).unwrap();
    log.skip_to(Offset(1 << 40)).unwrap();
    log.append_batch(["f", "g"]).unwrap();
    log.truncate_after(Offset(1 << 40)).unwrap();

    let options = Options::new().segment_bytes_max(64);
    let copy = subject.open(Mode::Write, options).unwrap();
    assert_eq!(copy.producer_last(b"p").unwrap(), None);
    copy.append_frames(Frames::new(all_frames(&log))).unwrap();
    assert_eq!(
        copy.producer_last(b"p").unwrap(),
        log.producer_last("p").unwrap()
    );
    assert_eq!(copy.durable_offset().unwrap(), log.next_offset());
    let beside = subject.open(Mode::Read, Options::new()).unwrap();
    assert_eq!(all_frames(&*beside), all_frames(&log));
    assert!(copy.verify().unwrap().is_sound());
    let refused = beside.append_frames(Frames::default());
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::ReadOnly);
}

fn nothing_is_copied_if_one_frame_is_wrong(subject: &dyn Subject) {
    let log = Log::open_on(MemoryBackend::new(), Options::new()).unwrap();
    log.append("a").unwrap();
    log.append("b").unwrap();
    let mut frames = all_frames(&log);
    let copy = subject.open(Mode::Write, Options::new()).unwrap();
    let twice = copy.append_frames(Frames::new(frames.repeat(2)));
    assert_eq!(twice.unwrap_err().kind(), ErrorKind::Conflict);
    *frames.last_mut().unwrap() ^= 1;
    let damaged = copy.append_frames(Frames::new(frames));
    assert_eq!(damaged.unwrap_err().kind(), ErrorKind::InvalidArgument);
    assert_eq!(copy.next_offset().unwrap(), Offset(0));
}
