//! The last minutes of the metrics that the console plots, for `GET /v1/metrics`.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use serde::Serialize;

const SAMPLE_EVERY: Duration = Duration::from_secs(2);
const AGE_MAX: Duration = Duration::from_secs(5 * 60);

/// Samples with their times, oldest first.
#[derive(Default)]
pub(super) struct Samples(VecDeque<(Instant, Sample)>);

/// The metrics at one moment. Counts are totals since the process started. An unknown size is 0.
#[derive(Clone, Copy, Default, Serialize)]
pub(super) struct Sample {
    pub(super) appended_records: u64,
    pub(super) appends: u64,
    /// The sum of all appends' latencies.
    pub(super) append_us: u64,
    pub(super) resident_bytes: u64,
    pub(super) disk_free_bytes: u64,
}

#[derive(Serialize)]
pub(crate) struct SampleJson {
    /// The sample's age. Sent instead of a timestamp, so that clock skew does not matter.
    age_ms: u128,
    #[serde(flatten)]
    sample: Sample,
}

impl Samples {
    /// Takes a sample unless the last one is recent, and drops the samples that are too old.
    pub(super) fn update(&mut self, now: Instant, take: impl FnOnce() -> Sample) {
        if (self.0.back()).is_none_or(|&(time, _)| now - time >= SAMPLE_EVERY) {
            self.0.retain(|&(time, _)| now - time <= AGE_MAX);
            self.0.push_back((now, take()));
        }
    }

    pub(super) fn samples(&self, now: Instant) -> Vec<SampleJson> {
        let with_age = |&(time, sample): &(Instant, Sample)| SampleJson {
            age_ms: (now - time).as_millis(),
            sample,
        };
        self.0.iter().map(with_age).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_leaves_five_minutes_of_samples_two_seconds_apart() {
        let (mut history, start) = (Samples::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        for second in 0..=3600 {
            history.update(at(second), Sample::default);
        }
        let ages = Vec::from_iter(history.samples(at(3600)).iter().map(|it| it.age_ms));
        assert_eq!(ages, Vec::from_iter((0..=150).rev().map(|it| it * 2000)));
    }
}
