//! The files that a stream had when it was last at rest, and those that have vanished since.
//!
//! An inventory may be outdated, as after a kill. So a file counts as lost only if no removal on purpose leaves the directory as it is.

use proglog::Offset;
use serde::{Deserialize, Serialize};

use crate::{
    Home,
    home::{CONFIG_FILE, disk::Disk},
    streams::{
        Config,
        metadata::{checkpoint, lost, summary},
    },
};

/// The bits of [`Inventory::lost`].
pub(super) const STREAM: u8 = 1;
const BEGINNING: u8 = 2;
const STATE: u8 = 4;
const SUMMARY: u8 = 8;

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
pub(in crate::streams) struct Inventory {
    /// The base of the first segment.
    pub(super) first: Option<Offset>,
    pub(super) has_state: bool,
    /// The stamp of the other files, or 0 without a summary. Whatever withdraws a summary first changes one of them.
    pub(super) beside_summary: u32,
    pub(super) lost: u8,
}

type Stored = (Option<Offset>, bool, u32, u8);

impl Inventory {
    /// Returns the present inventory of the stream in `home`, or `None` if its directory has no stream or cannot be read.
    pub(super) fn renewed(self, disk: &dyn Disk, home: &Home) -> Option<Self> {
        let path = home.backend.path()?;
        let names = disk.names(path).ok()?;
        let has = |file: &str| names.iter().any(|it| it == file);
        let first = lost::first_base(&names).filter(|_| has(CONFIG_FILE))?;
        let stamp = || {
            let counts = |it: &str| {
                it.ends_with(lost::STORE) || [CONFIG_FILE, checkpoint::FILE].contains(&it)
            };
            u32::try_from(disk.stamp(path, counts).ok()? >> 32).ok()
        };
        // A repair keeps a copy of the file that it removes.
        let lacks = |file: &str| {
            !has(file)
                && !names
                    .iter()
                    .any(|it| it.starts_with(&format!("{file}.damaged-")))
        };
        let was_lost = |part| self.lost & part != 0;
        let mut now = Self {
            first: Some(first),
            has_state: has(checkpoint::FILE),
            ..Self::default()
        };
        // A removal takes the index too.
        if self
            .first
            .is_some_and(|it| it < first && (was_lost(BEGINNING) || has(&format!("{it}.index"))))
        {
            (now.first, now.lost) = (self.first, BEGINNING);
        }
        if (self.has_state || was_lost(STATE)) && lacks(checkpoint::FILE) {
            now.lost |= STATE;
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

    /// Stops expecting the first segment, which may have been removed on purpose.
    pub(super) fn without_beginning(self) -> Self {
        Self {
            first: self.first.filter(|_| self.lost & BEGINNING != 0),
            ..self
        }
    }

    /// Stops expecting whatever a command can remove.
    pub(super) fn without_removable(self) -> Self {
        Self {
            beside_summary: 0,
            ..self.without_beginning()
        }
    }

    /// Stops expecting anything but what is known to be lost.
    pub(super) fn only_losses(self) -> Self {
        Self {
            has_state: false,
            ..self.without_removable()
        }
    }

    pub(super) fn without_stream(self) -> Self {
        Self {
            lost: self.lost | STREAM,
            ..self
        }
    }

    pub(super) fn lacks_stream(self) -> bool {
        self.lost & STREAM != 0
    }

    /// Describes the losses of the stream with this name, if it has any.
    pub(super) fn loss(self, name: &str) -> Option<String> {
        let parts = [
            (BEGINNING, "first segment"),
            (STATE, checkpoint::FILE),
            (SUMMARY, summary::FILE),
        ];
        let parts = Vec::from_iter(
            parts
                .iter()
                .filter(|it| self.lost & it.0 != 0)
                .map(|it| it.1),
        );
        (self.lost != 0).then(|| match self.lacks_stream() {
            true => format!("stream {name:?} has vanished"),
            false => format!("stream {name:?} has lost its {}", parts.join(" and ")),
        })
    }
}

impl From<Stored> for Inventory {
    fn from((first, has_state, beside_summary, lost): Stored) -> Self {
        Self {
            first,
            has_state,
            beside_summary,
            lost,
        }
    }
}

impl From<Inventory> for Stored {
    fn from(it: Inventory) -> Self {
        (it.first, it.has_state, it.beside_summary, it.lost)
    }
}
