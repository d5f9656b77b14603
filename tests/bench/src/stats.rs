//! Computes medians, and ratios of measurements of the same round.

/// A figure with its uncertainty: a median with the range, or a ratio with its confidence interval.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    pub middle: f64,
    pub low: f64,
    pub high: f64,
}

impl Spread {
    /// Computes the median and the range. Returns `None` if there are no numbers.
    pub fn of(numbers: &[f64]) -> Option<Self> {
        let mut sorted = numbers.to_vec();
        sorted.sort_by(f64::total_cmp);
        let last = sorted.len().checked_sub(1)?;
        Some(Self {
            middle: f64::midpoint(sorted[last / 2], sorted[last.div_ceil(2)]),
            low: sorted[0],
            high: sorted[last],
        })
    }

    /// Compares two subjects that were measured in the same rounds. Returns the ratio of their means, with its 95 %
    /// confidence interval. A median would hide work that falls into only a few rounds, such as checkpoints.
    pub fn of_ratio(numbers: &[f64], to: &[f64]) -> Option<Self> {
        let pairs = || numbers.iter().zip(to);
        let degrees = pairs().count().checked_sub(1)?;
        let (sum, sum_to) = pairs().fold((0.0, 0.0), |sums, (a, b)| (sums.0 + a, sums.1 + b));
        let middle = sum / sum_to;
        // Whatever slows both subjects of a round alike drops out of these residuals.
        let squares: f64 = pairs().map(|(a, b)| (a - middle * b).powi(2)).sum();
        let factor = match degrees {
            0 => 1.0,
            _ => {
                let error = (squares * (1.0 + 1.0 / degrees as f64)).sqrt() / sum;
                (student_t(degrees) * error).exp()
            }
        };
        Some(Self {
            middle,
            low: middle / factor,
            high: middle * factor,
        })
    }

    /// Formats a ratio with its interval, if it has one. Small numbers keep two significant digits.
    pub fn ratio_text(self) -> String {
        let Self { middle, low, high } = self;
        let text = |ratio: f64| {
            let zeros = (1..10).filter(|it| ratio > 0.0 && ratio * 10_f64.powi(*it) < 1.0);
            format!("{ratio:.*}", 2 + zeros.count())
        };
        match low < high {
            true => format!("{} ({}–{})", text(middle), text(low), text(high)),
            false => text(middle),
        }
    }
}

/// Returns the 97.5th percentile of Student's distribution, within 1 %.
fn student_t(degrees: usize) -> f64 {
    const FIRST: [f64; 5] = [12.71, 4.30, 3.18, 2.78, 2.57];
    let later = 1.96 + 2.8 / degrees as f64;
    FIRST.get(degrees - 1).copied().unwrap_or(later)
}

/// Returns the numbers below `count` in a random order, so that no subject always inherits the same one's writes.
pub fn shuffled(count: usize) -> Vec<usize> {
    use std::hash::{BuildHasher as _, RandomState};
    let (mut order, keys) = (Vec::from_iter(0..count), RandomState::new());
    order.sort_by_key(|at| keys.hash_one(at));
    order
}

#[cfg(test)]
mod tests {
    use super::Spread;

    #[test]
    fn a_ratio_ignores_what_slows_both_and_counts_a_rare_stall() {
        let text = |a: &[f64], b: &[f64]| Spread::of_ratio(a, b).unwrap().ratio_text();
        assert_eq!(text(&[2.0, 8.0, 4.0], &[1.0, 4.0, 2.0]), "2.00");
        assert_eq!(text(&[3.0], &[2.0]), "1.50");
        let stalled = [10.0, 10.0, 10.0, 10.0, 5.0];
        assert_eq!(text(&stalled, &[10.0; 5]), "0.90 (0.66–1.23)");
        assert_eq!(Spread::of_ratio(&[], &[]), None);
    }

    #[test]
    fn a_small_ratio_is_not_rounded_to_zero() {
        let (middle, low, high) = (0.02, 0.62 / 1288.0, 0.58);
        let text = Spread { middle, low, high }.ratio_text();
        assert_eq!(text, "0.020 (0.00048–0.58)");
    }
}
