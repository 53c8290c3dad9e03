//! The flags of a program, which can also come from the environment and from a TOML file.
//!
//! 1. clap parses the command line, and nothing else. A flag's `env` only declares the name of its variable.
//! 2. [`Sources`] collects those flags, the variables and the file, and chooses the value of each setting.
//! 3. The flag's own parser converts that value, and [its type](kind_of) decides how else it is checked.
//!
//! An empty list (`value_delimiter`) is an error, because it usually comes from an unset shell variable.

mod kinds;

use std::any::TypeId;
use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::str::FromStr;
use std::sync::OnceLock;

use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory, FromArgMatches};
use muster_api::escape::{escape_control_chars, escape_message};
use muster_api::settings::Switch;

pub use self::kinds::{kind_of, typed};
use crate::settings::{Kind, Layer, Role, Setting, Source, Sources, context, split_list};

/// The removed flags that secured a server, with their variables. A server that ignored such a variable would run open.
const REMOVED_FLAGS: [(&str, &str); 2] =
    [("keys-file", "MUSTER_KEYS_FILE"), ("registry-token", "MUSTER_REGISTRY_TOKEN")];

/// The tolerated mistakes in this process's flags. They wait here because the logger needs the flags first.
static WARNINGS: OnceLock<Vec<String>> = OnceLock::new();

/// The flags of a program. It has a flag `--config`, whose file may set its other flags by their long names.
pub trait Program: CommandFactory + FromArgMatches {
    /// The kinds of the types that only this program's flags have.
    const OWN_TYPES: &[(TypeId, Kind)] = &[];

    /// Returns the kind of a key in the configuration file, or `None` if the file must not have it.
    fn kind_of_key(command: &Command, key: &str) -> Option<Kind> {
        let flag = command.get_arguments().find(|flag| flag.get_long() == Some(key) && key != "config")?;
        // Only a flag with a variable is a setting.
        flag.get_env()?;
        Some(kind_of::<Self>(flag).unwrap_or(Kind::Name))
    }

    /// Whether the program chooses and checks this setting itself, from the [`Sources`].
    fn resolves_itself(_key: &str) -> bool {
        false
    }

    /// Returns who uses the names. It is called only if one of them looks wrong.
    fn role(&self) -> Role {
        Role::Observer
    }
}

/// Parses the arguments (starting with the program's name), this process's environment, and the file that `--config`
/// (or `MUSTER_CONFIG`) names.
///
/// # Errors
/// After a usage error, such as an unknown key in the file, and for `--help` and `--version`. [`print_and_exit`]
/// prints the message and exits with the right status.
pub fn try_parse<P: Program>(args: impl IntoIterator<Item = OsString>) -> Result<P, clap::Error> {
    try_parse_with_sources(args).map(|(flags, _)| flags)
}

/// Like [`try_parse`], but also returns everything that the program was given.
///
/// # Errors
/// As for [`try_parse`].
pub fn try_parse_with_sources<P: Program>(
    args: impl IntoIterator<Item = OsString>,
) -> Result<(P, Sources), clap::Error> {
    let input = Input::collect::<P>(P::command(), args)?;
    Ok((input.convert()?, input.sources))
}

/// Like [`try_parse`], for a node or a registry.
///
/// # Errors
/// Also if the arguments, the environment or the file still set a removed security flag, or if an unknown variable
/// looks like a vital setting that the server lacks.
pub fn try_parse_for_server<P: Program>(args: impl IntoIterator<Item = OsString>) -> Result<P, clap::Error> {
    // Declaring the removed flags lets clap find them in every spelling, also after a subcommand.
    let removed = REMOVED_FLAGS.map(|(long, variable)| {
        Arg::new(long).long(long).env(variable).action(ArgAction::Append).num_args(0..=1).global(true).hide(true)
    });
    let input = Input::collect::<P>(P::command().args(removed), args)?;
    if let Some((long, setting)) = REMOVED_FLAGS.iter().find_map(|(long, _)| Some((long, input.sources.first(long)?))) {
        // A server has only one file, so its path would just interrupt the sentence.
        let label =
            setting.source.file().map_or(setting.label.clone(), |_| format!("`{long}` in the configuration file"));
        let why = format!(
            "{label} is no longer supported, and nothing was started. Replace it with --secret on every node and \
             registry. `muster secret new` creates the file. With a secret, each client needs TLS and a user; see \
             docs/operations/secret.md"
        );
        return Err(P::command().error(ErrorKind::UnknownArgument, why));
    }
    let flags = input.convert()?;
    let starts_server = input.matches.subcommand().is_none();
    match crate::variables::explain_misspelled_vital_variable(&P::command(), &input.sources, starts_server) {
        Some(why) => Err(P::command().error(ErrorKind::UnknownArgument, why)),
        None => Ok(flags),
    }
}

