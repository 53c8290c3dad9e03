//! `muster login`

use std::fs::DirBuilder;
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use muster_client::api::quantity::Span;
use muster_client::api::time::Time;
use muster_client::api::users::Identity;
use muster_client::api::{ErrorCode, FailureKind};
use muster_client::{Client, Error};
use muster_common::settings::{ADDRESSES, ClientSettings, LOGINS, Sources, context};
use tempfile::NamedTempFile;

use super::user::print_confirmation;
use crate::connect::{ConnectFlags, ConnectOptions, DEFAULT_ENDPOINT};
use crate::failure::{Failure, Status};
use crate::output::Format;

/// How long each further address may take to respond. A node that is down must not keep anyone from logging in.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(2);

/// Save a cluster and your identity there as a context
///
/// Checks the addresses, the CA and the identity that you give, and saves them in a private file below
/// ~/.config/muster/contexts. A password is exchanged for a token. Of a secret, a profile or a certificate, only the path
/// is saved. Other commands use the context with --context NAME or MUSTER_CONTEXT.
///
/// Without addresses, it renews the login of an existing context.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster login staging -e 10.0.1.11:8050,10.0.1.12:8050 --ca ca.pem --user ann
  muster login prod -e 10.0.0.11:8050 --profile ann
  muster --context staging get greeting
  muster login staging                  asks for ann's password, and saves a new token")]
pub(crate) struct Login {
    /// The name of the context
    name: String,

    /// How long the token for a password is valid [default: 12h]
    #[arg(long, value_name = "DURATION")]
    ttl: Option<Span>,
}

impl Login {
    pub(crate) async fn run(self, flags: &ConnectFlags, mut sources: Sources, format: Format) -> Result<(), Failure> {
        let name = &self.name;
        let path = context::find_file(sources.context_directory.as_deref(), name).map_err(usage_error)?;
        // The operand names the context. An exported one is only what other commands use.
        sources.variables.remove("context");
        if sources.flags.remove("context").is_some_and(|other| other.value != **name) {
            return Err(usage_error(format!("--context names another context than {name}; leave it out")));
        }
        if path.exists() {
            context::prepare_renewal(&mut sources, name).map_err(usage_error)?;
        }
        // With a CA and a login, the context needs no secret. An exported one would make it root's in all but name.
        let has = |key: &str| sources.first_for_client(key).is_some();
        if has("ca") && LOGINS.into_iter().any(has) {
            sources.variables.remove("secret");
            sources.file.retain(|key, setting| key != "secret" || setting.source.is_explicit());
        }
        let connect = flags.resolve(sources)?;
        let mut saved = list_addresses_and_files(connect.settings())?;

        let client = connect.build_client()?;
        let mut identity = client.identity().await?;
        check_addresses(&connect, &client).await?;
        if let Some(token) = self.obtain_token(&connect, &client, &identity).await? {
            client.set_token(&token)?;
            identity = client.identity().await?;
            saved.push(("token", token));
            saved.extend(identity.user.clone().map(|user| (context::TOKEN_USER, user)));
            saved.extend(identity.expires.map(|second| (context::TOKEN_EXPIRES, Time::At(second).to_string())));
        }
        saved.push(("cluster", identity.cluster_name.clone()));
        write_context(&path, &saved).map_err(|error| Failure::from_file_error(&path, &error))?;

        let addresses = saved.iter().filter(|(key, _)| ADDRESSES.contains(key)).map(|(_, list)| list.as_str());
        let user = identity.user.map_or("without a user".to_owned(), |user| format!("as {user}"));
        let until = identity.expires.map(|second| format!(" until {}", Time::At(second))).unwrap_or_default();
        let done = format!(
            "saved the context {name}: the cluster {} at {}, {user}{until}\nUse it with --context {name}, or export \
             MUSTER_CONTEXT={name}",
            identity.cluster_name,
            Vec::from_iter(addresses).join(",")
        );
        if connect.settings().login().is_some() && saved.iter().any(|(key, _)| *key == "secret") {
            log::warn!(
                "the context needs the secret to verify the nodes, so applications cannot use it; give --ca instead"
            );
        }
        print_confirmation(&done, format)
    }

