//! The global flags for connecting and authenticating to the cluster.

mod addresses;
mod login;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use muster_client::api::quantity::Span;
use muster_client::{Builder, Client, Consistency, Credentials, Error, Registry, Source};
use muster_secret::SecretFile;

use self::addresses::Addresses;
use self::login::LoginOptions;
pub(crate) use self::login::parse_login;
use crate::output::shell_quote;

/// The client port of a node that runs with its defaults on this machine.
const DEFAULT_ENDPOINT: &str = "127.0.0.1:8050";
/// A registry that runs with its defaults on this machine.
const DEFAULT_REGISTRY: &str = "127.0.0.1:8080";
/// The name of a cluster whose nodes have no `--cluster`.
const DEFAULT_CLUSTER: &str = "muster";
/// The default of `--timeout`, which equals the client library's default.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
#[command(next_help_heading = "Connection")]
pub(crate) struct ConnectOptions {
    #[command(flatten)]
    addresses: Addresses,

    /// Use only the given endpoints, and do not discover other nodes
    #[arg(long, global = true, env = "MUSTER_NO_DISCOVERY")]
    no_discovery: bool,

    /// The cluster's name. If it is given, nodes of other clusters are not used [default in a registry: muster]
    #[arg(long, global = true, value_name = "NAME", env = "MUSTER_CLUSTER")]
    cluster: Option<String>,

    /// How long a request may take with its retries, such as 500ms or 1m. It also limits `wait`, but not the wait for a lock
    /// [default: 10s; for `wait`: 30s or more]
    #[arg(long, global = true, value_name = "DURATION", env = "MUSTER_TIMEOUT")]
    timeout: Option<Span>,

    /// The cluster's secret. The command then runs as root, and uses https for all addresses
    #[arg(long, global = true, value_name = "FILE", env = "MUSTER_SECRET")]
    pub(crate) secret: Option<PathBuf>,

    /// A directory written by `muster user profile`. It replaces --secret, --ca, --cert and --cert-key
    #[arg(long, global = true, value_name = "DIR", env = "MUSTER_PROFILE_DIR")]
    profile: Option<PathBuf>,

    #[command(flatten)]
    login: LoginOptions,

    /// CA certificates that verify the servers, in PEM [default: the system's CAs]
    ///
    /// With --ca, --cert or --profile, nodes are always contacted over https.
    #[arg(long, global = true, value_name = "FILE", env = "MUSTER_CA")]
    ca: Option<PathBuf>,

    /// A client certificate, in PEM. Without --user, its common name is the user
    #[arg(long, global = true, value_name = "FILE", env = "MUSTER_CERT")]
    cert: Option<PathBuf>,

    /// The private key of --cert, in PEM
    #[arg(long, global = true, value_name = "FILE", env = "MUSTER_CERT_KEY")]
    cert_key: Option<PathBuf>,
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

impl ConnectOptions {
    /// Returns the TLS credentials, without a login.
    pub(crate) fn credentials_without_login(&self) -> Result<Credentials, Error> {
        let mut credentials = Credentials::default();
        if let Some(directory) = &self.profile {
            credentials = Credentials::from_profile(directory);
        } else {
            credentials.ca = self.ca.clone().map(Source::File);
            credentials.identity = pair_cert_and_key(&self.cert, &self.cert_key)?;
            credentials.issuer = self.open_secret_file()?.map(SecretFile::into_issuer);
        }
        Ok(credentials)
    }

    pub(crate) fn open_secret_file(&self) -> Result<Option<SecretFile>, Error> {
        self.secret.as_deref().map(SecretFile::open).transpose().map_err(|error| Error::Invalid(error.to_string()))
    }

    /// Returns the same connection settings, but authenticated with this secret.
    pub(crate) fn with_secret(self, file: PathBuf) -> Self {
        Self { secret: Some(file), profile: None, ..self }
    }

    /// Returns the same settings, but without the registries if there are endpoints.
    pub(crate) fn preferring_endpoints(mut self) -> Self {
        if !self.addresses.endpoints.is_empty() {
            self.addresses.registries.clear();
        }
        self
    }

    pub(crate) fn load_credentials(&self) -> Result<Credentials, Error> {
        let mut credentials = self.credentials_without_login()?;
        credentials.login = self.login.load()?;
        Ok(credentials)
    }

