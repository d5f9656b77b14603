//! The files that a stream had when the server last looked, and those that have vanished since.
//!
//! An inventory may be outdated, as after a kill. So a file counts as lost only if no removal on purpose leaves the directory as it is.

use proglog::{Offset, format::base_in_name};
use serde::{Deserialize, Serialize};

use crate::{
    Home,
    log::Bounds,
    metadata::{
        config::Config,
        lost::{self, RemovedDirectories},
        summary,
    },
    storage::{
        files,
        home::{CONFIG_FILE, disk::Disk},
    },
};

/// The bits of [`Inventory::lost`], besides those of the [`lasting`] files.
const STREAM: u16 = 1;
const SEGMENT: u16 = 2;
/// The last segment was missing when the log was opened, so its offsets may be in use again.
const END: u16 = 4;
const SUMMARY: u16 = 8;
/// The log ends before records that its metadata covers.
const SHORT: u16 = 128;
/// A client has created the stream again after it had vanished.
const PREDECESSOR: u16 = 256;
/// The server has written one of the [`lasting`] files without its lost content.
const METADATA: u16 = 512;
/// A segment between two others is gone with its index.
const HOLE: u16 = 1024;
/// The losses that the files no longer show.
const COVERED: u16 = END | PREDECESSOR | METADATA;

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
pub(in crate::streams) struct Inventory {
    /// The base of the first segment, or of the lost one. `None` if no segment is expected.
    pub(super) first: Option<Offset>,
    /// The number of stores. If it falls, the log is opened to see whether that was a loss.
    stores: u32,
    /// The bits of the [`lasting`] files that the stream has.
    lasting: u16,
    /// The stamp of the other files, or 0 without a summary. Whatever withdraws a summary first changes one of them.
    beside_summary: u32,
    /// The removed directories that have the stream's id although it exists, as after a restore.
    pub(super) removals: RemovedDirectories,
    pub(super) lost: u16,
    /// The stamp of the copies that repairs have kept, or 0 without any.
    repairs: u32,
}

#[derive(Serialize, Deserialize)]
struct Stored(
    Option<Offset>,
    u32,
    u16,
    u32,
    RemovedDirectories,
    u16,
    #[serde(default)] u32,
);

