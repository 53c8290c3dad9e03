//! Completes a [`Builder`] from a context, or from the same variables and the same file as the command line.
//! [`ClientSettings`] decides among them.

use std::env;

use muster_common::settings::{CREDENTIALS, ClientSettings, Layer, LoginText, Setting, Sources, context};

use super::builder::Addresses;
use super::{Builder, Client, Credentials, Error, Login, Source};
use crate::api::ErrorCode;
use crate::api::quantity::Span;
use crate::api::settings::Switch;

/// The client port of a node that runs with its defaults on this machine.
const LOCAL_ENDPOINT: &str = "127.0.0.1:8050";

/// What a builder has besides the values from the code.
#[derive(Debug, Clone, Default)]
pub(super) struct Environment {
    /// The variables and the file, if the builder has read them.
    sources: Option<Sources>,
    /// The context that the code has named.
    context: Option<String>,
    /// The settings that the code has replaced with values that are not text.
    pub(super) overridden: Vec<&'static str>,
}

impl Builder {
    /// Returns a builder with the settings from these variables, or else from the file in `MUSTER_CONFIG`. Both mean the
    /// same as for `muster`:
    ///
    /// | for | variables |
    /// |---|---|
    /// | a saved login | `MUSTER_CONTEXT`; see [`Self::context`] |
    /// | addresses | `MUSTER_ENDPOINT`, `MUSTER_REGISTRY_ADDRESS`, `MUSTER_CLUSTER` |
    /// | calls | `MUSTER_TIMEOUT`, `MUSTER_CONSISTENCY`, `MUSTER_NO_DISCOVERY` |
    /// | TLS | `MUSTER_PROFILE_DIR`, or `MUSTER_CA`, `MUSTER_CERT` and `MUSTER_CERT_KEY` |
    /// | logins | `MUSTER_USER` with `MUSTER_PASSWORD` or `MUSTER_PASSWORD_FILE`, or `MUSTER_TOKEN` or `MUSTER_TOKEN_FILE` |
    ///
    /// Any endpoint or registry that the code adds discards all addresses from the environment. Without any address,
    /// the client uses `127.0.0.1:8050`. A later call of [`Self::credentials`] replaces the TLS settings as well as the
    /// login. A password or a token is read only once; see [`Client::set_token`].
    ///
    /// # Errors
    /// [`Error::Invalid`] if the file cannot be used. [`Self::build`] checks the values that the code has not overridden.
    /// It also refuses `MUSTER_SECRET` without a certificate, because ignoring it could turn TLS off.
    pub fn from_env() -> Result<Self, Error> {
        Sources::of_client(Layer::new(), &|name| env::var_os(name)).map(Self::from_sources).map_err(Error::Invalid)
    }

    /// Uses the cluster and the identity that `muster login NAME` has saved. A context is used as a whole: the
    /// environment adds no address and no credential, and [`Self::build`] refuses any from the code.
    pub fn context(mut self, name: impl Into<String>) -> Self {
        self.environment.context = Some(name.into());
        self
    }

    /// Like [`Self::from_env`], with another environment than that of this process.
    #[doc(hidden)]
    pub fn from_sources(sources: Sources) -> Self {
        Self { environment: Environment { sources: Some(sources), ..Environment::default() }, ..Self::default() }
    }

    /// Sets the addresses, the cluster's name, the timeout and discovery. The command line has resolved them itself.
    #[doc(hidden)]
    pub fn with_settings(mut self, settings: &ClientSettings) -> Result<Self, Error> {
        if settings.get("endpoint").is_some() || settings.get("registry-address").is_some() {
            let list = |key| settings.list(key).into_iter().map(str::to_owned).collect();
            self.addresses = Addresses { endpoints: list("endpoint"), registries: list("registry-address") };
        } else {
            self = self.endpoint(LOCAL_ENDPOINT);
        }
        self.cluster = settings.text("cluster").map(str::to_owned);
        self.settings.context = settings.text("context").map(str::to_owned);
        self.settings.has_token_of_context = settings.get("context").is_some() && settings.get("token").is_some();
        if !self.environment.overridden.contains(&"timeout")
            && let Some(Span(timeout)) = settings.parse("timeout").map_err(Error::Invalid)?
        {
            self = self.timeout(timeout);
        }
        if !self.environment.overridden.contains(&"no-discovery")
            && let Some(Switch(is_off)) = settings.parse("no-discovery").map_err(Error::Invalid)?
        {
            self = self.discovery(!is_off);
        }
        Ok(self)
    }

