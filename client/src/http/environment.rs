//! Reads a client's settings from the same variables and the same file as the command line.

use std::collections::BTreeMap;
use std::env::{self, VarError};
use std::fmt::Display;
use std::path::Path;
use std::str::FromStr;

use muster_common::settings::{self, Kind, kind_of_client_setting};

use super::builder::Addresses;
use super::{Builder, Credentials, Error, Login, Source};
use crate::api::quantity::Span;
use crate::api::settings::Switch;

/// The client port of a node that runs with its defaults on this machine.
const LOCAL_ENDPOINT: &str = "127.0.0.1:8050";

/// Returns the value of a variable, like [`env::var`].
type Variables<'a> = &'a dyn Fn(&str) -> Result<String, VarError>;

/// The variables, and the file in `MUSTER_CONFIG`.
struct Environment<'a> {
    variables: Variables<'a>,
    file: BTreeMap<String, String>,
}

impl Builder {
    /// Returns a builder with the settings from these variables, or else from the file in `MUSTER_CONFIG`. Both mean the
    /// same as for `muster`:
    ///
    /// | for | variables |
    /// |---|---|
    /// | addresses | `MUSTER_ENDPOINT`, `MUSTER_REGISTRY_ADDRESS`, `MUSTER_CLUSTER` |
    /// | calls | `MUSTER_TIMEOUT`, `MUSTER_CONSISTENCY`, `MUSTER_NO_DISCOVERY` |
    /// | TLS | `MUSTER_PROFILE_DIR`, or `MUSTER_CA`, `MUSTER_CERT` and `MUSTER_CERT_KEY` |
    /// | logins | `MUSTER_USER` with `MUSTER_PASSWORD` or `MUSTER_PASSWORD_FILE`, or `MUSTER_TOKEN` or `MUSTER_TOKEN_FILE` |
    ///
    /// Any endpoint or registry that the code adds discards all addresses from the environment. Without any address,
    /// the client uses `127.0.0.1:8050`. A later call of [`Self::credentials`] replaces the TLS settings as well as the
    /// login. A password or a token is read only once; see [`Client::set_token`](super::Client::set_token).
    ///
    /// # Errors
    /// [`Error::Invalid`] if a value is malformed or incomplete. Also if `MUSTER_SECRET` is set without a profile,
    /// because ignoring it could turn TLS off.
    pub fn from_env() -> Result<Self, Error> {
        read_settings(&|name| env::var(name))
    }
}

fn read_settings(variables: Variables<'_>) -> Result<Builder, Error> {
    let environment = Environment::load(variables)?;
    let mut builder = Builder::default().credentials(environment.read_credentials()?);
    builder.fallback_addresses = Some(environment.read_addresses()?);
    builder = environment.get("cluster")?.into_iter().fold(builder, Builder::cluster);
    builder = environment.parse("timeout")?.map(|Span(timeout)| timeout).into_iter().fold(builder, Builder::timeout);
    builder = environment.parse("consistency")?.into_iter().fold(builder, Builder::consistency);
    Ok(builder.discovery(environment.parse("no-discovery")? != Some(Switch(true))))
}

impl<'a> Environment<'a> {
    fn load(variables: Variables<'a>) -> Result<Self, Error> {
        let mut this = Self { variables, file: BTreeMap::new() };
        if let Some(path) = this.get("config")? {
            this.file = settings::read_config_file(path.as_ref(), kind_of_client_setting)
                .map_err(|why| this.invalid("config", why))?;
        }
        Ok(this)
    }

    /// Returns the value of `key` in the first source that has one, unchecked.
    fn find(&self, key: &str) -> Result<Option<(settings::Source, String)>, Error> {
        let name = variable_name(key);
        match (self.variables)(&name) {
            // Compose files produce empty variables.
            Ok(value) if !value.trim().is_empty() => Ok(Some((settings::Source::Variable, value))),
            Err(VarError::NotUnicode(_)) => Err(Error::Invalid(format!("cannot use {name}: it is not UTF-8"))),
            _ => Ok(self.file.get(key).map(|value| (settings::Source::File, value.clone()))),
        }
    }

    fn source(&self, key: &str) -> Option<settings::Source> {
        self.find(key).map_or(Some(settings::Source::Variable), |found| Some(found?.0))
    }

    /// Returns the first source that has one of `keys`.
    fn first_source(&self, keys: [&str; 2]) -> Option<settings::Source> {
        keys.into_iter().filter_map(|key| self.source(key)).min()
    }

    fn get(&self, key: &str) -> Result<Option<String>, Error> {
        let Some((source, value)) = self.find(key)? else { return Ok(None) };
        // Only `config` has no kind, because it is no key of the file.
        let kind = kind_of_client_setting(key).unwrap_or(Kind::Path);
        let items = if kind == Kind::List { settings::split_list(&value).collect() } else { vec![value.as_str()] };
        for item in items {
            if let Some(warning) = kind.check(&self.label(key), item.as_ref(), source).map_err(Error::Invalid)? {
                log::warn!("{warning}");
            }
        }
        let is_credential = matches!(kind, Kind::Login | Kind::Password);
        Ok(Some(if is_credential { settings::trim_credential(&value, source).to_owned() } else { value }))
    }

    fn parse<T: FromStr<Err: Display>>(&self, key: &str) -> Result<Option<T>, Error> {
        self.get(key)?.map(|text| text.parse().map_err(|why| self.invalid(key, why))).transpose()
    }

