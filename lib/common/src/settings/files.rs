//! Reads configuration files, and the files that hold a password or a token.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use toml::Value;

use super::grammar::{Kind, split_list};
use crate::text;

/// Why a configuration file cannot be used.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum ConfigError {
    #[error(transparent)]
    Unreadable(#[from] io::Error),
    #[error("line {0} is not valid TOML, or repeats a key")]
    Syntax(usize),
    #[error("unknown flag --{}", format!("{:.64}", .0).escape_debug())]
    UnknownKey(String),
    #[error("`{0}` is set twice")]
    DuplicateKey(String),
    #[error("`{0}` must be {1}")]
    WrongType(String, &'static str),
    #[error("`{0}` is empty; give it a value, or remove it")]
    Empty(String),
}

/// Reads a file that holds a password or a token.
///
/// # Errors
/// Also if the first line is empty, or a later line is not blank.
pub fn read_credential_file(path: &Path) -> io::Result<String> {
    let text = text::read_file(path, text::MAX_SETTINGS_BYTES)?;
    let mut lines = text.lines();
    let first = lines.next().unwrap_or_default();
    text::refuse_nul(text.as_bytes())?;
    if lines.any(|line| !line.trim().is_empty()) {
        Err(io::Error::other("it has more than one line"))
    } else if first.is_empty() {
        Err(io::Error::other("it is empty"))
    } else {
        Ok(first.to_owned())
    }
}

/// Reads a configuration file, whose keys are the long names of flags, with `-` or `_`. Returns the keys with `-`, and
/// their values as variables would have them. `kind_of` knows the program's settings.
///
/// # Errors
/// See [`ConfigError`]. The values are not checked yet, because a flag or a variable may override them.
pub fn read_config_file(
    path: &Path,
    kind_of: impl Fn(&str) -> Option<Kind>,
) -> Result<BTreeMap<String, String>, ConfigError> {
    let text = text::read_file(path, text::MAX_SETTINGS_BYTES)?;
    text::refuse_nul(text.as_bytes())?;
    // The parser's own message shows the line, which may have a password.
    let table: toml::Table = text.parse().map_err(|error: toml::de::Error| {
        let position = error.span().map_or(0, |span| span.start);
        ConfigError::Syntax(1 + text.bytes().take(position).filter(|byte| *byte == b'\n').count())
    })?;
    let mut settings = BTreeMap::new();
    for (key, value) in table {
        let key = key.replace('_', "-");
        let Some(kind) = kind_of(&key) else { return Err(ConfigError::UnknownKey(key)) };
        if settings.insert(key.clone(), convert(kind, &key, value)?).is_some() {
            return Err(ConfigError::DuplicateKey(key));
        }
    }
    Ok(settings)
}

/// Returns a value of the configuration file as the text that a variable would have.
fn convert(kind: Kind, key: &str, value: Value) -> Result<String, ConfigError> {
    let expected = match kind {
        Kind::Switch => "true or false",
        Kind::Quantity => "a whole number, or a string in quotes",
        Kind::List => "a string in quotes, or a list of strings",
        _ => "a string in quotes",
    };
    let text = match (kind, value) {
        (_, Value::String(text)) => text,
        (Kind::Switch, Value::Boolean(is_on)) => is_on.to_string(),
        (Kind::Switch | Kind::Quantity, Value::Integer(number)) => number.to_string(),
        (Kind::List, Value::Array(items)) if items.iter().all(Value::is_str) => {
            Vec::from_iter(items.iter().filter_map(Value::as_str)).join(",")
        }
        _ => return Err(ConfigError::WrongType(key.to_owned(), expected)),
    };
    let is_empty = if kind == Kind::List { split_list(&text).next().is_none() } else { text.is_empty() };
    if is_empty { Err(ConfigError::Empty(key.to_owned())) } else { Ok(text) }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn huge_and_deeply_nested_files_are_refused() {
        let refusal = |path: &Path| read_config_file(path, |_| Some(Kind::List)).unwrap_err().to_string();
        assert_eq!(refusal("/dev/zero".as_ref()), "it is larger than 256KiB");
        assert_eq!(read_credential_file("/dev/zero".as_ref()).unwrap_err().to_string(), "it is larger than 256KiB");
        let file = tempfile::NamedTempFile::new().unwrap();
        for (start, level, end) in [("a = ", "[", ""), ("a = ", "{a=", ""), ("", "a.", "a = 1"), ("[", "a.", "a]")] {
            fs::write(&file, format!("{start}{}{end}", level.repeat(50_000))).unwrap();
            assert!(refusal(file.path()).starts_with("line 1 is not valid TOML"), "{level}");
        }
    }
}