    /// Fills in what the code has left open.
    pub(super) fn complete_from_environment(mut self) -> Result<Self, Error> {
        let Some(sources) = self.take_sources()? else { return Ok(self) };
        let settings = ClientSettings::resolve(sources).map_err(Error::Invalid)?;
        for warning in settings.warnings() {
            log::warn!("{warning}");
        }
        if !self.has_own_credentials() {
            self.credentials = read_credentials(&settings)?;
        }
        self.consistency = self.consistency.or(settings.parse("consistency").map_err(Error::Invalid)?);
        self.with_settings(&settings)
    }

    /// Returns the environment with the code's choices as its flags, or `None` if the code gives everything.
    fn take_sources(&mut self) -> Result<Option<Sources>, Error> {
        let mut sources = match (self.environment.sources.take(), &self.environment.context) {
            (Some(sources), _) => sources,
            (None, Some(_)) => {
                Sources { context_directory: context::find_directory(&|name| env::var_os(name)), ..Sources::default() }
            }
            (None, None) => return Ok(None),
        };
        let join = |list: &[String]| if list.is_empty() { None } else { Some(list.join(",")) };
        for (key, method, value) in [
            ("context", "context", self.environment.context.clone()),
            ("endpoint", "endpoint", join(&self.addresses.endpoints)),
            ("registry-address", "registry", join(&self.addresses.registries)),
            ("cluster", "cluster", self.cluster.clone()),
        ] {
            let setting = value.map(|value| Setting::of_flag(format!("`Builder::{method}`"), value));
            sources.flags.extend(setting.map(|setting| (key.to_owned(), setting)));
        }
        for key in &self.environment.overridden {
            sources.variables.remove(*key);
            sources.file.remove(*key);
        }
        match sources.first("context") {
            Some(context) if self.has_own_credentials() => Err(Error::Invalid(format!(
                "{} cannot be combined with `Builder::credentials`, because a context is used as a whole",
                context.label
            ))),
            _ => Ok(Some(sources)),
        }
    }

    fn has_own_credentials(&self) -> bool {
        self.environment.overridden.iter().any(|key| CREDENTIALS.contains(key))
    }
}

impl Credentials {
    /// Returns the certificate and the CA of `settings`, without the login and the secret.
    #[doc(hidden)]
    pub fn from_settings(settings: &ClientSettings) -> Self {
        let file = |key| settings.path(key).map(Source::file);
        let profile = settings.path("profile").map(Self::from_profile).unwrap_or_default();
        let identity = file("cert").zip(file("cert-key")).or(profile.identity);
        Self { ca: file("ca").or(profile.ca), identity, ..profile }
    }
}

fn read_credentials(settings: &ClientSettings) -> Result<Credentials, Error> {
    let mut credentials = Credentials::from_settings(settings);
    if let (Some(secret), None) = (settings.get("secret"), &credentials.identity) {
        return Err(Error::Invalid(secret.invalid("an application needs a profile; see `muster user profile`")));
    }
    credentials.login = match settings.read_login().map_err(Error::Invalid)? {
        Some(LoginText::User(name, Some(password))) => Some(Login::Password(name, password)),
        Some(LoginText::User(name, None)) => {
            let why = format!("the password of {name} is missing; set MUSTER_PASSWORD or MUSTER_PASSWORD_FILE");
            return Err(Error::Invalid(why));
        }
        Some(LoginText::Token(token)) => Some(Login::Token(token)),
        None => None,
    };
    Ok(credentials)
}

