//! The grammar of settings, which is the same for flags, variables and the configuration file, in all programs and in
//! the client library. `client/testdata/settings.txt` has the cases.
//!
//! Only a shell removes quotes and expands `~` or `$HOME`. An environment file or a TOML file passes them on, and a node
//! would then start an empty cluster in a directory named `"data"`. So such text is refused.
//!
//! No error repeats a value, because a secret may have ended up in the wrong setting.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::path::Path;

use toml::Value;

use crate::text;

/// What the value of a setting is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// On or off.
    Switch,
    /// A count, a size or a duration.
    Quantity,
    /// A name or an address.
    Name,
    /// Names or addresses with commas between them.
    List,
    /// The name of a cluster. A mistake in it is tolerated, because only a node that bootstraps knows that no such
    /// cluster exists.
    ClusterName,
    /// A file, a directory or an archive. A mistake in it is tolerated if there is data at that path.
    Path,
    /// A token, or `NAME[:PASSWORD]`.
    Login,
    /// A password, which may be any text.
    Password,
}

/// Where a value comes from, in the order of precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// The command line.
    Flag,
    /// The environment.
    Variable,
    /// The configuration file.
    File,
}

/// Why a value is probably not what its author meant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum Mistake {
    #[error("it contains a control character, such as the carriage return of a Windows file")]
    Control,
    #[error("it begins or ends with a space")]
    Space,
    #[error("it begins or ends with a quote, which only a shell would have removed")]
    Quote,
    #[error("it contains a comment, which only a shell would have removed")]
    Comment,
    #[error("it contains `~` or `$`, which only a shell would have expanded")]
    Expansion,
}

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

impl Kind {
    /// Checks a value, or one item of a list, of the setting that messages call `label`. Returns a warning for a mistake
    /// that is tolerated.
    ///
    /// # Errors
    /// With the message for any other mistake.
    pub fn check(self, label: &str, value: &OsStr, source: Source) -> Result<Option<String>, String> {
        let Some(mistake) = self.find_mistake(&value.to_string_lossy(), source) else { return Ok(None) };
        let exception = match self {
            Self::ClusterName if mistake != Mistake::Control => "which works only if a cluster has that name already",
            Self::Path if has_data(value) => "because there is data at that path",
            _ => return Err(format!("cannot use {label}: {mistake}")),
        };
        Ok(Some(format!("{label} looks wrong: {mistake}. Using it as it is, {exception}")))
    }

    /// Returns the first mistake in `text`.
    pub fn find_mistake(self, text: &str, source: Source) -> Option<Mistake> {
        let text = match self {
            Self::Switch | Self::Quantity | Self::Password => return None,
            // This spelling is verbatim, so that a user with any name can log in.
            Self::Login if source == Source::Flag && text.contains(':') => return None,
            Self::Login => trim_credential(text, source).split(':').next().unwrap_or_default(),
            Self::Name | Self::List | Self::ClusterName | Self::Path => text,
        };
        let is_at_either_end = |test: fn(char) -> bool| text.starts_with(test) || text.ends_with(test);
        let is_path = self == Self::Path;
        // `rack #3` is a plausible name. `= # ` is part of a secret, for which `FileError` has better advice.
        let has_comment = text.contains(if is_path { " #" } else { " # " }) && !text.contains("= # ");
        let begins_variable = |rest: &str| rest.starts_with(|c: char| c.is_ascii_alphabetic() || "_{(".contains(c));
        // A flag has passed through a shell already, so its `$` is deliberate. But no shell expands `--flag=~/data`.
        let has_variable = source != Source::Flag && text.split('$').skip(1).any(begins_variable);

        if text.contains(char::is_control) {
            Some(Mistake::Control)
        } else if is_at_either_end(|c| c.is_whitespace() || c == '\u{feff}') {
            Some(Mistake::Space)
        } else if is_at_either_end(|c| "\"'`‘’“”".contains(c)) {
            Some(Mistake::Quote)
        } else if source == Source::Variable && has_comment {
            Some(Mistake::Comment)
        } else if is_path && (text.starts_with('~') || has_variable) {
            Some(Mistake::Expansion)
        } else {
            None
        }
    }

    /// Returns a value of the configuration file as the text that a variable would have.
    fn convert(self, key: &str, value: Value) -> Result<String, ConfigError> {
        let expected = match self {
            Self::Switch => "true or false",
            Self::Quantity => "a whole number, or a string in quotes",
            Self::List => "a string in quotes, or a list of strings",
            _ => "a string in quotes",
        };
        let text = match (self, value) {
            (_, Value::String(text)) => text,
            (Self::Switch, Value::Boolean(is_on)) => is_on.to_string(),
            (Self::Switch | Self::Quantity, Value::Integer(number)) => number.to_string(),
            (Self::List, Value::Array(items)) if items.iter().all(Value::is_str) => {
                Vec::from_iter(items.iter().filter_map(Value::as_str)).join(",")
            }
            _ => return Err(ConfigError::WrongType(key.to_owned(), expected)),
        };
        let is_empty = if self == Self::List { split_list(&text).next().is_none() } else { text.is_empty() };
        if is_empty { Err(ConfigError::Empty(key.to_owned())) } else { Ok(text) }
    }
}

/// Whether `location` is a file, or a directory with entries. An empty directory may be a mount point with a wrong name.
fn has_data(location: &OsStr) -> bool {
    let path = location.to_str().and_then(|url| url.strip_prefix("file://")).map_or(Path::new(location), Path::new);
    path.is_file() || path.read_dir().is_ok_and(|mut entries| entries.next().is_some())
}

/// Returns the kind of a key in a client's configuration file, which the command line and the libraries can share.
pub fn kind_of_client_setting(key: &str) -> Option<Kind> {
    Some(match key {
        "endpoint" | "registry-address" => Kind::List,
        "cluster" => Kind::ClusterName,
        "no-discovery" => Kind::Switch,
        "timeout" => Kind::Quantity,
        "consistency" | "output" => Kind::Name,
        "secret" | "profile" | "ca" | "cert" | "cert-key" | "password-file" | "token-file" => Kind::Path,
        "user" | "token" => Kind::Login,
        "password" => Kind::Password,
        _ => return None,
    })
}

/// Returns the items of a list, which may have spaces around them and a comma at its end.
pub fn split_list(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Drops the byte order mark and the final newline of a password or a token, unless it comes from a flag. A variable
/// often holds the contents of a file, such as a Kubernetes secret.
pub fn trim_credential(text: &str, source: Source) -> &str {
    match source {
        Source::Flag => text,
        Source::Variable | Source::File => text::without_final_newline(text.strip_prefix('\u{feff}').unwrap_or(text)),
    }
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
        if settings.insert(key.clone(), kind.convert(&key, value)?).is_some() {
            return Err(ConfigError::DuplicateKey(key));
        }
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_mistake_in_a_path_is_tolerated_only_if_it_has_data() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("data\r");
        let check = || Kind::Path.check("--data-dir", path.as_os_str(), Source::Variable);
        assert!(check().is_err());
        fs::create_dir(&path).unwrap();
        assert!(check().is_err());
        fs::write(path.join("format"), "").unwrap();
        assert!(check().unwrap().unwrap().starts_with("--data-dir looks wrong: it contains a control character"));
    }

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
