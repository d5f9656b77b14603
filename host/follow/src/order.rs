//! Orders the parts of a file. Names alone mislead, because counters run up or down and a date may begin with the day.
//! Times alone mislead, because compression and late writes change them.

use std::cmp::Ordering;

use crate::{
    name::{Rotation, Style},
    part::Part,
};

/// The tolerance for comparing file times. Parts may be compressed out of order, and some programs round times.
const SLACK_NS: u64 = 2_000_000_000;
/// The largest step between adjacent counters of a series. It exceeds 1 because logrotate leaves gaps while renaming.
const STEP_MAX: u64 = 3;

/// Returns whether `part` was written after `other`. `all` are the parts of their family.
pub(crate) fn follows(part: &Part, other: &Part, all: &[Part]) -> bool {
    let (Some(one), Some(two)) = (&part.rotation, &other.rotation) else {
        return by_time(part, other).is_gt();
    };
    if part.is_temporary() != other.is_temporary() {
        return part.is_temporary();
    }
    if is_in_series(part, other, all) {
        return one.by_numbers(two).is_gt() == counts_up(&series(other, all));
    }
    let by_compression = || match one.has_scheme_of(two) && part.is_beside(other) {
        true => other.is_compressed().cmp(&part.is_compressed()),
        false => Ordering::Equal,
    };
    let order = one.by_date(two).then_with(by_compression);
    let order = order.then_with(|| by_time(part, other));
    order.then_with(|| one.by_numbers(two)).is_gt()
}

pub(crate) fn take_earliest<'a>(parts: &mut Vec<&'a Part>, all: &[Part]) -> Option<&'a Part> {
    let earlier = |first: usize, at: usize| match follows(parts[first], parts[at], all) {
        true => at,
        false => first,
    };
    let first = (0..parts.len()).reduce(earlier)?;
    Some(parts.remove(first))
}

/// Returns whether two names differ only in their counters, with no step above [`STEP_MAX`] in the series between them.
pub(crate) fn is_in_series(part: &Part, other: &Part, all: &[Part]) -> bool {
    are_named_in_series(part, other) && series(other, all).iter().any(|it| it.1.path == part.path)
}

fn are_named_in_series(part: &Part, other: &Part) -> bool {
    let both = part.rotation.as_ref().zip(other.rotation.as_ref());
    both.is_some_and(|(one, two)| one.is_in_series_with(two)) && part.is_beside(other)
}

/// Returns whether a counter is missing between `last` and `next`. If `next` is the current file and newer parts have
/// lower counters, checks all counters from that of `last` down to 1.
pub(crate) fn lacks_counter_between(last: &Part, next: &Part, all: &[Part]) -> bool {
    let counter = |it: &Part| it.rotation.as_ref()?.counter();
    let named = all.iter().filter(|it| are_named_in_series(it, last));
    let is_used = |number| named.clone().any(|it| counter(it) == Some(number));
    let is_dated = last.rotation.as_ref().is_some_and(Rotation::is_dated);
    let (one, two) = match (counter(last), counter(next)) {
        (Some(one), Some(two)) if are_named_in_series(last, next) => (one, two),
        (Some(one), _)
            if next.rotation.is_none() && !is_dated && !counts_up(&series(last, all)) =>
        {
            (one.max(1), 1)
        }
        _ => return false,
    };
    !(one.min(two)..one.max(two)).all(is_used)
}

/// Returns the parts in the same series as `member`, each with its counter, sorted by counter.
fn series<'a>(member: &Part, all: &'a [Part]) -> Vec<(u64, &'a Part)> {
    let named = all.iter().filter(|it| are_named_in_series(it, member));
    let counted = named.filter_map(|it| Some((it.rotation.as_ref()?.counter()?, it)));
    let mut counted: Vec<_> = counted.collect();
    counted.sort_by_key(|it| it.0);
    let mut runs = counted.chunk_by(|low, high| high.0 - low.0 <= STEP_MAX);
    let run = runs.find(|run| run.iter().any(|it| it.1.path == member.path));
    run.unwrap_or_default().to_vec()
}

/// Returns whether a higher counter means a later part. Decides by a weighted vote of all adjacent pairs.
fn counts_up(series: &[(u64, &Part)]) -> bool {
    let Some(rotation) = series.first().and_then(|it| it.1.rotation.as_ref()) else {
        return false;
    };
    let is_logrotate = rotation.style == Style::Suffix && !rotation.usually_counts_up();
    let vote = |pair: &[(u64, &Part)]| {
        let (low, high) = (pair[0].1, pair[1].1);
        let is_close = low.modified_ns.abs_diff(high.modified_ns) <= SLACK_NS;
        let (weight, order) = match low.is_compressed().cmp(&high.is_compressed()) {
            Ordering::Equal if low.has_time_of_lines() && high.has_time_of_lines() => {
                let order = by_time(high, low);
                let is_disputed = order == low.modified_ns.cmp(&high.modified_ns);
                (if is_disputed { 0 } else { 2 }, order)
            }
            Ordering::Equal => (i64::from(!is_close || !is_logrotate), by_time(high, low)),
            // Only one of the two is compressed, so it is probably the older. If that contradicts the scheme's usual
            // direction, count the vote only if the file times confirm it.
            order if order.is_gt() == rotation.usually_counts_up() => (3, order),
            order if low.has_time_of_lines() && high.has_time_of_lines() => {
                (i64::from(order == by_time(high, low)), order)
            }
            order => (0, order),
        };
        weight * order as i64
    };
    match series.windows(2).map(vote).sum() {
        0_i64 => rotation.usually_counts_up(),
        votes => votes > 0,
    }
}

/// Orders by creation time if neither part is a copy, else by modification time, which a late write can change.
fn by_time(part: &Part, other: &Part) -> Ordering {
    let is_original = |it: &Part| !it.is_compressed() && !it.has_copied_time();
    let by_creation = match is_original(part) && is_original(other) {
        true => part.created_ns.cmp(&other.created_ns),
        false => Ordering::Equal,
    };
    by_creation.then(part.modified_ns.cmp(&other.modified_ns))
}