impl Client {
    /// Returns the name of the client's [context](Builder::context), if it has one.
    pub fn context(&self) -> Option<&str> {
        self.shared.settings.context.as_deref()
    }

    /// Says how to renew the token of a context, if a node has refused it.
    pub(crate) fn advise_new_login(&self, mut error: Error) -> Error {
        if !self.shared.settings.has_token_of_context {
            return error;
        }
        if let (Error::Refused { code: ErrorCode::Unauthenticated, message, .. }, Some(name)) =
            (&mut error, self.context())
        {
            *message += &format!("; `muster login {name}` renews the context's login");
        }
        error
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn read_sources(find: impl Fn(&str) -> Option<String>) -> Result<Sources, Error> {
        Sources::of_client(Layer::new(), &|name| find(name).map(Into::into)).map_err(Error::Invalid)
    }

    #[test]
    fn settings_follow_the_shared_table() {
        let keys = "switch=no-discovery duration=timeout client=timeout path=ca cluster=cluster list=endpoint \
                    token=token token-file=token-file user=user password=password password-file=password-file";
        muster_test_support::settings::check_library(keys, |kind, mut variables| {
            variables.extend(kind.starts_with("password").then(|| ("MUSTER_USER".to_owned(), "u".to_owned())));
            let builder = || read_sources(|name| variables.get(name).cloned()).map(Builder::from_sources);
            let credentials = || builder()?.complete_from_environment().map(|it| it.credentials);
            let client = || builder()?.build();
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

    fn from_variables(variables: &str) -> Result<Builder, Error> {
        let find = |name: &str| variables.split(' ').find_map(|it| it.strip_prefix(name)?.strip_prefix('='));
        read_sources(|name| find(name.strip_prefix("MUSTER_")?).map(str::to_owned)).map(Builder::from_sources)
    }

    #[test]
    fn variables_configure_a_client_or_name_their_fault() {
        for (variables, expected) in [
            ("", "http://127.0.0.1:8050"),
            ("ENDPOINT=a:1 CLUSTER=prod TIMEOUT=1d USER=u PASSWORD=p NO_DISCOVERY=1", "http://a:1"),
            ("REGISTRY_ADDRESS=r:1,r:2 CLUSTER=prod", "http://r:1 http://r:2"),
            ("ENDPOINT=http://a:1 CA=testdata/ca.pem", "https://a:1"),
            ("TIMEOUT=5", "cannot use MUSTER_TIMEOUT: invalid duration"),
            ("USER=u", "the password of u is missing"),
            ("CONSISTENCY=stale", "cannot use MUSTER_CONSISTENCY"),
            ("CERT_KEY=key.pem", "cannot use MUSTER_CERT"),
            ("SECRET=secret", "cannot use MUSTER_SECRET"),
            ("CONFIG=muster.toml", "cannot use MUSTER_CONFIG"),
            ("CONTEXT=staging", "cannot use MUSTER_CONTEXT: contexts need a directory"),
            ("CONTEXT=../staging", "cannot use MUSTER_CONTEXT: the name of a context"),
        ] {
            let outcome = match from_variables(variables).and_then(Builder::build) {
                Ok(client) => [client.endpoints(), client.registries()].concat().join(" "),
                Err(error) => error.to_string(),
            };
            assert!(outcome.starts_with(expected), "{variables}: {outcome}");
        }
    }

    #[test]
    fn the_code_overrides_even_variables_that_cannot_be_used() {
        let builder =
            from_variables("ENDPOINT=, TIMEOUT=5 NO_DISCOVERY=1 CONSISTENCY=stale SECRET=s USER=root").unwrap();
        let builder = builder.endpoint("a:1").timeout(std::time::Duration::ZERO).discovery(true);
        let builder = builder.consistency(crate::Consistency::Local).credentials(Credentials::default());
        let builder = builder.complete_from_environment().unwrap();
        assert!(
            builder.credentials.login.is_none() && builder.settings.timeout.is_zero() && builder.settings.discovery
        );
        assert_eq!(builder.addresses.endpoints, ["a:1"]);
    }
}
