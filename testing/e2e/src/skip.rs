//! Skips tests that this machine cannot run, for lack of root, network namespaces, `/dev/fuse`, a program or a library.
//! A skipped test prints the reason and passes, so that an incomplete machine does not block other work. With
//! `MUSTER_E2E_MUST_RUN` set it fails instead, so that missing tests do not go unnoticed.

use std::env;
use std::fmt::Display;

/// If set, a missing requirement is a failure. For machines that have everything.
const MUST_RUN: &str = "MUSTER_E2E_MUST_RUN";

/// Reports that the current test is skipped. The test must return afterwards.
///
/// # Panics
/// When `MUSTER_E2E_MUST_RUN` is set.
pub fn skip(why: impl Display) {
    told(why, env::var_os(MUST_RUN).is_some());
}

/// A requirement of a test. `None` means that it is missing and that the test is skipped.
///
/// # Panics
/// When the requirement is missing and `MUSTER_E2E_MUST_RUN` is set.
pub fn needs<T>(what: &str, had: Result<T, impl Display>) -> Option<T> {
    had.map_err(|why| skip(format_args!("needs {what}: {why}"))).ok()
}

/// Skips a test that runs only on request, such as one for release builds. This never fails, because the machine lacks
/// nothing.
pub fn not_asked_for(why: impl Display) {
    told(why, false);
}

fn told(why: impl Display, must_run: bool) {
    assert!(!must_run, "{why}, and {MUST_RUN} is set: every test must run here");
    eprintln!("SKIPPED: {why}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_met_requirement_is_returned_a_missing_one_is_reported() {
        assert_eq!(needs("nothing", Ok::<_, String>(7)), Some(7));
        told("a test of skipping", false);
    }

    #[test]
    #[should_panic(expected = "a test of skipping, and MUSTER_E2E_MUST_RUN is set")]
    fn a_missing_requirement_fails_where_every_test_must_run() {
        told("a test of skipping", true);
    }
}