    fn read_addresses(&self) -> Result<Addresses, Error> {
        let Some(first) = self.first_source(["endpoint", "registry-address"]) else {
            return Ok(Addresses { endpoints: vec![LOCAL_ENDPOINT.to_owned()], registries: Vec::new() });
        };
        let read = |key| {
            let list = if self.source(key) == Some(first) { self.get(key)? } else { None };
            Ok::<_, Error>(settings::split_list(&list.unwrap_or_default()).map(str::to_owned).collect())
        };
        Ok(Addresses { endpoints: read("endpoint")?, registries: read("registry-address")? })
    }

    fn read_credentials(&self) -> Result<Credentials, Error> {
        let file = |key| self.get(key).map(|path| path.map(Source::file));
        let mut credentials = match self.get("profile")? {
            Some(directory) => Credentials::from_profile(directory),
            None if self.source("secret").is_some() => {
                return Err(self.invalid("secret", "an application needs a profile; see `muster user profile`"));
            }
            None => match (file("cert")?, file("cert-key")?) {
                (Some(_), None) | (None, Some(_)) => {
                    return Err(self.invalid("cert", "set both it and MUSTER_CERT_KEY, or neither"));
                }
                (cert, key) => Credentials { ca: file("ca")?, identity: cert.zip(key), ..Credentials::default() },
            },
        };
        credentials.login = match self.get("user")? {
            Some(user) => Some(self.complete_login(user)?),
            None => self.read_credential("token", "token-file")?.map(Login::Token),
        };
        Ok(credentials)
    }

    fn complete_login(&self, user: String) -> Result<Login, Error> {
        if let Some((name, password)) = user.split_once(':') {
            return Ok(Login::Password(name.to_owned(), password.to_owned()));
        }
        let missing = || self.invalid("user", "its password is missing; set MUSTER_PASSWORD or MUSTER_PASSWORD_FILE");
        Ok(Login::Password(user, self.read_credential("password", "password-file")?.ok_or_else(missing)?))
    }

    /// Returns a password or a token from the first source that has it or its file. Within a source, the file wins.
    fn read_credential(&self, key: &str, file_key: &str) -> Result<Option<String>, Error> {
        if self.source(file_key) != self.first_source([key, file_key]) {
            return self.get(key);
        }
        let read = |path: String| settings::read_credential_file(Path::new(&path));
        self.get(file_key)?.map(read).transpose().map_err(|why| self.invalid(file_key, why))
    }

    fn label(&self, key: &str) -> String {
        match self.source(key) {
            Some(settings::Source::File) => format!("`{key}` in the configuration file"),
            _ => variable_name(key),
        }
    }

    fn invalid(&self, key: &str, why: impl Display) -> Error {
        Error::Invalid(format!("cannot use {}: {why}", self.label(key)))
    }
}

fn variable_name(key: &str) -> String {
    let name = if key == "profile" { "profile-dir" } else { key };
    format!("MUSTER_{}", name.to_uppercase().replace('-', "_"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Reads the settings from `find`, which gets the names of variables without `MUSTER_`.
    fn read(find: impl Fn(&str) -> Option<String>) -> Result<Builder, Error> {
        read_settings(&|name| find(&name["MUSTER_".len()..]).ok_or(VarError::NotPresent))
    }

    #[test]
    fn settings_follow_the_shared_table() {
        let keys = "switch=no-discovery duration=timeout client=timeout path=ca cluster=cluster list=endpoint \
                    token=token token-file=token-file user=user password=password password-file=password-file";
        muster_test_support::settings::check_library(keys, |kind, mut variables| {
            variables.extend(kind.starts_with("password").then(|| ("MUSTER_USER".to_owned(), "u".to_owned())));
            let variables = |name: &str| variables.get(name).cloned().ok_or(VarError::NotPresent);
            let credentials = || Environment::load(&variables)?.read_credentials();
            let client = || read_settings(&variables)?.build();
            let outcome = match kind {
                "switch" => client().map(|it| (!it.shared.settings.discovery).to_string()),
                "duration" | "client" => client().map(|it| it.shared.settings.timeout.as_millis().to_string()),
                "cluster" => client().map(|it| it.shared.settings.cluster.clone()),
                "list" => client().map(|it| Vec::from_iter(BTreeSet::from_iter(it.endpoints())).join(" ")),
                "path" => credentials().map(|it| it.ca.unwrap().to_string()),
                _ => credentials().map(|it| match it.login.unwrap() {
                    Login::Password(name, password) if kind == "user" => format!("{name}:{password}"),
                    Login::Password(_, text) | Login::Token(text) => text,
                }),
            };
            outcome.map_err(|error| error.to_string())
        });
    }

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
            let outcome = match read(|name| find(name).map(str::to_owned)).and_then(Builder::build) {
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
            let config = tempfile::NamedTempFile::new().unwrap();
            let settings = file.split_whitespace().map(|it| format!("{}'\n", it.replace('=', " = '")));
            std::fs::write(&config, String::from_iter(settings).replace("registry", "registry-address")).unwrap();
            let variable = |name: &str| match name {
                "ENDPOINT" => find(environment, "endpoint"),
                "REGISTRY_ADDRESS" => find(environment, "registry"),
                "CLUSTER" => find(environment, "cluster"),
                "CONFIG" => Some(config.path().display().to_string()),
                _ => None,
            };
            let built = read(variable).and_then(|builder| {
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
            assert_eq!(outcome, expected, "{line}");
        }
    }
}
