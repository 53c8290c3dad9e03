//! `muster secret`, and the profiles that a secret signs.

use std::fs::{self, DirBuilder, File};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use muster_client::api::health::ClusterHealth;
use muster_client::{Client, Error, Registry, Source};
use muster_doctor::OldProfiles;
use muster_secret::{CertificateAuthority, GENERATION, SecretFile, Secrets, Stage, read_profile_user};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tempfile::NamedTempFile;

use crate::commands::overwrite;
use crate::connect::ConnectOptions;
use crate::failure::{Failure, Status};
use crate::output;

/// The maximum time that a server needs to reload a changed secret file.
const RELOAD_DELAY: Duration = Duration::from_secs(1);

/// Create or rotate the secret that secures a cluster
///
/// Start each node and registry with --secret FILE. See docs/operations/secret.md.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster secret new secret
  muster-node --secret secret ...
  muster --secret secret status")]
pub(crate) struct Secret {
    #[command(subcommand)]
    command: SecretCommand,
}

#[derive(Debug, Subcommand)]
enum SecretCommand {
    /// Write a new secret to a file that only you can read
    New {
        file: PathBuf,
        /// Create the secret for a cluster that already runs without one. The cluster stays unsecured until you have
        /// run `muster secret rotate` twice
        #[arg(long)]
        for_open_cluster: bool,
        /// If the file already exists, keep it and succeed
        #[arg(long)]
        if_missing: bool,
    },
    /// Perform the next of the three rotation steps. Copy the file to all servers after each step
    ///
    /// The second step cuts off the profiles from before the first. So it is refused while a user has an open connection
    /// with such a profile, or has used one for its latest connection since the first step.
    Rotate {
        file: PathBuf,
        /// Only warn if old profiles are in use, or if a node or a given registry lacks the file from the previous step
        #[arg(long)]
        force: bool,
    },
    /// Print the cluster's CA certificate, for clients that log in with a password
    ///
    /// Do not import it into a browser or the system's trust store, because it can sign a certificate for any website.
    /// `muster dashboard` opens the dashboard without it.
    Ca {
        /// The secret [default: the value of --secret]
        file: Option<PathBuf>,
    },
}

impl Secret {
    pub(crate) async fn run(self, connect: ConnectOptions) -> Result<(), Failure> {
        match self.command {
            SecretCommand::New { file, if_missing: true, .. } if file.exists() => read_secret_file(&file).map(drop),
            SecretCommand::New { file, for_open_cluster, .. } => {
                create_secret_file(&file, for_open_cluster)?;
                let file = output::shell_quote_path(&file);
                Ok(output::print_line(&format!("wrote {file}; start each node and registry with --secret {file}"))?)
            }
            SecretCommand::Rotate { file, force } => {
                rotate_secret(&file, force, &connect.with_secret(file.clone())).await
            }
            SecretCommand::Ca { file } => {
                let missing = || Failure::new(Status::Usage, "name the secret, as in `muster secret ca FILE`");
                let file = file.or_else(|| connect.secret().map(Path::to_owned)).ok_or_else(missing)?;
                Ok(output::print_bytes(ca_bundle_pem(&read_secret_file(&file)?.current()).as_bytes())?)
            }
        }
    }
}

/// Writes a new secret to `file`. Fails if the file already exists.
pub(crate) fn create_secret_file(file: &Path, for_open_cluster: bool) -> Result<(), Failure> {
    // A link that leads nowhere may stand for a secret whose volume is not mounted.
    if file.exists() || file.is_symlink() {
        return Err(command_failure(format!(
            "{} already exists; use `muster secret rotate` to change the secret",
            file.display()
        )));
    }
    write_private_file(file, &Secrets::generate(for_open_cluster).map_err(command_failure)?.to_text())
}

