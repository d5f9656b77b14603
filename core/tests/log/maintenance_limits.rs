//! Passes the smallest and the largest legal arguments to maintenance, shipping and drafts.

use std::time::Duration;

use proglog::{
    AppendOptions, Clock, Drafts, Error, Gap, GapCause, Log, NewRecord, Offset, Options, Result,
    Retention,
    embed::{AgeClock, Sequencer},
    maintain::Compaction,
    storage::MemoryBackend,
};

#[test]
fn maintenance_works_at_the_last_offsets_with_extreme_settings() -> Result<()> {
    for (bytes, age, is_kept) in [(0, Duration::ZERO, false), (u64::MAX, Duration::MAX, true)] {
        let (first, end) = (Offset(u64::MAX - 4), Offset(u64::MAX));
        let options = Options::new().initial_offset(first.0).index_bytes_max(12);
        let log = Log::open_on(MemoryBackend::new(), options.clock(Clock::custom(|| 1)))?;
        log.append(NewRecord::new("old").key("a"))?;
        log.append(NewRecord::new("").key("a"))?;
        log.append(NewRecord::new("kept").key("b"))?;
        log.append(NewRecord::new("last").producer("p", u64::MAX))?;

        let compaction = Compaction::new()
            .memory_bytes_max(bytes)
            .tombstones_kept(age);
        let compacted = log.compact(&compaction.now_ms(u64::MAX))?;
        assert_eq!(compacted.records_removed, 2 - u64::from(is_kept));
        let retention = Retention::new().bytes_max(bytes).age_max(age);
        let from = log.retained_from(&retention, Some(u64::MAX))?;
        assert_eq!(from, if is_kept { first } else { end });

        let orders = Log::open_on(MemoryBackend::new(), Options::new())?;
        assert_eq!(log.ship_to(&orders)?, 4 - compacted.records_removed);
        assert!(matches!(
            log.redact(end),
            Err(Error::OffsetOutOfRange { .. })
        ));
        let all = Gap::of(Offset(0)..=Offset(u64::MAX - 1), GapCause::Redacted).unwrap();
        assert_eq!(log.apply_gaps(&[all])?, 1);
        log.enforce_retention_with(&retention, Some(u64::MAX))?;
        assert_eq!(log.next_offset(), end);
        assert!(log.verify()?.is_sound());
    }
    Ok(())
}

#[test]
fn the_age_clock_takes_any_offsets_and_times() {
    let (offsets, forever) = (
        Offset(0)..Offset(u64::MAX),
        Retention::new().age_max(Duration::MAX),
    );
    let mut clock = AgeClock::of_log(offsets, |it| (it.0 == 0).then_some(1), Duration::MAX);
    assert_eq!(clock.guard(&forever, u64::MAX, Duration::ZERO), forever);
    assert_eq!(clock.ahead(), Some(Duration::from_millis(u64::MAX - 1)));
    assert_eq!(clock.now_ms(u64::MAX, Duration::MAX), u64::MAX);
    let mut empty = AgeClock::of_log(Offset(u64::MAX)..Offset(0), |_| Some(1), Duration::ZERO);
    assert_eq!(empty.now_ms(u64::MAX, Duration::ZERO), u64::MAX);
}

#[test]
fn nothing_is_encoded_past_the_last_offset() {
    let (records, first) = ([NewRecord::new("a"); 2], Offset(u64::MAX - 1));
    assert!(Drafts::new(&records, first, &Options::new()).is_err());
    let sequencer = Sequencer::new(Options::new());
    assert!(
        sequencer
            .encode(&records, AppendOptions::new(), first, u64::MAX)
            .is_err()
    );
}
