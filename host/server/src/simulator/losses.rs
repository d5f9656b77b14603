//! Destroys a block, a file or a whole part of the journal. Only the appends stored there may be lost.

use std::{ops::Range, path::PathBuf};

use fastrand::Rng;
use proglog::{Record, format::Frames};

use super::{
    audit::Depth,
    damage::{directory, stored_records, sync_indexes},
    faults::Outage,
    journal::JOURNAL,
    log::{Condition, Marks},
    plan::{one_in, pick},
    request::letter,
    server::Server,
    simulation::{Checked, Simulation, add_new, violation},
};
use crate::storage::home::disk::Disk;

/// A record of the journal, and its place.
#[derive(Clone)]
pub(super) struct StoredEntry {
    pub(super) part: PathBuf,
    pub(super) store: String,
    pub(super) bytes: Range<usize>,
    record: Record,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Loss {
    Zeros,
    Garbage,
    Unreadable,
    /// The bytes can be read at the second start.
    BrieflyUnreadable,
    MissingFile,
    MissingPart,
}

impl Simulation {
    pub(super) fn lose_from_journal(&mut self, random: &mut Rng) -> Checked {
        // Restart, so that the replay confirms all entries and damage cannot look like a torn write.
        self.crash(Outage::Kill, None)?;
        let entries = self.entries();
        if entries.is_empty() {
            return Ok(());
        }
        self.end_process();
        let StoredEntry {
            part, store, bytes, ..
        } = &entries[random.usize(..entries.len())];
        let index = store.replace("store", "index");
        let loss = pick(
            random,
            &[
                Loss::Zeros,
                Loss::Zeros,
                Loss::Garbage,
                Loss::Unreadable,
                Loss::BrieflyUnreadable,
                Loss::MissingFile,
                Loss::MissingPart,
            ],
        );
        let (name, position) = if one_in(random, 6) {
            (&index, 0)
        } else {
            (store, bytes.start)
        };
        let file = part.join(name);
        let Ok(mut content) = self.disk.read(&file) else {
            return self.start_and_settle(|log| log.written);
        };
        let block_bytes = match loss {
            Loss::MissingFile | Loss::MissingPart => usize::MAX,
            _ => pick(random, &[512, 512, 4096, usize::MAX]),
        };
        let start = position - position % block_bytes;
        let block = start..content.len().min(start + block_bytes);
        self.note(format_args!("kill; {loss:?} at {block:?} of {file:?}"));
        let is_hit = |it: &&StoredEntry| match loss {
            Loss::BrieflyUnreadable => false,
            Loss::MissingPart => it.part == *part,
            _ => {
                it.part.join(&it.store) == file
                    && it.bytes.start < block.end
                    && block.start < it.bytes.end
            }
        };
        let mut lost: Vec<_> = entries.iter().filter(is_hit).cloned().collect();
        // Sometimes empty the index too, unless the last batch is hit: that damage would then look like a torn write.
        let last = entries.iter().rfind(|it| it.part == *part).unwrap();
        let batch = |it: &StoredEntry| it.record.batch_last();
        if one_in(random, 3) && lost.iter().all(|it| batch(it) != batch(last)) {
            self.note("a power cut has emptied the index");
            self.disk.write(&part.join(&index), &[]).unwrap();
        }
        match loss {
            Loss::Zeros | Loss::Garbage => {
                let before = content.clone();
                content[block.clone()]
                    .fill_with(|| random.u8(..) * u8::from(loss == Loss::Garbage));
                self.disk.write(&file, &content).unwrap();
                lost.retain(|it| before[it.bytes.clone()] != content[it.bytes.clone()]);
            }
            Loss::Unreadable | Loss::BrieflyUnreadable => {
                let content = self.disk.read(&file).unwrap();
                let block = block.start..block.end.min(content.len());
                lost.retain(|it| {
                    (it.bytes.clone()).any(|at| block.contains(&at) && content[at] != 0)
                });
                self.disk.volume().unreadable = Some((file, block));
            }
            Loss::MissingFile => self.disk.remove_file(&file).unwrap(),
            Loss::MissingPart => self.disk.remove_directory(part).unwrap(),
        }
        for directory in [part, &JOURNAL.into()] {
            let _ = self.disk.sync_directory(directory);
        }
        self.doubt_entries(&entries, &lost);
        if let Err(refusal) = self.start() {
            let is_unreadable = self.disk.volume().unreadable.is_some();
            if !is_unreadable || !refusal.detail.contains("`proglog repair") {
                return Err(refusal);
            }
            if loss == Loss::Unreadable {
                self.note("repair");
                let repaired = Server::repair_journal(&self.disk, &self.plan);
                repaired.or_else(|error| violation("a repair of the journal fails", error))?;
            } else {
                self.disk.volume().unreadable = None;
            }
            self.start()?;
        }
        // Run background work now, so that no stream still depends on this journal if it is damaged again.
        self.tidy_server();
        self.disk.volume().unreadable = None;
        self.settle(Some(|log| log.written), |_, _| Depth::Records)
    }

    /// Returns all records of the journal, in order, and makes their index entries durable.
    pub(super) fn entries(&self) -> Vec<StoredEntry> {
        let mut entries = Vec::new();
        for part in self.parts() {
            let files = self.disk.volume().files(&part).unwrap();
            sync_indexes(&files);
            for (store, bytes, record) in stored_records(&files) {
                let part = part.clone();
                entries.push(StoredEntry {
                    part,
                    store,
                    bytes,
                    record,
                });
            }
        }
        entries.sort_by_key(|it| {
            (
                it.part.as_os_str().len(),
                it.part.clone(),
                it.record.offset(),
            )
        });
        entries
    }

    /// Adds a model that lacks the appends stored only in the `lost` entries. Each becomes a gap, or shortens the log.
    pub(super) fn doubt_entries(&mut self, entries: &[StoredEntry], lost: &[StoredEntry]) {
        let place = |it: &StoredEntry| (it.part.clone(), it.record.offset());
        let is_lost = |entry: &StoredEntry| lost.iter().any(|it| place(it) == place(entry));
        let mut model = self.model().clone();
        for (name, log) in model.logs.iter_mut().enumerate().skip(1) {
            let Some(log) = log else {
                continue;
            };
            let has_kind = |entry: &StoredEntry, kind| {
                let key = entry.record.key().unwrap();
                key[0] == kind && key.ends_with(letter(name).to_string().as_bytes())
            };
            let stored = self.disk.inspect_log(&directory(name));
            let stored_below = stored.map_or(0, |it| it.next_offset().unwrap().0);
            let valid = entries.iter().rev().take_while(|it| !has_kind(it, b'V'));
            let mut appends = Vec::new();
            for entry in valid.filter(|it| has_kind(it, b'F')) {
                let mut copies = entries
                    .iter()
                    .filter(|it| it.record.value() == entry.record.value());
                let records: Vec<_> = Frames::new(entry.record.value_bytes()).flatten().collect();
                if copies.all(is_lost) && records[0].offset().0 >= stored_below {
                    appends.push(records);
                }
            }
            for records in appends {
                let first = usize::try_from(records[0].offset().0).unwrap();
                let Some(slots) = (log.slots.get_mut(first..first + records.len())).filter(|it| {
                    self.plan.format.value(&it[0]).as_bytes() == records[0].value()
                        || records[0].value().is_empty()
                }) else {
                    continue;
                };
                for slot in slots {
                    (slot.condition, slot.marks) = (Condition::Removed, Marks::default());
                }
                if first + records.len() == log.slots.len() {
                    log.cut(first);
                }
            }
        }
        add_new(&mut self.models, [model]);
    }
}
