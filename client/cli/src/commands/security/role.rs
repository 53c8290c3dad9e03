//! `muster role`

use clap::{Args, Subcommand, ValueEnum};
use muster_client::Client;
use muster_client::api::users::{Access, Change, KeyspaceKind, OPERATOR, Permission, Scope};
use muster_client::api::{ErrorCode, Key};

use crate::all_keys;
use crate::commands::security::user::{apply_auth_change, parse_new_name, print_confirmation};
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// List, add or change roles
///
/// A role allows its users to read or write some keys. Two roles are built in. The role root allows everything, and only
/// it may change the cluster, the users or the roles. The role operator sees the status, all traffic, usage, users,
/// roles and locks, and may free a lock, but reads no value.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster role add web
  muster role allow web read --prefix config/
  muster role allow web readwrite --prefix sessions/ --ring
  muster role allow web readwrite --lock web/                    for `muster lock web/deploy`
  muster role allow audit read --prefix '' --all                 every key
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
    Add {
        #[arg(value_parser = parse_new_name)]
        name: String,
    },
    /// Delete a role, and take it from all users
    #[command(visible_alias = "delete")]
    Del { name: String },
    /// Grant a permission to a role, replacing any existing permission for the same keys
    ///
    /// If the role may read and write these keys in both keyspaces, as after `user add --write`, this narrows both,
    /// unless you add --ring.
    Allow {
        /// The name of the role
        name: String,
        /// What its users may do with the keys
        #[arg(value_enum)]
        access: AccessArg,
        #[command(flatten)]
        keys: KeyScopeArgs,
        /// Grant the keys that `muster ring` uses, instead of the ordinary keys
        #[arg(long, conflicts_with = "lock")]
        ring: bool,
    },
    /// Revoke a role's permission for exactly these keys, in both keyspaces
    Disallow {
        name: String,
        #[command(flatten)]
        keys: KeyScopeArgs,
        /// Revoke it only in /kv
        #[arg(long, conflicts_with = "ring")]
        kv: bool,
        /// Revoke it only in the ring
        #[arg(long)]
        ring: bool,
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
    #[arg(value_parser = crate::key_parser(), required_unless_present_any = ["prefix", "start", "lock"])]
    #[arg(conflicts_with_all = ["prefix", "start", "end"])]
    key: Option<Key>,

    /// The keys with this prefix
    #[arg(long, value_parser = crate::key_parser(), conflicts_with_all = ["start", "end"])]
    prefix: Option<Key>,

    /// The inclusive start of a range of keys
    #[arg(long, value_name = "KEY", value_parser = crate::key_parser())]
    start: Option<Key>,

    /// With --start: the exclusive end of the range
    #[arg(long, value_name = "KEY", value_parser = crate::key_parser(), requires = "start")]
    end: Option<Key>,

    /// The keys of the locks whose names have this prefix. Taking a lock needs readwrite
    #[arg(long, value_name = "PREFIX", value_parser = crate::key_parser())]
    #[arg(conflicts_with_all = ["key", "prefix", "start", "end"])]
    lock: Option<Key>,

    /// Confirm an empty --prefix, --start or --lock, which matches every key
    #[arg(long)]
    all: bool,
}

impl Role {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let (done, change) = match self.command.unwrap_or(RoleCommand::List) {
            RoleCommand::List => return print_roles(client, format).await,
            RoleCommand::Add { name } => {
                client.admin().change_users(&Change::AddRole { role: name.clone() }).await?;
                if name == OPERATOR {
                    warn_about_built_in_name();
                }
                return print_confirmation(&format!("added the role {name}"), format);
            }
            RoleCommand::Del { name } => (format!("deleted the role {name}"), Change::DeleteRole { role: name }),
            RoleCommand::Allow { name, access, keys, ring } => {
                all_keys::check_confirmed(keys.is_empty(), keys.all, "grant")?;
                [&keys.key, &keys.prefix, &keys.lock].into_iter().flatten().for_each(warn_about_wildcard);
                let keyspace = if ring { KeyspaceKind::Ring } else { KeyspaceKind::Kv };
                let access = match access {
                    AccessArg::Read => Access::Read,
                    AccessArg::Write => Access::Write,
                    AccessArg::Readwrite => Access::ReadWrite,
                };
                return allow(client, name, Permission { access, keys: keys.into_scope(), keyspace }, format).await;
            }
            RoleCommand::Disallow { name, keys, kv, ring } => {
                let keyspaces = [(!ring).then_some(KeyspaceKind::Kv), (!kv).then_some(KeyspaceKind::Ring)];
                return disallow(client, name, keys.into_scope(), keyspaces.into_iter().flatten(), format).await;
            }
        };
        apply_auth_change(client, &change, &done, format).await
    }
}

