//! Reads an earlier state: the flags `--revision` and `--time`, and keys whose kept versions outlast the history.

use std::fmt;
use std::str::FromStr;

use clap::Args;
use muster_client::api::kv::Item;
use muster_client::api::time::{Time, TimeError};
use muster_client::api::watch::EventKind;
use muster_client::api::{ErrorCode, Key};
use muster_client::{Client, Error};

use super::list::to_item;
use crate::failure::{Failure, Status};
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct ReadRevisionArgs {
    /// Read the state at this revision
    #[arg(long, value_name = "REVISION")]
    revision: Option<u64>,

    /// Read the state at this time: an age such as 10m, or a time such as 2026-12-29T09:30:00Z
    #[arg(long, conflicts_with = "revision")]
    time: Option<Time>,
}

/// A point in the past.
#[derive(Debug, Clone, Copy)]
pub(crate) enum AsOf {
    Revision(u64),
    Time(Time),
}

impl ReadRevisionArgs {
    /// Returns `None` for the latest state.
    pub(crate) fn as_of(&self) -> Option<AsOf> {
        self.revision.map(AsOf::Revision).or(self.time.map(AsOf::Time))
    }

    /// Returns the revision to read, or `None` for the latest. With `--time`, also prints the revision to standard
    /// error.
    pub(crate) async fn resolve_revision(&self, client: &Client) -> Result<Option<u64>, Error> {
        if self.time.is_none() {
            return Ok(self.revision);
        }
        let revision = client.revision_at(self.time).await?;
        output::print_to_stderr(&format!("reading at revision {revision}"));
        Ok(Some(revision))
    }
}

impl AsOf {
    pub(crate) async fn resolve(self, client: &Client) -> Result<u64, Error> {
        match self {
            Self::Revision(revision) => Ok(revision),
            Self::Time(time) => client.revision_at(Some(time)).await,
        }
    }

    /// Returns whether a read may have failed because the history does not reach back this far.
    pub(crate) fn may_be_beyond_history(self, error: &Error) -> bool {
        matches!((self, error.code()), (_, Some(ErrorCode::Compacted)) | (Self::Time(_), Some(ErrorCode::BadRequest)))
    }
}

/// Returns a revision that shows the key's state at that point, and the key if it existed. Fails if that is unknown.
pub(crate) async fn read_key(client: &Client, key: &Key, as_of: AsOf) -> Result<(u64, Option<Item>), Failure> {
    let read = async {
        let revision = as_of.resolve(client).await?;
        Ok((revision, client.get(key).revision(revision).await?.as_ref().map(to_item)))
    };
    match read.await {
        Err(error) if as_of.may_be_beyond_history(&error) => read_kept_version(client, key, as_of, &error).await,
        read => Ok(read?),
    }
}

/// Like [`read_key`], after a read of the history has failed with `cause`.
pub(crate) async fn read_kept_version(
    client: &Client,
    key: &Key,
    as_of: AsOf,
    cause: &Error,
) -> Result<(u64, Option<Item>), Failure> {
    let page = match as_of {
        AsOf::Revision(revision) => client.history_with_limit(key, Some(revision), 1).await,
        AsOf::Time(time) => client.history_before(key, time, 1).await,
    };
    let change = match page {
        Ok(page) => page.events.into_iter().next(),
        Err(error) if matches!(error.code(), Some(ErrorCode::Compacted | ErrorCode::BadRequest)) => {
            // This error says how far the kept versions reach, unless a node of release 5.0 has refused the time.
            let own = error.to_string();
            let why = if own.contains("parameter") { cause.to_string() } else { own };
            let message = format!("the state of {key:?} is unknown for {as_of}: {why}");
            return Err(Failure::new(Status::Failed, message));
        }
        Err(error) => return Err(error.into()),
    };
    let revision = match as_of {
        AsOf::Revision(revision) => revision,
        // Without an earlier change, the key was as absent as in an empty store.
        AsOf::Time(_) => change.as_ref().map_or(1, |change| change.revision()),
    };
    Ok((revision, change.filter(|change| change.kind == EventKind::Put).map(|change| change.item)))
}

impl FromStr for AsOf {
    type Err = TimeError;

    fn from_str(text: &str) -> Result<Self, TimeError> {
        text.parse().map(Self::Revision).or_else(|_| text.parse().map(Self::Time))
    }
}

impl fmt::Display for AsOf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Revision(revision) => write!(f, "revision {revision}"),
            Self::Time(Time::Ago(age)) => write!(f, "{age} ago"),
            Self::Time(time) => time.fmt(f),
        }
    }
}
