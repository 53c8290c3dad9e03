//! Finds the `MUSTER_*` variables that a server does not know. A misspelled variable would otherwise be ignored without a word.

use clap::Command;

use crate::settings::Sources;

/// The variables of the command line and the libraries, without `MUSTER_`. They often share an environment with a server.
pub const CLIENT_VARIABLES: &str = "ARCHIVE BASE_PORT CA CERT CERT_KEY CLUSTER CONNECTIONS CONSISTENCY CONTEXT DATA_DIR DIR DURATION \
    ENDPOINT KEYS LOCK_KEY LOCK_TOKEN MIX NODES NO_DISCOVERY OUTPUT PASSWORD PASSWORD_FILE PROFILE_DIR REGISTRY_ADDRESS REGISTRY_PORT \
    RENDER_DIR SECURE SPREAD TIMEOUT TOKEN TOKEN_FILE USER VALUE_SIZE WATCH_EXPIRED WATCH_KEY WATCH_REVISION WATCH_TYPE";

/// The settings without which a server is open, alone or not backed up: how their misspelled variables begin, the flags that make
/// such a variable harmless, and what the server would lack. The first flag is probably the intended one.
const VITAL_SETTINGS: [(&str, &[&str], &str); 6] = [
    ("MUSTER_SECRET", &["secret"], "a secret"),
    ("MUSTER_TLS_CLIENT", &["tls-client-ca", "secret"], "checking the certificates of clients"),
    ("MUSTER_TLS", &["tls-cert", "secret"], "TLS"),
    ("MUSTER_REGISTRY", &["registry-address", "join"], "its cluster"),
    ("MUSTER_JOIN", &["join", "registry-address"], "its cluster"),
    ("MUSTER_ARCHIVE", &["archive"], "an archive"),
];

/// Logs a warning about each unknown variable. It logs only their names, because the values may be secret.
pub fn warn_about_unknown_variables(server: &Command) {
    let known = list_variables(server);
    for name in find_unknown_variables(server) {
        log::warn!("ignoring the unknown variable {name}; did you mean {}?", find_nearest(&name, &known));
    }
}

/// Says why the server must not start, if an unknown variable looks like a vital setting that it lacks.
pub(crate) fn explain_misspelled_vital_variable(
    server: &Command,
    given: &Sources,
    starts_server: bool,
) -> Option<String> {
    let unknown = find_unknown_variables(server);
    // Subcommands start no server, so only the first entry applies: a restore records whether it had a secret.
    let settings = &VITAL_SETTINGS[..if starts_server { VITAL_SETTINGS.len() } else { 1 }];
    settings.iter().find_map(|(beginning, flags, lack)| {
        let name = unknown.iter().find(|name| name.starts_with(beginning))?;
        let intended = server.get_arguments().find(|flag| flag.get_long() == Some(flags[0]))?.get_env()?.display();
        let is_harmless = flags.iter().any(|flag| given.first(flag).is_some());
        (!is_harmless).then(|| {
            format!("unknown variable {name}, so this server would run without {lack}. Set {intended}, or unset {name}")
        })
    })
}

/// Returns the names of this process's unknown variables, in order.
fn find_unknown_variables(server: &Command) -> Vec<String> {
    let known = list_variables(server);
    let variables = std::env::vars_os().map(|(name, value)| [name, value].map(|it| it.to_string_lossy().into_owned()));
    let unknown = variables.filter(|[name, value]| !known.contains(name) && is_meant_for_server(name, value));
    let mut names = Vec::from_iter(unknown.map(|[name, _]| name));
    names.sort();
    names
}

/// Returns the variables of a program and its subcommands.
pub fn list_variables(program: &Command) -> Vec<String> {
    let own = program.get_arguments().filter_map(|flag| Some(flag.get_env()?.to_string_lossy().into_owned()));
    own.chain(program.get_subcommands().flat_map(list_variables)).collect()
}

fn is_meant_for_server(name: &str, value: &str) -> bool {
    let Some(rest) = name.strip_prefix("MUSTER_") else { return false };
    // Kubernetes injects these for each service, and Docker for each link, whose name begins with `muster`.
    let is_of_link = name.contains("_ENV_") || (name.ends_with("_NAME") && value.starts_with('/'));
    let is_injected = ["_SERVICE_HOST", "_SERVICE_PORT"].iter().any(|part| name.contains(part))
        || name.split("_PORT_").skip(1).any(|port| port.starts_with(|first: char| first.is_ascii_digit()))
        || (name.ends_with("_PORT") && value.contains("://"))
        || (is_of_link && !rest.starts_with("SECRET"));
    !is_injected && !value.trim().is_empty() && !CLIENT_VARIABLES.split(' ').any(|client| client == rest)
}

fn find_nearest<'a>(name: &str, known: &'a [String]) -> &'a str {
    // A missing or an extra word at the end is more likely than many wrong letters.
    let distance = |known: &&String| {
        let has_same_end = name.ends_with(&known["MUSTER".len()..]);
        let is_related = has_same_end || known.starts_with(name) || name.starts_with(*known);
        (!is_related, !has_same_end, strsim::damerau_levenshtein(name, known))
    };
    known.iter().min_by_key(distance).map_or("", String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variables_of_clients_kubernetes_and_docker_are_no_mistakes() {
        let quiet = "ENDPOINT=n1 SERVICE_HOST=10.0.0.1 PEERS_SERVICE_PORT_HTTP=8050 PORT=tcp://10.0.0.1:8050 \
            PORT_8050_TCP_PROTO=tcp SECRETS_PORT_443_TCP_PORT=443 REGISTRY_NAME=/n1/muster-registry REGISTRY_ENV_PATH=/ JOIM=";
        for (variables, expected) in
            [(quiet, false), ("PORT=8050 REGISTRY=http://r SECRET_FILE=/s SECRET_NAME=/s NODE_NAME=n1", true)]
        {
            for (name, value) in variables.split(' ').filter_map(|variable| variable.split_once('=')) {
                assert_eq!(is_meant_for_server(&format!("MUSTER_{name}"), value), expected, "{name}");
            }
        }
    }

    #[test]
    fn the_nearest_name_may_have_another_length() {
        let known = ["REGISTRY_ADDRESS", "REPLICA", "SECRET", "JOIN", "ZONE"].map(|name| format!("MUSTER_{name}"));
        for (name, nearest) in [("REGISTRY", 0), ("SECRET_FILE", 2), ("JION", 3)] {
            assert_eq!(find_nearest(&format!("MUSTER_{name}"), &known), known[nearest]);
        }
    }
}
