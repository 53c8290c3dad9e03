//! `muster role`

use clap::{Args, Subcommand, ValueEnum};
use muster_client::Client;
use muster_client::api::Key;
use muster_client::api::users::{Access, Change, KeyspaceKind, Permission, Scope};

use crate::commands::security::user::apply_auth_change;
use crate::failure::Failure;
use crate::output::{self, Format};

/// List, add or change roles
///
/// A role allows its users to read or write some keys. The role root allows everything. Changing the cluster, the users
/// or the roles requires that role.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster role add web
  muster role allow web read --prefix config/
  muster role allow web readwrite --prefix sessions/ --ring
  muster role allow web readwrite --prefix _locks/deploy/        for `muster lock deploy`
  muster user grant alice web")]
pub(crate) struct Role {
    #[command(subcommand)]
    command: Option<RoleCommand>,
}

#[derive(Debug, Subcommand)]
enum RoleCommand {
    /// List the roles and their permissions. This is the default
    List,
    /// Add a role without permissions
    Add { name: String },
    /// Delete a role, and take it from all users
    #[command(visible_alias = "delete")]
    Del { name: String },
    /// Grant a permission to a role, replacing any existing permission for the same keys
    Allow {
        /// The name of the role
        name: String,
        /// What its users may do with the keys
        #[arg(value_enum)]
        access: AccessArg,
        #[command(flatten)]
        keys: KeyScopeArgs,
    },
    /// Revoke a role's permission for exactly these keys
    Disallow {
        name: String,
        #[command(flatten)]
        keys: KeyScopeArgs,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum AccessArg {
    Read,
    Write,
    Readwrite,
}

#[derive(Debug, Args)]
struct KeyScopeArgs {
    /// One key
    #[arg(value_parser = crate::key_parser(), required_unless_present_any = ["prefix", "start"])]
    #[arg(conflicts_with_all = ["prefix", "start", "end"])]
    key: Option<Key>,

    /// The keys with this prefix. An empty prefix matches all keys
    #[arg(long, value_parser = crate::key_parser(), conflicts_with_all = ["start", "end"])]
    prefix: Option<Key>,

    /// The inclusive start of a range of keys
    #[arg(long, value_name = "KEY", value_parser = crate::key_parser())]
    start: Option<Key>,

    /// With --start: the exclusive end of the range
    #[arg(long, value_name = "KEY", value_parser = crate::key_parser(), requires = "start")]
    end: Option<Key>,

    /// Keys of the ring, not of the log keyspace
    #[arg(long)]
    ring: bool,
}

impl Role {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let (done, change) = match self.command.unwrap_or(RoleCommand::List) {
            RoleCommand::List => return print_roles(client, format).await,
            RoleCommand::Add { name } => (format!("added the role {name}"), Change::AddRole { role: name }),
            RoleCommand::Del { name } => (format!("deleted the role {name}"), Change::DeleteRole { role: name }),
            RoleCommand::Allow { name, access, keys } => {
                let (keys, keyspace) = keys.into_scope();
                let access = match access {
                    AccessArg::Read => Access::Read,
                    AccessArg::Write => Access::Write,
                    AccessArg::Readwrite => Access::ReadWrite,
                };
                let permission = Permission { access, keys, keyspace };
                (format!("the role {name} may {permission}"), Change::Allow { role: name, permission })
            }
            RoleCommand::Disallow { name, keys } => {
                let (keys, keyspace) = keys.into_scope();
                (
                    format!("the role {name} has lost its permission for {keys}"),
                    Change::Disallow { role: name, keys, keyspace },
                )
            }
        };
        apply_auth_change(client, &change, &done, format).await
    }
}

impl KeyScopeArgs {
    fn into_scope(self) -> (Scope, KeyspaceKind) {
        let scope = match (self.key, self.prefix) {
            (Some(key), _) => Scope::Key(key),
            (None, Some(prefix)) => Scope::Prefix(prefix),
            (None, None) => Scope::Range { start: self.start.unwrap_or_default(), end: self.end },
        };
        let space = if self.ring { KeyspaceKind::Ring } else { KeyspaceKind::Kv };
        (scope, space)
    }
}

async fn print_roles(client: &Client, format: Format) -> Result<(), Failure> {
    let roles = client.admin().users().await?.roles;
    let mut rows = roles.iter().flat_map(|(name, permissions)| {
        let texts =
            permissions.iter().map(Permission::to_string).chain(permissions.is_empty().then(|| "nothing".to_owned()));
        texts.map(|text| [output::escape_bytes(name.as_bytes()), text])
    });
    match format {
        Format::Json => output::print_json(&roles)?,
        Format::Plain => rows.try_for_each(output::print_tab_separated)?,
        Format::Table => {
            output::print_table(["ROLE", "MAY"], &rows.map(|row| row.map(Into::into)).collect::<Vec<_>>(), true)?
        }
    }
    Ok(())
}
