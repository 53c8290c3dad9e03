//! Flags from the command line, the environment and a TOML file.
//!
//! Flags take precedence over the environment, the environment over the file, and the file over the defaults. An empty
//! variable counts as unset. An empty list (`value_delimiter`) is an error, because it usually comes from an unset shell
//! variable. [`settings`] has the grammar of the values.
//!
//! The values in the file are passed to clap as the flags' defaults, so clap itself applies this precedence.

mod values;

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory, FromArgMatches};
use muster_api::escape::{escape_control_chars, escape_message};
use muster_api::settings::Switch;

pub use self::values::warn_about_tolerated_mistakes;
use crate::settings::{self, ConfigError, split_list};

/// The removed flags that secured a server, with their variables. A server that ignored such a variable would run open.
const REMOVED_FLAGS: [(&str, &str); 2] =
    [("keys-file", "MUSTER_KEYS_FILE"), ("registry-token", "MUSTER_REGISTRY_TOKEN")];

/// The variable of the only flag of subcommands that the file may set. The client libraries read it from the same file.
const CONSISTENCY: &str = "MUSTER_CONSISTENCY";

/// Parses the arguments (starting with the program's name), this process's environment, and the file that `--config`
/// (or `MUSTER_CONFIG`) names.
///
/// `T` must have an argument with the id `config` that holds a path. Keys of the file are the long names of the flags;
/// `_` may stand for `-`, and a list repeats a repeatable flag.
///
/// # Errors
/// After a usage error, such as an unknown key in the file, and for `--help` and `--version`. [`print_and_exit`]
/// prints the message and exits with the right status.
pub fn try_parse<T: CommandFactory + FromArgMatches>(
    args: impl IntoIterator<Item = OsString>,
) -> Result<T, clap::Error> {
    let matches = match_all_sources(T::command(), args)?;
    T::from_arg_matches(&matches).map_err(|error| error.format(&mut T::command()))
}

/// Like [`try_parse`], for a node or a registry.
///
/// # Errors
/// Also if the arguments, the environment or the file still set a removed security flag, or if an unknown variable
/// looks like a vital setting that the server lacks.
pub fn try_parse_for_server<T: CommandFactory + FromArgMatches>(
    args: impl IntoIterator<Item = OsString>,
) -> Result<T, clap::Error> {
    // Declaring the removed flags lets clap find them in every spelling, also after a subcommand.
    let removed = REMOVED_FLAGS.map(|(long, variable)| {
        Arg::new(long).long(long).env(variable).action(ArgAction::Append).num_args(0..=1).global(true).hide(true)
    });
    let matches = match_all_sources(T::command().args(removed), args)?;
    for (long, variable) in REMOVED_FLAGS {
        let setting = match matches.value_source(long) {
            None => continue,
            Some(ValueSource::EnvVariable) => variable.to_owned(),
            Some(ValueSource::DefaultValue) => format!("`{long}` in the configuration file"),
            Some(_) => format!("--{long}"),
        };
        let why = format!(
            "{setting} is no longer supported, and nothing was started. Replace it with --secret on every node and \
             registry. `muster secret new` creates the file. With a secret, each client needs TLS and a user; see \
             docs/operations/secret.md"
        );
        return Err(T::command().error(ErrorKind::UnknownArgument, why));
    }
    if let Some(why) = crate::variables::explain_misspelled_vital_variable(&T::command(), &matches) {
        return Err(T::command().error(ErrorKind::UnknownArgument, why));
    }
    T::from_arg_matches(&matches).map_err(|error| error.format(&mut T::command()))
}

/// Like [`clap::Error::exit`], but escapes the control characters of what the user has typed.
pub fn print_and_exit(mut error: clap::Error) -> ! {
    if error.use_stderr()
        && let Some(message) = escape_error(&mut error)
    {
        let _ = io::stderr().write_all(message.as_bytes());
        std::process::exit(error.exit_code());
    }
    error.exit()
}

