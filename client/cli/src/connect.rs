//! Builds the clients of a command from its [resolved settings](ClientSettings).

mod flags;
mod login;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use muster_client::api::quantity::Span;
use muster_client::api::settings::Switch;
use muster_client::{Builder, Client, Consistency, Credentials, Error, Registry, Source};
use muster_common::settings::{self, ADDRESSES, ClientSettings, Setting, Sources};
use muster_secret::SecretFile;

pub(crate) use self::flags::ConnectFlags;
use self::login::LoginCache;
pub(crate) use self::login::parse_login;
use crate::output::{shell_quote, shell_quote_path};

/// The client port of a node that runs with its defaults on this machine.
pub(crate) const DEFAULT_ENDPOINT: &str = "127.0.0.1:8050";
/// A registry that runs with its defaults on this machine.
const DEFAULT_REGISTRY: &str = "127.0.0.1:8080";
/// The name of a cluster whose nodes have no `--cluster`.
pub(crate) const DEFAULT_CLUSTER: &str = "muster";
/// The default of `--timeout`, which equals the client library's default.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The cluster and the identity of a command.
#[derive(Debug)]
pub(crate) struct ConnectOptions {
    settings: ClientSettings,
    timeout: Option<Span>,
    login: LoginCache,
}

#[derive(Debug, Args)]
pub(crate) struct ConsistencyArgs {
    /// `linearizable` includes all earlier writes. `local` reads a node's own copy, even without a quorum [default:
    /// linearizable]
    #[arg(long, value_name = "LEVEL", env = "MUSTER_CONSISTENCY")]
    consistency: Option<Consistency>,
}

/// Pairs a certificate with its private key, and fails if only one of them is given.
pub(crate) fn pair_cert_and_key(
    cert: &Option<PathBuf>,
    key: &Option<PathBuf>,
) -> Result<Option<(Source, Source)>, Error> {
    match (cert, key) {
        (Some(cert), Some(key)) => Ok(Some((Source::file(cert), Source::file(key)))),
        (None, None) => Ok(None),
        _ => Err(Error::Invalid("a client certificate requires its private key; give both".to_owned())),
    }
}

impl ConnectFlags {
    pub(crate) fn resolve(&self, sources: Sources) -> Result<ConnectOptions, Error> {
        let settings = ClientSettings::resolve(sources).map_err(Error::Invalid)?;
        // Ignoring these flags would mislead someone who means the new password of `muster user add`.
        let flags = &settings.sources().flags;
        if flags.contains_key("password") || (flags.contains_key("password-file") && settings.get("user").is_none()) {
            let why = "to log in, write --user NAME:PASSWORD, or --user NAME --password-file FILE. A new password is \
                       read from standard input";
            return Err(Error::Invalid(why.to_owned()));
        }
        for warning in settings.warnings() {
            log::warn!("{warning}");
        }
        Ok(ConnectOptions { settings, timeout: self.timeout, login: LoginCache::new() })
    }
}

impl ConnectOptions {
    pub(crate) fn settings(&self) -> &ClientSettings {
        &self.settings
    }

    /// Returns the context, the address or the name with which the user has chosen a cluster for this very command.
    pub(crate) fn explicit_cluster(&self) -> Option<&Setting> {
        let mut chosen = ADDRESSES.iter().chain(&["cluster"]).filter_map(|key| self.settings.get(key));
        self.settings.get("context").or(chosen.find(|setting| setting.source.is_explicit()))
    }

    /// Returns the TLS credentials, without a login.
    pub(crate) fn credentials_without_login(&self) -> Result<Credentials, Error> {
        let mut credentials = Credentials::from_settings(&self.settings);
        // Beside a chosen CA and login, an exported secret has nothing to add, and may belong to another cluster.
        let is_explicit = |setting: Option<&Setting>| setting.is_some_and(|it| it.source.is_explicit());
        let is_complete = is_explicit(self.settings.get("ca")) && is_explicit(self.settings.login().map(|(_, it)| it));
        let is_unused = is_complete && !is_explicit(self.settings.get("secret"));
        if self.settings.get("profile").is_none() && !is_unused {
            credentials.issuer = self.open_secret_file()?.map(SecretFile::into_issuer);
        }
        Ok(credentials)
    }

    pub(crate) fn secret(&self) -> Option<&Path> {
        self.settings.path("secret")
    }

    pub(crate) fn open_secret_file(&self) -> Result<Option<SecretFile>, Error> {
        self.secret().map(SecretFile::open).transpose().map_err(|error| Error::Invalid(error.to_string()))
    }

    /// Returns the same connection settings, but authenticated with this secret.
    pub(crate) fn with_secret(self, file: PathBuf) -> Self {
        Self { settings: self.settings.with_secret(Setting::of_flag("<FILE>", file)), ..self }
    }

