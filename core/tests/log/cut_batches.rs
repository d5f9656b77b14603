//! Tests that the part of a batch that a truncation has kept survives damage to its index.

use proglog::{
    Log, Offset, Options, Result,
    storage::{Backend, MemoryBackend},
};

fn open(files: &MemoryBackend) -> Result<Log<MemoryBackend>> {
    Log::open_on(files.clone(), Options::new())
}

/// Returns a closed log with the first five records of a batch of six.
fn cut_within_a_batch() -> Result<MemoryBackend> {
    let files = MemoryBackend::new();
    open(&files)?.append_batch(["synced"; 6])?;
    open(&files)?.truncate_after(Offset(4))?;
    Ok(files)
}

#[test]
fn a_wrong_or_short_index_loses_no_record() -> Result<()> {
    for entries in 0..=5 {
        let files = cut_within_a_batch()?;
        let mut index = files.get("0.index").unwrap();
        index[4 * 12] ^= 8;
        files.insert("0.index", &index[..entries * 12]);
        let reader = Log::open_read_only_on(files.clone(), Options::new())?;
        assert_eq!(reader.scan(..).flatten().count(), 5, "{entries}");
        assert_eq!(open(&files)?.scan(..).flatten().count(), 5, "{entries}");
        assert!(open(&files)?.verify()?.is_sound());
    }
    Ok(())
}

#[test]
fn a_cut_into_a_gap_keeps_an_earlier_segment_that_has_no_index() -> Result<()> {
    let files = cut_within_a_batch()?;
    open(&files)?.skip_to(Offset(8))?;
    open(&files)?.append("later")?;
    files.remove("0.index").unwrap();
    open(&files)?.truncate_after(Offset(6))?;
    assert_eq!(open(&files)?.scan(..).flatten().count(), 5);
    Ok(())
}

#[test]
fn a_short_index_does_not_free_the_offset_of_a_redacted_record() -> Result<()> {
    for entries in 0..5 {
        let files = cut_within_a_batch()?;
        open(&files)?.redact(Offset(4))?;
        files.insert("0.index", &files.get("0.index").unwrap()[..entries * 12]);
        assert_eq!(open(&files)?.append("new")?, Offset(5), "{entries}");
        assert!(open(&files)?.verify()?.is_sound());
    }
    Ok(())
}
