//! Checks the data that replicas rely on: a stream's revision, its list of gaps, and its summary.

use fastrand::Rng;
use serde_json::Value;

use super::{
    audit::{Depth, require},
    client::{Answer, Call},
    log::{Bookmark, Condition, Log, Slot, Summary},
    model::{NAMES, NEXT},
    plan::one_in,
    request::{Name, ROOT, Summarize, path},
    simulation::{Checked, Simulation, violation},
};

/// A stream as a replica has seen it.
#[derive(Clone, Debug)]
pub(super) struct Sight {
    revision: String,
    log: Log,
}

pub(super) fn removals(name: Name) -> Call {
    Call::new("GET", path("removals", name))
}

/// Compares the answers about a log's removals and its summary with the model.
pub(super) fn check_removals(log: &Log, removals: &Value, summary: &Answer) -> Result<(), String> {
    let gaps = removals["gaps"].as_array().ok_or("/v1/removals fails")?;
    for (slot, offset) in log.slots.iter().zip(0..) {
        let has_it = |gap: &Value| (gap[0].as_u64()..=gap[1].as_u64()).contains(&Some(offset));
        let is_gap = slot.condition == Condition::Removed && offset >= log.lowest as u64;
        match gaps.iter().any(has_it) {
            true => require(is_gap, || "a gap is listed where there is none")?,
            false => require(!is_gap || log.has_damage(), || "a gap is not listed")?,
        }
    }
    let listed = removals["summary"]["offset"].as_u64();
    let found = (summary.number(NEXT)).map(|offset| Summary {
        offset,
        content: summary.body.clone(),
    });
    require(
        found == log.summary && listed == found.map(|it| it.offset as u64),
        || "the summary is wrong",
    )
}

/// Returns the content of a summary of these records.
pub(super) fn content_of<'a>(slots: impl IntoIterator<Item = &'a Slot>) -> String {
    let present = (slots.into_iter()).filter(|it| it.condition != Condition::Removed);
    present.map(Slot::value).collect()
}

impl Sight {
    /// Returns whether `log` has changed since this observation in a way that replicas must learn of.
    fn differs_from(&self, log: &Log) -> bool {
        let both = self.log.slots.iter().zip(&log.slots);
        let is_removed = |it: &Slot| it.condition == Condition::Removed;
        let mut both = both.skip(self.log.lowest.max(log.lowest));
        self.log.summary != log.summary
            || both.any(|(then, now)| {
                then.message == now.message && is_removed(then) != is_removed(now)
            })
    }
}

impl Simulation {
    /// Reads a stream's revision as a replica does, and checks that it was never used for a different state.
    pub(super) fn sight(&mut self, name: Name) -> Checked<Option<String>> {
        if name == ROOT || self.model().live(name).is_none() {
            return Ok(None);
        }
        self.look_at(name, Depth::Records)?;
        let Some(log) = self.model().live(name).cloned() else {
            return Ok(None);
        };
        let answer = self.ask(&removals(name));
        self.note(format_args!("{} -> {answer}", removals(name)));
        let revision = answer.json()["revision"].as_str().unwrap().to_owned();
        let mut same = self.sights[name]
            .iter()
            .filter(|it| it.revision == revision);
        if let Some(sight) = same.find(|it| it.log.id != log.id || it.differs_from(&log)) {
            let detail = format_args!("{} became {}", sight.log.describe(), log.describe());
            return violation("a change keeps the revision", detail);
        }
        self.sights[name].push(Sight {
            revision: revision.clone(),
            log,
        });
        Ok(Some(revision))
    }

    /// Checks that a stream keeps its revision when it is closed, or when the server is started again.
    pub(super) fn reconnect(&mut self, random: &mut Rng, name: Name) -> Checked {
        let before = self.sight(name)?;
        let is_steady = |log: &Log| {
            let settings = log.settings;
            !(settings.retains() || settings.expires() || settings.compacts || log.has_damage())
        };
        if !self.model().live(name).is_some_and(is_steady) {
            return Ok(());
        }
        match random.bool() {
            true => self.stop(None)?,
            false => self.close_logs(),
        }
        match self.sight(name)? == before {
            true => Ok(()),
            false => violation("the revision changes without a reason", ""),
        }
    }

    /// Builds a summary from a state that a replica has seen, usually the latest.
    pub(super) fn summarize(&mut self, random: &mut Rng, name: Name, at: Bookmark) -> Summarize {
        let back = if one_in(random, 4) {
            random.usize(..3)
        } else {
            0
        };
        let sight = self.sights[name].iter().rev().nth(back).cloned();
        let (revision, seen) =
            sight.map_or(("0".to_owned(), Log::default()), |it| (it.revision, it.log));
        // Model a replica that has received all later records, but has missed any later removals.
        let log = self.model().logs[name].clone().unwrap_or_default();
        let slots = log
            .slots
            .iter()
            .enumerate()
            .take(at.offset)
            .filter_map(|(offset, now)| {
                let then = seen
                    .slots
                    .get(offset)
                    .filter(|it| it.message == now.message);
                let is_known = offset >= seen.lowest
                    || (seen.summary.as_ref()).is_some_and(|it| it.content.contains(&now.value()));
                is_known.then_some(*then.unwrap_or(now))
            });
        let made_of: Vec<_> = slots
            .filter(|it| it.condition != Condition::Removed)
            .collect();
        Summarize {
            content: format!("{}:{}", self.next_number(), content_of(&made_of)),
            made_of: made_of.iter().map(|it| it.message).collect(),
            at,
            revision,
            keeps_history: one_in(random, 3),
        }
    }

    /// Updates the models for a background compaction that may run on any stream with `Settings::compacts`.
    pub(super) fn expect_compactions(&mut self) {
        for name in 0..NAMES {
            self.update(name, |log| {
                if log.settings.compacts && !log.is_deleted && !log.has_damaged_config {
                    log.compact();
                }
            });
        }
    }
}
