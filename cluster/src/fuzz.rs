//! Entry points for fuzzers, one for each decoder of untrusted bytes (feature `fuzzing`).
//!
//! Each takes arbitrary bytes and panics if it finds a bug. `tests/fuzzing` replays the saved corpus.

#[cfg(feature = "runtime")]
use crate::runtime;
use crate::{election, keyring, swim};

/// The name and the function of a fuzzer entry point. The libFuzzer target and the corpus directory have the same name.
pub type Target = (&'static str, fn(&[u8]));

/// All entry points.
pub const TARGETS: &[Target] = &[
    ("envelope", swim::wire::fuzz::fuzz_envelope),
    ("message", swim::wire::fuzz::fuzz_message),
    ("preface", swim::wire::fuzz::fuzz_preface),
    ("sealed", swim::fuzz::fuzz_packet_encryption),
    ("keyring", keyring::fuzz::fuzz_key_file),
    ("core", swim::fuzz::fuzz_state_machine),
    ("election_message", election::fuzz::fuzz_message),
    ("election_core", election::fuzz::fuzz_state_machine),
    #[cfg(feature = "runtime")]
    ("stream_head", runtime::fuzz::fuzz_stream_handshake),
    #[cfg(feature = "runtime")]
    ("stream_records", runtime::fuzz::fuzz_stream_records),
    #[cfg(feature = "runtime")]
    ("stamp", runtime::fuzz::fuzz_timestamp_file),
];

/// Runs the entry point with this name.
///
/// # Panics
/// If there is no such entry point, or if it finds a bug.
pub fn run_target(name: &str, data: &[u8]) {
    match TARGETS.iter().find(|(target, _)| *target == name) {
        Some((_, run)) => run(data),
        None => panic!("fuzz target {name} not found"),
    }
}
