//! The fuzzers' entry point for the key file.

use super::Keyring;

/// Parses a key file, and checks that a valid keyring survives being formatted and parsed again.
pub(crate) fn fuzz_key_file(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let Ok(ring) = Keyring::parse(text) else { return };
    let again = Keyring::parse(&ring.to_text());
    assert_eq!(
        again.map(|again| again.entries().to_vec()).ok(),
        Some(ring.entries().to_vec()),
        "the keyring changed in a format/parse round trip"
    );
}
