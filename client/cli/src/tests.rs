//! Tests of the command line's declaration as a whole.

use muster_common::flags::Program;
use muster_common::settings::CLIENT_SETTINGS;
use muster_common::variables::{CLIENT_VARIABLES, list_variables};

use super::*;

/// The flags that take any text, with the reason. Those for keys and prefixes are not listed, because a key is any bytes.
const UNCHECKED_FLAGS: &[(&str, &str)] = &[
    ("--message", "prose, which may end with a quote"),
    ("--content-type", "its parameters may be in quotes"),
    ("--validate", "a shell command"),
    ("--reload", "a shell command"),
    ("--check-command", "a shell command"),
    ("--prefix", "the beginning of a key"),
    ("--etcd-user", "a login, which is used exactly as given"),
];

#[test]
fn the_command_line_is_consistent() {
    Cli::command().debug_assert();
}

#[test]
fn servers_know_the_variables_of_all_commands() {
    for name in list_variables(&Cli::command()) {
        let mut known = CLIENT_VARIABLES.split(' ').chain(["CONFIG", "SECRET"]);
        assert!(known.any(|known| name == format!("MUSTER_{known}")), "{name}");
    }
}

#[test]
fn the_libraries_have_the_same_settings() {
    let command = Cli::command();
    let declared = command.get_arguments().chain(command.find_subcommand("get").unwrap().get_arguments());
    let mut declared = Vec::from_iter(declared.filter_map(|flag| Some((flag.get_long()?, flag.get_env()?.to_str()?))));
    let mut shared = CLIENT_SETTINGS.map(|(key, variable, _)| (key, variable));
    declared.sort_unstable();
    shared.sort_unstable();
    assert_eq!(declared, shared);
}

/// Returns the name and the type of each flag or setting that has no kind.
fn list_unchecked<P: Program>(command: &clap::Command) -> Vec<(String, String)> {
    let mut unchecked = Vec::from_iter(command.get_subcommands().flat_map(list_unchecked::<P>));
    for arg in command.get_arguments().filter(|arg| !arg.is_positional() || arg.get_env().is_some()) {
        let type_id = arg.get_value_parser().type_id();
        let is_key = type_id == TypeId::of::<Key>() && arg.get_env().is_none();
        if flags::kind_of::<P>(arg).is_none()
            && !is_key
            && !(arg.get_env().is_some() && P::resolves_itself(name_of(arg)))
        {
            // No shell has seen the text of a variable, so no reason excuses one.
            let name = arg.get_env().map_or(format!("--{}", name_of(arg)), |name| name.display().to_string());
            unchecked.push((name, format!("{type_id:?} in `{}`", command.get_name())));
        }
    }
    unchecked
}

fn name_of(arg: &clap::Arg) -> &str {
    arg.get_long().unwrap_or_default()
}

#[test]
fn every_flag_of_all_programs_has_a_checked_type_or_a_reason() {
    use muster_registry::flags::Flags as Registry;
    use muster_server::flags::Flags as Node;

    let mut unchecked = list_unchecked::<Cli>(&Cli::command());
    unchecked.extend(list_unchecked::<Node>(&Node::command()));
    unchecked.extend(list_unchecked::<Registry>(&Registry::command()));
    for (flag, _) in UNCHECKED_FLAGS {
        assert!(unchecked.iter().any(|(name, _)| name == flag), "{flag} needs no reason any more");
    }
    unchecked.retain(|(name, _)| !UNCHECKED_FLAGS.iter().any(|(flag, _)| flag == name));
    assert!(unchecked.is_empty(), "add each type to `OWN_TYPES`, or its flag to `UNCHECKED_FLAGS`: {unchecked:#?}");
}

#[test]
fn names_paths_and_urls_are_checked_in_every_command_but_keys_and_commands_are_not() {
    for (words, is_valid) in [
        (&["apply", "conf", "app/", "--exclude", "'*.key'"][..], false),
        (&["apply", "conf", "app/", "--exclude", "*.key\r"], false),
        (&["apply", "conf", "app/", "--exclude", "$*.key"], true),
        (&["backup", "~/backup"], false),
        (&["backup", "$HOME"], true),
        (&["register", "k", "v", "--check", "http://a:1/ "], false),
        (&["import", "--from-etcd", "\"http://a:1\""], false),
        (&["put", "'$key'", "\"$value\" ", "--message", "\"why\"", "--content-type", "a/b; c=\"d\""], true),
        (&["ring", "put", "'$key'", "v"], true),
        (&["render", "app/", "conf", "--reload", "kill -HUP \"$PID\""], true),
    ] {
        let parsed = flags::try_parse::<Cli>(["muster"].iter().chain(words).map(Into::into));
        assert_eq!(parsed.is_ok(), is_valid, "{words:?}: {:?}", parsed.err());
    }
}

#[test]
fn the_registry_may_be_written_as_for_a_node() {
    for args in [&["-ra", "http://r:1"][..], &["-ra=http://r:1"], &["-r", "http://r:1"]] {
        let connect = connect::tests::parse(["get", "k"].iter().chain(args).map(Into::into)).unwrap();
        assert_eq!(connect.configured_registries().unwrap()[0].endpoint(), "http://r:1", "{args:?}");
    }
}
