//! The model of one log: what each offset holds, how durable it is, and the state that follows from it.

use std::fmt::Write;

use proglog::Durability;

use super::clock::{SECOND_MS, Time};

pub(super) const PRODUCERS: u8 = 2;
/// The producer ids used with `/v1/records`. The first has the form of a followed file's id.
pub(super) const RECORD_PRODUCERS: [&str; 2] = ["f#0123456789ab", "till"];
pub(super) const READERS: usize = 2;
/// The length of a message's value. Its first `UNIQUE_BYTES` bytes identify the message.
pub(super) const VALUE_BYTES: usize = 8;
pub(super) const UNIQUE_BYTES: usize = 6;

/// One offset of a log. It stays in the model when its record is removed, unless a cut or a loss frees the offset.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Slot {
    /// The message's number. Unique in a run, except that a fork inherits its source's numbers.
    pub(super) message: u32,
    /// The number of the first message in the same request.
    pub(super) request: u32,
    /// 0 for a record that only closes the stream.
    pub(super) value_bytes: usize,
    pub(super) key: Option<u8>,
    pub(super) condition: Condition,
    /// Set only on a request's last record, unless the request was shipped or its records have a producer.
    pub(super) marks: Marks,
    /// Whether damage allows the server to forget the marks.
    pub(super) is_forgettable: bool,
    pub(super) may_be_compacted: bool,
    /// Whether the record may be compacted and has a successor from the same sender. A replay may then lose `marks`.
    pub(super) is_overridden: bool,
    pub(super) durability: Durability,
    pub(super) born_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Condition {
    Sound,
    /// A compaction may have removed the record.
    Obsolete,
    Damaged,
    Removed,
}

/// The changes that a request makes to its stream's state.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Marks {
    pub(super) producer: Option<Producer>,
    /// The record's sequence in its source log, if it was shipped.
    pub(super) shipped: Option<u64>,
    /// The index in [`RECORD_PRODUCERS`] and the sequence, if the record has a producer.
    pub(super) numbered: Option<(usize, u64)>,
    pub(super) stream_seq: Option<u32>,
    pub(super) closes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Producer {
    pub(super) id: u8,
    pub(super) epoch: u64,
    pub(super) seq: u64,
}

/// The settings from a stream's creation.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Settings {
    pub(super) ttl_seconds: Option<u64>,
    /// `Stream-Expires-At`, counted from the creation.
    pub(super) lifetime_seconds: Option<u64>,
    pub(super) retain_bytes: Option<u64>,
    pub(super) retain_seconds: Option<u64>,
    pub(super) compacts: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Summary {
    pub(super) offset: usize,
    /// A unique number, followed by the values of the summarized messages.
    pub(super) content: String,
}

/// An offset that a client holds.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Bookmark {
    pub(super) text: String,
    pub(super) offset: usize,
    /// The [`Log::id`] of the log that issued the offset, and the preceding message. `None` for an offset without a
    /// life.
    pub(super) origin: Option<(u32, Option<u32>)>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Log {
    /// Unique in a run. 0 for the log at `/`.
    pub(super) id: u32,
    /// After a restore or damage, the server may reject offsets issued before the message with this number.
    pub(super) vouches_from: u32,
    /// The id of the stream that this one was forked from.
    pub(super) source: Option<u32>,
    pub(super) settings: Settings,
    pub(super) slots: Vec<Slot>,
    pub(super) summary: Option<Summary>,
    pub(super) lowest: usize,
    /// The highest offset below which a request may have removed records.
    pub(super) removable: usize,
    /// How many slots survive a kill. `synced` is how many survive a power cut or a failed write.
    pub(super) written: usize,
    pub(super) synced: usize,
    pub(super) readers: [Option<usize>; READERS],
    /// The number from the last `Change::Follow`, which is stored as the followed file's path.
    pub(super) followed: Option<u32>,
    /// The age limit that an operator has set. It is too high to remove anything.
    pub(super) retain_seconds: Option<u64>,
    /// Whether the stream is kept only for its forks.
    pub(super) is_deleted: bool,
    pub(super) has_damaged_config: bool,
    pub(super) has_damaged_readers: bool,
    pub(super) created_ms: u64,
    /// The time from which [`Settings::lifetime_seconds`] counts.
    pub(super) born_ms: u64,
    /// Lower and upper bounds on the time of the last use, for the time to live.
    pub(super) used_ms: (u64, u64),
}