    /// Returns the token to save, if the context needs one.
    async fn obtain_token(
        &self,
        connect: &ConnectOptions,
        client: &Client,
        identity: &Identity,
    ) -> Result<Option<String>, Failure> {
        let settings = connect.settings();
        if let (Some((_, login)), None) = (settings.login(), &identity.user) {
            let why = format!("the cluster has no users, so it cannot check {}; nothing was saved", login.label);
            return Err(usage_error(why));
        }
        match connect.load_credentials()?.login {
            Some(muster_client::Login::Password(..)) => Ok(Some(client.login(self.ttl.map(|ttl| ttl.0)).await?.token)),
            _ if self.ttl.is_some() => Err(usage_error("--ttl needs a login with a password; nothing was saved")),
            Some(muster_client::Login::Token(token)) if !has_token_file(settings) => Ok(Some(token)),
            _ => Ok(None),
        }
    }
}

/// Whether the token is in a file of its own, which another program may keep current.
fn has_token_file(settings: &ClientSettings) -> bool {
    settings.path("token-file").is_some_and(Path::is_file)
}

/// Returns the keys and values of the context, except for those that only the cluster can tell.
fn list_addresses_and_files(settings: &ClientSettings) -> Result<Vec<(&'static str, String)>, Failure> {
    let mut saved = Vec::new();
    for key in ADDRESSES.into_iter().chain(["no-discovery"]) {
        saved.extend(settings.get(key).map(|_| (key, settings.list(key).join(","))));
    }
    if settings.addresses().is_empty() {
        saved.push(("endpoint", DEFAULT_ENDPOINT.to_owned()));
    }
    for key in ["ca", "profile", "cert", "cert-key", "secret", "token-file"] {
        // An exported secret that a profile has overridden is no part of this identity.
        let is_unused = (key == "secret" && settings.get("profile").is_some())
            || (key == "token-file" && !has_token_file(settings));
        if is_unused {
            continue;
        }
        let Some(setting) = settings.get(key) else { continue };
        let path = std::path::absolute(setting.path())?;
        // The paths of pipes and descriptors mean something else in the next process.
        if path.starts_with("/dev") && !path.starts_with("/dev/shm") || path.starts_with("/proc") {
            return Err(usage_error(setting.invalid("a context saves only its path, so it must be a lasting file")));
        }
        let path = path.into_os_string().into_string();
        saved.push((key, path.map_err(|_| usage_error(setting.invalid("a context needs a path in UTF-8")))?));
    }
    Ok(saved)
}

/// Checks each address, because the client has needed only one of them so far.
async fn check_addresses(connect: &ConnectOptions, client: &Client) -> Result<(), Failure> {
    let cluster = client.cluster_id();
    let check_node = async |url: &str| {
        let members = tokio::time::timeout(ADDRESS_TIMEOUT, client.at(url)?.admin().members()).await;
        let theirs = members.map_or(Ok(None), |members| members.map(|members| Some(members.cluster_id)));
        match theirs {
            Ok(Some(Some(theirs))) if Some(theirs) != cluster => Err(usage_error(format!(
                "{url} belongs to cluster {theirs}, and the other addresses to cluster {}; nothing was saved",
                cluster.unwrap_or_default()
            ))),
            Ok(Some(_)) => Ok(()),
            Ok(None) => warn_of_unchecked(url, "it does not respond"),
            Err(error) => tolerate_outage(url, error),
        }
    };
    join_all(connect.settings().list("endpoint").into_iter().map(check_node))
        .await
        .into_iter()
        .collect::<Result<(), _>>()?;
    for registry in connect.configured_registries()? {
        let registry = registry.with_timeout(ADDRESS_TIMEOUT);
        registry.clusters().await.map(drop).or_else(|error| tolerate_outage(registry.endpoint(), error))?;
    }
    Ok(())
}

/// Only warns if a server is down or starting, as opposed to a wrong server or a wrong CA.
fn tolerate_outage(url: &str, error: Error) -> Result<(), Failure> {
    let is_down = matches!(error, Error::NoResponse { .. }) && error.failure_kind() != FailureKind::Credentials;
    if is_down || error.code() == Some(ErrorCode::NotReady) {
        return warn_of_unchecked(url, &error.to_string());
    }
    Err(Failure::from(error).with_context("nothing was saved"))
}

fn warn_of_unchecked(url: &str, why: &str) -> Result<(), Failure> {
    log::warn!("saving {url} without a check: {why}");
    Ok(())
}

/// Replaces the file atomically, because running commands follow its token. The new file is always private.
fn write_context(path: &Path, saved: &[(&str, String)]) -> std::io::Result<()> {
    let directory = path.parent().unwrap_or(path);
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let mut file = NamedTempFile::new_in(directory)?;
    for (key, value) in saved {
        // A string of JSON is also one of TOML.
        writeln!(file, "{key} = {}", serde_json::to_string(value)?)?;
    }
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}

fn usage_error(why: impl Into<String>) -> Failure {
    Failure::new(Status::Usage, why)
}