impl Inventory {
    /// Returns the present inventory of the stream in `home`, or `None` if its directory has no stream or cannot be read.
    pub(super) fn renewed(self, disk: &dyn Disk, home: &Home) -> Option<Self> {
        let path = home.backend.path()?;
        home.check_format().ok()?;
        let names = disk.names(path).ok()?;
        let has = |file: &str| names.iter().any(|it| it == file);
        let first = lost::first_base(&names).filter(|_| has(CONFIG_FILE))?;
        let stamp_of = |counts: fn(&str) -> bool| match names.iter().any(|it| counts(it)) {
            true => u32::try_from(disk.stamp(path, counts).ok()? >> 32).ok(),
            false => Some(0),
        };
        let stamp = || {
            stamp_of(|it| {
                is_store(it)
                    || it != summary::FILE
                        && files::with(files::STAMPED).any(|file| file.name == it)
            })
        };
        // A repair keeps a new copy of the file that it removes.
        let repairs = stamp_of(|it| it.contains(".damaged-"))?;
        let lacks = |file: &str| {
            let copy = format!("{file}.damaged-");
            repairs == self.repairs || !names.iter().any(|it| it.starts_with(&copy))
        };
        let was_lost = |part| self.lost & part != 0;
        let stores = u32::try_from(names.iter().filter(|it| is_store(it)).count()).ok()?;
        let was_never_used = |base| {
            stores >= self.stores
                && Some(base) > lost::last_base(&names, lost::STORE)
                && !lost::has_entries(disk, path, base)
        };
        // A removal takes the index too, unless it is interrupted.
        let lone_indexes = lost::lone_indexes(disk, path, &names);
        let lone_index = lone_indexes.filter(|&it| !was_never_used(it)).max();
        let missing = self.first.and_then(|base| {
            let is_gone = was_lost(SEGMENT) && !has(&format!("{base}{}", lost::STORE));
            is_gone
                .then_some(base)
                .or(lone_index.filter(|&it| it >= base || was_lost(SEGMENT) && it > first))
        });
        let mut now = Self {
            first: missing.or((lone_index < Some(first)).then_some(first)),
            lost: self.lost & COVERED | missing.map_or(0, |_| SEGMENT),
            stores,
            repairs,
            ..self.emptied()
        };
        let has_fewer = now.stores < self.stores && self.first.is_none_or(|it| it == first);
        let must_check = |part| missing.is_none() && (has_fewer || was_lost(part));
        if must_check(HOLE) && lost::has_hole(disk, path) == Some(true) {
            now.lost |= HOLE;
        }
        if must_check(SHORT) && lost::lost_end(disk, home).is_some() {
            now.lost |= SHORT;
        }
        for (bit, file) in lasting() {
            if has(file) {
                now.lasting |= bit;
            } else if (self.lasting | self.lost) & bit != 0 && lacks(file) {
                now.lost |= bit;
            }
        }
        if has(summary::FILE) {
            // An interrupted removal or cut may still withdraw the summary.
            if summary::describe(home).ok()??.offset >= Some(first)
                && Config::read_if_whole(home).ok()??.cutting.is_none()
            {
                now.beside_summary = stamp()?;
            }
        } else if (was_lost(SUMMARY) || self.beside_summary != 0 && self.beside_summary == stamp()?)
            && lacks(summary::FILE)
        {
            now.lost |= SUMMARY;
        }
        Some(now)
    }

    /// Returns whether this inventory expects a file that `before` did not.
    pub(super) fn exceeds(self, before: Self) -> bool {
        self.lasting & !before.lasting != 0
            || ![0, before.beside_summary].contains(&self.beside_summary)
    }

    /// Returns whether the inventory is right if its row's stamp is. That covers only some of the [`lasting`] files.
    pub(super) fn is_shown_by_stamp(self) -> bool {
        let stamped = files::with(files::STAMPED).fold(0, |bits, it| bits | it.inventory_bit);
        self.first.is_some() && self.lost == 0 && self.lasting & !stamped == 0
    }

    pub(super) fn has_summary(self) -> bool {
        self.beside_summary != 0
    }

    /// Makes [`Inventory::renewed`] count a missing first segment as lost, even if it looks removed.
    pub(super) fn requiring_beginning(self) -> Self {
        Self {
            lost: self.lost | SEGMENT,
            ..self
        }
    }

    /// Makes [`Inventory::renewed`] open the log, to check its end.
    pub(super) fn requiring_end(self) -> Self {
        Self {
            lost: self.lost | SHORT,
            ..self
        }
    }

    /// Keeps the losses of `before` that the server's own writes may have covered. `was_missed` says whether the server
    /// has gone on without one of the [`lasting`] files. Otherwise that file is whole, whoever has put it back.
    pub(super) fn after_writes(
        mut self,
        before: Self,
        was_opened: bool,
        was_missed: impl Fn(&str) -> bool,
    ) -> Self {
        for (bit, file) in lasting() {
            if self.lasting & bit != 0 && was_missed(file) && before.lost & bit != 0 {
                self.lost |= METADATA;
            }
        }
        if was_opened && before.lost & !self.lost & SHORT != 0 {
            self.lost |= END;
        }
        self
    }

    /// Returns the inventory of a new stream that takes this one's name. Clients create streams by themselves, so that accepts no loss.
    pub(super) fn of_successor(self) -> Self {
        let lost = if self.lacks_stream() { PREDECESSOR } else { 0 };
        Self {
            lost,
            ..Self::default()
        }
    }