impl Slot {
    pub(super) fn value(&self) -> String {
        // The check letter keeps a flipped bit from turning one message into another.
        let digits = format!("{:04}", self.message);
        let check = b'a' + digits.bytes().fold(0, |sum, digit| (sum + digit) % 26);
        let mut value = format!("m{digits}{}..", char::from(check));
        value.truncate(self.value_bytes);
        value
    }

    /// Returns whether the log must serve the record.
    pub(super) fn is_sound(&self) -> bool {
        self.condition == Condition::Sound
    }
}

impl Marks {
    fn is_of_each_record(self) -> bool {
        self.shipped.is_some() || self.numbered.is_some()
    }
}

impl Bookmark {
    /// Returns a bookmark with life 0, which matches any life.
    pub(super) fn plain(offset: usize) -> Self {
        Self {
            text: format!("0_{offset}"),
            offset,
            origin: None,
        }
    }
}

impl Settings {
    pub(super) fn expires(&self) -> bool {
        self.ttl_seconds.or(self.lifetime_seconds).is_some()
    }

    pub(super) fn retains(&self) -> bool {
        self.retain_bytes.or(self.retain_seconds).is_some()
    }
}

impl Log {
    /// Returns the offset after the last message. A close marker does not count as a message.
    pub(super) fn end(&self) -> usize {
        let only_closes = |slot: &Slot| slot.marks.closes && slot.value_bytes == 0;
        self.slots.len() - usize::from(self.slots.last().is_some_and(only_closes))
    }

    /// Returns where a read of the last `count` messages or records begins.
    pub(super) fn first_of_last(&self, count: usize, is_of_records: bool) -> usize {
        let end = self.end();
        let kept = (self.lowest..end).filter(|&it| self.slots[it].condition != Condition::Removed);
        let first = kept
            .chain([end])
            .rev()
            .nth(count)
            .unwrap_or(0)
            .max(self.lowest);
        if is_of_records { first } else { first.min(end) }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.slots.last().is_some_and(|slot| slot.marks.closes)
    }

    pub(super) fn producer(&self, id: u8) -> Option<Producer> {
        let mut producers = self.slots.iter().filter_map(|slot| slot.marks.producer);
        producers.rfind(|producer| producer.id == id)
    }

    /// Returns the sequence and the offset of the last record that was shipped.
    pub(super) fn shipped(&self) -> Option<(u64, usize)> {
        let mut slots = self.slots.iter().enumerate().rev();
        slots.find_map(|(offset, slot)| Some((slot.marks.shipped?, offset)))
    }

    /// Returns the sequence and the offset of a producer's last record.
    pub(super) fn numbered(&self, id: usize) -> Option<(u64, usize)> {
        let mut slots = self.slots.iter().enumerate().rev();
        slots.find_map(|(offset, slot)| {
            Some((slot.marks.numbered.filter(|it| it.0 == id)?.1, offset))
        })
    }

    /// Like [`Log::forget`], for the last record of the producer `id`.
    pub(super) fn forget_numbered(&mut self, id: usize) -> bool {
        self.forget(
            |it| it.numbered.is_some_and(|it| it.0 == id),
            |it| it.numbered = None,
        )
    }

    pub(super) fn stream_seq(&self) -> Option<u32> {
        self.slots.iter().rev().find_map(|it| it.marks.stream_seq)
    }

    pub(super) fn has_damage(&self) -> bool {
        let kept = &self.slots[self.lowest..];
        kept.iter().any(|it| it.condition == Condition::Damaged)
    }

    /// Finds the first record at or after `from` that is not removed. Returns its offset if it is damaged.
    pub(super) fn damage_from(&self, from: usize) -> Option<usize> {
        let condition = |offset: usize| self.slots[offset].condition;
        let first = (from..self.slots.len()).find(|&it| condition(it) != Condition::Removed)?;
        (condition(first) == Condition::Damaged).then_some(first)
    }

    pub(super) fn may_forget(&self) -> bool {
        (self.slots.iter()).any(|it| it.is_forgettable && it.marks != Marks::default())
    }

    /// Calls `erase` on the last marks that match `is_of_kind`. Returns `false` if the server must still know them.
    pub(super) fn forget(
        &mut self,
        is_of_kind: impl Fn(&Marks) -> bool,
        erase: fn(&mut Marks),
    ) -> bool {
        let last = self.slots.iter().rposition(|slot| is_of_kind(&slot.marks));
        let last = last.filter(|&it| self.slots[it].is_forgettable && !self.is_announced(it));
        last.map(|it| erase(&mut self.slots[it].marks)).is_some()
    }