    /// Picks up a new password or token. Each new client rereads the other files by itself.
    pub(crate) fn reread_login(&mut self) {
        self.login.reread();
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
        let mut builder = Client::builder()
            .credentials(self.load_credentials()?)
            .timeout(timeout)
            .discovery(!self.no_discovery)
            .endpoints(&self.addresses.endpoints)
            .registries(&self.addresses.registries);
        if !self.addresses.are_given {
            builder = builder.endpoint(DEFAULT_ENDPOINT);
        }
        Ok(self.cluster.iter().fold(builder, Builder::cluster))
    }

    /// Returns the first `--endpoint`, or the default endpoint.
    pub(crate) fn endpoint(&self) -> &str {
        self.addresses.endpoints.first().map_or(DEFAULT_ENDPOINT, String::as_str)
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
        let mut flags = Vec::new();
        let mut add = |flag: &str, value: &str| flags.push(format!("--{flag} {}", shell_quote(value)));
        self.addresses.endpoints.iter().for_each(|url| add("endpoint", &without_password(url)));
        self.addresses.registries.iter().for_each(|url| add("registry-address", &without_password(url)));
        if !self.addresses.are_given {
            add("endpoint", DEFAULT_ENDPOINT);
        }
        if self.cluster.is_some() || !self.addresses.registries.is_empty() {
            add("cluster", self.cluster());
        }
        let files = [
            ("secret", &self.secret),
            ("profile", &self.profile),
            ("ca", &self.ca),
            ("cert", &self.cert),
            ("cert-key", &self.cert_key),
        ];
        let files = files.into_iter().filter_map(|(flag, path)| Some((flag, path.as_deref()?)));
        for (flag, path) in files.chain(self.login.file_flag()) {
            if let Ok(path) = std::path::absolute(path) {
                add(flag, &path.to_string_lossy());
            }
        }
        self.login.user_for_flag().into_iter().for_each(|name| add("user", name));
        flags.extend(self.no_discovery.then(|| "--no-discovery".to_owned()));
        flags.join(" ")
    }

    pub(crate) fn cluster(&self) -> &str {
        self.cluster.as_deref().unwrap_or(DEFAULT_CLUSTER)
    }

    /// Returns clients for the registries in `--registry-address`, or for the default registry.
    pub(crate) fn registries_or_default(&self) -> Result<Vec<Registry>, Error> {
        let given = self.configured_registries()?;
        if given.is_empty() && self.addresses.has_discarded_registry {
            let why = "the endpoint discards the registry in the environment or the configuration file, and this command \
                       needs a registry; name it with --registry-address";
            return Err(Error::Invalid(why.to_owned()));
        }
        if given.is_empty() { Ok(vec![self.build_registry(DEFAULT_REGISTRY)?]) } else { Ok(given) }
    }

    pub(crate) fn configured_registries(&self) -> Result<Vec<Registry>, Error> {
        self.addresses.registries.iter().map(|url| self.build_registry(url)).collect()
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
mod tests {
    use muster_client::Login;

    #[test]
    fn settings_follow_the_shared_table() {
        let keys = "switch=no-discovery duration=timeout client=timeout path=ca cluster=cluster list=endpoint \
                    token=token token-file=token-file user=user password=password password-file=password-file";
        muster_test_support::settings::check_program(keys, |kind, args| {
            let words = if kind.starts_with("password") { "muster get k -u u" } else { "muster get k" };
            let cli: crate::Cli = muster_common::flags::try_parse(words.split(' ').map(Into::into).chain(args))
                .map_err(|error| error.to_string())?;
            let connect = cli.connect;
            Ok(match kind {
                "switch" => connect.no_discovery.to_string(),
                "duration" | "client" => connect.timeout().as_millis().to_string(),
                "path" => connect.ca.unwrap().display().to_string(),
                "cluster" => connect.cluster.unwrap(),
                "list" => connect.addresses.endpoints.join(" "),
                _ => match connect.login.load().map_err(|error| error.to_string())?.unwrap() {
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
        assert_eq!(get.consistency.consistency, Some(muster_client::Consistency::Local));
    }
}