async fn rotate_secret(file: &Path, force: bool, connect: &ConnectOptions) -> Result<(), Failure> {
    let secrets = read_secret_file(file)?.current();
    let next = secrets
        .next_rotation_stage()
        .map_err(|why| command_failure(format!("failed to rotate {}: {why}", file.display())))?;
    if force {
        let obstacle = find_obstacle(connect, &secrets, Duration::ZERO).await;
        if let Some(what) = obstacle.unwrap_or_else(|error| Some(format!("failed to check the cluster: {error}"))) {
            output::print_to_stderr(&format!("warning: --force overrides this check: {what}"));
        }
    } else if let Some(what) = find_obstacle(connect, &secrets, connect.timeout()).await? {
        let message = format!("{what}\nNothing was changed. Use --force to go ahead anyway.");
        return Err(Failure::new(Status::ConditionNotMet, message));
    }
    write_private_file(file, &next.to_text())?;
    // Wait for the reload, so that servers that share this file accept new profiles once the command exits.
    tokio::time::sleep(RELOAD_DELAY).await;
    let (done, then) = match next.stage() {
        Stage::Added => ("1 of 3: servers accept the new secret", " Then recreate all profiles, and run this again."),
        Stage::Switched => ("2 of 3: servers use the new secret", " Then run this again."),
        Stage::Settled => (
            "3 of 3: servers accept only the new secret",
            " Also replace the copy that you keep outside the cluster: the leader gives the archive a new data key \
             and revokes the old secret there, and `muster doctor` warns until that is done.",
        ),
    };
    Ok(output::print_line(&format!("step {done}. Copy the file to all nodes and registries.{then}"))?)
}

/// Says what the next step would lock out, if that is still so after `wait`.
async fn find_obstacle(
    connect: &ConnectOptions,
    secrets: &Arc<Secrets>,
    wait: Duration,
) -> Result<Option<String>, Error> {
    if let Some(what) = check_registries(connect, secrets).await? {
        return Ok(Some(what));
    }
    // Ask as the holder of the secret, because an ordinary --user would not see the profiles of others.
    let client =
        connect.client_builder(connect.timeout())?.credentials(connect.credentials_without_login()?).build()?;
    let deadline = Instant::now() + wait;
    let mut shows_wait = io::stderr().is_terminal();
    loop {
        match check_cluster(&client, secrets).await? {
            Some(_) if Instant::now() < deadline => {
                if std::mem::take(&mut shows_wait) {
                    output::print_to_stderr("waiting for the servers and the clients to load their new files");
                }
                tokio::time::sleep(RELOAD_DELAY / 2).await;
            }
            obstacle => return Ok(obstacle),
        }
    }
}

/// Reports a registry that lacks the current secret file, because it would reject the nodes after the next step.
async fn check_registries(connect: &ConnectOptions, secrets: &Arc<Secrets>) -> Result<Option<String>, Error> {
    let mut credentials = connect.credentials_without_login()?;
    credentials.issuer = Some(secrets.clone());
    for registry in connect.configured_registries()? {
        if let Err(error) = Registry::with_credentials(registry.endpoint(), &credentials)?
            .with_timeout(connect.timeout())
            .clusters()
            .await
        {
            return Ok(Some(format!("the registry is unreachable or lacks the current secret file: {error}")));
        }
    }
    Ok(None)
}

