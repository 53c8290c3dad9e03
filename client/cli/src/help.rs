//! Lays out the help of `muster` and its commands.
//!
//! | | `-h` | `--help` |
//! |---|---|---|
//! | `muster` | one screen, with the names of the commands by group | a line for each command, and all flags |
//! | `muster put` | the command's own options, briefly | the same in full |
//!
//! clap cannot group subcommands, so this module renders their list itself. It changes a copy of the command tree that
//! is used only to print help. Parsing, completions and manual pages use the original.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, Id};

/// The heading and the commands of each group, in the order of the help.
const GROUPS: &[(&str, &[&str])] = &[
    ("Data", &["put", "get", "increment", "del", "list", "watch", "txn", "ring"]),
    ("History", &["history", "revert"]),
    ("Config files", &["apply", "render", "env"]),
    ("Coordination", &["lease", "lock", "register"]),
    ("Operations", &["status", "doctor", "dashboard", "wait", "cluster"]),
    ("Backups", &["backup", "archive", "verify", "restore", "export", "import"]),
    ("Security", &["login", "whoami", "context", "secret", "user", "role"]),
    ("Tools", &["up", "bench", "completions"]),
];

/// clap's default layout, except that `before-help` holds the list of commands and follows the usage.
const TEMPLATE: &str = "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}{all-args}{after-help}";

/// Prints the help and exits if the arguments ask for it, or if there are no arguments.
pub(crate) fn print_and_exit_if_requested(program: fn() -> Command) {
    let is_asked = std::env::args_os().any(|arg| arg == "-h" || arg == "--help" || arg == "help");
    if !is_asked && std::env::args_os().len() > 1 {
        return;
    }
    if let Err(help) = apply_help_layout(program()).try_get_matches()
        && matches!(help.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand)
    {
        help.exit();
    }
}

/// Replaces clap's guess for an unknown command, if people know its name from other stores.
pub(crate) fn add_tips_for_unknown_command(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand) else { return error };
    let is_top_level = error.get(ContextKind::Usage).is_some_and(|usage| usage.to_string().contains("muster ["));
    let tips: &[&str] = match name.as_str() {
        "keys" => {
            &["to list the keys in the store, run `muster list`", "to manage the encryption keys, see `muster secret`"]
        }
        "member" | "members" | "retire" | "leave" => {
            &["to list the nodes, run `muster status members`", "to remove a node, run `muster cluster retire NODE`"]
        }
        "set" | "write" if is_top_level => &["to write a key, run `muster put KEY VALUE`"],
        "version" => {
            &["for this program's version, run `muster --version`", "for the nodes' versions, run `muster status`"]
        }
        "health" | "endpoint" => {
            &["to check the cluster, run `muster doctor`", "to check one node, run `muster status ready`"]
        }
        "snapshot" => &[
            "to save a backup, run `muster backup FILE`",
            "to check it, run `muster verify FILE`",
            "to restore it, run `muster restore FILE --replace --data-dir DIR`",
        ],
        _ => return error,
    };
    error.remove(ContextKind::SuggestedSubcommand);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips.iter().map(Into::into).collect()));
    error
}

/// Applies the layout to the program and all its commands.
fn apply_help_layout(mut program: Command) -> Command {
    // `build` copies the global flags into the subcommands, and adds the `help` subcommand.
    program.build();
    let global_flags: Vec<Id> =
        program.get_arguments().filter(|flag| flag.is_global_set()).map(|flag| flag.get_id().clone()).collect();
    let short_list = short_command_list(&program);
    let long_list = long_command_list(&program);
    program
        .help_template(TEMPLATE)
        .before_help(short_list)
        .before_long_help(long_list)
        // Set the usage explicitly, because hiding the subcommands from clap's own list also removes `<COMMAND>` from
        // it.
        .override_usage("muster [OPTIONS] <COMMAND>")
        .mut_args(hide_rare_flag_from_short_help)
        .mut_subcommands(|command| hide_global_flags(command, &global_flags).hide(true))
}

/// Lists the names of the commands, with one line for each group.
fn short_command_list(program: &Command) -> String {
    let header = program.get_styles().get_header();
    let mut lines = vec![format!("{header}Commands:{header:#}")];
    for (heading, names) in GROUPS {
        lines.push(format!("  {heading:<12}  {}", names.join(", ")));
    }
    lines.join("\n")
}

/// Lists the commands with their summaries, under the headings of their groups.
fn long_command_list(program: &Command) -> String {
    let header = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let mut sections = Vec::new();
    for (heading, names) in GROUPS {
        let mut lines = vec![format!("{header}{heading}:{header:#}")];
        for command in names.iter().filter_map(|name| program.find_subcommand(name)) {
            lines.push(format!("  {literal}{:<11}{literal:#}  {}", command.get_name(), command_summary(command)));
        }
        sections.push(lines.join("\n"));
    }
    sections.join("\n\n")
}

/// Returns the one-line description of a command, followed by its aliases.
fn command_summary(command: &Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let aliases: Vec<&str> = command.get_visible_aliases().collect();
    if aliases.is_empty() { about } else { format!("{about} [aliases: {}]", aliases.join(", ")) }
}

/// Hides a global flag from `muster -h`, except for `--endpoint` and `--output`.
fn hide_rare_flag_from_short_help(flag: Arg) -> Arg {
    match flag.get_id().as_str() {
        "endpoint" | "output" => flag.help_heading(None::<&str>),
        _ if flag.is_global_set() => flag.hide_short_help(true),
        _ => flag,
    }
}

/// Hides the program's global flags from the help of a command and its subcommands, and says where they are listed.
fn hide_global_flags(command: Command, global_flags: &[Id]) -> Command {
    let examples = command.get_after_long_help().or(command.get_after_help()).map(|text| format!("{text}\n\n"));
    let pointer = "`muster --help` lists the global options, such as --endpoint and --output.";
    command
        .after_long_help(examples.unwrap_or_default() + pointer)
        .mut_args(
            |flag| {
                if flag.is_global_set() && global_flags.contains(flag.get_id()) { flag.hide(true) } else { flag }
            },
        )
        .mut_subcommands(|subcommand| hide_global_flags(subcommand, global_flags))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let program = Cli::command();
        let mut commands: Vec<&str> = program.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands);
        assert!(commands.len() <= 36, "add a subcommand to an existing command instead");
    }
}
