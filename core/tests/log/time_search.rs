//! Tests searches by time in logs with removed, damaged or untimed records.

use proglog::{Drafts, Durability, Log, MemoryBackend, NewRecord, Offset, Options, Result};

use super::{hooked::Hooked, small_logs::segments_of};

fn at(timestamp_ms: u64) -> NewRecord<'static> {
    NewRecord::new("record").timestamp_ms(timestamp_ms)
}

#[test]
fn a_reader_finds_a_time_after_the_writer_has_removed_old_segments() -> Result<()> {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), segments_of(2))?;
    for n in 0..20 {
        log.append(at(1000 + n))?;
    }
    let reader = Log::open_read_only_on(files, Options::new())?;
    log.truncate_before(Offset(12))?;
    assert_eq!(reader.first_since(1017)?, Offset(17));
    Ok(())
}

#[test]
fn a_time_is_found_before_many_records_without_one() -> Result<()> {
    let files = MemoryBackend::new();
    let open = || Log::open_on(files.clone(), segments_of(100));
    open()?.append(at(900))?;
    open()?.append_batch([at(0); 100])?;
    let earlier = [at(100)];
    let drafts = Drafts::new(&earlier, Offset(101), &Options::new())?;
    let mut bytes = vec![0; usize::try_from(drafts.bytes()).unwrap()];
    drafts.write(&mut bytes);
    assert_eq!(open()?.append_verbatim(&bytes, Durability::Synced)?, None);
    open()?.append_batch(earlier)?;
    assert_eq!(open()?.first_since(500)?, Offset(0));
    Ok(())
}

#[test]
fn a_search_ends_although_a_wide_gap_is_damaged() -> Result<()> {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), Options::new())?;
    log.append(at(10))?;
    log.skip_to(Offset(1 << 40))?;
    log.append(at(30))?;
    log.close()?;
    let name = format!("{}.store", (1_u64 << 40) - 1);
    let mut store = files.get(&name).unwrap();
    *store.last_mut().unwrap() ^= 1;
    files.insert(name, store);
    assert_eq!(
        Log::open_on(files, Options::new())?.first_since(20)?,
        Offset(1)
    );
    Ok(())
}

#[test]
fn the_first_timed_append_does_not_read_the_whole_log() -> Result<()> {
    let files = MemoryBackend::new();
    let log = Log::open_on(files.clone(), segments_of(10_000))?;
    log.append(at(0))?;
    log.append_batch(vec![at(0); 10_000])?;
    log.close()?;
    let hooked = Hooked::new(files, |_, name, _| assert_ne!(name, "0.store"));
    assert_eq!(
        Log::open_on(hooked, Options::new())?.append(at(1))?,
        Offset(10_001)
    );
    Ok(())
}

#[test]
fn untimed_appends_after_opening_do_not_hide_the_latest_timestamp() -> Result<()> {
    let files = MemoryBackend::new();
    let at = |ms| NewRecord::new("x").timestamp_ms(ms);
    let log = Log::open_on(files.clone(), Options::new())?;
    log.append(at(900))?;
    log.append_batch(vec![at(0); 64])?;
    log.close()?;
    let log = Log::open_on(files, Options::new())?;
    log.append_batch(vec![at(0); 10_000])?;
    log.append(at(100))?;
    assert_eq!(log.first_since(500)?, Offset(0));
    Ok(())
}
