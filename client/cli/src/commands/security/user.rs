//! `muster user`

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand};
use muster_client::api::Key;
use muster_client::api::quantity::Span;
use muster_client::api::time::Time;
use muster_client::api::users::{Access, Change, KeyspaceKind, OPERATOR, Permission, Scope};
use muster_client::{Client, Consistency};
use muster_common::settings::{Kind, Source};
use muster_doctor::words::format_age;
use muster_secret::{MAX_PROFILE_TTL, read_profile_ttl};

use crate::all_keys;
use crate::commands::security::{password, role, secret};
use crate::connect::ConnectOptions;
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// List, add or change users, or log in
///
/// A cluster without a secret requires no authentication until its first user is added. That user must be root, who may
/// do everything. A new password is read from the terminal, or from the first line of standard input.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster user add root                  from now on, every request needs a user
  export MUSTER_TOKEN=$(muster user login --user root)
  muster user add alice
  muster user grant alice web           `muster role` defines the role web
  muster user grant alice operator      alice may see the status, and free a stuck lock
  muster --user alice user passwd       alice changes her own password
  muster user add shop --read config/ --write shop/ --lock shop/ --save-profile shop
  muster user profile ci ci --ttl 1h")]
pub(crate) struct User {
    #[command(subcommand)]
    command: Option<UserCommand>,
}

#[derive(Debug, Subcommand)]
enum UserCommand {
    /// List the users and their roles. This is the default
    List,
    /// Add a user
    Add {
        /// The name of the user
        #[arg(value_parser = parse_new_name)]
        name: String,
        /// Create the user without a password. The user then needs a profile, or a client certificate whose common name
        /// is the user's name
        #[arg(long)]
        no_password: bool,
        /// Let the user read the keys with this prefix, through a new role with the user's name. May be repeated
        #[arg(long, value_name = "PREFIX", value_parser = crate::key_parser())]
        read: Vec<Key>,
        /// Like --read, but the user may write too. Both flags apply to both keyspaces
        #[arg(long, value_name = "PREFIX", value_parser = crate::key_parser())]
        write: Vec<Key>,
        /// Let the user take the locks whose names have this prefix. May be repeated
        #[arg(long, value_name = "PREFIX", value_parser = crate::key_parser())]
        lock: Vec<Key>,
        /// Confirm an empty prefix for --read, --write or --lock, which matches every key
        #[arg(long)]
        all: bool,
        /// Write the user's profile to this directory, instead of asking for a password. It needs --secret
        #[arg(long, value_name = "DIR")]
        save_profile: Option<PathBuf>,
        /// How long that profile is valid [default: ten years]
        #[arg(long, value_name = "DURATION", requires = "save_profile", value_parser = parse_profile_ttl)]
        ttl: Option<Duration>,
    },
    /// Delete a user. Its roles and keys stay
    #[command(visible_alias = "delete")]
    Del {
        name: String,
    },
    /// Set a user's password, which revokes the user's profiles and tokens
    ///
    /// Every user may change their own password, by giving the current one. Setting another user's needs the role root.
    Passwd {
        /// The user [default: yourself]
        name: Option<String>,
        /// Change your own password without asking for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Write the credentials of an application: ca.pem, cert.pem and key.pem. It needs --secret
    Profile {
        name: String,
        directory: PathBuf,
        /// The default for the reads of clients with this profile: linearizable or local
        #[arg(long, value_name = "LEVEL")]
        consistency: Option<Consistency>,
        /// How long the profile is valid, such as 1h or 90d. Its open connections end then too [default: as long as
        /// the profile that it replaces, or ten years]
        #[arg(long, value_name = "DURATION", value_parser = parse_profile_ttl)]
        ttl: Option<Duration>,
    },
    Login(Login),
    /// Revoke all profiles and tokens of a user
    Logout {
        name: String,
    },
    /// Give a role to a user: root, operator, or one from `muster role add`
    Grant {
        name: String,
        role: String,
    },
    /// Take a role from a user
    Revoke {
        name: String,
        role: String,
    },
    /// Turn authentication off for the whole cluster. The users and roles are kept
    Disable,
    /// Turn authentication on again
    Enable,
}

/// Exchange a password for a token
///
/// Prints the token. Give it to later commands with --token or MUSTER_TOKEN, and to curl as `Authorization: Bearer`.
/// Changing the user's password revokes all of the user's tokens.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  export MUSTER_TOKEN=$(muster user login --user alice)")]
pub(crate) struct Login {
    /// How long the token is valid [default: 12h]
    #[arg(long, value_name = "DURATION")]
    ttl: Option<Span>,
}

impl User {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        let client = &connect.build_client()?;
        let (done, change) = match self.command.unwrap_or(UserCommand::List) {
            UserCommand::List => return print_users(client, format).await,
            UserCommand::Login(login) => return login.run(client, format).await,
            UserCommand::Profile { name, directory, consistency, ttl } => {
                // A renewal must not turn a brief profile into one for ten years.
                let ttl = ttl.or_else(|| read_profile_ttl(&secret::read_profile_certificate(&directory)?));
                secret::write_profile(connect, &name, &directory, ttl).await?;
                if let Some(consistency) = consistency {
                    secret::write_private_file(&directory.join("consistency"), &format!("{consistency}\n"))?;
                }
                return print_confirmation(&describe_profile(&name, &directory, ttl), format);
            }
            UserCommand::Logout { name } => {
                (format!("revoked all profiles and tokens of {name}"), Change::LogOut { user: name })
            }
            UserCommand::Add { name, no_password, read, write, lock, all, save_profile, ttl } => {
                let prefixes = || read.iter().chain(&write).chain(&lock);
                let empty = prefixes().filter(|prefix| prefix.as_bytes().is_empty()).count();
                all_keys::check_confirmed(empty > 0, all, "grant")?;
                // In `--read '' --write "$P" --all`, the flag was not meant for an unset `P`.
                if empty > 1 {
                    let message = "--all confirms only one empty prefix, but there are several; nothing was changed";
                    return Err(Failure::new(Status::Usage, message));
                }
                prefixes().for_each(role::warn_about_wildcard);
                let locks =
                    lock.iter().map(|it| Permission::new(Access::ReadWrite, Scope::of_locks(it), KeyspaceKind::Kv));
                let keys = allow_prefixes(Access::Read, &read).chain(allow_prefixes(Access::ReadWrite, &write));
                let permissions = keys.chain(locks).collect();
                let user = NewUser { name, no_password, permissions, profile: save_profile, ttl };
                return print_confirmation(&user.add(connect, client, format).await?, format);
            }
            UserCommand::Del { name } => (describe_deletion(client, &name).await?, Change::DeleteUser { user: name }),
            UserCommand::Passwd { name, yes } => {
                return print_confirmation(&password::change(connect, client, name, yes).await?, format);
            }
            UserCommand::Grant { name, role } => {
                if role == OPERATOR && client.admin().users().await?.roles.contains_key(OPERATOR) {
                    role::warn_about_built_in_name();
                }
                (format!("{name} has the role {role}"), Change::GrantRole { user: name, role })
            }
            UserCommand::Revoke { name, role } => {
                (format!("{name} no longer has the role {role}"), Change::RevokeRole { user: name, role })
            }
            UserCommand::Disable => ("requests no longer need a user".to_owned(), Change::Enable(false)),
            UserCommand::Enable => ("every request needs a user".to_owned(), Change::Enable(true)),
        };
        apply_auth_change(client, &change, &done, format).await
    }
}

