//! Reads a client's settings from the same variables as the command line.

use std::env::{self, VarError};

use super::builder::Addresses;
use super::{Builder, Credentials, Error, Login, Source};
use crate::api::quantity::Span;

/// The client port of a node that runs with its defaults on this machine.
const LOCAL_ENDPOINT: &str = "127.0.0.1:8050";

/// Returns the value of `MUSTER_<name>`, unless it is unset or empty.
type Variables<'a> = &'a dyn Fn(&str) -> Result<Option<String>, Error>;

impl Builder {
    /// Returns a builder with the settings from these variables, which mean the same as for `muster`:
    ///
    /// | for | variables |
    /// |---|---|
    /// | addresses | `MUSTER_ENDPOINT`, `MUSTER_REGISTRY_ADDRESS`, `MUSTER_CLUSTER` |
    /// | calls | `MUSTER_TIMEOUT`, `MUSTER_CONSISTENCY`, `MUSTER_NO_DISCOVERY` |
    /// | TLS | `MUSTER_PROFILE_DIR`, or `MUSTER_CA`, `MUSTER_CERT` and `MUSTER_CERT_KEY` |
    /// | logins | `MUSTER_USER` and `MUSTER_PASSWORD`, or `MUSTER_TOKEN` |
    ///
    /// Any endpoint or registry that the code adds discards all addresses from the environment. Without any address,
    /// the client uses `127.0.0.1:8050`. A later call of [`Self::credentials`] replaces the TLS settings as well as the
    /// login.
    ///
    /// # Errors
    /// [`Error::Invalid`] if a value is malformed or incomplete. Also if `MUSTER_CONFIG` is set, or `MUSTER_SECRET`
    /// without a profile, because ignoring them could turn TLS off.
    pub fn from_env() -> Result<Self, Error> {
        read_settings(&|name| match env::var(format!("MUSTER_{name}")) {
            // Compose files produce empty variables.
            Ok(value) => Ok(Some(value).filter(|value| !value.trim().is_empty())),
            Err(VarError::NotPresent) => Ok(None),
            Err(VarError::NotUnicode(_)) => Err(invalid(name, "it is not UTF-8")),
        })
    }
}

fn read_settings(variable: Variables<'_>) -> Result<Builder, Error> {
    if variable("CONFIG")?.is_some() {
        return Err(invalid("CONFIG", "this library reads no configuration file; set the variables instead"));
    }
    let mut builder = Builder::default().credentials(read_credentials(variable)?);
    builder.fallback_addresses = Some(read_addresses(variable)?);
    builder = variable("CLUSTER")?.into_iter().fold(builder, Builder::cluster);
    if let Some(timeout) = variable("TIMEOUT")? {
        builder = builder.timeout(timeout.parse::<Span>().map_err(|error| invalid("TIMEOUT", error))?.0);
    }
    if let Some(consistency) = variable("CONSISTENCY")? {
        builder = builder.consistency(consistency.parse().map_err(|why| invalid("CONSISTENCY", why))?);
    }
    match variable("NO_DISCOVERY")?.map(|text| text.to_lowercase()).as_deref() {
        None | Some("false" | "0" | "no" | "off") => Ok(builder),
        Some("true" | "1" | "yes" | "on") => Ok(builder.discovery(false)),
        Some(_) => Err(invalid("NO_DISCOVERY", "write true or false")),
    }
}

fn read_addresses(variable: Variables<'_>) -> Result<Addresses, Error> {
    let split = |list: Option<String>| {
        let items = list.iter().flat_map(|list| list.split(',')).map(str::trim);
        items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
    };
    Ok(match (variable("ENDPOINT")?, variable("REGISTRY_ADDRESS")?) {
        (None, None) => Addresses { endpoints: vec![LOCAL_ENDPOINT.to_owned()], registries: Vec::new() },
        (endpoints, registries) => Addresses { endpoints: split(endpoints), registries: split(registries) },
    })
}

