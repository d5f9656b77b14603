//! Flips bits in the server's files, and searches them for records.

use std::{
    ops::Range,
    path::{Path, PathBuf},
};

use fastrand::Rng;
use proglog::{
    Record,
    format::{Frame, Frames},
    storage::{Access, Backend, BackendFile},
    testing::FaultBackend,
};

use super::{
    audit::Depth,
    log::{Condition, Log, Slot, UNIQUE_BYTES},
    plan::{one_in, pick},
    request::{Name, ROOT, letter},
    server::DIRECTORY,
    simulation::{Checked, Simulation, add_new, violation},
    warnings::warnings,
};

const METADATA_FILES: [&str; 5] = [
    "state.json",
    "state.json",
    "stream.json",
    "readers.json",
    "clock.json",
];

impl Simulation {
    /// Flips one bit of a metadata file or of a record while the server is stopped, or of a record while it runs.
    pub(super) fn damage(&mut self, random: &mut Rng, name: Name) -> Checked {
        let Some(log) = self.model().live(name).cloned() else {
            return Ok(());
        };
        // Open the log to confirm all records in its index. Damage to an unconfirmed record looks like a torn write.
        self.look_at(name, Depth::Bounds)?;
        self.shut_down(None)?;
        let files = self.disk.volume().files(&directory(name)).unwrap();
        sync_indexes(&files);
        let file = pick(random, &METADATA_FILES);
        // Do not damage `readers.json` twice: the second flip could undo the first.
        let is_sound = file != "readers.json" || !log.has_damaged_readers;
        if let Some(content) = files.get(file).filter(|_| is_sound && !one_in(random, 3)) {
            self.flip(random, &directory(name), file, 0..content.len());
            self.doubt_file(name, file);
        } else if random.bool() {
            self.damage_record(random, &files, name);
        } else {
            self.start_and_settle(|log| log.synced)?;
            self.look_at(name, Depth::Records)?;
            self.damage_record(random, &files, name);
            return Ok(());
        }
        let warned = warnings();
        // Let the server find a damaged fork before the audit asks for its source.
        let seems_large = std::mem::take(&mut self.disk.volume().seems_large);
        self.start_and_settle(|log| log.synced)?;
        self.disk.volume().seems_large = seems_large;
        let marks = |log: &Log| log.slots.iter().map(|slot| slot.marks).collect::<Vec<_>>();
        let has_forgotten = (self.model().live(name)).is_some_and(|now| marks(now) != marks(&log));
        match has_forgotten && warnings() == warned {
            true => violation("damage makes a stream forget, and nothing is logged", file),
            false => Ok(()),
        }
    }

    fn damage_record(&mut self, random: &mut Rng, files: &FaultBackend, name: Name) {
        let end = self.model().live(name).map_or(0, |log| log.slots.len());
        let offset = end.saturating_sub(random.usize(1..8));
        if let Some((store, bytes)) = find_frame(files, offset).filter(|_| offset < end) {
            self.flip(random, &directory(name), &store, bytes);
            self.doubt_record(name, offset);
        }
    }

    /// Marks a record as damaged in the models.
    pub(super) fn doubt_record(&mut self, name: Name, offset: usize) {
        self.update(name, |log| {
            log.slots[offset].condition = Condition::Damaged;
            log.slots[offset].is_forgettable = true;
            log.replay();
        });
    }

    pub(super) fn flip(
        &mut self,
        random: &mut Rng,
        directory: &Path,
        file: &str,
        bytes: Range<usize>,
    ) {
        let (at, bit) = (
            bytes.start + usize::from(random.u16(..)) % bytes.len(),
            random.u8(..8),
        );
        self.flip_bit(directory, file, at, bit);
    }

    pub(super) fn flip_bit(&mut self, directory: &Path, file: &str, at: usize, bit: u8) {
        self.note(format_args!(
            "bit {bit} of byte {at} in {:?} is flipped",
            directory.join(file)
        ));
        let files = self.disk.volume().files(directory).unwrap();
        let (byte, file) = (
            files.get(file).unwrap()[at],
            files.open(file, Access::Write).unwrap(),
        );
        file.write_at(&[byte ^ (1 << bit)], at as u64).unwrap();
        file.sync().unwrap();
    }

    /// Adds a model in which the server has noticed the damage. In the existing model, the bit flip was harmless.
    fn doubt_file(&mut self, name: Name, file: &str) {
        let (mut model, number) = (self.model().clone(), self.next_number());
        let log = model.log(name);
        match file {
            // Without this file, the server trusts the last record's time, which may come from an import.
            "clock.json" => (self.time.is_unguarded, self.time.has_jumped) = (true, true),
            "readers.json" => log.has_damaged_readers = true,
            "stream.json" => {
                // Advance the clock, so that a recreated stream cannot reuse the now unreadable life numbers.
                self.time.pass(self.time.until_tick_ms(1));
                // The stream's links to its source and its forks are lost.
                (log.has_damaged_config, log.source) = (true, None);
                let id = Some(log.id);
                (model.logs.iter_mut().flatten().filter(|it| it.source == id))
                    .for_each(|it| it.source = None);
                model.free_names();
            }
            _ => {
                log.vouches_from = number;
                for (offset, slot) in log.slots.iter_mut().enumerate() {
                    slot.is_forgettable |= offset < log.lowest || !slot.is_sound();
                }
                self.models.clear();
            }
        }
        add_new(&mut self.models, [model]);
    }

    /// Returns the name of any server file that contains the value of `slot`.
    pub(super) fn file_with(&self, slot: &Slot) -> Option<String> {
        let value = slot.value();
        let unique = value.as_bytes().get(..UNIQUE_BYTES)?;
        let volume = self.disk.volume();
        let mut files = volume
            .files_below(volume.find(DIRECTORY.as_ref()).ok()?)
            .into_iter();
        let found = files.find(|(files, name)| {
            files
                .get(name)
                .unwrap()
                .windows(UNIQUE_BYTES)
                .any(|it| it == unique)
        });
        found.map(|(_, name)| name)
    }
}

pub(super) fn directory(name: Name) -> PathBuf {
    match name {
        ROOT => DIRECTORY.into(),
        name => format!("{DIRECTORY}/streams/{}", letter(name)).into(),
    }
}

/// Syncs all index files. Bit rot is slow, so a real system would have written them back before any damage.
pub(super) fn sync_indexes(files: &FaultBackend) {
    for index in (files.list().unwrap().iter()).filter(|it| it.ends_with(".index")) {
        files.open(index, Access::Write).unwrap().sync().unwrap();
    }
}

/// Returns the store file's name and the byte range of the record at `offset`.
pub(super) fn find_frame(files: &FaultBackend, offset: usize) -> Option<(String, Range<usize>)> {
    let mut records = stored_records(files).into_iter();
    let (store, bytes, _) = records.find(|it| it.2.offset().0 == offset as u64)?;
    Some((store, bytes))
}

/// Returns (store name, byte range, record) for all records. Reads each store only up to its first damage.
pub(super) fn stored_records(files: &FaultBackend) -> Vec<(String, Range<usize>, Record)> {
    let mut records = Vec::new();
    for store in (files.list().unwrap().iter()).filter(|name| name.ends_with(".store")) {
        let (mut frames, mut position) = (Frames::new(files.get(store).unwrap()), 0);
        while let Some(Ok(frame)) = frames.next_frame() {
            let bytes = position..position + frame.bytes().len();
            position = bytes.end;
            if let Frame::Record(record) = frame {
                records.push((store.clone(), bytes, record));
            }
        }
    }
    records
}
