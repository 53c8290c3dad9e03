//! Decides whether a series of samples levels off. The first third of the series is a warm-up.

use crate::statistics::mean;

/// The rule, for the report.
pub(super) const RULE: &str = "A resource grows if its mean in the last third of the run is 10 % above the middle \
    third, or if it is 2 % above and has risen in every ninth of the run since the first third.";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trend {
    LevelsOff,
    Grows,
    /// There are too few samples, or some are missing.
    Unknown,
}

impl Trend {
    pub(super) fn of(samples: &[f64]) -> Self {
        let ninths: [f64; 9] = means(samples);
        if ninths.iter().any(|mean| !mean.is_finite()) {
            return Self::Unknown;
        }
        let rises_steadily = ninths[3..].is_sorted_by(|earlier, later| earlier < later);
        let tolerance = if rises_steadily { 1.02 } else { 1.1 };
        let [_, middle, last] = means(samples);
        if last > middle * tolerance { Self::Grows } else { Self::LevelsOff }
    }
}

/// Splits the samples into `N` periods, and returns the mean of the finite samples in each period.
pub(super) fn means<const N: usize>(samples: &[f64]) -> [f64; N] {
    std::array::from_fn(|index| {
        let period = &samples[samples.len() * index / N..samples.len() * (index + 1) / N];
        mean(&Vec::from_iter(period.iter().copied().filter(|sample| sample.is_finite())))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trend(sample: fn(f64) -> f64) -> Trend {
        Trend::of(&Vec::from_iter((0..240).map(f64::from).map(sample)))
    }

    #[test]
    fn growth_is_rejected() {
        assert_eq!(trend(|time| time), Trend::Grows);
        assert_eq!(trend(|time| 100.0 + time / 20.0), Trend::Grows, "a slow leak");
        assert_eq!(trend(|time| time % 40.0 + time / 10.0), Trend::Grows, "a leak under a sawtooth");
        assert_eq!(trend(|time| time.max(180.0) - 150.0), Trend::Grows, "a leak that starts late");
    }

    #[test]
    fn a_warm_up_and_a_sawtooth_level_off() {
        assert_eq!(trend(|_| 0.0), Trend::LevelsOff);
        assert_eq!(trend(|time| time.min(70.0)), Trend::LevelsOff);
        assert_eq!(trend(|time| 20.0 + time % 17.0), Trend::LevelsOff);
    }

    #[test]
    fn missing_samples_prove_nothing() {
        assert_eq!(Trend::of(&[1.0; 8]), Trend::Unknown);
        assert_eq!(trend(|time| if time < 200.0 { 1.0 } else { f64::INFINITY }), Trend::Unknown);
    }
}
