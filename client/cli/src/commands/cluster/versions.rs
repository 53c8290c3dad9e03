//! `muster cluster keep-versions` and `muster cluster purge-versions`

use std::time::Duration;

use clap::Args;
use muster_client::Client;
use muster_client::api::Key;
use muster_client::api::versions::{MAX_VERSIONS, Rule, RuleRequest, Rules};

use crate::commands::data::message::{fetch_rules, upgrade_pending};
use crate::connect::ConnectOptions;
use crate::failure::{Failure, Status};
use crate::output::{self, Format};
use crate::{all_keys, confirm};

/// The default timeout for setting a rule, which visits every key under its prefix.
const RULE_TIMEOUT: Duration = Duration::from_secs(60);

/// Keep the last N changes of each key under a prefix, or list these rules
///
/// A kept change has its value, author, time and message, and outlasts the history. `muster history`, `get --revision`,
/// `revert --key` and `revert --change` use it. The rule with the longest prefix counts. Keys that only ever have a lease
/// or a TTL are left out, and a deleted key is forgotten after 30 days.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster cluster keep-versions
  muster cluster keep-versions flags/ 20
  muster cluster keep-versions flags/ 0     remove the rule, and forget its versions")]
pub(crate) struct KeepVersions {
    /// The prefix of the keys. Other writes wait while the rule is applied to them
    #[arg(value_parser = crate::key_parser(), requires = "versions")]
    prefix: Option<Key>,

    /// How many changes to keep, including the latest, up to 100. 0 removes the rule
    #[arg(value_name = "N", value_parser = clap::value_parser!(u32).range(..=i64::from(MAX_VERSIONS)))]
    versions: Option<u32>,

    /// Confirm that the rule is for every key. Required with an empty prefix
    #[arg(long, requires = "prefix")]
    all: bool,

    /// Do not ask for confirmation before versions are forgotten
    #[arg(long, short, requires = "prefix")]
    yes: bool,
}

/// Forget the kept versions of a key, as after a leaked secret
///
/// The latest change stays, so first overwrite or delete the key. The history may still have the old values until
/// `muster cluster compact`, and backups and the archive keep them. So also rotate the secret.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  muster del config/password
  muster cluster purge-versions config/password
  muster cluster compact --all")]
pub(crate) struct PurgeVersions {
    #[arg(value_parser = crate::key_parser())]
    key: Key,
}

impl KeepVersions {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        let client = connect.build_client()?;
        let (Some(prefix), Some(versions)) = (self.prefix, self.versions) else {
            return print_rules(&fetch_rules(&client).await?, format);
        };
        all_keys::check_confirmed(prefix.as_bytes().is_empty(), self.all, "set the rule for")?;
        if prefix.as_bytes().ends_with(b"*") && versions > 0 {
            output::print_to_stderr("`*` is not a wildcard. To cover all keys with a prefix, leave it out.");
        }
        let mut rules = fetch_rules(&client).await?;
        if rules.upgrade_pending {
            return Err(upgrade_pending("keeping versions"));
        }
        let kept_under = |rules: &Rules| rules.find(&prefix).map_or(0, |rule| rule.versions);
        let before = kept_under(&rules);
        rules.rules.retain(|rule| rule.prefix != prefix);
        let after = if versions == 0 { kept_under(&rules) } else { versions };
        if after < before && !self.yes {
            let what = if after == 0 { "all kept versions".to_owned() } else { format!("all but the last {after}") };
            let question = format!("Keys under {prefix:?} keep {before} versions now. Permanently forget {what}?");
            confirm::ask(&client, &question, "no rule was changed").await?;
        }
        let request = RuleRequest { prefix: prefix.clone(), versions, all: self.all };
        let client = connect.build_client_with_timeout(connect.timeout_or(RULE_TIMEOUT))?;
        let rules = client.admin().set_version_rule(&request).await?;
        if format != Format::Table {
            return print_rules(&rules, format);
        }
        let changes = |rule: &Rule| output::format_count(rule.versions as usize, "change", "changes");
        let done = match (versions, rules.find(&prefix)) {
            (_, None) => format!("removed the rule for {prefix:?}"),
            (0, Some(rule)) => {
                format!("removed the rule for {prefix:?}; the rule for {:?} keeps {}", rule.prefix, changes(rule))
            }
            (_, Some(rule)) => format!("keeping the last {} of each key under {prefix:?}", changes(rule)),
        };
        Ok(output::print_line(&done)?)
    }
}

fn print_rules(rules: &Rules, format: Format) -> Result<(), Failure> {
    if format == Format::Json {
        return Ok(output::print_json(rules)?);
    }
    if rules.upgrade_pending {
        output::print_to_stderr("There are no rules, because the upgrade to 6.0 has not been finalized.");
    } else if rules.rules.is_empty() {
        output::print_to_stderr("No rule keeps versions. To add one, run `muster cluster keep-versions PREFIX N`.");
    } else {
        let row = |rule: &Rule| {
            let is_all = rule.prefix.as_bytes().is_empty() && format == Format::Table;
            let prefix = if is_all { "(all keys)".to_owned() } else { output::escape_bytes(rule.prefix.as_bytes()) };
            [rule.versions.to_string(), prefix]
        };
        output::print_page(format, ["VERSIONS", "PREFIX"], &rules.rules, row, true)?;
    }
    Ok(())
}

impl PurgeVersions {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        if fetch_rules(client).await?.upgrade_pending {
            return Err(upgrade_pending("purging versions"));
        }
        // A misspelled name must not pass for a successful purge.
        let latest = client.history_with_limit(&self.key, None, 1).await?.events.into_iter().next();
        let Some(latest) = latest else {
            let message = format!("{:?} has no kept versions, and no changes in the history", self.key);
            return Err(Failure::new(Status::NotFound, message));
        };
        let done = client.admin().purge_versions(&self.key).await?;
        match format {
            Format::Json => output::print_json(&done)?,
            Format::Plain => output::print_line(&done.purged.to_string())?,
            Format::Table => {
                let versions = output::format_count(done.purged as usize, "kept version", "kept versions");
                output::print_line(&format!("purged {versions} of {}", output::escape_bytes(self.key.as_bytes())))?;
            }
        }
        if latest.value().is_some() {
            output::print_to_stderr(
                "The current value and its message are still readable. If they have the secret, overwrite or delete the \
                 key, and purge it again.",
            );
        }
        output::print_to_stderr(&match done.compact_to {
            Some(revision) => format!(
                "Old values are still readable in the history, until you run `muster cluster compact {revision}`."
            ),
            None => "The history has no old values of this key, so `muster cluster compact` is not needed.".to_owned(),
        });
        output::print_to_stderr("Backups and the archive keep old values, so rotate a secret that has leaked.");
        Ok(())
    }
}
