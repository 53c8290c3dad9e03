//! Entry points for fuzzers, one for each decoder of untrusted bytes (feature `fuzzing`).
//!
//! Each takes arbitrary bytes and panics if it finds a bug. `tests/fuzzing` replays the saved corpus.

#[cfg(feature = "runtime")]
use crate::runtime;
use crate::{election, keyring, swim};

/// An entry point. Its fuzz target and its directory of inputs have the same name.
pub type Target = (&'static str, fn(&[u8]));

/// All entry points.
pub const TARGETS: &[Target] = &[
    ("envelope", swim::wire::fuzz::envelope),
    ("message", swim::wire::fuzz::message),
    ("preface", swim::wire::fuzz::preface),
    ("sealed", swim::fuzz::sealed),
    ("keyring", keyring::fuzz::file),
    ("core", swim::fuzz::core),
    ("election_message", election::fuzz::message),
    ("election_core", election::fuzz::core),
    #[cfg(feature = "runtime")]
    ("stream_head", runtime::fuzz::stream_head),
    #[cfg(feature = "runtime")]
    ("stream_records", runtime::fuzz::stream_records),
    #[cfg(feature = "runtime")]
    ("stamp", runtime::fuzz::timestamp),
];

/// Runs the entry point with this name.
///
/// # Panics
/// If there is no such entry point, or if it finds a bug.
pub fn open(name: &str, data: &[u8]) {
    match TARGETS.iter().find(|(target, _)| *target == name) {
        Some((_, run)) => run(data),
        None => panic!("there is no fuzz target {name}"),
    }
}
