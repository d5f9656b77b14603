//! Reads `state.json` without its senders, which can take megabytes, and which only a change of the log needs.

use std::{fmt, num::NonZero};

use proglog::Offset;
use serde::{
    Deserialize, Deserializer,
    de::{SeqAccess, Visitor},
};

use super::{Checkpoint, FILE, StoredRevision, VERSION};
use crate::{
    Home, Result,
    log::Redacted,
    metadata::state::{Effect, PartialState, State},
};

/// A smaller file is parsed fully, so that an append after a read need not load it again.
const PARTIAL_BYTES_MIN: usize = if cfg!(test) { 0 } else { 16 << 10 };

/// The fields of a [`Checkpoint`] that reads need. The files of the first release lack some, and are parsed fully.
#[derive(Deserialize)]
struct Partial {
    version: u32,
    end: Offset,
    last: Option<String>,
    removed: EffectBytes,
    #[serde(default)]
    redacted: Redacted,
    revision: StoredRevision,
    compacted_bytes: u64,
    cut: Option<NonZero<u64>>,
    memory: PartialState,
}

/// The fields that say how far the log must reach.
#[derive(Deserialize)]
struct Extent {
    end: Offset,
    #[serde(default)]
    is_ahead: bool,
}

/// A list of effects, of which only the total size is kept.
struct EffectBytes(u64);

impl Checkpoint {
    /// Like [`Checkpoint::read`], but the state of a large file is partial.
    pub(super) fn read_partly(home: &Home) -> Result<Self> {
        let content = home.backend.read(FILE)?;
        let large = content.as_ref().filter(|it| it.len() > PARTIAL_BYTES_MIN);
        let partial = large.and_then(|content| {
            let it: Partial = home.parse_json(FILE, content).ok()?;
            let state = State::from(it.memory);
            (it.version == VERSION && state.unseen_below != State::all_unseen()).then(|| Self {
                version: VERSION,
                end: it.end,
                last: it.last,
                unloaded_bytes: it.removed.0,
                redacted: it.redacted,
                revision: it.revision,
                compacted_bytes: it.compacted_bytes,
                cut: it.cut,
                state,
                file_bytes: content.len() as u64,
                ..Self::default()
            })
        });
        Ok(partial.unwrap_or_else(|| Self::parse(home, content)))
    }

    /// Returns the offset up to which the log had durable records, according to the file's `content`.
    pub(crate) fn durable_end(home: &Home, content: &[u8]) -> Option<Offset> {
        let extent: Extent = home.parse_json(FILE, content).ok()?;
        (!extent.is_ahead).then_some(extent.end)
    }

    /// Returns the file's content for a copy that ends before the records which it covers.
    pub(crate) fn content_ahead(home: &Home, content: &[u8]) -> Result<Vec<u8>> {
        let mut this: Self = home.parse_json(FILE, content)?;
        this.is_ahead = true;
        home.seal(FILE, &this)
    }
}

impl<'de> Deserialize<'de> for EffectBytes {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_seq(Self(0))
    }
}

impl<'de> Visitor<'de> for EffectBytes {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of effects")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut effects: A) -> Result<Self, A::Error> {
        while let Some(effect) = effects.next_element::<Effect>()? {
            self.0 += effect.bytes();
        }
        Ok(self)
    }
}
