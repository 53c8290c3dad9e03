//! The addresses of nodes and registries, which all come from one source.
//!
//! An endpoint or a registry in the flags, the environment or the configuration file discards all addresses of the later
//! sources, because those may lead to another cluster. `client/testdata/addresses.txt` has the cases.

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};

/// The addresses from the first source that has any.
#[derive(Debug)]
pub(super) struct Addresses {
    pub(super) endpoints: Vec<String>,
    pub(super) registries: Vec<String>,
    /// Whether a source has a list, even one without items, so that the default does not apply.
    pub(super) are_given: bool,
    pub(super) has_discarded_registry: bool,
}

#[derive(Debug, Args)]
struct AddressFlags {
    /// Client address of any node; repeatable [default: http://127.0.0.1:8050]
    #[arg(long, short, global = true, value_name = "URL", env = "MUSTER_ENDPOINT", value_delimiter = ',')]
    endpoint: Vec<String>,

    /// A registry to ask for nodes, instead of or in addition to --endpoint; repeatable
    #[arg(long, short, global = true, value_name = "URL", env = "MUSTER_REGISTRY_ADDRESS", value_delimiter = ',')]
    registry_address: Vec<String>,
}

/// Where a list comes from, in the order of precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Flag,
    Environment,
    File,
    Nowhere,
}

fn find_source(matches: &ArgMatches, id: &str, variable: &str) -> Source {
    // Lists from the environment and from the file both reach clap as default values.
    let is_set = std::env::var_os(variable).is_some_and(|value| !value.to_string_lossy().trim().is_empty());
    match matches.value_source(id) {
        Some(ValueSource::CommandLine) => Source::Flag,
        _ if is_set => Source::Environment,
        Some(_) => Source::File,
        None => Source::Nowhere,
    }
}

impl FromArgMatches for Addresses {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let AddressFlags { endpoint, registry_address } = AddressFlags::from_arg_matches(matches)?;
        let of_endpoints = find_source(matches, "endpoint", "MUSTER_ENDPOINT");
        let of_registries = find_source(matches, "registry_address", "MUSTER_REGISTRY_ADDRESS");
        let first = of_endpoints.min(of_registries);
        Ok(Self {
            are_given: first != Source::Nowhere,
            has_discarded_registry: of_registries != first && !registry_address.is_empty(),
            endpoints: if of_endpoints == first { endpoint } else { Vec::new() },
            registries: if of_registries == first { registry_address } else { Vec::new() },
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|new| *self = new)
    }
}

impl Args for Addresses {
    fn augment_args(command: Command) -> Command {
        AddressFlags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        AddressFlags::augment_args_for_update(command)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    /// Makes the test parse these arguments and print the result, instead of running the table.
    const ARGUMENTS: &str = "ADDRESSES_TEST_ARGUMENTS";

    fn describe(arguments: &str) -> String {
        let parsed = muster_common::flags::try_parse::<crate::Cli>(arguments.split_whitespace().map(Into::into));
        let Ok(cli) = parsed else { return "error".to_owned() };
        let Ok(client) = cli.connect.build_client() else { return "error".to_owned() };
        let hosts = |urls: Vec<String>| {
            let mut hosts = Vec::from_iter(urls.iter().filter_map(|url| url.split([':', '/']).nth(3)));
            hosts.sort_unstable();
            hosts.join(",")
        };
        let name = cli.connect.cluster.unwrap_or_default();
        let cells =
            [("endpoint", hosts(client.endpoints())), ("registry", hosts(client.registries())), ("cluster", name)];
        Vec::from_iter(cells.iter().filter(|it| !it.1.is_empty()).map(|(name, value)| format!("{name}={value}")))
            .join(" ")
    }

    fn settings(cell: &str) -> impl Iterator<Item = (&str, &str)> {
        let pairs = cell.split_whitespace().filter_map(|setting| setting.split_once('='));
        pairs.map(|(name, value)| (if name == "registry" { "registry-address" } else { name }, value))
    }

    /// Each case needs an environment of its own, so it runs in a child process.
    #[test]
    fn addresses_follow_the_shared_table() {
        if let Ok(arguments) = std::env::var(ARGUMENTS) {
            return crate::output::print_line(&format!("<{}>", describe(&arguments))).unwrap();
        }
        let table = include_str!("../../../testdata/addresses.txt");
        let config = tempfile::NamedTempFile::new().unwrap();
        for (number, line) in table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).enumerate() {
            let [flags, environment, file, expected] = Vec::from_iter(line.split('|').map(str::trim))[..] else {
                panic!("{line}");
            };
            let file = String::from_iter(settings(file).map(|(name, value)| format!("{name} = {value:?}\n")));
            std::fs::write(&config, file).unwrap();
            let flags = String::from_iter(settings(flags).map(|(name, value)| format!(" --{name} {value}")));
            // Flags may stand before or after the command.
            let arguments =
                if number % 2 == 0 { format!("muster{flags} get k") } else { format!("muster get k{flags}") };
            let variable = |name: &str| format!("MUSTER_{}", name.to_uppercase().replace('-', "_"));
            let mut child = Command::new(std::env::current_exe().unwrap());
            child.args(["addresses_follow_the_shared_table", "--nocapture"]).env_clear();
            child.envs(settings(environment).map(|(name, value)| (variable(name), value)));
            let output = child.env("MUSTER_CONFIG", config.path()).env(ARGUMENTS, arguments).output().unwrap();
            assert!(String::from_utf8_lossy(&output.stdout).contains(&format!("<{expected}>")), "{line}\n{output:?}");
        }
    }
}
