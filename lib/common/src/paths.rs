//! Shows paths as the user knows them.
//!
//! A server reaches its data directory through an alias such as `/proc/self/fd/5`, which means nothing to a reader. The
//! logger translates every line, so only text that leaves the process in another way needs these functions.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{PoisonError, RwLock};

use muster_api::escape::{escape_message, shell_quote};

const ALIAS_PREFIX: &str = "/proc/self/fd/";

/// The path that the user gave for each file descriptor.
static GIVEN_PATHS: RwLock<BTreeMap<i32, String>> = RwLock::new(BTreeMap::new());

/// Returns the alias of an open directory, which is shown as `given` from now on. The descriptor must never be closed.
pub fn register_alias(descriptor: i32, given: &Path) -> PathBuf {
    let given = given.components().as_path().display().to_string();
    GIVEN_PATHS.write().unwrap_or_else(PoisonError::into_inner).insert(descriptor, given);
    format!("{ALIAS_PREFIX}{descriptor}").into()
}

/// Formats a path for a message.
pub fn shown(path: &Path) -> String {
    with_given_paths(&path.to_string_lossy()).into_owned()
}

/// Formats a path as an argument of a command that people will paste into a shell.
pub fn shell_quote_path(path: &Path) -> String {
    if path.starts_with(ALIAS_PREFIX) {
        shell_quote(shown(path))
    } else {
        shell_quote(path.as_os_str().as_encoded_bytes())
    }
}

/// Prepares a server's message for a terminal: translates its paths, and escapes its control characters.
pub fn shown_message(text: &str) -> String {
    escape_message(&with_given_paths(text))
}

/// Replaces each alias in `text` with the path that the user gave.
pub fn with_given_paths(text: &str) -> Cow<'_, str> {
    let Some((start, rest)) = text.split_once(ALIAS_PREFIX) else { return text.into() };
    let given_paths = GIVEN_PATHS.read().unwrap_or_else(PoisonError::into_inner);
    let mut translated = start.to_owned();
    for part in rest.split(ALIAS_PREFIX) {
        let (number, tail) = part.split_at(part.bytes().take_while(u8::is_ascii_digit).count());
        match number.parse().ok().and_then(|descriptor| given_paths.get(&descriptor)) {
            Some(given) => translated.extend([given, tail]),
            None => translated.extend([ALIAS_PREFIX, part]),
        }
    }
    translated.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_registered_aliases_are_replaced() {
        assert_eq!(shown(&register_alias(7, Path::new("data/")).join("log")), "data/log");
        assert_eq!(with_given_paths("in /proc/self/fd/7, not /proc/self/fd/71"), "in data, not /proc/self/fd/71");
        assert_eq!(shell_quote_path(&register_alias(8, Path::new("my data"))), "'my data'");
    }
}
