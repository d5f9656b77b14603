//! Remembers recent stream removals, so that a client can distinguish a removed stream from a lost one. Streams are
//! lost when the server's directory is emptied or restored from a backup.

use std::collections::VecDeque;

pub(in crate::streams) use proglog_engine::catalog::Removal as Cause;
use proglog_engine::numbers::Life;
use serde::{Deserialize, Serialize};

/// How many removals are remembered by name.
const REMOVALS_MAX: usize = 1000;

/// Covers every stream ever removed from a server: recent ones by name, the rest by an upper bound on their life
/// numbers.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(in crate::streams) struct Trace {
    /// An upper bound on the life numbers of removed streams that are not in `removals`.
    pub(super) forgotten_life: Life,
    /// The recent removals as `(name hash, last life, cause)`, oldest first.
    removals: VecDeque<(u64, Life, Cause)>,
    #[serde(skip)]
    pub(in crate::streams) is_unstored: bool,
}

/// Tells a client whether a missing stream was removed or lost.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Absence {
    /// If the client knows a higher life number for this name, its stream was lost rather than removed.
    pub(in crate::streams) removed_life: Life,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::streams) removal: Option<Cause>,
}

impl Trace {
    /// Returns a trace in which any stream with a life number up to `forgotten_life` may have been removed.
    pub(in crate::streams) fn after(forgotten_life: Life) -> Self {
        Self {
            forgotten_life,
            ..Self::default()
        }
    }

    pub(in crate::streams) fn add(&mut self, name: &str, life: Life, cause: Cause) {
        self.removals.push_back((hash(name), life, cause));
        self.is_unstored = true;
        if self.removals.len() > REMOVALS_MAX
            && let Some((_, life, _)) = self.removals.pop_front()
        {
            self.forgotten_life = self.forgotten_life.max(life);
        }
    }

    /// Records the removal of a stream whose name is unknown. `life` is its last life number.
    pub(in crate::streams) fn add_unnamed(&mut self, life: Life) {
        if life > self.forgotten_life && !self.removals.iter().any(|it| it.1 == life) {
            self.forgotten_life = life;
            self.is_unstored = true;
        }
    }

    /// Returns whether a stream of this name was removed in this life or a later one.
    pub(in crate::streams) fn has(&self, name: &str, life: Life) -> bool {
        let name = hash(name);
        self.removals.iter().any(|it| it.0 == name && it.1 >= life)
    }

    /// Returns whether a stream of this name was removed in exactly this life.
    pub(in crate::streams) fn has_exactly(&self, name: &str, life: Life) -> bool {
        let name = hash(name);
        self.removals.iter().any(|it| it.0 == name && it.1 == life)
    }

    /// Takes the name out of the removals that a stream has outlasted, so that they do not explain its loss.
    pub(in crate::streams) fn note_return(&mut self, name: &str, life: Life) {
        let name = hash(name);
        for removal in self
            .removals
            .iter_mut()
            .filter(|it| it.0 == name && it.1 >= life)
        {
            (removal.0, self.is_unstored) = (0, true);
        }
    }

    /// Returns whether the stored trace may lack the name of a removed stream.
    pub(in crate::streams) fn may_lack_names(&self) -> bool {
        self.is_unstored || self.forgotten_life > Life(0)
    }

    pub(in crate::streams) fn last_life(&self) -> Life {
        (self.removals.iter()).fold(self.forgotten_life, |last, it| last.max(it.1))
    }

    pub(in crate::streams) fn absence(&self, name: &str) -> Absence {
        let name = hash(name);
        let found = self.removals.iter().rfind(|it| it.0 == name);
        Absence {
            removed_life: self.forgotten_life.max(found.map_or(Life(0), |it| it.1)),
            removal: found.map(|it| it.2),
        }
    }
}

/// Names are stored as hashes, because a name may be private and must not outlast its stream.
fn hash(name: &str) -> u64 {
    crate::hash(name.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_that_is_forgotten_still_bounds_the_lives() {
        let mut trace = Trace::default();
        trace.add("a", Life(70), Cause::Deleted);
        trace.add_unnamed(Life(70));
        let told = |trace: &Trace, name| serde_json::to_string(&trace.absence(name)).unwrap();
        assert_eq!(
            told(&trace, "a"),
            r#"{"removedLife":70,"removal":"deleted"}"#
        );
        assert_eq!(told(&trace, "b"), r#"{"removedLife":0}"#);
        (0..REMOVALS_MAX).for_each(|it| trace.add(&it.to_string(), Life(5), Cause::Expired));
        assert_eq!(told(&trace, "a"), r#"{"removedLife":70}"#);
        trace.add_unnamed(Life(80));
        assert_eq!(
            told(&trace, "7"),
            r#"{"removedLife":80,"removal":"expired"}"#
        );
        trace.add("7", Life(90), Cause::Deleted);
        assert_eq!(
            told(&trace, "7"),
            r#"{"removedLife":90,"removal":"deleted"}"#
        );
    }
}