/// Logs a warning about each value that looks like a mistake, but was accepted.
pub fn warn_about_tolerated_mistakes() {
    for warning in WARNINGS.get().into_iter().flatten() {
        log::warn!("{warning}");
    }
}

/// What a program was given.
struct Input {
    /// The program, as it declares its flags.
    command: Command,
    args: Vec<OsString>,
    /// The command line alone.
    matches: ArgMatches,
    /// The arguments of the program, and of the subcommands that the command line selects.
    declared: Vec<Arg>,
    /// Each value on the command line, with its argument.
    values: Vec<(Arg, Setting)>,
    sources: Sources,
}

impl Input {
    fn collect<P: Program>(
        mut command: Command,
        args: impl IntoIterator<Item = OsString>,
    ) -> Result<Self, clap::Error> {
        let args = normalize_list_flags(&mut command, args)?;
        let matches = match without_variables(command.clone()).try_get_matches_from(&args) {
            Ok(matches) => matches,
            // The help names the variables.
            Err(help) if help.kind() == ErrorKind::DisplayHelp => {
                return Err(command.try_get_matches_from(&args).err().unwrap_or(help));
            }
            Err(error) => return Err(error),
        };
        let variables = |name: &str| std::env::var_os(name);
        let mut sources = Sources { context_directory: context::find_directory(&variables), ..Sources::default() };
        let (mut declared, mut values) = (Vec::new(), Vec::new());
        let mut level = Some((&command, &matches));
        while let Some((command, matches)) = level {
            for arg in command.get_arguments() {
                let (id, key) = (arg.get_id().as_str(), key_of(arg));
                let label = if arg.is_positional() { format!("<{}>", id.to_uppercase()) } else { format!("--{key}") };
                if matches.value_source(id) == Some(ValueSource::CommandLine) {
                    let given = Vec::from_iter(matches.get_raw(id).into_iter().flatten().map(OsString::from));
                    values.extend(given.iter().map(|value| (arg.clone(), Setting::of_flag(&label, value))));
                    // An argument without a variable is no setting, even if it has the name of one.
                    if arg.get_env().is_some() {
                        sources.flags.insert(key.to_owned(), Setting::of_flag(label, given.join(OsStr::new(","))));
                    }
                }
                if let Some(setting) = arg.get_env().and_then(|name| Setting::read_variable(name.to_str()?, &variables))
                {
                    sources.variables.insert(key.to_owned(), setting);
                }
                declared.push(arg.clone());
            }
            level = matches.subcommand().and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches)));
        }
        let file = sources.read_file(|key| P::kind_of_key(&command, key));
        file.map_err(|why| command.error(ErrorKind::ValueValidation, why))?;
        Ok(Self { command, args, matches, declared, values, sources })
    }

    /// Fills in the program's flags, and checks them.
    fn convert<P: Program>(&self) -> Result<P, clap::Error> {
        let (mut in_effect, mut defaults) = (self.values.clone(), Layer::new());
        for arg in self.declared.iter().filter(|arg| arg.get_env().is_some() && !P::resolves_itself(key_of(arg))) {
            if let Some(setting) = self.sources.first(key_of(arg)).filter(|setting| setting.source != Source::Flag) {
                parse_alone(self.command.get_name(), arg, setting)?;
                defaults.insert(key_of(arg).to_owned(), setting.clone());
                in_effect.push((arg.clone(), setting.clone()));
            }
        }
        let matches = with_values(self.command.clone(), &defaults).try_get_matches_from(&self.args)?;
        let flags = P::from_arg_matches(&matches).map_err(|error| error.format(&mut P::command()))?;

        let mut warnings = Vec::new();
        for (arg, setting) in in_effect {
            if arg.get_env().is_some() && P::resolves_itself(key_of(&arg)) {
                continue;
            }
            let Some(kind) = kind_of::<P>(&arg) else { continue };
            if setting.check(kind, Role::NewNode) != Ok(None) {
                let checked = setting.check(kind, flags.role());
                warnings.extend(checked.map_err(|why| P::command().error(ErrorKind::ValueValidation, why))?);
            }
        }
        WARNINGS.get_or_init(|| warnings);
        Ok(flags)
    }
}