/// Reports the nodes that lack the current secret file, because a node that falls two rotation steps behind would be
/// locked out. The same goes for the archive, and for the clients with old profiles.
async fn check_cluster(client: &Client, secrets: &Secrets) -> Result<Option<String>, Error> {
    // Let one node collect the others' statuses, because this command may be able to reach only one forwarded port.
    let ClusterHealth { members, statuses, .. } = client.admin().cluster_health().await?;
    let has_file = |id| {
        let status = statuses.iter().find(|status| status.id == id);
        // Ignore the status of a node that has no leader. Without a leader, the member list may be incomplete, so
        // the check could miss a node that lacks the secret.
        let status = status.filter(|status| status.leader.is_some());
        status.is_some_and(|status| status.security.secrets == secrets.secret_names())
    };
    let behind: Vec<&str> = members.iter().filter(|node| !has_file(node.id)).map(|node| &*node.name).collect();
    let leaders = statuses.iter().filter(|status| status.leader == Some(status.id));
    let mut archives = leaders.filter_map(|leader| leader.archive.as_ref()).filter(|it| !it.location.is_empty());
    let mut obstacles = Vec::new();
    if !behind.is_empty() {
        let names = behind.join(", ");
        let what = format!("these nodes are unreachable, have no leader, or lack the current secret file: {names}");
        obstacles.push(what);
    } else if let Some(archive) = archives.find(|archive| archive.secrets != secrets.secret_names()) {
        let location = &archive.location;
        obstacles.push(format!("the archive {location} does not accept the current secrets yet; run `muster doctor`"));
    }
    if secrets.awaits_new_profiles() {
        let up_to_date = statuses.iter().filter(|status| has_file(status.id));
        obstacles.extend(describe_old_profiles(OldProfiles::from_statuses(up_to_date)));
    }
    Ok((!obstacles.is_empty()).then(|| obstacles.join("\n")))
}

/// Says whom the next step would cut off, or returns `None` if no node knows of anybody and all nodes can tell.
fn describe_old_profiles(OldProfiles { connected, last_seen, unsure_nodes }: OldProfiles<'_>) -> Option<String> {
    let advice = match unsure_nodes.is_empty() {
        true => "Replace each old profile with `muster user profile`, and let its client reconnect.",
        false => "Make sure yourself that all profiles are replaced, and then use --force.",
    };
    let groups = [
        ("users who have an open connection with an old profile", Vec::from_iter(connected)),
        ("users whose latest connection had an old profile", Vec::from_iter(last_seen)),
        ("nodes that cannot tell, because they have started since step 1 or run an earlier release", unsure_nodes),
    ];
    let lines = groups.iter().filter(|(_, names)| !names.is_empty());
    let lines = String::from_iter(
        lines.map(|(what, names)| format!("\n  {what}: {}", output::escape_bytes(names.join(", ").as_bytes()))),
    );
    (!lines.is_empty()).then(|| format!("step 2 cuts off the profiles from before step 1{lines}\n{advice}"))
}

/// Writes a profile: the certificate files with which a client authenticates as `user`.
pub(crate) async fn write_profile(
    connect: &ConnectOptions,
    user: &str,
    directory: &Path,
    ttl: Option<Duration>,
) -> Result<(), Failure> {
    let secrets = read_signing_secrets(connect)?;
    check_may_write_profile(connect, user, directory)?;
    let missing = || Failure::new(Status::NotFound, format!("user {user} not found; create it with `muster user add`"));
    let generation = connect.build_client()?.admin().users().await?.users.remove(user).ok_or_else(missing)?.generation;
    let (certificate, key) =
        secrets.newest_ca().issue_user_certificate(user, &generation, ttl).map_err(command_failure)?.to_pem();
    let cas = profile_ca_pem(connect, &secrets)?;
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
        .map_err(|error| Failure::from_file_error(directory, &error))?;
    let files = [("ca.pem", cas), ("cert.pem", certificate), ("key.pem", key)];
    files.iter().try_for_each(|(name, content)| write_private_file(&directory.join(name), content))
}