    /// Returns the possible states after a replay, which may lose damaged records' marks. The first is unchanged.
    pub(super) fn after_forgetting(self) -> Vec<Self> {
        let mut states = vec![self];
        let mut add = |is_of_kind: &dyn Fn(&Marks) -> bool, erase: fn(&mut Marks)| {
            for mut state in states.clone() {
                while state.forget(is_of_kind, erase) {
                    states.push(state.clone());
                }
            }
        };
        add(&|it| it.shipped.is_some(), |it| it.shipped = None);
        add(&|it| it.stream_seq.is_some(), |it| it.stream_seq = None);
        for id in 0..PRODUCERS {
            let has_it = |marks: &Marks| marks.producer.is_some_and(|it| it.id == id);
            add(&has_it, |it| it.producer = None);
        }
        states
    }

    /// Makes the marks of removed records optional where the equally valid model `other` disagrees. No read can tell
    /// which model is right.
    pub(super) fn doubt_removed(&mut self, other: &Self) {
        for (slot, other) in self.slots[..self.lowest].iter_mut().zip(&other.slots) {
            if slot.message == other.message && slot.marks != other.marks {
                slot.is_forgettable = true;
            }
        }
    }

    /// Returns whether a damaged record's marks survive in the first record of its request.
    fn is_announced(&self, offset: usize) -> bool {
        let slot = self.slots[offset];
        let first = self.slots.iter().position(|it| it.request == slot.request);
        let is_kept =
            |it: usize| self.slots[it].is_sound() && it >= self.lowest && !self.may_lack(it);
        slot.condition == Condition::Damaged
            && !slot.marks.is_of_each_record()
            && first.is_some_and(is_kept)
    }

    /// Returns how many slots must be synced if readers can see the whole log.
    pub(super) fn synced_if_served(&self) -> usize {
        let is_synced = |it: &Slot| it.durability == Durability::Synced && it.is_sound();
        self.slots
            .iter()
            .rposition(is_synced)
            .map_or(0, |at| at + 1)
    }

    /// Returns the log as readers may see it: without trailing `Synced` appends that are not durable yet.
    pub(super) fn visible(&self) -> Self {
        let mut log = self.clone();
        let waits = |it: &&Slot| it.durability == Durability::Synced && it.is_sound();
        let waiting = self.slots[self.synced..].iter().rev().take_while(waits);
        log.cut(self.slots.len() - waiting.count());
        log.used_ms = (0, 0);
        log
    }

    /// Returns whether the server may have removed the record with its segment, unknown to the model.
    pub(super) fn may_lack(&self, offset: usize) -> bool {
        offset < self.removable || self.settings.retains() && offset < self.slots.len()
    }

    /// Returns whether the summary covers `offset`.
    pub(super) fn is_summarized(&self, offset: usize) -> bool {
        self.summary.as_ref().is_some_and(|it| offset < it.offset)
    }

    /// Returns whether the log has a summary that no unobserved removal can have invalidated.
    pub(super) fn has_sure_summary(&self) -> bool {
        (self.summary.as_ref()).is_some_and(|it| !self.may_lack(it.offset))
    }

    /// Marks a record as `Obsolete` if a later record has the same key.
    pub(super) fn compact(&mut self) {
        for offset in self.lowest..self.slots.len() {
            let (slot, later) = self.slots[offset..].split_first_mut().unwrap();
            let is_replaced = later
                .iter()
                .any(|it| it.key == slot.key && it.condition != Condition::Removed);
            if slot.is_sound() && slot.key.is_some() && is_replaced {
                slot.condition = Condition::Obsolete;
                slot.may_be_compacted = true;
            }
            let sender = |it: &Slot| (it.marks.shipped.is_some(), it.marks.numbered.map(|it| it.0));
            slot.is_overridden |=
                slot.may_be_compacted && later.iter().any(|it| sender(it) == sender(slot));
        }
    }

    /// Returns a copy without the `Obsolete` records that are removed in `later`, or `None` if nothing would change.
    pub(super) fn compacted_like(&self, later: &Self) -> Option<Self> {
        let mut compacted = None;
        for (at, (then, now)) in self.slots.iter().zip(&later.slots).enumerate() {
            if (then.condition, now.condition) == (Condition::Obsolete, Condition::Removed) {
                compacted.get_or_insert_with(|| self.clone()).slots[at].condition = now.condition;
            }
        }
        compacted
    }

    /// Models a replay of the log, after which the server may have forgotten the marks of compacted records.
    pub(super) fn replay(&mut self) {
        (self.slots.iter_mut())
            .for_each(|it| it.is_forgettable |= it.is_overridden && it.marks.is_of_each_record());
    }

