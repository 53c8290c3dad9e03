//! Declares the global flags for connecting and authenticating.

use std::path::PathBuf;

use clap::Args;
use muster_client::api::quantity::Span;

#[derive(Debug, Args)]
#[command(next_help_heading = "Connection")]
#[expect(dead_code, reason = "the resolver takes most values from the `Sources`, together with where they come from")]
pub(crate) struct ConnectFlags {
    /// A cluster and an identity that `muster login` has saved. It replaces all addresses and credentials
    #[arg(long = "context", global = true, value_name = "NAME", env = "MUSTER_CONTEXT")]
    saved_context: Option<String>,

    /// Client address of any node; repeatable [default: http://127.0.0.1:8050]
    #[arg(long, short, global = true, value_name = "URL", env = "MUSTER_ENDPOINT", value_delimiter = ',')]
    endpoint: Vec<String>,

    /// A registry to ask for nodes, instead of or in addition to --endpoint; repeatable
    #[arg(long, short, global = true, value_name = "URL", env = "MUSTER_REGISTRY_ADDRESS", value_delimiter = ',')]
    registry_address: Vec<String>,

    /// Use only the given endpoints, and do not discover other nodes
    #[arg(long, global = true, env = "MUSTER_NO_DISCOVERY")]
    no_discovery: bool,

    /// The cluster's name. If it is given, nodes of other clusters are not used [default in a registry: muster]
    #[arg(long, global = true, value_name = "NAME", env = "MUSTER_CLUSTER")]
    cluster: Option<String>,

    /// How long a request may take with its retries, such as 500ms or 1m. It also limits `wait`, but not the wait for a lock
    /// [default: 10s; for `wait`: 30s or more]
    #[arg(long, global = true, value_name = "DURATION", env = "MUSTER_TIMEOUT")]
    pub(super) timeout: Option<Span>,

    /// The cluster's secret. The command then runs as root, and uses https for all addresses
    #[arg(long, global = true, value_name = "FILE", env = "MUSTER_SECRET")]
    secret: Option<PathBuf>,

    /// A directory written by `muster user profile`. It replaces --secret, --ca, --cert and --cert-key
    #[arg(long, global = true, value_name = "DIR", env = "MUSTER_PROFILE_DIR")]
    profile: Option<PathBuf>,

    /// The user to log in as. Without a password here, in --password-file or in MUSTER_PASSWORD, the command prompts for it
    #[arg(long = "user", short = 'u', global = true, value_name = "NAME[:PASSWORD]")]
    #[arg(env = "MUSTER_USER", hide_env_values = true)]
    as_user: Option<String>,

    /// Only a variable or a key of the configuration file.
    #[arg(long, global = true, hide = true, value_name = "PASSWORD", env = "MUSTER_PASSWORD", hide_env_values = true)]
    password: Option<String>,

    /// A file with the password of --user
    #[arg(long, global = true, value_name = "FILE", env = "MUSTER_PASSWORD_FILE")]
    password_file: Option<PathBuf>,

    /// A token from `muster user login`. It is used if there is no --user
    #[arg(long = "token", global = true, value_name = "TOKEN", env = "MUSTER_TOKEN", hide_env_values = true)]
    with_token: Option<String>,

    /// A file with such a token. A running command picks up each new token in it
    #[arg(long, global = true, value_name = "FILE", env = "MUSTER_TOKEN_FILE")]
    token_file: Option<PathBuf>,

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