/// The arguments of `muster user add`.
struct NewUser {
    name: String,
    no_password: bool,
    permissions: Vec<Permission>,
    profile: Option<PathBuf>,
    ttl: Option<Duration>,
}

impl NewUser {
    /// Adds the user with its role and profile, and returns a description of what was done.
    async fn add(self, connect: &ConnectOptions, client: &Client, format: Format) -> Result<String, Failure> {
        let Self { name, no_password, permissions, profile, ttl } = self;
        let existing = client.admin().users().await?;
        let has_secret = connect.open_secret_file()?.is_some();
        if profile.is_some() && !has_secret {
            return Err(Failure::new(Status::Usage, "only the cluster's secret can sign a profile; add --secret FILE"));
        }
        if existing.users.contains_key(&name) {
            let advice = "change its permissions with `muster role allow` and `muster user grant`";
            return Err(Failure::new(Status::Failed, format!("the user {name} already exists; {advice}")));
        }
        if let Some(directory) = profile.as_ref().filter(|directory| directory.join("key.pem").exists()) {
            return Err(Failure::new(Status::Failed, format!("{} has a profile already", directory.display())));
        }
        if let Some(directory) = &profile {
            secret::check_may_write_profile(connect, &name, directory)?;
        }
        let is_held = existing.users.values().any(|user| user.roles.contains(&name));
        if !permissions.is_empty() && (existing.roles.contains_key(&name) || name == OPERATOR && is_held) {
            let advice = format!(
                "the permissions would go into a new role with the user's name, but the role {name} already exists. Add \
                 the user without --read, --write and --lock and use `muster user grant`, or delete that role first"
            );
            return Err(Failure::new(Status::Failed, advice));
        }
        if !permissions.is_empty() && name == OPERATOR {
            role::warn_about_built_in_name();
        }

        let password = if no_password || profile.is_some() { None } else { Some(password::read_new(&name)?) };
        client.admin().change_users(&Change::AddUser { user: name.clone(), password }).await?;
        let mut done = format!("added {name}");
        if existing.users.is_empty() && !has_secret {
            done += "; from now on, every request needs a user";
        }
        if !permissions.is_empty() {
            client.admin().change_users(&Change::AddRole { role: name.clone() }).await?;
            let hides_ring = format != Format::Json && client.ring().layout().await.is_ok_and(|ring| ring.version == 0);
            for permission in permissions {
                if permission.keyspace == KeyspaceKind::Kv || !hides_ring {
                    done += &format!("\n  may {permission}");
                }
                client.admin().change_users(&Change::Allow { role: name.clone(), permission }).await?;
            }
            client.admin().change_users(&Change::GrantRole { user: name.clone(), role: name.clone() }).await?;
        }
        if let Some(directory) = profile {
            let context =
                format!("added {name}, but failed to write its profile; retry that with `muster user profile`");
            secret::write_profile(connect, &name, &directory, ttl)
                .await
                .map_err(|failure| failure.with_context(&context))?;
            done += &format!("\n{}", describe_profile(&name, &directory, ttl));
        }
        Ok(done)
    }
}