fn read_credentials(variable: Variables<'_>) -> Result<Credentials, Error> {
    let file = |name| variable(name).map(|path| path.map(Source::file));
    let mut credentials = match variable("PROFILE_DIR")? {
        Some(directory) => Credentials::from_profile(directory),
        None if variable("SECRET")?.is_some() => {
            return Err(invalid("SECRET", "an application needs a profile; see `muster user profile`"));
        }
        None => match (file("CERT")?, file("CERT_KEY")?) {
            (Some(_), None) | (None, Some(_)) => {
                return Err(invalid("CERT", "set both it and MUSTER_CERT_KEY, or neither"));
            }
            (cert, key) => Credentials { ca: file("CA")?, identity: cert.zip(key), ..Credentials::default() },
        },
    };
    credentials.login = match variable("USER")? {
        Some(user) => Some(match (user.split_once(':'), variable("PASSWORD")?) {
            (Some((name, password)), _) => Login::Password(name.to_owned(), password.to_owned()),
            (None, Some(password)) => Login::Password(user, password),
            (None, None) => return Err(invalid("USER", "its password is missing; set MUSTER_PASSWORD")),
        }),
        None => variable("TOKEN")?.map(Login::Token),
    };
    Ok(credentials)
}

fn invalid(name: &str, why: impl std::fmt::Display) -> Error {
    Error::Invalid(format!("cannot use MUSTER_{name}: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_configure_a_client_or_name_their_fault() {
        for (variables, expected) in [
            ("", "http://127.0.0.1:8050"),
            ("ENDPOINT=a:1 CLUSTER=prod TIMEOUT=1d USER=u PASSWORD=p NO_DISCOVERY=1", "http://a:1"),
            ("REGISTRY_ADDRESS=r:1,r:2 CLUSTER=prod", "http://r:1 http://r:2"),
            ("ENDPOINT=http://a:1 CA=testdata/ca.pem", "https://a:1"),
            ("TIMEOUT=5", "cannot use MUSTER_TIMEOUT: invalid duration"),
            ("USER=u", "cannot use MUSTER_USER"),
            ("CONSISTENCY=stale", "cannot use MUSTER_CONSISTENCY"),
            ("CERT_KEY=key.pem", "cannot use MUSTER_CERT"),
            ("SECRET=secret", "cannot use MUSTER_SECRET"),
            ("CONFIG=muster.toml", "cannot use MUSTER_CONFIG"),
        ] {
            let find = |name: &str| variables.split(' ').find_map(|it| it.strip_prefix(name)?.strip_prefix('='));
            let outcome = match read_settings(&|name| Ok(find(name).map(str::to_owned))).and_then(Builder::build) {
                Ok(client) => [client.endpoints(), client.registries()].concat().join(" "),
                Err(error) => error.to_string(),
            };
            assert!(outcome.starts_with(expected), "{variables}: {outcome}");
        }
    }

    #[test]
    fn addresses_follow_the_shared_table() {
        let table = include_str!("../../testdata/addresses.txt");
        for line in table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let [code, environment, file, expected] = Vec::from_iter(line.split('|').map(str::trim))[..] else {
                panic!("{line}");
            };
            let find = |cell: &str, name: &str| {
                cell.split(' ').find_map(|it| it.strip_prefix(name)?.strip_prefix('=')).map(str::to_owned)
            };
            let variable = |name: &str| match name {
                "ENDPOINT" => find(environment, "endpoint"),
                "REGISTRY_ADDRESS" => find(environment, "registry"),
                "CLUSTER" => find(environment, "cluster"),
                "CONFIG" => (!file.is_empty()).then(|| "muster.toml".to_owned()),
                _ => None,
            };
            let built = read_settings(&|name| Ok(variable(name).filter(|it| !it.is_empty()))).and_then(|builder| {
                let list = |name| find(code, name).map_or(Vec::new(), |it| it.split(',').map(str::to_owned).collect());
                let builder = builder.endpoints(list("endpoint")).registries(list("registry"));
                find(code, "cluster").into_iter().fold(builder, Builder::cluster).build()
            });
            let outcome = built.map_or("error".to_owned(), |client| {
                let hosts = |urls: Vec<String>| {
                    let mut hosts = Vec::from_iter(urls.iter().filter_map(|url| url.split([':', '/']).nth(3)));
                    hosts.sort_unstable();
                    hosts.join(",")
                };
                let settings = &client.shared.settings;
                let name = if settings.checks_cluster_name { settings.cluster.clone() } else { String::new() };
                let cells = [
                    ("endpoint", hosts(client.endpoints())),
                    ("registry", hosts(client.registries())),
                    ("cluster", name),
                ];
                Vec::from_iter(
                    cells.iter().filter(|it| !it.1.is_empty()).map(|(name, value)| format!("{name}={value}")),
                )
                .join(" ")
            });
            assert_eq!(outcome, if file.is_empty() { expected } else { "error" }, "{line}");
        }
    }
}
