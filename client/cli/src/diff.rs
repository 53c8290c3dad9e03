//! Prints the change of a value as a unified diff.

use std::io;
use std::time::Duration;

use similar::{ChangeTag, TextDiff};

use crate::output::{self, TextStyle};

/// After this time, the diff settles for more lines than necessary.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Prints the changed lines with some context. Values are untrusted, so their control characters are escaped.
pub(crate) fn print_diff(old: &[u8], new: &[u8]) -> io::Result<()> {
    let (Ok(old), Ok(new)) = (str::from_utf8(old), str::from_utf8(new)) else {
        return output::print_line(&format!("  binary: {} bytes before, {} bytes after", old.len(), new.len()));
    };
    let has_colour = output::supports_colour(&io::stdout());
    let diff = TextDiff::configure().timeout(SEARCH_TIMEOUT).diff_lines(old, new);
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
            let text = output::escape_control_chars(&change.value().trim_end_matches('\n').replace('\t', "    "));
            let remark = if is_newline_changed && change.missing_newline() { " (no final newline)" } else { "" };
            output::print_line(&output::colourize(&format!("{sign} {text}{remark}"), style, has_colour))?;
        }
    }
    Ok(())
}

/// Prints the line that introduces a diff.
pub(crate) fn print_heading(text: &str) -> io::Result<()> {
    output::print_line(&output::colourize(text, TextStyle::Strong, output::supports_colour(&io::stdout())))
}
