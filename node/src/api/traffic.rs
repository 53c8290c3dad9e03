//! Requests by prefix and by client, for `muster top`. Each row names its user, because a user may see only its own rows.

use std::net::IpAddr;

use muster_api::usage::{ClientTraffic, MAX_ROWS, MAX_TRAFFIC_DEPTH, PrefixTraffic, Requests, Traffic};
use muster_api::users::Space;
use serde::{Deserialize, Serialize};

use crate::model::Rights;
use crate::model::tally::{Group, Tally, folder_ends};

/// Only the folders within the first 128 bytes of a key count.
const MAX_PREFIX: usize = 128;

/// Counts requests.
#[derive(Debug, Default)]
pub(super) struct TrafficCounter {
    folders: Tally<Folder, Requests>,
    sources: Tally<Source, Requests>,
}

/// The content of a counter, the busiest rows first. Nodes send it to each other.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TrafficRows {
    folders: Vec<(Folder, Requests)>,
    sources: Vec<(Source, Requests)>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
struct Folder {
    prefix: Vec<u8>,
    keyspace: Space,
    user: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
struct Source {
    address: Option<IpAddr>,
    user: Option<String>,
}

impl TrafficCounter {
    /// Counts one request.
    pub(super) fn count(
        &mut self,
        user: Option<String>,
        address: Option<IpAddr>,
        keyspace: Space,
        key: &[u8],
        is_read: bool,
    ) {
        let request = Requests { reads: is_read.into(), writes: (!is_read).into() };
        let prefix = folder(&key[..key.len().min(MAX_PREFIX)], MAX_TRAFFIC_DEPTH);
        self.folders.add(Folder { prefix, keyspace, user: user.clone() }, request);
        self.sources.add(Source { address, user }, request);
    }

    /// Adds other rows, multiplied by a factor.
    pub(super) fn add(&mut self, rows: &TrafficRows, factor: f64) {
        let scaled = |Requests { reads, writes }| Requests { reads: reads * factor, writes: writes * factor };
        for (folder, requests) in &rows.folders {
            self.folders.add(folder.clone(), scaled(*requests));
        }
        for (source, requests) in &rows.sources {
            self.sources.add(source.clone(), scaled(*requests));
        }
    }

    pub(super) fn into_rows(self) -> TrafficRows {
        TrafficRows { folders: self.folders.into_rows(), sources: self.sources.into_rows() }
    }
}

impl TrafficRows {
    /// The rows that a caller may see, with prefixes of up to `depth` folders.
    pub(super) fn shown(&self, rights: &Rights<'_>, depth: usize, silent: Vec<String>) -> Traffic {
        let is_visible = |user: &Option<String>| match rights {
            Rights::All => true,
            Rights::OfUser(name) => user.as_deref() == Some(name),
        };
        let mut folders = Tally::default();
        for (row, requests) in self.folders.iter().filter(|(row, _)| is_visible(&row.user)) {
            folders.add(Folder { prefix: folder(&row.prefix, depth), keyspace: row.keyspace, user: None }, *requests);
        }
        let prefixes = folders.into_rows().into_iter().map(|(row, requests)| PrefixTraffic {
            keyspace: row.keyspace,
            prefix: row.prefix.into(),
            requests,
        });
        let sources = self.sources.iter().filter(|(row, _)| is_visible(&row.user)).cloned();
        let clients = sources.map(|(row, requests)| ClientTraffic {
            user: row.user,
            address: row.address.map(|address| address.to_string()),
            requests,
        });
        Traffic { prefixes: prefixes.take(MAX_ROWS).collect(), clients: clients.take(MAX_ROWS).collect(), silent }
    }
}

impl Group for Folder {
    fn wider(self) -> Self {
        match self.prefix.split_last() {
            Some((_, name)) => Self { prefix: folder(name, MAX_TRAFFIC_DEPTH), ..self },
            None => Self { user: None, ..self },
        }
    }
}

impl Group for Source {
    fn wider(self) -> Self {
        match self.address {
            Some(_) => Self { address: None, ..self },
            None => Self { user: None, ..self },
        }
    }
}

/// Up to `depth` folders from the start of a key.
fn folder(key: &[u8], depth: usize) -> Vec<u8> {
    key[..folder_ends(key).take(depth).last().unwrap_or(0)].to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_folder_stands_out_among_many_quiet_ones() {
        let mut counter = TrafficCounter::default();
        for number in 0..20_000 {
            let key = if number >= 10_000 && number % 10 == 0 {
                "users/hot/name".to_owned()
            } else {
                format!("users/{number}/name")
            };
            counter.count(None, None, Space::Kv, key.as_bytes(), true);
        }
        let rows = counter.into_rows();
        let shown = |depth| rows.shown(&Rights::All, depth, Vec::new()).prefixes;
        assert_eq!(shown(1)[0].requests.reads, 20_000.0);
        assert_eq!(shown(2)[1].prefix, "users/hot/");
        assert_eq!(shown(2)[1].requests.reads, 1_000.0);
    }
}