    /// Records that all slots have reached `durability`.
    pub(super) fn confirm(&mut self, durability: Durability) {
        match durability {
            Durability::Synced => self.sync_to(self.slots.len()),
            Durability::Written => self.written = self.slots.len(),
            Durability::Buffered => {}
        }
    }

    pub(super) fn sync_to(&mut self, end: usize) {
        self.synced = self.synced.max(end);
        self.written = self.written.max(end);
    }

    /// Frees the offsets from `end` on.
    pub(super) fn cut(&mut self, end: usize) {
        self.slots.truncate(end);
        self.summary.take_if(|it| it.offset > end);
        for bound in [&mut self.removable, &mut self.written, &mut self.synced] {
            *bound = end.min(*bound);
        }
        for position in self.readers.iter_mut().flatten() {
            *position = end.min(*position);
        }
    }

    /// Returns the possible states if only the first `safe` slots must survive. Whole requests are lost from the end,
    /// and may leave a gap. The first state has lost nothing.
    pub(super) fn losses(&self, safe: usize) -> Vec<Self> {
        let (slots, end) = (&self.slots, self.slots.len());
        let is_boundary =
            |&at: &usize| at == safe || at == end || slots[at].request != slots[at - 1].request;
        let mut states = Vec::new();
        for first in (safe..=end).rev().filter(is_boundary) {
            for gap_end in (first..=end).filter(is_boundary) {
                let mut state = self.clone();
                state.cut(gap_end);
                for slot in &mut state.slots[first..] {
                    (slot.condition, slot.marks) = (Condition::Removed, Marks::default());
                }
                states.push(state);
            }
        }
        states
    }

    pub(super) fn bookmark(&self, text: &str, offset: usize) -> Bookmark {
        let before = offset.checked_sub(1).map(|at| self.slots[at].message);
        Bookmark {
            text: text.to_owned(),
            offset,
            origin: Some((self.id, before)),
        }
    }

    /// Returns the end for the offset after a record that only closes the stream. A final summary can have that offset.
    pub(super) fn resolved(&self, bookmark: &Bookmark) -> Bookmark {
        let is_after_close = self.end() < bookmark.offset && bookmark.offset == self.slots.len();
        match is_after_close && bookmark.origin.is_none() {
            true => Bookmark::plain(self.end()),
            false => bookmark.clone(),
        }
    }

    /// Returns whether the server may accept `bookmark`, and whether it must. It may if the preceding message is still
    /// the one that the reader saw.
    pub(super) fn accepts(&self, bookmark: &Bookmark) -> (bool, bool) {
        let is_within = bookmark.offset <= self.end();
        let Some((id, before)) = bookmark.origin.filter(|_| is_within) else {
            return (is_within, is_within);
        };
        let slot = bookmark.offset.checked_sub(1).map(|at| self.slots[at]);
        let may = before == slot.map(|slot| slot.message);
        let is_lost = slot.is_some_and(|it| !it.is_sound() && it.durability != Durability::Synced);
        let is_vouched = id == self.id && before.unwrap_or(0) >= self.vouches_from;
        (may, may && is_vouched && !is_lost)
    }

    /// Returns whether the stream may have expired, and whether it must have.
    pub(super) fn is_expired(&self, time: &Time) -> (bool, bool) {
        let is_over = |unused_ms: u64, age_ms: u64| {
            let has_passed = |limit: Option<u64>, ms| limit.is_some_and(|it| ms >= it * SECOND_MS);
            has_passed(self.settings.ttl_seconds, unused_ms)
                || has_passed(self.settings.lifetime_seconds, age_ms)
        };
        let (surely_ms, possibly_ms) = self.used_ms;
        let possibly_ms = possibly_ms.max(time.undisturbed_ms);
        (
            is_over(time.now_ms - surely_ms, time.age_max_ms(self.born_ms)),
            is_over(time.now_ms - possibly_ms, time.age_min_ms(self.born_ms)),
        )
    }

    /// Returns the slots in a short form, for the message of a failure.
    pub(super) fn describe(&self) -> String {
        let Self {
            lowest,
            synced,
            summary,
            ..
        } = self;
        let mut text = format!("lowest {lowest}, synced {synced}, {summary:?}:");
        for (offset, slot) in self.slots.iter().enumerate() {
            write!(text, " {offset}={}", slot.value()).unwrap();
            if !slot.is_sound() {
                write!(text, "({:?})", slot.condition).unwrap();
            }
        }
        text
    }
}