/// Returns the escaped message, without colors, or `None` if there is nothing to escape.
fn escape_error(error: &mut clap::Error) -> Option<String> {
    let original = error.to_string();
    // Escape the arguments first, because clap drops escape sequences when it renders plain text.
    let arguments = Vec::from_iter(error.context().filter_map(|(kind, value)| match value {
        ContextValue::String(text) => Some((kind, escape_control_chars(text))),
        _ => None,
    }));
    for (kind, text) in arguments {
        error.insert(kind, ContextValue::String(text));
    }
    let escaped = escape_message(&error.to_string());
    (escaped != original).then_some(escaped)
}

/// Names the variable or the file that has an invalid value. clap names only the flag, which the user has not typed.
fn add_source_of_value(mut error: clap::Error, command: &Command, file: Option<&Path>) -> clap::Error {
    let (Some(ContextValue::String(usage)), Some(ContextValue::String(value))) =
        (error.get(ContextKind::InvalidArg), error.get(ContextKind::InvalidValue))
    else {
        return error;
    };
    let long = usage.trim_start_matches('-').split([' ', '[', '=']).next();
    let mut args = command.get_arguments().chain(command.get_subcommands().flat_map(Command::get_arguments));
    let Some(arg) = args.find(|arg| arg.get_long() == long) else { return error };
    let has_value = |text: &str| text == value || split_list(text).any(|item| item == value);
    let source = match (arg.get_env(), file) {
        (Some(name), _) if read_env_var_for_flag(arg).is_some_and(|text| has_value(&text.to_string_lossy())) => {
            name.display().to_string()
        }
        (_, Some(path)) if arg.get_default_values().iter().any(|text| has_value(&text.to_string_lossy())) => {
            format!("the configuration file {path:?}")
        }
        _ => return error,
    };
    let tip = format!("this value is set in {source}");
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

fn match_all_sources(
    mut command: Command,
    args: impl IntoIterator<Item = OsString>,
) -> Result<ArgMatches, clap::Error> {
    let args = normalize_list_flags(&mut command, args)?;
    let file = find_config_path(&command, &args);
    if let Some((path, source)) = &file {
        command = with_defaults_from_file(command, path, *source)?;
    }
    let matches = with_list_defaults_from_env(with_grammar(command.clone()))
        .try_get_matches_from(args)
        .map_err(|error| add_source_of_value(error, &command, file.as_ref().map(|(path, _)| path.as_path())))?;
    values::check_all(&command, &matches).map_err(|why| command.error(ErrorKind::ValueValidation, why))?;
    Ok(matches)
}

/// Parses a nonzero count, with a clearer error message than the standard library's.
pub fn parse_positive_count<T: FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| "must be a positive integer".to_owned())
}

/// Makes clap ignore empty variables, and read all spellings of a switch.
fn with_grammar(command: Command) -> Command {
    command
        .mut_args(|arg| if read_env_var_for_flag(&arg).is_none() { arg.env(Resettable::Reset) } else { arg })
        .mut_args(|arg| match arg.get_action() {
            ArgAction::SetTrue => arg.value_parser(|text: &str| text.parse().map(|Switch(is_on)| is_on)),
            _ => arg,
        })
        .mut_subcommands(with_grammar)
}

/// Treats an empty variable as unset, because Docker Compose expands `MUSTER_JOIN=${JOIN}` to an empty value when `JOIN`
/// is not set.
fn read_env_var_for_flag(arg: &Arg) -> Option<OsString> {
    std::env::var_os(arg.get_env()?).filter(|value| !value.to_string_lossy().trim().is_empty())
}

