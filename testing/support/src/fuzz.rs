//! Runs fuzz targets with their saved inputs and with random mutations of these.
//!
//! `MUSTER_FUZZ` is the number of mutations for each target, and `MUSTER_FUZZ_TARGET` selects one target.

use std::fs;
use std::path::Path;
use std::time::Instant;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

/// The name and the function of a fuzz target.
pub type Target = (&'static str, fn(&[u8]));

/// The saved inputs of a target.
pub fn saved(corpus: &Path, target: &str) -> Vec<Vec<u8>> {
    inputs(corpus, target).into_iter().map(|(_, bytes)| bytes).collect()
}

/// Reads the file of a target, in which each line is `NAME=HEX`.
fn inputs(corpus: &Path, target: &str) -> Vec<(String, Vec<u8>)> {
    let text = fs::read_to_string(corpus.join(format!("{target}.txt"))).expect("a file for every target");
    text.lines().map(|line| parse_input(line).unwrap_or_else(|| panic!("{target}: invalid line {line:?}"))).collect()
}

fn parse_input(line: &str) -> Option<(String, Vec<u8>)> {
    let (name, digits) = line.split_once('=')?;
    let bytes = (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok());
    Some((name.to_owned(), bytes.collect::<Option<_>>()?))
}

/// Runs every target with its saved inputs.
pub fn replay(targets: &[Target], corpus: &Path) {
    for (target, run) in targets {
        let inputs = inputs(corpus, target);
        assert!(inputs.len() >= 3, "{target} has only {} inputs", inputs.len());
        for (name, bytes) in inputs {
            eprintln!("{target}/{name}"); // Shown when it panics.
            run(&bytes);
        }
    }
}

/// Runs every target with mutated inputs. The environment sets their number, or else `few` does.
pub fn run_all(targets: &[Target], inputs: impl Fn(&str) -> Vec<Vec<u8>>, few: impl Fn(&str) -> u64) {
    let wanted = std::env::var("MUSTER_FUZZ").ok().map(|value| value.parse().expect("a number"));
    let only = std::env::var("MUSTER_FUZZ_TARGET").ok();
    for (target, run) in targets {
        if only.as_ref().is_some_and(|only| only != target) {
            continue;
        }
        let runs = wanted.unwrap_or_else(|| few(target));
        let began = Instant::now();
        for seed in crate::seeds::all([1]) {
            run_mutated(target, *run, &inputs(target), runs, seed);
        }
        let seconds = began.elapsed().as_secs_f64();
        eprintln!("{target}: {runs} executions for each seed, in {seconds:.1} s");
    }
}

/// Runs a target with mutated inputs.
fn run_mutated(target: &str, run: fn(&[u8]), inputs: &[Vec<u8>], runs: u64, seed: u64) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut bytes: Vec<u8> = Vec::new();
    for round in 0..runs {
        bytes.clear();
        bytes.extend_from_slice(&inputs[rng.random_range(0..inputs.len())]);
        for _ in 0..rng.random_range(1..6) {
            mutate(&mut bytes, inputs, &mut rng);
        }
        let caught = std::panic::catch_unwind(|| run(&bytes));
        assert!(caught.is_ok(), "{target}, seed {seed}, round {round}: {bytes:?}");
    }
}

fn mutate(bytes: &mut Vec<u8>, inputs: &[Vec<u8>], rng: &mut Xoshiro256PlusPlus) {
    /// Typical limits of lengths and counts.
    const EDGES: [u8; 8] = [0, 1, 2, 127, 128, 254, 255, 16];
    if bytes.is_empty() {
        bytes.push(rng.random());
        return;
    }
    let at = rng.random_range(0..bytes.len());
    match rng.random_range(0..8) {
        0 | 1 => bytes[at] ^= 1 << rng.random_range(0..8),
        2 => bytes[at] = rng.random(),
        3 => bytes[at] = EDGES[rng.random_range(0..EDGES.len())],
        4 => bytes[at] = bytes[at].wrapping_add(rng.random_range(0..5)).wrapping_sub(2),
        5 => bytes.truncate(at),
        6 => bytes.insert(at, rng.random()),
        _ => {
            let other = &inputs[rng.random_range(0..inputs.len())];
            let from = rng.random_range(0..=other.len());
            let to = rng.random_range(from..=other.len());
            if bytes.len() + to - from < 8_192 {
                let tail = bytes.split_off(at);
                bytes.extend_from_slice(&other[from..to]);
                bytes.extend_from_slice(&tail);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_inputs_are_decoded_or_rejected() {
        assert_eq!(parse_input("seed=00ff1a"), Some(("seed".to_owned(), vec![0, 255, 26])));
        assert_eq!(parse_input("empty="), Some(("empty".to_owned(), Vec::new())));
        for line in ["00ff", "odd=00f", "letters=zz"] {
            assert_eq!(parse_input(line), None, "{line}");
        }
    }
}
