//! Request counts by prefix and by client, for `muster status top`. Each row records its user, because ordinary users
//! may see only their own rows.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use muster_api::usage::{ClientTraffic, MAX_ROWS, MAX_TRAFFIC_DEPTH, PrefixTraffic, Requests, Traffic};
use muster_api::users::KeyspaceKind;
use muster_store::model::tally::{Group, Tally, directory_prefix_lengths};
use serde::{Deserialize, Serialize};

/// Only directories within the first 128 bytes of a key are counted.
const MAX_PREFIX: usize = 128;
/// The most addresses that get a series of their own in `/metrics`.
const MAX_QUEUED_SERIES: usize = 10;

/// Counts requests by key prefix and by client.
#[derive(Debug, Default)]
pub(super) struct TrafficCounter {
    prefix_counts: Tally<Prefix, Requests>,
    sources: Tally<Source, Requests>,
}

/// The rows of a counter, busiest first. Nodes exchange them as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TrafficRows {
    prefix_counts: Vec<(Prefix, Requests)>,
    sources: Vec<(Source, Requests)>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
struct Prefix {
    prefix: Vec<u8>,
    keyspace: KeyspaceKind,
    user: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
struct Source {
    address: Option<IpAddr>,
    user: Option<String>,
}

impl TrafficCounter {
    /// Counts one request.
    pub(super) fn record_request(
        &mut self,
        user: Option<String>,
        address: Option<IpAddr>,
        keyspace: KeyspaceKind,
        key: &[u8],
        is_read: bool,
        queued: Duration,
    ) {
        let request = Requests { reads: is_read.into(), writes: (!is_read).into(), queued: queued.as_secs_f64() };
        let prefix = directory_prefix(&key[..key.len().min(MAX_PREFIX)], MAX_TRAFFIC_DEPTH);
        self.prefix_counts.add(Prefix { prefix, keyspace, user: user.clone() }, request);
        self.sources.add(Source { address, user }, request);
    }

    /// Adds the counts in `rows` to this counter, each multiplied by `factor`.
    pub(super) fn add_scaled(&mut self, rows: &TrafficRows, factor: f64) {
        let scaled = |Requests { reads, writes, queued }| Requests {
            reads: reads * factor,
            writes: writes * factor,
            queued: queued * factor,
        };
        for (prefix, requests) in &rows.prefix_counts {
            self.prefix_counts.add(prefix.clone(), scaled(*requests));
        }
        for (source, requests) in &rows.sources {
            self.sources.add(source.clone(), scaled(*requests));
        }
    }

    pub(super) fn into_rows(self) -> TrafficRows {
        TrafficRows { prefix_counts: self.prefix_counts.into_rows(), sources: self.sources.into_rows() }
    }
}

impl TrafficRows {
    /// Returns the mean number of queued requests for each address that is held back, and for all `others`. Users are
    /// not named, because `/metrics` needs no credentials.
    pub(super) fn queued_by_address(&self) -> BTreeMap<String, f64> {
        let mut series = BTreeMap::from([("others".to_owned(), 0.0)]);
        for (source, requests) in &self.sources {
            let address = source.address.filter(|_| requests.queued >= 1.0 && series.len() <= MAX_QUEUED_SERIES);
            let label = address.map_or("others".to_owned(), |address| address.to_string());
            *series.entry(label).or_default() += requests.queued;
        }
        series
    }

    /// Returns the rows of `only_user`, or else all rows, grouped by prefixes of up to `depth` directories. `silent`
    /// lists the nodes that did not report their traffic.
    pub(super) fn visible_traffic(&self, only_user: Option<&str>, depth: usize, silent: Vec<String>) -> Traffic {
        let is_visible = |user: &Option<String>| only_user.is_none() || user.as_deref() == only_user;
        let mut prefix_counts = Tally::default();
        for (row, requests) in self.prefix_counts.iter().filter(|(row, _)| is_visible(&row.user)) {
            prefix_counts.add(
                Prefix { prefix: directory_prefix(&row.prefix, depth), keyspace: row.keyspace, user: None },
                *requests,
            );
        }
        let prefixes = prefix_counts.into_rows().into_iter().map(|(row, requests)| PrefixTraffic {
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
        Traffic {
            prefixes: prefixes.take(MAX_ROWS).collect(),
            clients: clients.take(MAX_ROWS).collect(),
            silent,
            only_user: only_user.map(str::to_owned),
        }
    }
}

impl Group for Prefix {
    fn into_parent(self) -> Self {
        match self.prefix.split_last() {
            Some((_, name)) => Self { prefix: directory_prefix(name, MAX_TRAFFIC_DEPTH), ..self },
            None => Self { user: None, ..self },
        }
    }
}

impl Group for Source {
    fn into_parent(self) -> Self {
        match self.address {
            Some(_) => Self { address: None, ..self },
            None => Self { user: None, ..self },
        }
    }
}

/// Returns the first `depth` directories of a key, or fewer if it has fewer.
fn directory_prefix(key: &[u8], depth: usize) -> Vec<u8> {
    key[..directory_prefix_lengths(key).take(depth).last().unwrap_or(0)].to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_directory_stands_out_among_many_quiet_ones() {
        let mut counter = TrafficCounter::default();
        for number in 0..20_000 {
            let key = if number >= 10_000 && number % 10 == 0 {
                "users/hot/name".to_owned()
            } else {
                format!("users/{number}/name")
            };
            counter.record_request(None, None, KeyspaceKind::Kv, key.as_bytes(), true, Duration::ZERO);
        }
        let rows = counter.into_rows();
        let shown = |depth| rows.visible_traffic(None, depth, Vec::new()).prefixes;
        assert_eq!(shown(1)[0].requests.reads, 20_000.0);
        assert_eq!(shown(2)[1].prefix, "users/hot/");
        assert_eq!(shown(2)[1].requests.reads, 1_000.0);
    }
}
