//! `Log::append_frames` makes an exact copy, and refuses frames that do not continue the log.

use proglog::{Error, Frames, Log, MemoryBackend, NewRecord, Offset, Options};

fn all_frames(log: &Log<MemoryBackend>) -> Vec<u8> {
    let (mut all, mut next) = (Vec::new(), Offset(0));
    while next < log.next_offset() {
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

#[test]
fn a_copy_keeps_batches_with_gaps_and_without_their_ends() {
    let log = Log::open_on(MemoryBackend::new(), Options::new()).unwrap();
    log.append_batch(["a", "b", "c", "d"]).unwrap();
    log.redact(Offset(1)).unwrap();
    log.truncate_after(Offset(2)).unwrap();
    log.append(NewRecord::new("e").producer("p", 5)).unwrap();
    log.skip_to(Offset(1 << 40)).unwrap();
    log.append_batch(["f", "g"]).unwrap();
    log.truncate_after(Offset(1 << 40)).unwrap();

    let files = MemoryBackend::new();
    let copy = Log::open_on(files.clone(), Options::new().segment_bytes_max(64)).unwrap();
    assert_eq!(copy.producer_last("p").unwrap(), None);
    copy.append_frames(Frames::new(all_frames(&log))).unwrap();
    assert_eq!(
        copy.producer_last("p").unwrap(),
        log.producer_last("p").unwrap()
    );
    assert_eq!(copy.durable_offset(), log.next_offset());
    let beside = Log::open_read_only_on(files, Options::new()).unwrap();
    assert_eq!(all_frames(&beside), all_frames(&log));
    assert!(copy.verify().unwrap().is_sound());
}

#[test]
fn nothing_is_copied_if_one_frame_is_wrong() {
    let [log, copy] = [(); 2].map(|()| Log::open_on(MemoryBackend::new(), Options::new()).unwrap());
    log.append("a").unwrap();
    log.append("b").unwrap();
    let mut frames = all_frames(&log);
    let twice = copy.append_frames(Frames::new(frames.repeat(2)));
    assert!(matches!(twice, Err(Error::Conflict { .. })));
    *frames.last_mut().unwrap() ^= 1;
    let damaged = copy.append_frames(Frames::new(frames));
    assert!(matches!(damaged, Err(Error::InvalidArgument(_))));
    assert_eq!(copy.next_offset(), Offset(0));
}
