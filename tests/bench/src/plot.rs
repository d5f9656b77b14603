//! Plots a row's results.

use crate::{
    report::number,
    runner::Outcome,
    stats::Spread,
    subject::Group,
    svg::{self, Bar},
};

/// Draws a row's results: one bar per contender, with its range. Returns `None` if fewer than two contenders have a
/// number.
pub fn bars(outcome: &Outcome) -> Option<String> {
    let row = &outcome.row;
    let bars: Vec<Bar<'_>> = row
        .contenders
        .iter()
        .zip(&outcome.numbers)
        .filter_map(|(contender, numbers)| {
            let spread = Spread::of(numbers.as_ref().ok()?)?;
            Some(Bar {
                name: contender.name,
                class: match contender.kind.group {
                    Group::Floor => "floor",
                    Group::Proglog => "proglog",
                    Group::Peer => "peer",
                },
                spread,
                number: number(spread.middle, row.unit),
            })
        })
        .collect();
    if bars.len() < 2 {
        return None;
    }
    // Ignore memcpy when choosing the scale. It is so much faster that the other bars would be invisible.
    let most = bars
        .iter()
        .filter(|bar| bar.name != "memcpy")
        .map(|bar| bar.spread.high)
        .fold(0.0, f64::max);
    let title = format!("{}, {}", row.title, axis(outcome));
    Some(svg::draw(&title, &bars, most))
}

fn axis(outcome: &Outcome) -> &'static str {
    use crate::rows::Unit;
    match outcome.row.unit {
        Unit::Records => "records/s: more is better",
        Unit::MiB { .. } => "MiB/s: more is better",
        Unit::Milliseconds => "ms: less is better",
        Unit::Times => "× the payload: less is better",
        Unit::Memory => "MiB: less is better",
    }
}