/// Returns the name of an argument among the settings.
fn key_of(arg: &Arg) -> &str {
    arg.get_long().unwrap_or(arg.get_id().as_str())
}

/// Keeps clap from reading variables, and from demanding an argument that a variable may still supply.
fn without_variables(command: Command) -> Command {
    let without = |arg: Arg| if arg.get_env().is_some() { arg.env(Resettable::Reset).required(false) } else { arg };
    command.mut_args(without).mut_subcommands(without_variables)
}

/// Gives clap the chosen `values` of the settings that the command line lacks, so that it can fill in the struct.
fn with_values(command: Command, values: &Layer) -> Command {
    let complete = |arg: Arg| match values.get(key_of(&arg)) {
        Some(setting) if arg.get_env().is_some() => with_value(arg, setting),
        _ => arg.env(Resettable::Reset),
    };
    command.mut_args(complete).mut_subcommands(|subcommand| with_values(subcommand, values))
}

fn with_value(arg: Arg, setting: &Setting) -> Arg {
    let arg = arg.env(Resettable::Reset).required(false);
    if matches!(arg.get_action(), ArgAction::SetTrue) {
        arg.value_parser(|text: &str| text.parse().map(|Switch(is_on)| is_on)).default_value(setting.value.clone())
    } else if arg.get_value_delimiter().is_some() {
        arg.default_values(Vec::from_iter(split_list(&setting.value.to_string_lossy()).map(str::to_owned)))
    } else {
        arg.default_value(setting.value.clone())
    }
}

/// Runs a flag's parser on the value of a variable or of the file. clap's error names only the flag, which the user has
/// not typed, so this adds the source.
fn parse_alone(program: &str, arg: &Arg, setting: &Setting) -> Result<(), clap::Error> {
    let alone = Arg::new(arg.get_id().clone())
        .long(key_of(arg).to_owned())
        .action(arg.get_action().clone())
        .value_delimiter(arg.get_value_delimiter())
        .value_parser(arg.get_value_parser().clone());
    let alone = arg.get_value_names().into_iter().flatten().cloned().fold(alone, Arg::value_name);
    let command = Command::new(program.to_owned()).arg(with_value(alone, setting));
    command.try_get_matches_from([program]).map(drop).map_err(|mut error| {
        let tip = format!("this value is set in {}", setting.label);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        error
    })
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

/// Parses a nonzero count, with a clearer error message than the standard library's.
pub fn parse_positive_count<T: FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| "must be a positive integer".to_owned())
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

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use clap::Parser;

    use super::*;

    #[derive(Parser, Debug)]
    #[command(name = "probe")]
    struct Probe {
        #[arg(long, env = "MUSTER_TEST_FLAGS_CONFIG")]
        config: Option<PathBuf>,
        #[arg(long, env = "MUSTER_TEST_FLAGS_NAME", default_value = "default")]
        name: String,
        #[arg(long, short, env = "MUSTER_TEST_FLAGS_JOIN", value_delimiter = ',')]
        join: Vec<String>,
        #[arg(long, env = "MUSTER_TEST_FLAGS_COUNT")]
        count: Option<u8>,
        words: Vec<String>,
    }

    impl Program for Probe {}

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