impl KeyScopeArgs {
    fn is_empty(&self) -> bool {
        self.prefix.iter().chain(&self.start).chain(&self.lock).any(|key| key.as_bytes().is_empty())
    }

    fn into_scope(self) -> Scope {
        match (self.key, self.prefix, self.lock) {
            (Some(key), ..) => Scope::Key(key),
            (None, Some(prefix), _) => Scope::Prefix(prefix),
            (None, None, Some(names)) => Scope::of_locks(&names),
            (None, None, None) => Scope::Range { start: self.start.unwrap_or_default(), end: self.end },
        }
    }
}

/// Warns if a key or a prefix looks like a pattern. It is still granted, because a key may contain `*`.
pub(super) fn warn_about_wildcard(given: &Key) {
    if given.as_bytes().ends_with(b"*") {
        output::print_to_stderr(&format!(
            "warning: the * in {given:?} is an ordinary character, not a wildcard. A prefix without it covers every name \
             that begins with that prefix."
        ));
    }
}

pub(super) fn warn_about_built_in_name() {
    output::print_to_stderr(
        "warning: this is an ordinary role named operator, which has only the permissions from `muster role allow`. To use \
         the built-in role instead, run `muster role del operator`, and grant it again.",
    );
}

async fn allow(client: &Client, role: String, permission: Permission, format: Format) -> Result<(), Failure> {
    let before = client.admin().users().await?.roles.remove(&role);
    if before.is_none() && role == OPERATOR {
        let why = "the role operator is built in, and cannot be changed; give its users a second role for their keys";
        return Err(Failure::new(Status::Failed, why));
    }
    let before = before.unwrap_or_default();
    let mut done = format!("the role {role} may {permission}");
    let find =
        |is_own| before.iter().find(|it| it.keys == permission.keys && (it.keyspace == permission.keyspace) == is_own);
    if let Some(other) = find(false).filter(|other| ![other.access, Access::ReadWrite].contains(&permission.access)) {
        // `user add --write` grants both keyspaces, and its user may never have heard of the ring.
        let were_both_writable =
            [Some(other), find(true)].iter().all(|it| it.is_some_and(|it| it.access == Access::ReadWrite));
        if were_both_writable && other.keyspace == KeyspaceKind::Ring {
            let narrowed = Permission { keyspace: other.keyspace, ..permission.clone() };
            done += &format!(", and {narrowed}");
            client.admin().change_users(&Change::Allow { role: role.clone(), permission: narrowed }).await?;
        } else {
            done += &format!("\nit may still {other}");
        }
    }
    apply_auth_change(client, &Change::Allow { role, permission }, &done, format).await
}

/// Revokes the permission in each of `keyspaces`. Fails if the role has it in none of them.
async fn disallow(
    client: &Client,
    role: String,
    keys: Scope,
    keyspaces: impl Iterator<Item = KeyspaceKind>,
    format: Format,
) -> Result<(), Failure> {
    let (mut revoked, mut missing) = (Vec::new(), None);
    for keyspace in keyspaces {
        let name = if keyspace == KeyspaceKind::Ring { "the ring" } else { "/kv" };
        let change = Change::Disallow { role: role.clone(), keys: keys.clone(), keyspace };
        match client.admin().change_users(&change).await {
            Ok(_) => revoked.push(name),
            Err(error) if error.code() == Some(ErrorCode::NotFound) => missing = Some(error),
            Err(error) if revoked.is_empty() => return Err(error.into()),
            Err(error) => return Err(Failure::from(error).with_context("revoked it in /kv, but failed in the ring")),
        }
    }
    if revoked.is_empty()
        && let Some(error) = missing
    {
        return Err(error.into());
    }
    print_confirmation(
        &format!("the role {role} has lost its permission for {keys} in {}", revoked.join(" and ")),
        format,
    )
}

async fn print_roles(client: &Client, format: Format) -> Result<(), Failure> {
    let all = client.admin().users().await?;
    let roles = all.roles;
    let has_operator = !roles.contains_key(OPERATOR) && all.users.values().any(|user| user.roles.contains(OPERATOR));
    let mut rows = roles.iter().flat_map(|(name, permissions)| {
        let texts =
            permissions.iter().map(Permission::to_string).chain(permissions.is_empty().then(|| "nothing".to_owned()));
        texts.map(|text| [output::escape_bytes(name.as_bytes()), text])
    });
    match format {
        Format::Json => output::print_json(&roles)?,
        Format::Plain => rows.try_for_each(output::print_tab_separated)?,
        Format::Table => {
            let built_in = [OPERATOR, "see everything but values, and free a lock (built in)"].map(str::to_owned);
            let rows = rows.chain(has_operator.then_some(built_in));
            output::print_table(["ROLE", "MAY"], &rows.map(|row| row.map(Into::into)).collect::<Vec<_>>(), true)?
        }
    }
    Ok(())
}
