//! Verifies the state of a stopped node without changing it.

use std::path::Path;

use muster_api::users::KeyspaceKind;

use super::scrub::{Scrub, ScrubCursor};
use crate::error::StateError;
use crate::files::layout::STATE;
use crate::files::{OpenError, create_scratch_dir};
use crate::model::Position;
use crate::state::open_engine_read_only;

/// The result of [`verify_state_offline`].
pub(crate) struct VerifiedState {
    pub(crate) applied: Option<Position>,
    pub(crate) problems: Vec<String>,
    /// The errors that left some data unchecked. They are among the problems too.
    pub(crate) errors: Vec<StateError>,
}

/// Verifies the state of the keyspace in `dir` without changing it. Blocks.
pub(crate) fn verify_state_offline(dir: &Path, keyspace: KeyspaceKind) -> Result<VerifiedState, OpenError> {
    let scratch = create_scratch_dir()?;
    let (engine, applied) = open_engine_read_only(&dir.join(STATE), scratch.path())?;

    let (mut problems, mut errors) = (Vec::new(), Vec::new());
    let mut scrub = Scrub::resume(ScrubCursor::default());
    while let Some(step) = scrub.step(None, &engine).transpose() {
        if let Err(error) = step {
            problems.push(format!("some data could not be checked: {error}"));
            errors.push(error);
        }
    }
    for (path, reason, _) in engine.corruption_marks().corrupt_files() {
        problems.push(format!("{} is corrupt: {reason}", path.display()));
    }
    if keyspace == KeyspaceKind::Kv {
        problems.extend(engine.describe_unreadable_ranges().iter().map(|range| format!("{range} cannot be read")));
    }
    // If the keys cannot be listed, the scrub has already reported the reason.
    for value in engine.find_corrupt_values().unwrap_or_default() {
        let which = if value.replaced_at.is_some() { "an old value" } else { "the value" };
        problems.push(format!("{which} of {} is corrupt", value.describe_key(keyspace)));
    }
    Ok(VerifiedState { applied: applied.position, problems, errors })
}

/// Checks that the state has applied every entry that was purged from the log.
pub(crate) fn check_state_covers_purged_entries(
    dir: &Path,
    purged: Option<Position>,
    applied: Option<Position>,
) -> Result<(), OpenError> {
    let applied = applied.map(|applied| applied.index);
    let purged = purged.map(|purged| purged.index);
    if applied >= purged {
        return Ok(());
    }
    let number = |index: Option<u64>| index.map_or_else(|| "nothing".to_owned(), |index| format!("entry {index}"));
    let what = format!("the state has applied up to {}, but the log begins after {}", number(applied), number(purged));
    Err(OpenError::corrupt(&dir.join(STATE), 0, &what))
}
