//! Contexts: the files in which `muster login` saves a cluster together with an identity.
//!
//! A context has the keys of a configuration file that select a cluster or a user, and two that describe its token:
//!
//! ```toml
//! endpoint = "10.0.0.11:8050,10.0.0.12:8050"
//! cluster = "staging"
//! ca = "/home/ann/staging/ca.pem"
//! token = "..."
//! token-user = "ann"
//! token-expires = "2027-01-10T08:00:00Z"
//! ```

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::client::{ADDRESSES, kind_of_client_key, selects_cluster_or_user};
use super::{ConfigError, Kind, Layer, Setting, Source, Variables, label_values, read_config_file};

/// The user of the token, as whom `muster login NAME` logs in again.
pub const TOKEN_USER: &str = "token-user";
/// When the token expires, for `muster context`.
pub const TOKEN_EXPIRES: &str = "token-expires";
/// The error for a user without a home directory.
pub const NO_DIRECTORY: &str = "contexts need a directory; set HOME or XDG_CONFIG_HOME to an absolute path";

const MAX_NAME_BYTES: usize = 64;

/// Returns `$XDG_CONFIG_HOME/muster/contexts`, or else `~/.config/muster/contexts`.
pub fn find_directory(variables: Variables<'_>) -> Option<PathBuf> {
    // With a relative path, the same name would mean another cluster in each working directory.
    let read = |name| variables(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = read("XDG_CONFIG_HOME").or_else(|| Some(read("HOME")?.join(".config")))?;
    Some(base.join("muster/contexts"))
}

/// Returns the file of the context `name`, which need not exist.
///
/// # Errors
/// If no context can have that name, or there is no directory.
pub fn find_file(directory: Option<&Path>, name: &str) -> Result<PathBuf, String> {
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    if !is_plain || !name.starts_with(|first: char| first.is_ascii_alphanumeric()) || name.len() > MAX_NAME_BYTES {
        return Err(format!(
            "the name of a context has 1 to {MAX_NAME_BYTES} letters, digits, dots, hyphens and underscores, and \
             begins with a letter or a digit"
        ));
    }
    Ok(directory.ok_or(NO_DIRECTORY)?.join(format!("{name}.toml")))
}

/// Reads the context `name`.
///
/// # Errors
/// If it does not exist, cannot be read, or has no address.
pub fn read(directory: Option<&Path>, name: &str) -> Result<Layer, String> {
    let path = find_file(directory, name)?;
    let kind_of = |key: &str| match key {
        TOKEN_USER | TOKEN_EXPIRES => Some(Kind::Strict),
        _ => kind_of_client_key(key).filter(|_| selects_cluster_or_user(key) || key == "no-discovery"),
    };
    let values = read_config_file(&path, kind_of).map_err(|error| match error {
        ConfigError::Unreadable(error) if error.kind() == ErrorKind::NotFound => {
            format!("there is no context {name}; `muster context` lists them, and `muster login` saves one")
        }
        error => format!("{path:?}: {error}"),
    })?;
    if !ADDRESSES.iter().any(|key| values.contains_key(*key)) {
        return Err(format!(
            "{path:?} has no address; save the context again with `muster login {name} --endpoint URL`"
        ));
    }
    Ok(label_values(values, &Source::Context(path), &format!("the context {name}")))
}

/// Reads the context that `chosen` names.
pub(super) fn read_chosen(directory: Option<&Path>, chosen: &Setting) -> Result<Layer, String> {
    read(directory, &chosen.value.to_string_lossy()).map_err(|why| chosen.invalid(why))
}