    /// Returns the same settings, but without the registries if there are endpoints.
    pub(crate) fn preferring_endpoints(self) -> Self {
        if self.settings.get("endpoint").is_none() {
            return self;
        }
        Self { settings: self.settings.without("registry-address"), ..self }
    }

    pub(crate) fn load_credentials(&self) -> Result<Credentials, Error> {
        let mut credentials = self.credentials_without_login()?;
        credentials.login = self.login.load(&self.settings)?;
        Ok(credentials)
    }

    /// Picks up a new user or password. Each new client rereads the other files by itself.
    pub(crate) fn reread_login(&mut self) {
        let Ok(new) = self.settings.reread() else { return };
        let is_changed = ["user", "password", "password-file"].iter().any(|key| new.get(key) != self.settings.get(key));
        // A pipe can be read only once, so what came from one stays.
        let has_password_file = new.path("password-file").is_some_and(Path::is_file);
        let is_first_login = self.settings.login().is_none();
        if new.login().is_some() && (is_changed || has_password_file || is_first_login) {
            (self.settings, self.login) = (new, LoginCache::new());
        }
    }

    pub(crate) fn build_client(&self) -> Result<Client, Error> {
        self.build_client_with_timeout(self.timeout())
    }

    /// Builds a client that uses `timeout` for each call.
    pub(crate) fn build_client_with_timeout(&self, timeout: Duration) -> Result<Client, Error> {
        self.finish_client(self.client_builder(timeout)?)
    }

    /// Builds a client for a command that has `--consistency`.
    pub(crate) fn build_reading_client(&self, args: &ConsistencyArgs) -> Result<Client, Error> {
        let builder = self.client_builder(self.timeout())?;
        self.finish_client(args.consistency.into_iter().fold(builder, Builder::consistency))
    }

    fn finish_client(&self, builder: Builder) -> Result<Client, Error> {
        let client = builder.build()?;
        self.login.keep_current(&client);
        Ok(client)
    }

    pub(crate) fn client_builder(&self, timeout: Duration) -> Result<Builder, Error> {
        Client::builder().credentials(self.load_credentials()?).timeout(timeout).with_settings(&self.settings)
    }

    /// Returns the first `--endpoint`, or the default endpoint.
    pub(crate) fn endpoint(&self) -> Result<&str, Error> {
        match (self.settings.list("endpoint").first(), self.settings.text("context")) {
            (Some(first), _) => Ok(first),
            // The node on this machine may belong to any cluster.
            (None, Some(context)) => Err(Error::Invalid(format!("the context {context} has no endpoint; give a URL"))),
            (None, None) => Ok(DEFAULT_ENDPOINT),
        }
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.timeout_or(DEFAULT_TIMEOUT)
    }

    /// Returns the value of `--timeout`, or `default` if the flag is not set.
    pub(crate) fn timeout_or(&self, default: Duration) -> Duration {
        self.timeout.map_or(default, |Span(timeout)| timeout)
    }

    /// Returns `--timeout` as an argument for `muster-node`, if the flag is set.
    pub(crate) fn timeout_arg(&self) -> Option<String> {
        self.timeout.map(|timeout| format!("--timeout={timeout}"))
    }

    /// Returns the flags with which another command reaches the same cluster, without any password or token.
    pub(crate) fn to_shell_flags(&self) -> String {
        let settings = &self.settings;
        if let Some(name) = settings.text("context") {
            return format!("--context {name}");
        }
        let mut flags = Vec::new();
        let mut add = |flag: &str, value: &str| flags.push(format!("--{flag} {}", shell_quote(value)));
        for key in ADDRESSES {
            settings.list(key).into_iter().for_each(|url| add(key, &without_password(url)));
        }
        if settings.addresses().is_empty() {
            add("endpoint", DEFAULT_ENDPOINT);
        }
        if settings.get("cluster").is_some() || settings.get("registry-address").is_some() {
            add("cluster", self.cluster());
        }
        flags.extend(self.credential_flags());
        if matches!(settings.parse("no-discovery"), Ok(Some(Switch(true)))) {
            flags.push("--no-discovery".to_owned());
        }
        flags.join(" ")
    }

