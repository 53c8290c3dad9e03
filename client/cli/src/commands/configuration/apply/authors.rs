//! Finds the changes by other users that an apply overwrites, such as an edit by hand during an incident.

use futures_util::{StreamExt, TryStreamExt, stream};
use muster_client::api::watch::Event;
use muster_client::api::{ErrorCode, Key};
use muster_client::{Client, Error};

use crate::commands::backups::export::MAX_CONCURRENT;
use crate::output;

/// The authors that are not people or programs.
const CLUSTER_AUTHORS: [&str; 2] = ["(lease expired)", "(muster)"];

/// Returns the last change of each key up to `revision`, if another user has made it. That may be a delete.
pub(super) async fn find_changes_by_others(
    client: &Client,
    keys: impl Iterator<Item = &Key>,
    revision: u64,
) -> Result<Vec<Option<Event>>, Error> {
    let own_label = match client.identity().await {
        Ok(identity) => author_label(identity.user),
        // A node of release 5.0 does not say who this user is.
        Err(error) if error.code() == Some(ErrorCode::NotFound) => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let is_other = |author: &str| author != own_label && !CLUSTER_AUTHORS.contains(&author);
    let last_change = async |key| {
        let mut change = client.history_with_limit(key, Some(revision), 1).await?.events.pop();
        // The plan has the value already.
        change.iter_mut().for_each(|change| change.item.value = None);
        Ok(change.filter(|change| change.author.as_deref().is_some_and(is_other)))
    };
    stream::iter(keys).map(last_change).buffered(MAX_CONCURRENT).try_collect().await
}

/// Returns a sentence about a change that the apply overwrites.
pub(super) fn describe(change: &Event, is_check: bool) -> String {
    let verb = if is_check { "would overwrite" } else { "overwriting" };
    let kind = if change.item.version == 0 { "delete" } else { "change" };
    let (key, author) = (output::escape_bytes(change.item.key.as_bytes()), change.author.as_deref().unwrap_or("-"));
    let time = change.time.as_ref().map(|time| format!(", {time}")).unwrap_or_default();
    let message = change.message.as_ref().map(|message| format!(": {message}")).unwrap_or_default();
    let revision = change.revision();
    output::escape_control_chars(&format!(
        "{verb} the {kind} of {key} by {author} (revision {revision}{time}){message}"
    ))
}

/// Returns a user's name as the history shows it.
fn author_label(user: Option<String>) -> String {
    match user {
        None => "(anonymous)".to_owned(),
        Some(name) if name.starts_with(['(', '"']) => format!("{name:?}"),
        Some(name) => name,
    }
}