fn describe_profile(name: &str, directory: &Path, ttl: Option<Duration>) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let expiry = ttl.map(|ttl| format!("; it expires at {}", Time::At((now + ttl).as_secs()))).unwrap_or_default();
    format!("wrote the profile of {name} to {}{expiry}", directory.display())
}

/// Describes the deletion of a user, with the roles that nobody else has.
async fn describe_deletion(client: &Client, name: &str) -> Result<String, Failure> {
    let mut all = client.admin().users().await?;
    let mut done = format!("deleted {name}");
    for role in all.users.remove(name).into_iter().flat_map(|user| user.roles) {
        if all.roles.contains_key(&role) && !all.users.values().any(|user| user.roles.contains(&role)) {
            let (shown, quoted) = (output::escape_bytes(role.as_bytes()), output::shell_quote(&role));
            done += &format!(
                "\nthe role {shown} has no user now, but it and its keys stay; `muster role del {quoted}` deletes the role"
            );
        }
    }
    Ok(done)
}

fn parse_profile_ttl(text: &str) -> Result<Duration, String> {
    match text.parse::<Span>() {
        Ok(Span(ttl)) if (Duration::from_secs(1)..=MAX_PROFILE_TTL).contains(&ttl) => Ok(ttl),
        Ok(_) => Err(format!("it must be 1s to {}", format_age(MAX_PROFILE_TTL))),
        Err(error) => Err(error.to_string()),
    }
}

/// Parses the name of a new user or role. The other commands take any name, because such a name may exist already.
pub(super) fn parse_new_name(name: &str) -> Result<String, String> {
    match Kind::Name.find_mistake(name, &Source::Flag) {
        Some(mistake) => Err(mistake.to_string()),
        None => Ok(name.to_owned()),
    }
}

fn allow_prefixes(access: Access, prefixes: &[Key]) -> impl Iterator<Item = Permission> {
    prefixes.iter().flat_map(move |prefix| {
        [KeyspaceKind::Kv, KeyspaceKind::Ring].map(|keyspace| Permission {
            access,
            keys: Scope::Prefix(prefix.clone()),
            keyspace,
        })
    })
}

impl Login {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let token = client.login(self.ttl.map(|ttl| ttl.0)).await?;
        Ok(if format == Format::Json { output::print_json(&token) } else { output::print_line(&token.token) }?)
    }
}

/// Applies a change to users or roles, and prints `done`.
pub(crate) async fn apply_auth_change(
    client: &Client,
    change: &Change,
    done: &str,
    format: Format,
) -> Result<(), Failure> {
    client.admin().change_users(change).await?;
    print_confirmation(done, format)
}

pub(super) fn print_confirmation(done: &str, format: Format) -> Result<(), Failure> {
    match format {
        Format::Json => output::print_json(&serde_json::json!({ "done": done }))?,
        Format::Plain => {}
        Format::Table => output::print_line(done)?,
    }
    Ok(())
}

async fn print_users(client: &Client, format: Format) -> Result<(), Failure> {
    let all = client.admin().users().await?;
    let mut rows = all.users.iter().map(|(name, user)| {
        let roles = user.roles.iter().map(String::as_str).collect::<Vec<_>>().join(",");
        [name.as_str(), &roles, if user.has_password { "yes" } else { "no" }]
            .map(|text: &str| output::escape_bytes(text.as_bytes()))
    });
    match format {
        Format::Json => output::print_json(&all)?,
        Format::Plain => rows.try_for_each(output::print_tab_separated)?,
        Format::Table => {
            if !all.users.is_empty() {
                output::print_table(
                    ["USER", "ROLES", "PASSWORD"],
                    &rows.map(|row| row.map(Into::into)).collect::<Vec<_>>(),
                    true,
                )?;
            }
            match (all.enabled, all.users.is_empty()) {
                (true, _) => {}
                (false, true) => output::print_line(
                    "no users exist, so authentication is disabled; run `muster user add root` to enable it",
                )?,
                (false, false) => {
                    output::print_line("authentication is disabled; run `muster user enable` to enable it")?
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_new_name_is_checked() {
        let parse = |words: &[&str]| {
            let words = ["muster"].iter().chain(words).map(Into::into);
            muster_common::flags::try_parse::<crate::Cli>(words).is_ok()
        };
        for (name, is_valid) in [("o'brien", true), ("\"bob\"", false), ("eve\r", false), ("eve ", false)] {
            assert_eq!([parse(&["user", "add", name]), parse(&["role", "add", name])], [is_valid; 2], "{name:?}");
            assert!(parse(&["-u", &format!("{name}:pw"), "user", "del", name]), "{name:?}");
        }
    }
}
