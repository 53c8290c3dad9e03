//! Results on standard output, as a table, JSON, or plain text.
//!
//! Colours appear only on a terminal, and not if `NO_COLOR` is set.
//!
//! Lines, cells and messages are escaped here, so that no text from a cluster or a file can control the terminal. Only
//! [`print_bytes`] and the functions for JSON pass it on unchanged.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use muster_api::escape::escape_message;
pub(crate) use muster_api::escape::{escape_control_chars, shell_quote};
pub(crate) use muster_common::paths::shell_quote_path;
pub(crate) use muster_doctor::words::{format_age, format_count, format_size};
use rustix::event::{PollFd, PollFlags};
use serde::Serialize;
use unicode_width::UnicodeWidthStr;

/// Limits the padding of a column, so that one long key does not widen every row.
const MAX_COLUMN_WIDTH: usize = 60;
/// The buffer for long output. It is as large as that of a pipe.
pub(crate) const BUFFER_BYTES: usize = 64 << 10;

/// The format of results.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// A table for people.
    #[default]
    Table,
    /// JSON for programs.
    Json,
    /// Values separated by tabs, without headings, for scripts.
    Plain,
}

/// The meaning of a cell, which decides its colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TextStyle {
    Plain,
    Strong,
    Good,
    Warning,
    Bad,
}

/// A cell of a table.
#[derive(Debug, Clone)]
pub(crate) struct Cell {
    text: String,
    tone: TextStyle,
}

impl Cell {
    pub(crate) fn new(text: impl Into<String>, tone: TextStyle) -> Self {
        Self { text: escape_control_chars(&text.into()), tone }
    }
}

impl<T: Into<String>> From<T> for Cell {
    fn from(text: T) -> Self {
        Self::new(text, TextStyle::Plain)
    }
}

/// Rewords an output error to say that the command itself succeeded. Commands print their result only after they have
/// made their change.
fn explain_stdout_error(result: io::Result<()>) -> io::Result<()> {
    let what = "the command succeeded, but failed to write its result to standard output";
    result.map_err(|error| io::Error::new(error.kind(), format!("{what}: {error}")))
}

/// Prints a line.
pub(crate) fn print_line(text: &str) -> io::Result<()> {
    print_unescaped(&escape_message(text))
}

/// Prints many lines with few system calls.
pub(crate) fn print_lines(lines: impl IntoIterator<Item = String>) -> io::Result<()> {
    print_unescaped_lines(lines.into_iter().map(|line| Ok(escape_message(&line))))
}

/// Like [`print_json`], for many values.
pub(crate) fn print_json_lines(values: impl IntoIterator<Item = impl Serialize>) -> io::Result<()> {
    print_unescaped_lines(values.into_iter().map(|value| Ok(serde_json::to_string(&value)?)))
}

fn print_unescaped_lines(mut lines: impl Iterator<Item = io::Result<String>>) -> io::Result<()> {
    let mut out = io::BufWriter::with_capacity(BUFFER_BYTES, io::stdout().lock());
    explain_stdout_error(lines.try_for_each(|line| writeln!(out, "{}", line?)).and_then(|()| out.flush()))
}

/// Prints a line that consists of parts with their own styles.
pub(crate) fn print_styled(parts: &[(&str, TextStyle)]) -> io::Result<()> {
    let colour = supports_colour(&io::stdout());
    print_unescaped(&String::from_iter(
        parts.iter().map(|(text, tone)| colourize(&escape_message(text), *tone, colour)),
    ))
}

/// Erases the terminal, and moves the cursor to its top.
pub(crate) fn clear_screen() -> io::Result<()> {
    explain_stdout_error(write!(io::stdout(), "\x1b[H\x1b[2J"))
}

fn print_unescaped(text: &str) -> io::Result<()> {
    explain_stdout_error(writeln!(io::stdout().lock(), "{text}"))
}

/// Prints a line to standard error, which keeps standard output free for data.
pub(crate) fn print_to_stderr(text: &str) {
    let _: Result<_, _> = writeln!(io::stderr(), "{}", escape_message(text));
}

/// Asks for a password on the terminal.
pub(crate) fn prompt_password(prompt: &str) -> io::Result<String> {
    rpassword::prompt_password(escape_control_chars(prompt))
}

/// Prints a value as one line of JSON.
pub(crate) fn print_json(value: &impl Serialize) -> io::Result<()> {
    print_unescaped(&serde_json::to_string(value)?)
}

/// Prints bytes unchanged. On a terminal, adds a missing final newline, so that the shell prompt starts on a new line.
pub(crate) fn print_bytes(value: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    let end: &[u8] = if out.is_terminal() && !value.ends_with(b"\n") { b"\n" } else { b"" };
    explain_stdout_error(out.write_all(value).and_then(|()| out.write_all(end)).and_then(|()| out.flush()))
}

/// Prints one page of a table. The heading is printed only if `first` is set.
pub(crate) fn print_table<const N: usize>(heading: [&str; N], rows: &[[Cell; N]], first: bool) -> io::Result<()> {
    let mut widths = heading.map(|cell| cell.width());
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.text.width().min(MAX_COLUMN_WIDTH));
        }
    }
    let colour = supports_colour(&io::stdout());
    let heading = first.then(|| format_row(&heading.map(|text| Cell::new(text, TextStyle::Strong)), &widths, colour));
    let lines = heading.into_iter().chain(rows.iter().map(|row| format_row(row, &widths, colour)));
    print_unescaped_lines(lines.map(Ok))
}