    /// Makes [`Inventory::renewed`] require the files that a log in memory relies on.
    pub(super) fn requiring(self, bounds: &Bounds) -> Self {
        Self {
            first: self.without_beginning().first.or(Some(bounds.lowest)),
            lost: self.lost | SEGMENT | bounds.summary.as_ref().map_or(0, |_| SUMMARY),
            ..self
        }
    }

    /// Stops expecting the segments, which may have been removed on purpose.
    pub(super) fn without_beginning(self) -> Self {
        Self {
            first: self.first.filter(|_| self.lost & SEGMENT != 0),
            ..self
        }
    }

    pub(super) fn without_summary(self) -> Self {
        Self {
            beside_summary: 0,
            ..self
        }
    }

    /// Stops expecting whatever a command can remove.
    pub(super) fn without_removable(self) -> Self {
        self.without_summary().without_beginning()
    }

    /// Stops expecting anything but what is known to be lost.
    pub(super) fn only_losses(self) -> Self {
        Self {
            lasting: 0,
            ..self.without_removable()
        }
    }

    /// Stops expecting anything, and gives up what is lost.
    pub(super) fn emptied(self) -> Self {
        Self::after(self.removals)
    }

    pub(super) fn after(removals: RemovedDirectories) -> Self {
        Self {
            removals,
            ..Self::default()
        }
    }

    pub(super) fn without_stream(self) -> Self {
        Self {
            lost: self.lost | STREAM,
            ..self
        }
    }

    pub(super) fn with_stream(self) -> Self {
        Self {
            lost: self.lost & !STREAM,
            ..self
        }
    }

    pub(super) fn without_end(self) -> Self {
        Self {
            lost: self.lost | END,
            ..self
        }
    }

    pub(super) fn lacks_stream(self) -> bool {
        self.lost & STREAM != 0
    }

    /// Returns whether the remaining files, whose first store has the base `first`, do not show one of the losses.
    pub(super) fn hides_loss(self, first: Option<Offset>) -> bool {
        self.lost & !(SEGMENT | HOLE | SHORT) != 0 || self.first.is_some() && self.first < first
    }

    /// Describes the losses of the stream with this name, if it has any.
    pub(super) fn loss(self, name: &str) -> Option<String> {
        if self.lost == 0 || self.lacks_stream() {
            return self
                .lacks_stream()
                .then(|| format!("stream {name:?} has vanished"));
        }
        let store = format!("{}{}", self.first.unwrap_or_default(), lost::STORE);
        let parts = [
            (SEGMENT, &*store),
            (HOLE, "records between two segments"),
            (END | SHORT, "last records"),
            (PREDECESSOR, "records from before it was created again"),
            (METADATA, "earlier metadata"),
            (SUMMARY, summary::FILE),
        ];
        let lost = parts
            .into_iter()
            .chain(lasting())
            .filter(|it| self.lost & it.0 != 0);
        let lost = Vec::from_iter(lost.map(|it| it.1)).join(" and ");
        Some(format!("stream {name:?} has lost its {lost}"))
    }
}

/// Returns the bit and the name of each file that only a repair removes.
fn lasting<'a>() -> impl Iterator<Item = (u16, &'a str)> {
    let all = files::FILES.iter().map(|it| (it.inventory_bit, it.name));
    all.filter(|it| it.0 != 0)
}

fn is_store(name: &str) -> bool {
    base_in_name(name, lost::STORE).is_some()
}

impl From<Stored> for Inventory {
    fn from(
        Stored(first, stores, lasting, beside_summary, removals, lost, repairs): Stored,
    ) -> Self {
        Self {
            first,
            stores,
            lasting,
            beside_summary,
            removals,
            lost,
            repairs,
        }
    }
}

impl From<Inventory> for Stored {
    fn from(it: Inventory) -> Self {
        Self(
            it.first,
            it.stores,
            it.lasting,
            it.beside_summary,
            it.removals,
            it.lost,
            it.repairs,
        )
    }
}
