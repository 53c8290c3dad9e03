//! The seeds of all random tests. `MUSTER_SEED` replaces them with one seed, such as `17`, or a range, such as `100..200`.
//!
//! Controls and scripted scenes keep their own seeds, because they were chosen to meet a certain situation.

use std::ops::Range;

/// Returns the selected seeds, or else `default`.
pub fn all(default: impl IntoIterator<Item = u64>) -> Vec<u64> {
    selected().map_or_else(|| Vec::from_iter(default), Vec::from_iter)
}

/// Returns the first selected seed, or else `default`. For a test that makes a single run.
pub fn first(default: u64) -> u64 {
    selected().map_or(default, |seeds| seeds.start)
}

/// Whether the tests run their own seeds. Only then may a test expect that the runs together meet every situation.
pub fn are_default() -> bool {
    selected().is_none()
}

fn selected() -> Option<Range<u64>> {
    let text = std::env::var("MUSTER_SEED").ok().filter(|text| !text.is_empty())?;
    Some(parse(&text).unwrap_or_else(|| panic!("invalid MUSTER_SEED {text:?}: give a seed (17) or a range (100..200)")))
}

fn parse(text: &str) -> Option<Range<u64>> {
    let seeds = match text.split_once("..") {
        Some((start, end)) => start.parse().ok()?..end.parse().ok()?,
        None => {
            let seed: u64 = text.parse().ok()?;
            seed..seed.checked_add(1)?
        }
    };
    // Without any seed, every test would pass.
    (!seeds.is_empty()).then_some(seeds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selection_is_one_seed_or_a_range_that_is_not_empty() {
        assert_eq!(parse("17"), Some(17..18));
        assert_eq!(parse("100..200"), Some(100..200));
        for text in ["7..7", "9..2", "1..", "1..=3", "-1", "many"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