/// Prints a page of a list in any format. JSON has one line for each item.
pub(crate) fn print_page<T: Serialize, const N: usize>(
    format: Format,
    heading: [&str; N],
    items: &[T],
    row: impl Fn(&T) -> [String; N],
    first: bool,
) -> io::Result<()> {
    match format {
        Format::Json => print_json_lines(items),
        Format::Plain => items.iter().map(row).try_for_each(print_tab_separated),
        Format::Table => {
            print_table(heading, &Vec::from_iter(items.iter().map(|item| row(item).map(Cell::from))), first)
        }
    }
}

/// Prints values on one line, separated by tabs.
pub(crate) fn print_tab_separated<const N: usize>(cells: [String; N]) -> io::Result<()> {
    print_unescaped(&cells.map(|cell| escape_control_chars(&cell)).join("\t"))
}

fn format_row(row: &[Cell], widths: &[usize], colour: bool) -> String {
    let last = row.len().saturating_sub(1);
    let cells = row.iter().zip(widths).enumerate().map(|(index, (cell, width))| {
        let padding = if index == last { 0 } else { width.saturating_sub(cell.text.width()) };
        format!("{}{}", colourize(&cell.text, cell.tone, colour), " ".repeat(padding))
    });
    cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
}

/// Whether a stream may show colours.
fn supports_colour(stream: &impl IsTerminal) -> bool {
    let set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    stream.is_terminal() && !set("NO_COLOR") && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}

fn colourize(text: &str, tone: TextStyle, colour: bool) -> String {
    let code = match tone {
        TextStyle::Plain => return text.to_owned(),
        TextStyle::Strong => 1,
        TextStyle::Good => 32,
        TextStyle::Warning => 33,
        TextStyle::Bad => 31,
    };
    if colour { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
}

/// Formats the time until a key expires: as an age in a table, and otherwise in milliseconds. `-` means never.
pub(crate) fn format_ttl(ttl: Option<Duration>, format: Format) -> String {
    match ttl {
        None => "-".to_owned(),
        Some(ttl) if format == Format::Table => format_age(ttl),
        Some(ttl) => ttl.as_millis().to_string(),
    }
}

/// Escapes and truncates a value for display in a table cell.
pub(crate) fn format_value_preview(value: &[u8]) -> String {
    let text = String::from_utf8_lossy(value);
    let mut shown = escape_control_chars(&String::from_iter(text.chars().take(MAX_COLUMN_WIDTH)));
    if text.chars().nth(MAX_COLUMN_WIDTH).is_some() {
        shown.push('…');
    }
    shown
}

/// Escapes control characters, and bytes that are not UTF-8, which could break a table or control the terminal. It also
/// doubles backslashes, so that different values never look the same.
pub(crate) fn escape_bytes(value: &[u8]) -> String {
    let mut text = String::new();
    for chunk in value.utf8_chunks() {
        text += &escape_control_chars(&chunk.valid().replace('\\', r"\\"));
        text += &chunk.invalid().escape_ascii().to_string();
    }
    text
}

/// Waits until the reader of standard output has closed its pipe, as `head` does.
pub(crate) async fn wait_until_stdout_is_closed() {
    let is_closed = tokio::task::spawn_blocking(|| {
        let stdout = io::stdout();
        let mut polled = [PollFd::new(&stdout, PollFlags::empty())];
        rustix::io::retry_on_intr(|| rustix::event::poll(&mut polled, None)).is_ok()
            && polled[0].revents().intersects(PollFlags::ERR | PollFlags::HUP)
    });
    if !is_closed.await.unwrap_or(false) {
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn cells_are_short_and_without_control_characters() {
        assert_eq!(format_value_preview(b"a\nb\x1b[31m"), "a\\nb\\u{1b}[31m");
        assert_eq!(format_value_preview(&[b'x'; 100]).chars().count(), 61);
        assert_eq!(escape_bytes(&[b'\t'; 100]).len(), 200);
        assert_ne!(escape_bytes(b"a\nb"), escape_bytes(br"a\nb"));
        assert_eq!(escape_bytes("a\u{202e}b ä".as_bytes()), "a\\u{202e}b ä");
    }

    #[test]
    fn wide_and_unprintable_characters_do_not_shift_columns() {
        let row = |key: &str| format_row(&[key.into(), "v".into()], &[6, 1], false);
        assert_eq!(row("設定"), "設定    v");
        assert_eq!(row("e\u{301}"), "e\u{301}       v");
        assert_eq!(row("a\nb"), r"a\nb    v");
    }

    #[test]
    fn colour_does_not_shift_columns() {
        let row = [Cell::new("a", TextStyle::Bad), "b".into()];
        assert_eq!(format_row(&row, &[3, 3], false), "a    b");
        assert_eq!(format_row(&row, &[3, 3], true), "\x1b[31ma\x1b[0m    b");
    }

    #[test]
    fn quantities_are_short() {
        assert_eq!(format_age(Duration::from_millis(340)), "340ms");
        assert_eq!(format_age(Duration::from_secs(7_200)), "2h");
        assert_eq!(
            (format_size(17), format_size(1536), format_size(64 << 20)),
            ("17 B".into(), "1.5 KiB".into(), "64 MiB".into())
        );
    }
}
