//! What a log must still have, and what it may have removed.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use proglog::{
    Log, Offset, Result,
    format::{STORE_SUFFIX, base_in_name},
    storage::Backend,
    testing::FaultBackend,
};

pub(super) const CONSUMERS: [&str; 2] = ["aggregator", "uploader"];
/// More than a record takes beside its value and key.
const RECORD_OVERHEAD_BYTES: u64 = 100;

#[derive(Clone)]
pub(super) struct Slot {
    pub(super) value: Vec<u8>,
    pub(super) key: Vec<u8>,
    /// Whether a compaction or a redaction may have removed it.
    may_be_gone: bool,
}

impl Slot {
    pub(super) fn new(number: u64, random: &mut Rng) -> Self {
        let mut value = format!("reading {number}: ").into_bytes();
        // Random bytes make even a compressed segment span several sectors.
        let bytes = [20, 200, 2500][random.usize(..3)];
        value.extend((0..random.usize(..bytes)).map(|_| random.u8(..)));
        Self {
            value,
            key: format!("sensor {}", random.u8(..40)).into_bytes(),
            may_be_gone: false,
        }
    }
}

#[derive(Default)]
pub(super) struct Model {
    records: BTreeMap<Offset, Slot>,
    next: Offset,
    /// The highest offset that the log has begun with.
    lowest: Offset,
    truncated_before: Offset,
    /// For each consumer, its last successful commit, and the highest one that may have been stored.
    cursors: [(Offset, Offset); CONSUMERS.len()],
    shipped_to: Offset,
    bytes_max: u64,
}

impl Model {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            ..Self::default()
        }
    }

    pub(super) fn next_offset(&self) -> Offset {
        self.next
    }

    /// Returns the record at an offset, if the log must have it.
    pub(super) fn record(&self, offset: Offset) -> Option<&Slot> {
        self.records.get(&offset).filter(|it| !it.may_be_gone)
    }

    pub(super) fn bases(disk: &FaultBackend) -> Vec<u64> {
        let names = disk.list().unwrap();
        let bases = names.iter().filter_map(|it| base_in_name(it, STORE_SUFFIX));
        Vec::from_iter(BTreeSet::from_iter(bases.map(|it| it.0)))
    }

    pub(super) fn append(&mut self, slots: &[Slot]) {
        for slot in slots {
            self.records.insert(self.next, slot.clone());
            self.next = self.next.next();
        }
    }

    pub(super) fn skip_to(&mut self, next: Offset) {
        self.next = next;
    }

    pub(super) fn truncate_to(&mut self, next: Offset) {
        self.records.split_off(&next);
        self.next = next;
        self.truncated_before = self.truncated_before.min(next);
        self.shipped_to = self.shipped_to.min(next);
        for (committed, highest) in &mut self.cursors {
            (*committed, *highest) = (next.min(*committed), next.min(*highest));
        }
    }

    pub(super) fn commit(&mut self, consumer: usize, offset: Offset, has_succeeded: bool) {
        let (committed, highest) = &mut self.cursors[consumer];
        *highest = offset.max(*highest);
        if has_succeeded {
            *committed = offset;
        }
    }

    pub(super) fn allow_removal_below(&mut self, offset: Offset) {
        self.truncated_before = self.truncated_before.max(offset);
    }

    pub(super) fn allow_consumers_back_to(&mut self, offset: Offset) {
        (self.cursors.iter_mut()).for_each(|it| it.0 = offset.min(it.0));
    }

    pub(super) fn allow_gap(&mut self, offset: Offset) {
        self.records.get_mut(&offset).unwrap().may_be_gone = true;
    }

    pub(super) fn allow_compaction(&mut self) {
        let mut later = BTreeSet::new();
        for slot in self.records.values_mut().rev() {
            slot.may_be_gone |= !later.insert(slot.key.clone());
        }
    }

    pub(super) fn allow_shipment(&mut self) {
        self.shipped_to = self.next;
    }

    /// Checks both ends of the log, and forgets the records that it has rightly removed.
    pub(super) fn check_offsets(&mut self, log: &Log<FaultBackend>) {
        assert_eq!(log.next_offset(), self.next, "the next offset");
        let consumed = self.cursors.iter().map(|it| it.1).min().unwrap();
        let removable = (consumed.min(self.shipped_to)).max(self.truncated_before);
        let bytes_of = |it: &Slot| (it.value.len() + it.key.len()) as u64 + RECORD_OVERHEAD_BYTES;
        let segments = log.segments().len() as u64;
        // The limit counts whole blocks, and the files of the cursors.
        let bytes = self.records.values().map(bytes_of).sum::<u64>() + segments * 2048 + (32 << 10);
        let lowest = log.lowest_offset();
        let first_lost = self.records.range(removable.max(self.lowest)..).next();
        assert!(
            first_lost.is_none_or(|it| *it.0 >= lowest) || bytes > self.bytes_max / 2,
            "the records below {lowest} are gone"
        );
        self.lowest = self.lowest.max(lowest);
        self.records = self.records.split_off(&lowest);
    }

    pub(super) fn check_records(&self, log: &Log<FaultBackend>) -> Result<()> {
        let mut found = BTreeSet::new();
        for record in log.scan(..) {
            let record = record?;
            let offset = record.offset();
            assert!(self.records[&offset].value == record.value(), "{offset}");
            found.insert(offset);
        }
        for (offset, slot) in &self.records {
            assert!(slot.may_be_gone || found.contains(offset), "{offset}");
        }
        Ok(())
    }

    pub(super) fn check_consumers(&self, log: &Log<FaultBackend>) -> Result<()> {
        let listed = log.consumers()?;
        assert_eq!(listed.len(), CONSUMERS.len() + 1, "{listed:?}");
        for (name, (committed, highest)) in CONSUMERS.into_iter().zip(self.cursors) {
            let offset = listed.iter().find(|it| it.name == name).unwrap().offset;
            assert!((committed..=highest).contains(&offset), "{name}: {offset}");
        }
        Ok(())
    }

    /// Checks that the destination has every record of the log, and none twice.
    pub(super) fn check_shipped(&self, destination: &Log<FaultBackend>) -> Result<()> {
        let mut values = BTreeSet::new();
        for record in destination.scan(..) {
            assert!(values.insert(record?.value().to_vec()), "shipped twice");
        }
        for (offset, slot) in &self.records {
            assert!(slot.may_be_gone || values.contains(&slot.value), "{offset}");
        }
        Ok(())
    }
}
