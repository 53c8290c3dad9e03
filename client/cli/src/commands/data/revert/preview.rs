//! Shows what a revert would do.

use std::io;

use muster_common::progress::Progress;
use serde_json::json;

use super::differences::{Difference, Differences};
use crate::diff::{self, Action};
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// How many keys the preview lists before it asks for confirmation.
pub(super) const SHOWN_KEYS: usize = 20;

/// How to print a preview.
pub(super) struct Preview {
    pub(super) format: Format,
    pub(super) lists_all: bool,
    pub(super) shows_values: bool,
    pub(super) suggests_only_missing: bool,
}

/// The numbers of affected keys.
#[derive(Default)]
pub(super) struct Counts {
    /// The number of keys for each [`Action`], indexed by its discriminant.
    by_action: [usize; 4],
    /// The number of keys to revert that currently have a TTL or a lease.
    pub(super) leased: usize,
}

impl Preview {
    /// Prints the preview. Deletes and overwrites come first, so that a long list of harmless creates cannot hide them.
    pub(super) async fn print(&self, differences: &Differences) -> Result<Counts, Failure> {
        let mut counts = Counts::default();
        let mut first = Vec::new();
        for_each_page(differences, |page| {
            first.extend(page.iter().filter(|difference| counts.add(difference) <= SHOWN_KEYS).cloned());
            Ok(())
        })
        .await?;

        if self.lists_all && counts.total() > SHOWN_KEYS {
            // The differences might not all fit in memory, so list each action in a separate pass.
            for action in Action::ALL.into_iter().filter(|action| counts.of(*action) > 0) {
                for_each_page(differences, |page| {
                    page.iter().filter(|it| action_for(it) == action).try_for_each(|it| self.print_step(it))
                })
                .await?;
            }
        } else {
            first.sort_by_key(|difference| action_for(difference) as usize);
            first.iter().take(SHOWN_KEYS).try_for_each(|difference| self.print_step(difference))?;
        }
        self.print_summary(&counts)?;
        Ok(counts)
    }

    fn print_step(&self, difference: &Difference) -> Result<(), Failure> {
        let verb = action_for(difference).verb();
        let mut line = format!("  {verb} {}", output::escape_bytes(difference.key.as_bytes()));
        let mut json = json!({ "key": difference.key, "action": verb });
        if let Some(why) = difference.skipped {
            line += &format!(": {}", why.reason());
            json["reason"] = why.reason().into();
        }
        if !self.shows_values || difference.skipped.is_some() {
            return print_line_or_json(self.format, &line, json);
        }
        let [before, after] = [&difference.current, &difference.old].map(|it| it.as_ref().map(|it| &it.value));
        let printed = match self.format {
            Format::Json => diff::print_json_with_values(json, before, after),
            Format::Table | Format::Plain => diff::print_heading(&line)
                .and_then(|()| diff::print_diff(before.map_or(&[], |it| it), after.map_or(&[], |it| it))),
        };
        printed.map_err(output_failure)
    }

    fn print_summary(&self, counts: &Counts) -> Result<(), Failure> {
        let Counts { by_action: [delete, change, skip, create], leased } = *counts;
        let mut line = format!("{create} to create, {change} to change, {delete} to delete");
        if skip > 0 {
            line += &format!(", {skip} to skip");
        }
        if counts.total() > SHOWN_KEYS && !self.lists_all {
            line += "; --dry-run lists them all";
        }
        if delete + change > 0 && create > 0 && self.suggests_only_missing {
            line += "\nWith --only-missing, the revert only creates keys, and keeps all newer writes.";
        }
        if leased > 0 {
            let keys = output::format_count(leased, "key has", "keys have");
            line += &format!(
                "\n{keys} a TTL or a lease now. Reverting a key removes its TTL, and another revert cannot restore it."
            );
        }
        let json = json!({ "create": create, "change": change, "delete": delete, "skip": skip, "leased": leased });
        print_line_or_json(self.format, &line, json)
    }
}

impl Counts {
    /// Counts a key, and returns the number of keys with the same action so far.
    fn add(&mut self, difference: &Difference) -> usize {
        let action = action_for(difference);
        let is_leased = difference.current.as_ref().is_some_and(|current| current.lease.is_some());
        self.leased += usize::from(is_leased && action != Action::Skip);
        self.by_action[action as usize] += 1;
        self.of(action)
    }

    pub(super) fn of(&self, action: Action) -> usize {
        self.by_action[action as usize]
    }

    pub(super) fn total(&self) -> usize {
        self.by_action.iter().sum()
    }
}

/// Prints `line`, or `json` in JSON format.
pub(super) fn print_line_or_json(format: Format, line: &str, json: serde_json::Value) -> Result<(), Failure> {
    if format == Format::Json { output::print_json(&json) } else { output::print_line(line) }.map_err(output_failure)
}

/// Unlike in other commands, a closed standard output is a failure, because it aborts the revert.
fn output_failure(error: io::Error) -> Failure {
    Failure::new(Status::Failed, format!("failed to write to standard output: {}", error.kind()))
}

fn action_for(difference: &Difference) -> Action {
    match difference.skipped {
        Some(_) => Action::Skip,
        None => Action::between(difference.current.is_some(), difference.old.is_some()),
    }
}

async fn for_each_page(
    differences: &Differences,
    mut visit: impl FnMut(&[Difference]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut differences = differences.clone();
    let mut progress = Progress::for_keys("comparing", None);
    while let Some(page) = differences.next_page().await? {
        progress.advance(page.len());
        progress.erase_line();
        visit(&page)?;
    }
    Ok(())
}
