//! Puts text that users have chosen, such as keys, names and paths, into output for people.
//!
//! ```
//! use muster_api::escape::{escape_control_chars, shell_quote};
//!
//! assert_eq!(escape_control_chars("a\x1b[2J"), r"a\u{1b}[2J");
//! assert_eq!(shell_quote("my data"), "'my data'");
//! ```

/// Escapes the characters that could control a terminal or mislead a reader. Backslashes stay as they are, so escaping a
/// text twice does no harm.
pub fn escape_control_chars(text: &str) -> String {
    escape_where(text, is_unprintable)
}

/// Like [`escape_control_chars`], but keeps the newlines and tabs that lay out a message.
pub fn escape_message(text: &str) -> String {
    escape_where(text, |c| is_unprintable(c) && c != '\n' && c != '\t')
}

/// Quotes an argument of a command that people will paste into a shell, if necessary.
pub fn shell_quote(argument: impl AsRef<[u8]>) -> String {
    let argument = argument.as_ref();
    let printable = str::from_utf8(argument).ok().filter(|text| !text.contains(is_unprintable));
    match printable.map(shlex::try_quote) {
        Some(Ok(quoted)) => quoted.into_owned(),
        // shlex would copy these bytes, which survive neither a terminal nor a paste. POSIX.1-2024 has escapes for them.
        _ => format!("$'{}'", argument.escape_ascii()),
    }
}

fn escape_where(text: &str, needs_escape: impl Fn(char) -> bool) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if needs_escape(c) { escaped.extend(c.escape_default()) } else { escaped.push(c) }
    }
    escaped
}

/// Returns whether `c` is a control character, is invisible, or changes the direction of text.
fn is_unprintable(c: char) -> bool {
    let deceives = matches!(c,
        '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{115f}' | '\u{1160}' | '\u{180e}' | '\u{200b}'..='\u{200f}'
        | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{3164}' | '\u{feff}' | '\u{ffa0}'
        | '\u{e0000}'..='\u{e0fff}'
    );
    c.is_control() || deceives
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_shell_reads_back_each_quoted_argument() {
        let printable = ["", "my data", "it's", "a$(echo M)", "`echo M`", r"a\b/", "~", "*", "a;b", "!!", "設定"];
        let others: [&[u8]; 4] = [b"a\nb", b"\x1b[31m'\"\\", b"\xffab", "a\u{202e}b".as_bytes()];
        for argument in printable.map(str::as_bytes).into_iter().chain(others) {
            let quoted = shell_quote(argument);
            assert_eq!(escape_control_chars(&quoted), quoted);
            let printed = Command::new("bash").args(["-c", &format!("printf '<%s>' {quoted}")]).output().unwrap();
            assert_eq!(printed.stdout, [b"<", argument, b">"].concat(), "{quoted}");
        }
        assert_eq!(shell_quote("s3://backups/muster-1"), "s3://backups/muster-1");
    }

    #[test]
    fn only_a_message_keeps_its_layout() {
        assert_eq!(escape_message("a\r\n\tb\u{9b}"), "a\\r\n\tb\\u{9b}");
        assert_eq!(escape_control_chars("a\r\n\tb\\"), r"a\r\n\tb\");
    }
}
