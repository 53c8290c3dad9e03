//! The fuzz entry point for the plan of a recovery; see `crate::fuzz`.

use std::path::Path;

use super::plan;

/// Fuzzes the parser of the recovery plan, the file `recovering` in a data directory.
pub(crate) fn plan(dir: &Path, bytes: &[u8]) {
    plan::fuzz_plan_file(dir, bytes);
}

pub(crate) fn plan_samples() -> Vec<Vec<u8>> {
    let written = plan::sample_plan_file();
    let text = String::from_utf8(written.clone()).unwrap();
    // Add a plan without a checksum, as an editor leaves it, and a plan in a future format.
    let unsummed: String = text.lines().filter(|line| !line.contains("\"sum\"")).collect::<Vec<_>>().join("\n");
    let unsummed = unsummed.replace(",\n}", "\n}");
    let later = unsummed.replace("\"version\": 2", "\"version\": 3, \"more\": [null, 1.5]");
    vec![written, unsummed.into_bytes(), later.into_bytes()]
}
