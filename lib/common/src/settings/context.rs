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

use super::client::{ADDRESSES, LOGINS, PASSWORDS, kind_of_client_key, selects_cluster_or_user};
use super::{
    ConfigError, Kind, Layer, Setting, Source, Sources, Variables, label_values, read_config_file, split_list,
};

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
        _ if selects_cluster_or_user(key) || key == "no-discovery" => kind_of_client_key(key),
        _ => None,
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

/// Prepares `muster login NAME` for a context that exists. Unless the user gives new addresses, the context stands in for
/// the file in `--config`, with its user instead of its token. The environment then adds only that user's password.
///
/// # Errors
/// If the context cannot be read, or other addresses are exported.
pub fn prepare_renewal(sources: &mut Sources, name: &str) -> Result<(), String> {
    let find_address = |layer: &Layer| ADDRESSES.iter().find_map(|key| layer.get(*key)).cloned();
    let has_explicit = |sources: &Sources, keys: &[&str]| {
        let mut all = sources.flags.iter().chain(&sources.file);
        all.any(|(key, setting)| setting.source.is_explicit() && keys.contains(&key.as_str()))
    };
    if has_explicit(sources, &ADDRESSES) {
        return Ok(());
    }
    let mut saved = read(sources.context_directory.as_deref(), name)?;
    let exported = [&sources.variables, &sources.file].into_iter().find_map(|it| Some((it, find_address(it)?)));
    if let Some((layer, Setting { label, .. })) = exported
        && ADDRESSES.iter().any(|key| list_items(layer, key) != list_items(&saved, key))
    {
        return Err(format!(
            "the context {name} has other addresses than {label}. To renew its login, remove that setting. To replace \
             the context, give the addresses as flags"
        ));
    }

    if let Some(user) = saved.remove(TOKEN_USER) {
        saved.remove("token");
        saved.insert("user".to_owned(), user);
    }
    // An identity on the command line replaces the saved login, instead of conflicting with it.
    if has_explicit(sources, &LOGINS) || has_explicit(sources, &["profile", "secret"]) {
        saved.retain(|key, _| !LOGINS.contains(&key.as_str()));
    }
    // The password beside another exported user must not go to this cluster.
    let mut keeps_password = true;
    if let (Some(exported), Some(user)) = (sources.variables.get("user"), saved.get_mut("user")) {
        keeps_password = exported.value.to_string_lossy().trim_end().split(':').next() == user.value.to_str();
        if keeps_password {
            user.value.clone_from(&exported.value);
        }
    }
    let is_kept = |key: &str| if PASSWORDS.contains(&key) { keeps_password } else { !selects_cluster_or_user(key) };
    sources.variables.retain(|key, _| is_kept(key));
    sources.file.retain(|_, setting| setting.source.is_explicit());
    saved.append(&mut sources.file);
    sources.file = saved;
    Ok(())
}

fn list_items(layer: &Layer, key: &str) -> Vec<String> {
    let list = layer.get(key).map(|setting| setting.value.to_string_lossy()).unwrap_or_default();
    split_list(&list).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::{CLIENT_SETTINGS, ClientSettings};

    #[test]
    fn a_renewal_keeps_the_saved_cluster_and_user() {
        let directory = tempfile::tempdir().unwrap();
        let saved = "endpoint = 'a,b'\nca = '/ca'\ntoken = 'old'\ntoken-user = 'ann'";
        std::fs::write(directory.path().join("staging.toml"), saved).unwrap();
        let to_layer = |cell: &str, new: fn(&str, &str) -> Setting| {
            let pairs = cell.split(' ').filter_map(|setting| setting.split_once('='));
            Layer::from_iter(pairs.map(|(key, value)| (key.to_owned(), new(key, value))))
        };
        for (flags, variables, expected) in [
            ("", "", "endpoint=a,b ca=/ca user=ann"),
            ("", "password=pw cluster=prod token=root", "endpoint=a,b ca=/ca user=ann password=pw"),
            ("", "endpoint=a,b, secret=/secret", "endpoint=a,b ca=/ca user=ann"),
            ("", "user=root password=pw", "endpoint=a,b ca=/ca user=ann"),
            ("", "user=ann:pw", "endpoint=a,b ca=/ca user=ann:pw"),
            ("", "endpoint=x", "error"),
            ("", "registry-address=x", "error"),
            ("user=bob", "password=pw", "endpoint=a,b ca=/ca user=bob password=pw"),
            ("profile=/bob", "", "endpoint=a,b profile=/bob"),
            ("endpoint=x", "token=new", "endpoint=x token=new"),
        ] {
            let mut sources = Sources {
                flags: to_layer(flags, |key, value| Setting::of_flag(key, value)),
                variables: to_layer(variables, |key, value| Setting::of_variable(key, value.into())),
                file: Layer::new(),
                context_directory: Some(directory.path().to_owned()),
            };
            let settings = prepare_renewal(&mut sources, "staging").and_then(|()| ClientSettings::resolve(sources));
            let describe = |settings: ClientSettings| {
                let show = |(key, ..): &(&str, _, _)| Some(format!("{key}={}", settings.text(key)?));
                Vec::from_iter(CLIENT_SETTINGS.iter().filter_map(show)).join(" ")
            };
            assert_eq!(settings.map_or("error".to_owned(), describe), expected, "{flags} with {variables}");
        }
    }
}
