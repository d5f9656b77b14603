//! Decides whether a goal is met.

use crate::{
    rows::{Check, Goal},
    runner::Outcome,
    stats::Spread,
};

/// Whether a goal is met, and the measurement that decides it.
pub struct Verdict {
    /// The ratio or value that is compared with the goal. `None` if a measurement is missing.
    pub spread: Option<Spread>,
    /// The contender that proglog is compared with.
    pub to: Option<&'static str>,
    pub met: Option<bool>,
}

pub fn judge(goal: &Goal, outcome: &Outcome) -> Verdict {
    match &goal.check {
        Check::Ratio {
            own,
            factor,
            others,
        } => {
            let mut worst: Option<(Spread, &'static str)> = None;
            for &other in others {
                let (Some(ours), Some(theirs)) = (outcome.of(own), outcome.of(other)) else {
                    continue;
                };
                let ratio = if outcome.row.unit.more_is_better() {
                    Spread::of_ratio(ours, theirs)
                } else {
                    Spread::of_ratio(theirs, ours)
                };
                let Some(ratio) = ratio else { continue };
                if worst.is_none_or(|(spread, _)| ratio.middle < spread.middle) {
                    worst = Some((ratio, other));
                }
            }
            Verdict {
                spread: worst.map(|(spread, _)| spread),
                to: worst.map(|(_, name)| name),
                met: worst.map(|(spread, _)| spread.middle >= *factor),
            }
        }
        Check::Slowdown { own, factor, other } => {
            let (ours, theirs) = (outcome.of(own), outcome.of(other));
            let spread = match (ours, theirs, outcome.row.unit.more_is_better()) {
                (Some(ours), Some(theirs), true) => Spread::of_ratio(theirs, ours),
                (Some(ours), Some(theirs), false) => Spread::of_ratio(ours, theirs),
                _ => None,
            };
            Verdict {
                spread,
                to: Some(other),
                met: spread.map(|spread| spread.middle <= *factor),
            }
        }
        Check::Limit { own, most } => {
            let spread = outcome.of(own).and_then(Spread::of);
            Verdict {
                spread,
                to: None,
                met: spread.map(|spread| spread.middle <= *most),
            }
        }
    }
}
