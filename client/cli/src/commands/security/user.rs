//! `muster user`

use std::io::{self, BufRead, IsTerminal, Read};
use std::path::PathBuf;

use clap::{Args, Subcommand};
use muster_client::api::Key;
use muster_client::api::quantity::Span;
use muster_client::api::users::{Access, Change, KeyspaceKind, Permission, Scope};
use muster_client::{Client, Consistency};
use muster_common::settings::{Kind, Source};
use muster_common::text;

use crate::all_keys;
use crate::commands::security::secret;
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
  muster user add shop --read config/ --write shop/ --save-profile shop")]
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
        /// Confirm an empty prefix for --read or --write, which matches every key
        #[arg(long)]
        all: bool,
        /// Write the user's profile to this directory, instead of asking for a password. It needs --secret
        #[arg(long, value_name = "DIR")]
        save_profile: Option<PathBuf>,
    },
    /// Delete a user
    #[command(visible_alias = "delete")]
    Del {
        name: String,
    },
    /// Set a user's password, which revokes the user's profiles and tokens
    Passwd {
        name: String,
    },
    /// Write the credentials of an application: ca.pem, cert.pem and key.pem. It needs --secret
    Profile {
        name: String,
        directory: PathBuf,
        /// The default for the reads of clients with this profile: linearizable or local
        #[arg(long, value_name = "LEVEL")]
        consistency: Option<Consistency>,
    },
    Login(Login),
    /// Revoke all profiles and tokens of a user
    Logout {
        name: String,
    },
    /// Give a role to a user
    Grant {
        name: String,
        role: String,
    },
    /// Take a role from a user
    Revoke {
        name: String,
        role: String,
    },
    /// Disable authentication. The users and roles are kept
    Disable,
    /// Enable authentication again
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
            UserCommand::Profile { name, directory, consistency } => {
                secret::write_profile(connect, &name, &directory).await?;
                if let Some(consistency) = consistency {
                    secret::write_private_file(&directory.join("consistency"), &format!("{consistency}\n"))?;
                }
                return print_confirmation(&format!("wrote the profile of {name} to {}", directory.display()), format);
            }
            UserCommand::Logout { name } => {
                (format!("revoked all profiles and tokens of {name}"), Change::LogOut { user: name })
            }
            UserCommand::Add { name, no_password, read, write, all, save_profile } => {
                let empty = read.iter().chain(&write).filter(|prefix| prefix.as_bytes().is_empty()).count();
                all_keys::check_confirmed(empty > 0, all, "grant")?;
                // In `--read '' --write "$P" --all`, the flag was not meant for an unset `P`.
                if empty > 1 {
                    let message = "--all confirms only one empty prefix, but there are several; nothing was changed";
                    return Err(Failure::new(Status::Usage, message));
                }
                let permissions = [(Access::Read, read), (Access::ReadWrite, write)];
                let permissions = permissions.iter().flat_map(|(access, prefixes)| allow_prefixes(*access, prefixes));
                let user = NewUser { name, no_password, permissions: permissions.collect(), profile: save_profile };
                return print_confirmation(&user.add(connect, client, format).await?, format);
            }
            UserCommand::Del { name } => (format!("deleted {name}"), Change::DeleteUser { user: name }),
            UserCommand::Passwd { name } => (
                format!("{name} has a new password"),
                Change::SetPassword { password: read_new_password(&name)?, user: name },
            ),
            UserCommand::Grant { name, role } => {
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
}

impl NewUser {
    /// Adds the user with its role and profile, and returns a description of what was done.
    async fn add(self, connect: &ConnectOptions, client: &Client, format: Format) -> Result<String, Failure> {
        let Self { name, no_password, permissions, profile } = self;
        let existing = client.admin().users().await?;
        let has_secret = connect.open_secret_file()?.is_some();
        if profile.is_some() && !has_secret {
            return Err(Failure::new(Status::Usage, "only the cluster's secret can sign a profile; add --secret FILE"));
        }
        if let Some(directory) = profile.as_ref().filter(|directory| directory.join("key.pem").exists()) {
            return Err(Failure::new(Status::Failed, format!("{} has a profile already", directory.display())));
        }
        if !permissions.is_empty() && existing.roles.contains_key(&name) {
            let advice = format!("the role {name} exists already; use `muster user grant`, or delete that role first");
            return Err(Failure::new(Status::Failed, advice));
        }

        let password = if no_password || profile.is_some() { None } else { Some(read_new_password(&name)?) };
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
            secret::write_profile(connect, &name, &directory)
                .await
                .map_err(|failure| failure.with_context(&context))?;
            done += &format!("\nwrote the profile of {name} to {}", directory.display());
        }
        Ok(done)
    }
}

/// Parses the name of a new user or role. The other commands take any name, because such a name may exist already.
pub(super) fn parse_new_name(name: &str) -> Result<String, String> {
    match Kind::Name.find_mistake(name, Source::Flag) {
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

fn read_new_password(name: &str) -> Result<String, Failure> {
    if !io::stdin().is_terminal() {
        return read_first_line(io::stdin()).map_err(|error| {
            Failure::new(Status::Usage, format!("expected the new password on standard input, but {error}"))
        });
    }
    let password = output::prompt_password(&format!("New password of {name}: "))?;
    if output::prompt_password("Again: ")? == password {
        Ok(password)
    } else {
        Err(Failure::new(Status::Failed, "the passwords differ; nothing was changed"))
    }
}

/// Returns the first line without waiting for the end of the input, which a program that drives us may keep open.
fn read_first_line(input: impl Read) -> io::Result<String> {
    let mut input = text::Decoder::new(input).take(text::MAX_SETTINGS_BYTES);
    match input.by_ref().lines().next().transpose()? {
        None => Err(io::Error::other("it is empty")),
        Some(_) if input.limit() == 0 => Err(io::Error::other("its first line is too long")),
        // Nobody could type this password, or pass it in a flag or a variable.
        Some(line) => text::refuse_nul(line.as_bytes()).map(|()| line),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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

    #[test]
    fn a_new_password_has_no_byte_order_mark_and_no_newline() {
        for input in [&b"pw "[..], b"\xef\xbb\xbfpw \r\n", b"\xff\xfep\0w\0 \0\r\0\n\0", b"pw \nmore"] {
            assert_eq!(read_first_line(input).unwrap(), "pw ");
        }
        for input in [&b""[..], b"p\0w\0\n\0", b"p\xe4ss\n"] {
            assert!(read_first_line(input).is_err(), "{input:?}");
        }
        assert_eq!(read_first_line(io::repeat(b'a')).unwrap_err().to_string(), "its first line is too long");
    }
}
