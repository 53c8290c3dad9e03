//! Applies [the grammar of settings](crate::settings) to all flags of a program, so that no flag can lack a check.

use std::sync::OnceLock;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};

use super::read_env_var_for_flag;
use crate::settings::{Kind, Source};

/// The tolerated mistakes in this process's flags. They wait here because the logger needs the flags first.
static WARNINGS: OnceLock<Vec<String>> = OnceLock::new();

/// Logs a warning about each value that looks like a mistake, but was accepted.
pub fn warn_about_tolerated_mistakes() {
    for warning in WARNINGS.get().into_iter().flatten() {
        log::warn!("{warning}");
    }
}

/// Derives the kind of a flag from its declaration, mostly from the name of its value.
pub(super) fn kind_of(arg: &Arg) -> Kind {
    let value_name = arg.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str());
    match (arg.get_id().as_str(), value_name) {
        _ if matches!(arg.get_action(), ArgAction::SetTrue) => Kind::Switch,
        _ if arg.get_value_delimiter().is_some() => Kind::List,
        _ if arg.get_env().is_some_and(|name| name == "MUSTER_ARCHIVE") => Kind::Path,
        ("cluster", _) => Kind::ClusterName,
        (_, "FILE" | "DIR") => Kind::Path,
        (_, "N" | "PORT" | "SIZE" | "DURATION") => Kind::Quantity,
        (_, "NAME[:PASSWORD]" | "TOKEN") => Kind::Login,
        (_, "PASSWORD") => Kind::Password,
        _ => Kind::Name,
    }
}

/// Checks the values in effect. `command` must still have its variables.
pub(super) fn check_all(command: &Command, matches: &ArgMatches) -> Result<(), String> {
    let mut warnings = Vec::new();
    let mut level = Some((command, matches));
    while let Some((command, matches)) = level {
        for arg in command.get_arguments().filter(|arg| is_setting(arg)) {
            warnings.extend(check(arg, matches)?);
        }
        level = matches.subcommand().and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches)));
    }
    WARNINGS.get_or_init(|| warnings);
    Ok(())
}

/// Other arguments are data, such as keys and values, and may be any text.
fn is_setting(arg: &Arg) -> bool {
    let is_location = |name: &clap::builder::Str| ["FILE", "DIR", "URL"].contains(&name.as_str());
    arg.get_env().is_some()
        || (!arg.is_positional() && arg.get_value_names().unwrap_or_default().iter().any(is_location))
}

/// Checks the values of one argument, and returns the warnings.
fn check(arg: &Arg, matches: &ArgMatches) -> Result<Vec<String>, String> {
    let id = arg.get_id().as_str();
    let (source, label) = match (matches.value_source(id), arg.get_long(), arg.get_env()) {
        (Some(ValueSource::CommandLine), Some(long), _) => (Source::Flag, format!("--{long}")),
        (Some(ValueSource::CommandLine), None, _) => (Source::Flag, format!("<{}>", id.to_uppercase())),
        // A list in a variable reaches clap as a default value, like everything in the file.
        (_, _, Some(name)) if read_env_var_for_flag(arg).is_some() => (Source::Variable, name.display().to_string()),
        (_, long, _) => (Source::File, format!("`{}` in the configuration file", long.unwrap_or(id))),
    };
    let values = Vec::from_iter(matches.get_raw(id).into_iter().flatten());
    if source == Source::Variable && values.is_empty() && kind_of(arg) == Kind::List {
        return Err(format!("{label} is empty except for commas; give it a value, or unset it"));
    }
    values.into_iter().filter_map(|value| kind_of(arg).check(&label, value, source).transpose()).collect()
}
