//! Floors for opening proglog's log after its process was killed.

use std::{
    fs::{self, File},
    io::{Read as _, Write as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use memmap2::Mmap;

use crate::frame::{self, frame_bytes};

/// Checks every frame in the newest store. A recovery of the active segment has to do at least this.
pub fn check_newest_store(directory: &Path) -> Result<()> {
    let file = File::open(newest_store(directory)?)?;
    // SAFETY: the process that wrote to the file has ended.
    let map = unsafe { Mmap::map(&file)? };
    let mut at = 0;
    while let Some(value) = frame::decode(&map, at, true) {
        at += frame_bytes(value.len());
    }
    ensure!(at > 0, "no frame");
    Ok(())
}

/// Copies and syncs each store that has no synced record, as shown by an empty index. Recovery needs this step so that
/// new records do not follow bytes that exist only in the page cache.
pub fn copy_unsynced_stores(directory: &Path) -> Result<()> {
    for store in stores(directory)? {
        if store.with_extension("index").metadata()?.len() == 0 {
            replace_by_copy(&store)?;
        }
    }
    Ok(())
}

/// Copies, syncs and checks the newest store. Recovery needs no more if all other segments were sealed before the kill.
pub fn recover_newest_store(directory: &Path) -> Result<()> {
    replace_by_copy(&newest_store(directory)?)?;
    check_newest_store(directory)
}

fn replace_by_copy(store: &Path) -> Result<()> {
    let mut chunk = vec![0; 256 << 10];
    let copy = store.with_extension("copy");
    let (mut from, mut to) = (File::open(store)?, File::create(&copy)?);
    while let bytes @ 1.. = from.read(&mut chunk)? {
        to.write_all(&chunk[..bytes])?;
    }
    to.sync_data()?;
    Ok(fs::rename(copy, store)?)
}

fn newest_store(directory: &Path) -> Result<PathBuf> {
    let base = |path: &PathBuf| path.file_stem()?.to_str()?.parse::<u64>().ok();
    stores(directory)?.max_by_key(base).context("no store")
}

/// Returns the paths of the stores that are not empty.
fn stores(directory: &Path) -> Result<impl Iterator<Item = PathBuf>> {
    let paths = fs::read_dir(directory)?.map(|entry| Ok(entry?.path()));
    Ok(paths
        .collect::<Result<Vec<_>>>()?
        .into_iter()
        .filter(|path| path.extension().is_some_and(|e| e == "store"))
        .filter(|path| path.metadata().is_ok_and(|metadata| metadata.len() > 0)))
}
