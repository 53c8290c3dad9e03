//! The settings of all programs and of the client library. Each value carries its source.
//!
//! ```text
//! flags or code ─┐                ┌─ Sources::first ──> a flag of a server, or of one command
//! variables ─────┼──> Sources ────┤
//! a TOML file ───┘                └─ ClientSettings::resolve ──> the cluster and the identity of a client
//! ```
//!
//! - An empty variable counts as unset, because Docker Compose turns `MUSTER_JOIN=${JOIN}` into one.
//! - A value that another source overrides is not [checked](Setting::check), so a flag can replace a wrong variable.

mod client;
pub mod context;
mod files;
mod grammar;
mod types;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::{self, Display};
use std::path::{Path, PathBuf};

pub use self::client::{ADDRESSES, CLIENT_SETTINGS, CREDENTIALS, ClientSettings, LOGINS, LoginText};
pub use self::client::{kind_of_client_key, selects_cluster_or_user};
pub use self::files::{ConfigError, read_config_file, read_credential_file};
pub use self::grammar::{Kind, Mistake, Role, split_list, trim_credential};
pub use self::types::{ClusterName, Location, Text};

/// Returns the value of a variable, like [`std::env::var_os`].
pub type Variables<'a> = &'a dyn Fn(&str) -> Option<OsString>;

/// Where a value comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// The command line, or the code of an application.
    Flag,
    /// The file of a context.
    Context(PathBuf),
    /// The file that `--config` names.
    NamedFile(PathBuf),
    /// The environment.
    Variable,
    /// The file that `MUSTER_CONFIG` names.
    File(PathBuf),
}

/// A value with its source.
#[derive(Clone, PartialEq, Eq)]
pub struct Setting {
    /// The value as a variable would have it, so the items of a list have commas between them.
    pub value: OsString,
    /// Where it comes from.
    pub source: Source,
    /// What messages call it, such as `--profile` or `MUSTER_PROFILE_DIR`.
    pub label: String,
}

/// The settings of one source, by the long names of their flags.
pub type Layer = BTreeMap<String, Setting>;

/// Everything that a program was given, before any precedence applies.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// The flags, or the arguments of an application.
    pub flags: Layer,
    /// The variables that are not empty.
    pub variables: Layer,
    /// The configuration file.
    pub file: Layer,
    /// Where the user's contexts are, if the user has a home directory.
    pub context_directory: Option<PathBuf>,
}

impl Source {
    /// Whether the user has chosen this source for this very command, as opposed to its environment.
    pub fn is_explicit(&self) -> bool {
        matches!(self, Self::Flag | Self::Context(_) | Self::NamedFile(_))
    }

    /// Returns the file that has the value.
    pub fn file(&self) -> Option<&Path> {
        match self {
            Self::Context(path) | Self::NamedFile(path) | Self::File(path) => Some(path),
            Self::Flag | Self::Variable => None,
        }
    }
}

impl Setting {
    /// Creates the setting for a flag, or for an argument in an application's code.
    pub fn of_flag(label: impl Into<String>, value: impl Into<OsString>) -> Self {
        Self { value: value.into(), source: Source::Flag, label: label.into() }
    }

    /// Creates the setting for a variable.
    pub fn of_variable(name: &str, value: OsString) -> Self {
        Self { value, source: Source::Variable, label: name.to_owned() }
    }

    /// Reads a variable, unless it is unset or empty.
    pub fn read_variable(name: &str, variables: Variables<'_>) -> Option<Self> {
        let value = variables(name).filter(|value| !value.to_string_lossy().trim().is_empty())?;
        Some(Self::of_variable(name, value))
    }

    /// Returns the value as a path.
    pub fn path(&self) -> &Path {
        Path::new(&self.value)
    }

    /// Returns the message for a value that cannot be used.
    pub fn invalid(&self, why: impl Display) -> String {
        format!("cannot use {}: {why}", self.label)
    }
}

/// Omits the value, which may be a password.
impl fmt::Debug for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.label)
    }
}

impl Sources {
    /// Reads the configuration file that the setting `config` names. `kind_of` knows the keys that the file may have.
    ///
    /// # Errors
    /// If the file cannot be used.
    pub fn read_file(&mut self, kind_of: impl Fn(&str) -> Option<Kind>) -> Result<(), String> {
        let Some(config) = self.flags.get("config").or(self.variables.get("config")) else { return Ok(()) };
        config.check(Kind::Path, Role::Observer)?;
        let path = config.path();
        let values = read_config_file(path, kind_of).map_err(|error| {
            // The file in `MUSTER_CONFIG` may be meant for another program, such as the main process of a container.
            let is_foreign = matches!(error, ConfigError::UnknownKey(_)) && config.source == Source::Variable;
            let hint =
                if is_foreign { "; if the file is meant for another program, add --config /dev/null" } else { "" };
            config.invalid(format_args!("configuration file {path:?}: {error}{hint}"))
        })?;
        let source = match config.source {
            Source::Flag => Source::NamedFile(path.to_owned()),
            _ => Source::File(path.to_owned()),
        };
        self.file = label_values(values, &source, &format!("the configuration file {path:?}"));
        Ok(())
    }

    /// Returns the value of `key` from the flags, or else from the variables, or else from the file.
    pub fn first(&self, key: &str) -> Option<&Setting> {
        [&self.flags, &self.variables, &self.file].into_iter().find_map(|layer| layer.get(key))
    }
}

/// Turns the values of a file, which messages call `place`, into settings.
fn label_values(values: BTreeMap<String, String>, source: &Source, place: &str) -> Layer {
    let label = |(key, value): (String, String)| {
        let setting = Setting { value: value.into(), source: source.clone(), label: format!("`{key}` in {place}") };
        (key, setting)
    };
    values.into_iter().map(label).collect()
}