/// Normalizes `--join "a, b,"` to `--join=a,b`, and rejects an empty list.
fn normalize_list_flags(
    command: &mut Command,
    args: impl IntoIterator<Item = OsString>,
) -> Result<Vec<OsString>, clap::Error> {
    let takes_list = |flag: &str| {
        let matches_flag = |arg: &Arg| match flag.strip_prefix("--") {
            Some(long) => arg.get_long() == Some(long),
            None => arg.get_short().is_some_and(|short| flag.chars().eq(['-', short])),
        };
        command.get_arguments().any(|arg| arg.get_value_delimiter().is_some() && matches_flag(arg))
    };
    let mut normalized = Vec::new();
    let mut args = args.into_iter();
    while let Some(word) = args.next() {
        let text = word.to_string_lossy().into_owned();
        let (flag, value) = text.split_once('=').map_or((&*text, None), |(flag, value)| (flag, Some(value)));
        // Early documentation used `-ra URL`, which clap would read as `-r a URL`.
        let flag = if flag == "-ra" { "--registry-address" } else { flag };
        if flag == "--" {
            normalized.push(word);
            break;
        }
        if !takes_list(flag) {
            normalized.push(word);
            continue;
        }
        let Some(list) = value.map(OsString::from).or_else(|| args.next()) else {
            normalized.push(word);
            break;
        };
        let list = split_list(&list.to_string_lossy()).collect::<Vec<_>>().join(",");
        if list.is_empty() {
            let why = format!("the value of {flag} is empty; provide a value or omit {flag}");
            return Err(command.error(ErrorKind::InvalidValue, why));
        }
        normalized.push(format!("{flag}={list}").into());
    }
    normalized.extend(args);
    Ok(normalized)
}

/// For each list flag whose environment variable is set, makes the variable's value the flag's default, overriding the
/// configuration file. The list is split here because clap would not trim spaces or drop empty values.
fn with_list_defaults_from_env(command: Command) -> Command {
    command.mut_args(|arg| match read_env_var_for_flag(&arg) {
        Some(list) if arg.get_value_delimiter().is_some() => {
            let list: Vec<String> = split_list(&list.to_string_lossy()).map(str::to_owned).collect();
            arg.env(Resettable::Reset).default_values(list)
        }
        _ => arg,
    })
}

/// Finds the configuration file with a lenient first parse, so that the file's values can become the defaults of the
/// real parse.
fn find_config_path(command: &Command, args: &[OsString]) -> Option<(PathBuf, ValueSource)> {
    let lenient = with_grammar(command.clone()).ignore_errors(true).disable_help_flag(true).disable_version_flag(true);
    // Ignore all other environment variables, because an invalid value would stop the parse before `MUSTER_CONFIG` is
    // read.
    let lenient = lenient.mut_args(|arg| if arg.get_id() == "config" { arg } else { arg.env(Resettable::Reset) });
    let matches = lenient.try_get_matches_from(args).ok()?;
    let path = matches.try_get_one::<PathBuf>("config").ok().flatten().cloned()?;
    Some((path, matches.value_source("config")?))
}

