//! Shows how a key changes: the action, and the value as a unified diff.

use std::io::{self, IsTerminal};
use std::time::Duration;

use bytes::Bytes;
use muster_client::api::kv::{Value, text_or_base64};
use similar::{ChangeTag, TextDiff};

use crate::output::{self, Format, TextStyle};

/// After this time, the diff settles for more lines than necessary.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// The diff of a value that is not UTF-8 ends after this much output, so that an image does not flood a log.
const MAX_BINARY_OUTPUT: usize = 64 << 10;

/// What a revert or an apply does to a key. The variants are in the order in which the preview lists them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Delete,
    Change,
    Skip,
    Create,
}

impl Action {
    pub(crate) const ALL: [Self; 4] = [Self::Delete, Self::Change, Self::Skip, Self::Create];

    /// Returns the action for a key that differs from what is wanted.
    pub(crate) fn between(exists: bool, should_exist: bool) -> Self {
        match (exists, should_exist) {
            (false, true) => Self::Create,
            (true, true) => Self::Change,
            (_, false) => Self::Delete,
        }
    }

    pub(crate) fn verb(self) -> &'static str {
        match self {
            Self::Delete => "delete",
            Self::Change => "change",
            Self::Skip => "skip",
            Self::Create => "create",
        }
    }
}

/// Returns whether a preview shows values. They may be secrets, so a log gets them only with `--diff`.
pub(crate) fn shows_values(has_diff_flag: bool, format: Format) -> bool {
    has_diff_flag || format == Format::Table && io::stdout().is_terminal()
}

/// Prints `object` with the fields `old` and `new`, each of which is `{"text": …}`, `{"base64": …}` or `null`.
pub(crate) fn print_json_with_values(
    mut object: serde_json::Value,
    old: Option<&Bytes>,
    new: Option<&Bytes>,
) -> io::Result<()> {
    for (name, value) in [("old", old), ("new", new)] {
        object[name] = match value {
            Some(value) => text_or_base64::serialize(&Some(Value(value.clone())), serde_json::value::Serializer)?,
            None => serde_json::Value::Null,
        };
    }
    output::print_json(&object)
}

/// Prints the changed lines with some context. Values are untrusted, so their control characters are escaped.
pub(crate) fn print_diff(old: &[u8], new: &[u8]) -> io::Result<()> {
    let sizes = format!("{} bytes before, {} bytes after", old.len(), new.len());
    let is_binary = str::from_utf8(old).is_err() || str::from_utf8(new).is_err();
    let (old, new) = (escape_lines(old), escape_lines(new));
    let mut printed = 0;
    let diff = TextDiff::configure().timeout(SEARCH_TIMEOUT).diff_lines(old.as_str(), new.as_str());
    // Most values have no final newline, so it is worth a remark only if it comes or goes.
    let is_newline_changed = !old.is_empty() && !new.is_empty() && old.ends_with('\n') != new.ends_with('\n');
    for (number, hunk) in diff.unified_diff().iter_hunks().enumerate() {
        if number > 0 {
            output::print_line("  ...")?;
        }
        for change in hunk.iter_changes() {
            let (sign, style) = match change.tag() {
                ChangeTag::Delete => ('-', TextStyle::Bad),
                ChangeTag::Insert => ('+', TextStyle::Good),
                ChangeTag::Equal => (' ', TextStyle::Plain),
            };
            let text = change.value().trim_end_matches('\n');
            printed += change.value().len();
            if is_binary && printed > MAX_BINARY_OUTPUT {
                return output::print_line(&format!("! this diff is incomplete; the value is binary: {sizes}"));
            }
            let remark = if is_newline_changed && change.missing_newline() { " (no final newline)" } else { "" };
            output::print_styled(&[(&format!("{sign} {text}{remark}"), style)])?;
        }
    }
    Ok(())
}

/// Prints the line that introduces a diff.
pub(crate) fn print_heading(text: &str) -> io::Result<()> {
    output::print_styled(&[(text, TextStyle::Strong)])
}

/// Escapes a value except for its newlines and tabs. Different values give different results.
fn escape_lines(value: &[u8]) -> String {
    let escape_line =
        |line: &[u8]| Vec::from_iter(line.split(|byte| *byte == b'\t').map(output::escape_bytes)).join("\t");
    Vec::from_iter(value.split(|byte| *byte == b'\n').map(escape_line)).join("\n")
}