/// Fails if a profile of `user` would replace the profile of another user, or files that are not part of a profile.
pub(super) fn check_may_write_profile(connect: &ConnectOptions, user: &str, directory: &Path) -> Result<(), Failure> {
    let advice = "Choose another directory, or move those files away.";
    if let Some(certificate) = read_profile_certificate(directory) {
        let owner = read_profile_user(&certificate).unwrap_or_default();
        let why = format!("it is the profile of {}", output::escape_bytes(owner.as_bytes()));
        return if owner == user { Ok(()) } else { Err(overwrite::refusal(directory, &why, advice)) };
    }
    let secrets = read_signing_secrets(connect)?;
    let cas = profile_ca_pem(connect, &secrets)?;
    for name in ["key.pem", "cert.pem", "ca.pem"] {
        let path = directory.join(name);
        let is_replaceable =
            |old: Vec<u8>| old.is_empty() || name == "ca.pem" && has_only_known_cas(&old, &cas, &secrets);
        if (path.exists() || path.is_symlink()) && !fs::read(&path).is_ok_and(is_replaceable) {
            return Err(overwrite::refusal(&path, "it is not part of a profile", advice));
        }
    }
    Ok(())
}

/// Returns whether `new` has all CAs of `old`, as after `muster secret ca` or an interrupted run.
fn has_only_known_cas(old: &[u8], new: &str, secrets: &Secrets) -> bool {
    let parse = |pem| Vec::from_iter(CertificateDer::pem_slice_iter(pem).flatten());
    let (old, new) = (parse(old), parse(new.as_bytes()));
    // The certificate of a secret's CA is signed anew each time, so only its name stays the same.
    let names = Vec::from_iter(secrets.certificate_authorities().iter().map(CertificateAuthority::name));
    !old.is_empty() && old.iter().all(|ca| new.contains(ca) || names.iter().any(|name| has_text(ca, name)))
}

fn has_text(certificate: &[u8], text: &str) -> bool {
    certificate.windows(text.len()).any(|window| window == text.as_bytes())
}

fn read_signing_secrets(connect: &ConnectOptions) -> Result<Arc<Secrets>, Failure> {
    let no_secret = || Error::Invalid("only the cluster's secret can sign a profile; add --secret FILE".to_owned());
    Ok(connect.open_secret_file()?.ok_or_else(no_secret)?.current())
}

/// Returns the CAs that a profile trusts: the secret's CAs, and the CAs in `--ca`.
fn profile_ca_pem(connect: &ConnectOptions, secrets: &Secrets) -> Result<String, Failure> {
    let extra_cas = match connect.credentials_without_login()?.ca {
        Some(ca) => String::from_utf8_lossy(&ca.read().map_err(command_failure)?).into_owned(),
        None => String::new(),
    };
    Ok(ca_bundle_pem(secrets) + &extra_cas)
}

/// Returns the certificate in `directory` if it comes from [`write_profile`], and not from the user's own CA.
pub(super) fn read_profile_certificate(directory: &Path) -> Option<CertificateDer<'static>> {
    CertificateDer::from_pem_slice(&Source::file(directory.join("cert.pem")).read().unwrap_or_default())
        .ok()
        .filter(|der| has_text(der, GENERATION))
}

fn ca_bundle_pem(secrets: &Secrets) -> String {
    secrets.certificate_authorities().iter().map(CertificateAuthority::pem).collect()
}

fn read_secret_file(file: &Path) -> Result<SecretFile, Failure> {
    SecretFile::open(file).map_err(command_failure)
}

/// Writes a file atomically. A new file is private, and an existing file keeps its owner and mode so that a server can
/// still read it.
pub(super) fn write_private_file(path: &Path, content: &str) -> Result<(), Failure> {
    let write = || -> io::Result<()> {
        let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
        let directory = path.parent().unwrap_or(&path);
        let mut file = NamedTempFile::new_in(directory)?;
        if let Ok(old) = path.metadata() {
            fchown(&file, Some(old.uid()), Some(old.gid()))?;
            file.as_file().set_permissions(old.permissions())?;
        }
        file.write_all(content.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        File::open(directory)?.sync_all()
    };
    write().map_err(|error| command_failure(format!("failed to write {}: {error}", path.display())))
}

fn command_failure(message: impl std::fmt::Display) -> Failure {
    Failure::new(Status::Failed, message.to_string())
}