fn with_defaults_from_file(mut command: Command, path: &Path, source: ValueSource) -> Result<Command, clap::Error> {
    let is_own = |arg: &Arg, key: &str| arg.get_long() == Some(key) && key != "config";
    let is_shared = |arg: &Arg, key: &str| is_own(arg, key) && arg.get_env().is_some_and(|name| name == CONSISTENCY);
    let kind_of = |key: &str| {
        let own = command.get_arguments().filter(|arg| is_own(arg, key));
        let shared = command.get_subcommands().flat_map(Command::get_arguments).filter(|arg| is_shared(arg, key));
        own.chain(shared).next().map(values::kind_of)
    };
    let settings = settings::read_config_file(path, kind_of).map_err(|error| {
        // If the path came from `MUSTER_CONFIG`, the file may be meant for another program, such as the main process
        // of a container.
        let hint = match (&error, source) {
            (ConfigError::UnknownKey(_), ValueSource::EnvVariable) => {
                "; if the file is meant for another program, add --config /dev/null"
            }
            _ => "",
        };
        command.error(ErrorKind::ValueValidation, format!("configuration file {path:?}: {error}{hint}"))
    })?;
    for (key, value) in settings {
        let with_default = |arg: Arg| match arg.get_value_delimiter() {
            Some(_) => arg.default_values(split_list(&value).map(str::to_owned)).required(false),
            None => arg.default_value(&value).required(false),
        };
        command = command.mut_args(|arg| if is_own(&arg, &key) { with_default(arg) } else { arg }).mut_subcommands(
            |subcommand| subcommand.mut_args(|arg| if is_shared(&arg, &key) { with_default(arg) } else { arg }),
        );
    }
    Ok(command)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser, Debug)]
    #[command(name = "probe")]
    struct Probe {
        #[arg(long, env = "MUSTER_TEST_FLAGS_CONFIG")]
        config: Option<PathBuf>,
        #[arg(long, default_value = "default")]
        name: String,
        #[arg(long, short, value_delimiter = ',')]
        join: Vec<String>,
        #[arg(long, value_name = "N")]
        count: Option<u8>,
        words: Vec<String>,
    }

    fn file(text: &str) -> tempfile::NamedTempFile {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file
    }

    fn run(file: &tempfile::NamedTempFile, more: &[&str]) -> Result<Probe, clap::Error> {
        let mut args: Vec<OsString> = vec!["probe".into(), "--config".into(), file.path().into()];
        args.extend(more.iter().map(OsString::from));
        try_parse(args)
    }

    #[test]
    fn the_file_beats_the_default_and_a_flag_beats_the_file() {
        let file = file("name = 'file'\njoin = ['a:1', 'b:2']");
        let plain = run(&file, &[]).unwrap();
        assert_eq!((plain.name.as_str(), plain.join.len()), ("file", 2));
        let flagged = run(&file, &["--name", "flag", "--join", "c:3"]).unwrap();
        assert_eq!((flagged.name.as_str(), flagged.join), ("flag", vec!["c:3".to_owned()]));
    }

    #[test]
    fn a_list_may_have_spaces_and_a_comma_at_its_end() {
        let file = file("join = 'a:1, b:2,'");
        assert_eq!(run(&file, &[]).unwrap().join, ["a:1", "b:2"]);
        for words in [&["--join", "a:1, b:2"][..], &["--join=a:1,b:2,"], &["-j", " a:1", "-j=b:2 ,"]] {
            assert_eq!(run(&file, words).unwrap().join, ["a:1", "b:2"], "{words:?}");
        }
        let others = run(&file, &["--name", "a, b,", "--", "--join", "c,"]).unwrap();
        assert_eq!((others.name.as_str(), others.words), ("a, b,", vec!["--join".to_owned(), "c,".to_owned()]));
    }

    #[test]
    fn an_empty_list_on_the_command_line_is_refused() {
        let file = file("join = 'a:1'");
        for words in [&["--join", ""][..], &["--join="], &["--join", " , "], &["-j", ""], &["--join", "b:2", "-j="]] {
            let refused = run(&file, words).unwrap_err();
            assert_eq!(refused.exit_code(), 2, "{words:?}");
            assert!(refused.to_string().contains("is empty"), "{words:?}: {refused}");
        }
    }

    #[test]
    fn an_invalid_value_is_escaped_and_names_its_file() {
        let file = file("count = \"5\\r\"");
        let message = escape_error(&mut run(&file, &[]).unwrap_err()).unwrap();
        assert!(message.contains(r"'5\r'") && message.contains(file.path().to_str().unwrap()), "{message}");
        let message = escape_error(&mut run(&file, &["--count", "\x1b]0;t\x07"]).unwrap_err()).unwrap();
        assert!(message.contains(r"'\u{1b}]0;t\u{7}'") && !message.contains("is set in"), "{message}");
        assert_eq!(escape_error(&mut run(&file, &["--count", "x"]).unwrap_err()), None);
    }

    #[test]
    fn an_unknown_key_a_wrong_type_and_a_missing_file_are_refused_by_name() {
        assert!(run(&file("nmae = 'x'"), &[]).unwrap_err().to_string().contains("--nmae"));
        assert!(run(&file("[name]\nx = 1"), &[]).unwrap_err().to_string().contains("`name`"));
        assert!(run(&file("n\0=\0"), &[]).unwrap_err().to_string().contains("NUL byte"));
        let gone = try_parse::<Probe>(["probe", "--config", "/nonexistent/muster.toml"].map(OsString::from));
        assert!(gone.unwrap_err().to_string().contains("/nonexistent/muster.toml"));
    }
}
