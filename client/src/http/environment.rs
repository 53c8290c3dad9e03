//! Reads a client's settings from the same variables as the command line.

use std::env::{self, VarError};

use super::{Builder, Credentials, Error, Login, Source};
use crate::api::quantity::Span;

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
    /// If the builder ends up without any address, it uses `127.0.0.1:8050`. A later call of [`Self::credentials`]
    /// replaces the TLS settings as well as the login.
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
    builder.defaults_to_localhost = true;
    if let Some(endpoints) = variable("ENDPOINT")? {
        builder = builder.endpoints(endpoints.split(',').map(str::trim));
    }
    if let Some(registries) = variable("REGISTRY_ADDRESS")? {
        builder = builder.registries(registries.split(',').map(str::trim));
        builder = variable("CLUSTER")?.into_iter().fold(builder, Builder::cluster);
    }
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
            ("ENDPOINT=a:1 CLUSTER=unused TIMEOUT=1d USER=u PASSWORD=p NO_DISCOVERY=1", "http://a:1"),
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
}