    /// Returns the flags with which another command gets the same identity.
    fn credential_flags(&self) -> Vec<String> {
        let settings = &self.settings;
        // The file in `--config` may have a password or a token, and keeps the environment's identity out.
        let config = settings.sources().flags.get("config").filter(|config| config.path().is_file());
        // A new flag would override such a login, or conflict with it. So the other command reads the same sources.
        let stays_in_source = settings.login().is_some_and(|(_, login)| login.source != settings::Source::Flag);
        let is_repeated =
            |setting: &&Setting| setting.source == settings::Source::Flag || !(stays_in_source || config.is_some());
        let keys = ["secret", "profile", "ca", "cert", "cert-key", "password-file", "token-file"];
        let files = keys.into_iter().filter_map(|key| Some((key, settings.get(key).filter(is_repeated)?)));
        let mut flags = Vec::new();
        for (key, setting) in config.map(|config| ("config", config)).into_iter().chain(files) {
            let is_pipe = key.ends_with("-file") && !setting.path().is_file();
            if !is_pipe && let Ok(path) = std::path::absolute(setting.path()) {
                flags.push(format!("--{key} {}", shell_quote_path(&path)));
            }
        }
        if !stays_in_source && let Some(user) = settings.text("user") {
            flags.push(format!("--user {}", shell_quote(user.split(':').next().unwrap_or_default())));
        }
        flags
    }

    pub(crate) fn cluster(&self) -> &str {
        self.settings.text("cluster").unwrap_or(DEFAULT_CLUSTER)
    }

    /// Returns clients for the registries in `--registry-address`, or for the default registry.
    pub(crate) fn registries_or_default(&self) -> Result<Vec<Registry>, Error> {
        let given = self.configured_registries()?;
        if !given.is_empty() {
            return Ok(given);
        }
        // The registry on this machine may belong to any cluster.
        if let Some(context) = self.settings.text("context") {
            return Err(Error::Invalid(format!("the context {context} has no registry, and this command needs one")));
        }
        if self.settings.sources().first("registry-address").is_some() {
            let why = "the endpoint discards the registry in the environment or the configuration file, and this command \
                       needs a registry; name it with --registry-address";
            return Err(Error::Invalid(why.to_owned()));
        }
        Ok(vec![self.build_registry(DEFAULT_REGISTRY)?])
    }

    pub(crate) fn configured_registries(&self) -> Result<Vec<Registry>, Error> {
        self.settings.list("registry-address").into_iter().map(|url| self.build_registry(url)).collect()
    }

    fn build_registry(&self, url: &str) -> Result<Registry, Error> {
        Ok(Registry::with_credentials(url, &self.credentials_without_login()?)?.with_timeout(self.timeout()))
    }
}

fn without_password(url: &str) -> String {
    let (scheme, rest) = url.split_at(url.find("://").map_or(0, |start| start + "://".len()));
    format!("{scheme}{}", rest.rsplit_once('@').map_or(rest, |(_, host)| host))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::ffi::OsString;

    use muster_client::Login;

    use super::*;

    /// Resolves the arguments, which exclude the program's name.
    pub(crate) fn parse(args: impl IntoIterator<Item = OsString>) -> Result<ConnectOptions, String> {
        let parsed = muster_common::flags::try_parse_with_sources(["muster".into()].into_iter().chain(args));
        let (cli, sources): (crate::Cli, _) = parsed.map_err(|error| error.to_string())?;
        cli.connect.resolve(sources).map_err(|error| error.to_string())
    }

    #[test]
    fn settings_follow_the_shared_table() {
        let keys = "switch=no-discovery duration=timeout client=timeout path=ca cluster=cluster list=endpoint \
                    token=token token-file=token-file user=user password=password password-file=password-file";
        muster_test_support::settings::check_program(keys, |kind, args| {
            let words = if kind.starts_with("password") { "get k -u u" } else { "get k" };
            let connect = parse(words.split(' ').map(Into::into).chain(args))?;
            Ok(match kind {
                "switch" => (!connect.build_client().map_err(|error| error.to_string())?.discovers()).to_string(),
                "duration" | "client" => connect.timeout().as_millis().to_string(),
                "path" => connect.settings.path("ca").unwrap().display().to_string(),
                "cluster" => connect.cluster().to_owned(),
                "list" => connect.settings.list("endpoint").join(" "),
                _ => match connect.load_credentials().map_err(|error| error.to_string())?.login.unwrap() {
                    Login::Password(name, password) if kind == "user" => format!("{name}:{password}"),
                    Login::Password(_, text) | Login::Token(text) => text,
                    _ => unreachable!(),
                },
            })
        });
    }

    #[test]
    fn the_file_sets_the_consistency_of_reads() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "consistency = 'local'").unwrap();
        let words = ["muster", "get", "k", "--config", file.path().to_str().unwrap()];
        let cli: crate::Cli = muster_common::flags::try_parse(words.map(Into::into)).unwrap();
        let crate::Command::Get(get) = cli.command else { panic!() };
        assert_eq!(get.consistency.consistency, Some(Consistency::Local));
    }
}
