//! The keys that a revert covers, and where it finds their old state.
//!
//! | flags | source | beyond the history |
//! |---|---|---|
//! | `--key`, with `--to` or `--change` | the key's changes | its kept versions |
//! | a prefix with `--change` | the changes of that revision | the kept versions, if a rule covers the whole prefix |
//! | a prefix with `--to` | listings at both revisions | refused |
//!
//! A revert deletes the keys that the old state lacks, so an unknown state is always an error, and never "absent".

use std::collections::BTreeSet;

use muster_client::api::kv::MAX_PAGE;
use muster_client::api::txn::Operation;
use muster_client::api::versions::Rules;
use muster_client::api::watch::EventKind;
use muster_client::api::{ErrorCode, Key};
use muster_client::{Client, Error};

use super::differences::{Difference, Differences, MAX_BUFFERED_BYTES, Version};
use crate::batch;
use crate::commands::data::message::fetch_rules;
use crate::commands::data::past::{self, AsOf};
use crate::failure::{Failure, Status};
use crate::output;

/// The keys to revert.
pub(super) enum Selection {
    Key(Key),
    Prefix(Key),
}

impl Selection {
    /// Returns the revision that `to` means, and what differs between that revision and `current`.
    pub(super) async fn differences_since(
        &self,
        client: &Client,
        to: AsOf,
        current: u64,
        only_missing: bool,
    ) -> Result<(u64, Differences), Failure> {
        let (target, differences) = match self {
            Self::Key(key) => {
                let (target, old) = past::read_key(client, key, to).await?;
                let now = client.get(key).revision(current).await?;
                let has_keys = old.is_some() || now.is_some();
                let difference = Difference::between(key.clone(), old.map(Version::from), now.map(Version::from));
                let list = Vec::from_iter(difference.filter(|it| it.current.is_none() || !only_missing));
                (target, has_keys.then_some(Differences::from_list(client, list).await?))
            }
            Self::Prefix(prefix) => {
                let compare = async {
                    let target = to.resolve(client).await?;
                    Ok((target, Differences::compare(client, prefix, [target, current], only_missing).await?))
                };
                compare.await.map_err(|error| explain_unknown_prefix(error, to))?
            }
        };
        if differences.is_none() {
            output::print_to_stderr(
                "No such keys found in /kv, now or at the target revision. For ring keys, use a backup.",
            );
        }
        Ok((target, differences.unwrap_or_else(Differences::none)))
    }

    /// Returns the differences that one revision has made, and whether they cover only the keys that have kept versions.
    pub(super) async fn differences_of(&self, client: &Client, revision: u64) -> Result<(Differences, bool), Failure> {
        let prefix = match self {
            Self::Prefix(prefix) => prefix,
            Self::Key(key) => {
                let (_, after) = past::read_key(client, key, AsOf::Revision(revision)).await?;
                if after.as_ref().is_some_and(|after| after.modify_revision < revision) {
                    return Ok((Differences::none(), false));
                }
                let (_, before) = past::read_key(client, key, AsOf::Revision(revision - 1)).await?;
                let difference = Difference::between(key.clone(), before.map(Version::from), after.map(Version::from));
                return Ok((Differences::from_list(client, Vec::from_iter(difference)).await?, false));
            }
        };
        let mut request = client.prefix_history(prefix).revision(revision).previous().limit(MAX_PAGE);
        let (mut all, mut bytes, mut is_only_kept) = (Vec::new(), 0, false);
        loop {
            let page = match request.clone().await {
                // A node of release 5.0 lacks this call.
                Err(error) if error.code() == Some(ErrorCode::NotFound) => {
                    let compared = Differences::compare(client, prefix, [revision - 1, revision], false).await?;
                    return Ok((compared.unwrap_or_else(Differences::none), false));
                }
                Err(Error::Compacted { .. }) => return Err(not_covered(revision, prefix, &fetch_rules(client).await?)),
                Err(error) if error.code() == Some(ErrorCode::Compacted) => {
                    let advice = "To undo the revision for other keys, name a longer prefix, or one key with --key.";
                    return Err(Failure::new(Status::Failed, format!("{error}; nothing was changed\n{advice}")));
                }
                page => page?,
            };
            is_only_kept |= page.kept_only_before.is_some();
            for event in page.events {
                let key = event.item.key.clone();
                if event.previous.is_none() && event.item.version != 1 {
                    let message =
                        format!("the state of {key:?} before revision {revision} is unknown; nothing was changed");
                    return Err(Failure::new(Status::Failed, message));
                }
                let after = (event.kind == EventKind::Put).then(|| event.item.into());
                let difference = Difference::between(key, event.previous.map(Version::from), after);
                bytes += difference.as_ref().map_or(0, Difference::size_in_memory);
                all.extend(difference);
            }
            if bytes > MAX_BUFFERED_BYTES {
                return Err(too_large(revision));
            }
            let Some(next) = page.next else { break };
            request = request.before(next);
        }
        // A node of release 6.0 lists the kept keys even if the prefix has others.
        if is_only_kept {
            let rules = fetch_rules(client).await?;
            if rules.find(prefix).is_none() {
                return Err(not_covered(revision, prefix, &rules));
            }
        }
        Ok((Differences::from_list(client, all).await?, is_only_kept))
    }

    /// Keeps the old revisions from being compacted. One key is read at once, and its user may lack the permission for a prefix.
    pub(super) async fn pause_retention(&self, client: &Client) -> Result<(), Error> {
        match self {
            Self::Key(_) => Ok(()),
            Self::Prefix(prefix) => client.admin().pause_retention(prefix).await,
        }
    }

    /// Fails if the user may not write these keys.
    pub(super) async fn check_permission(&self, client: &Client) -> Result<(), Error> {
        let delete = match self {
            Self::Key(key) => Operation::delete(key),
            Self::Prefix(prefix) => {
                Operation::DeletePrefix { prefix: prefix.clone(), all: prefix.as_bytes().is_empty() }
            }
        };
        batch::rehearse_operation(client, delete).await
    }
}

/// Fails if `name` is both a key and the beginning of other keys. A revert of `dark` must not delete `dark-mode`.
///
/// It looks at the keys at `revisions`, as far as the history has them, and at the first of `differences`.
pub(super) async fn check_unambiguous(
    client: &Client,
    name: &Key,
    revisions: [u64; 2],
    differences: &Differences,
) -> Result<(), Failure> {
    // A key sorts before all others that begin with it, so the first two keys of each source are enough.
    let mut keys = BTreeSet::from_iter(differences.buffered_keys().take(2).cloned());
    for revision in revisions {
        let list = client.list(name).keys_only().page_size(2);
        let mut listing = match list.clone().revision(revision).await {
            Err(Error::Compacted { .. }) => list.await?,
            listing => listing?,
        };
        keys.extend(listing.next_page().await?.into_iter().flatten().map(|entry| entry.key));
    }
    let mut is_key = keys.remove(name);
    let Some(other) = keys.first() else { return Ok(()) };
    if !is_key {
        // Someone who wants a deleted key back may choose a time before its creation.
        is_key = match client.history_with_limit(name, Some(revisions[1]), 1).await {
            Ok(history) => history.events.first().is_some_and(|event| event.revision() > revisions[0]),
            Err(Error::Invalid(_)) => false,
            Err(error) if matches!(error.code(), Some(ErrorCode::NotFound | ErrorCode::Compacted)) => false,
            Err(error) => return Err(error.into()),
        };
    }
    if !is_key {
        return Ok(());
    }
    let message = format!(
        "{name:?} is both a key and the beginning of other keys, such as {other:?}; nothing was changed\n\
         Put --key before it to revert only that key, or --prefix to revert all of them."
    );
    Err(Failure::new(Status::Usage, message))
}

pub(super) fn too_large(revision: u64) -> Failure {
    let message = format!(
        "revision {revision} is too large to undo in one transaction; nothing was changed\n\
         With --to {}, the revert takes several, and also undoes all later changes.",
        revision - 1
    );
    Failure::new(Status::Failed, message)
}

fn not_covered(revision: u64, prefix: &Key, rules: &Rules) -> Failure {
    let mut message = format!(
        "revision {revision} is older than the history, and kept versions do not cover all keys under {prefix:?} at that \
         revision; nothing was changed\nTo undo only a part of it, name one key with --key"
    );
    let longer = rules.rules.iter().map(|rule| &rule.prefix).filter(|longer| *longer != prefix);
    for longer in longer.filter(|longer| longer.as_bytes().starts_with(prefix.as_bytes())) {
        message += &format!(", or the prefix {longer:?}");
    }
    Failure::new(Status::Failed, message + ".")
}

fn explain_unknown_prefix(error: Error, to: AsOf) -> Failure {
    if !to.may_be_beyond_history(&error) {
        return error.into();
    }
    let message = format!(
        "{error}; nothing was changed\n\
         Beyond the history, kept versions can undo one revision with --change, or one key with --key."
    );
    Failure::new(Status::Failed, message)
}
