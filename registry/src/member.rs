//! A registered node, and the validation of its registration request.

use std::net::{IpAddr, SocketAddr};

use muster_api::registry::{MAX_REPLACED, NameError, Registration, Seed, check_name};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::address::{Address, AddressError, Host};

/// A registered node. Its names have been validated, and its addresses have no unspecified host such as `0.0.0.0`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node's id.
    pub id: Uuid,
    /// The node's human-readable name.
    pub name: String,
    /// The name of the node's cluster.
    pub cluster: String,
    /// The `host:port` at which clients reach the node.
    pub http: Address,
    /// The `host:port` at which other nodes reach the node.
    pub peer: Address,
    /// The id of the node's cluster, or `None` if the node has not joined one yet.
    pub cluster_id: Option<Uuid>,
    /// The node's `--bootstrap-expect`: how many nodes without a cluster must register before the bootstrap.
    pub expect: u32,
    /// The ids of the earlier clusters that the node's cluster replaced in a recovery or restore.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaces: Vec<Uuid>,
    /// Whether the node is fenced, because its cluster was replaced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fenced: bool,
    /// Whether the node was restored from a backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restored: bool,
    /// Whether the node is a read replica.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replica: bool,
    /// When the node's cluster was bootstrapped or restored, in seconds since 1970, once the node knows that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<u64>,
    /// The source IP of the node's last request.
    pub observed_ip: IpAddr,
}

/// Why a registration is refused. Nothing was changed, and the same request will be refused again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRegistration {
    /// The name of the node or of the cluster is invalid.
    #[error("`{field}`: {source}")]
    Name {
        /// The name of the field.
        field: &'static str,
        /// Why the value is invalid.
        source: NameError,
    },
    /// The `http`, `peer` or `advertise` field is invalid.
    #[error("`{field}`: {source}")]
    Address {
        /// The name of the field.
        field: &'static str,
        /// Why the value is invalid.
        source: AddressError,
    },
    /// `advertise` is `0.0.0.0` or `::`.
    #[error("`advertise` must not be 0.0.0.0 or ::; omit it to use the request's source address")]
    Advertise,
    /// `bootstrap_expect` is 0.
    #[error("`bootstrap_expect` must be at least 1")]
    Expect,
    /// The node id or cluster id is the nil UUID, which is probably an uninitialized value.
    #[error("the nil UUID is not a valid id")]
    Nil,
}

impl Member {
    /// Validates the registration of node `id`. An unspecified host in its addresses is replaced by the advertised
    /// host, or else by `observed_ip`, the source of the request.
    pub fn new(id: Uuid, registration: Registration, observed_ip: IpAddr) -> Result<Self, InvalidRegistration> {
        let observed_ip = observed_ip.to_canonical();
        if id.is_nil() || registration.cluster_id.is_some_and(|id| id.is_nil()) {
            return Err(InvalidRegistration::Nil);
        }
        if registration.bootstrap_expect == 0 {
            return Err(InvalidRegistration::Expect);
        }
        check_name(&registration.name).map_err(|source| InvalidRegistration::Name { field: "name", source })?;
        check_name(&registration.cluster).map_err(|source| InvalidRegistration::Name { field: "cluster", source })?;
        let host = match &registration.advertise {
            None => Host::Ip(observed_ip),
            Some(text) => text.parse().map_err(|source| InvalidRegistration::Address { field: "advertise", source })?,
        };
        if host.is_unspecified() {
            return Err(InvalidRegistration::Advertise);
        }
        let complete = |field, text: &str| match text.parse::<Address>() {
            Ok(address) => Ok(address.with_default_host(&host)),
            Err(source) => Err(InvalidRegistration::Address { field, source }),
        };
        Ok(Self {
            http: complete("http", &registration.http)?,
            peer: complete("peer", &registration.peer)?,
            id,
            name: registration.name,
            cluster: registration.cluster,
            cluster_id: registration.cluster_id,
            expect: registration.bootstrap_expect,
            replaces: registration.replaces.into_iter().take(MAX_REPLACED).collect(),
            fenced: registration.fenced,
            restored: registration.restored,
            replica: registration.replica,
            created: registration.created,
            observed_ip,
        })
    }

    /// Returns the cluster that the node keeps alive. A fenced node keeps none alive.
    pub fn live_cluster_id(&self) -> Option<Uuid> {
        if self.fenced { None } else { self.cluster_id }
    }

    /// Returns the source IP of the node's last request combined with its client port, for log messages.
    pub fn observed_address(&self) -> SocketAddr {
        SocketAddr::new(self.observed_ip, self.http.port)
    }
}

impl From<&Member> for Seed {
    fn from(member: &Member) -> Self {
        Self {
            id: member.id,
            http: member.http.to_string(),
            peer: member.peer.to_string(),
            observed_ip: member.observed_ip,
            cluster_id: member.cluster_id,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registration() -> Registration {
        Registration {
            fenced: false,
            restored: false,
            replica: false,
            created: None,
            name: "n1".to_owned(),
            cluster: "muster".to_owned(),
            http: "0.0.0.0:8050".to_owned(),
            peer: "[::]:8051".to_owned(),
            cluster_id: None,
            advertise: None,
            bootstrap_expect: 1,
            replaces: Vec::new(),
        }
    }

    fn admit(registration: Registration) -> Result<Member, InvalidRegistration> {
        Member::new(Uuid::from_u128(1), registration, "::ffff:172.17.0.3".parse().unwrap())
    }

    #[test]
    fn the_observed_address_completes_what_was_left_open() {
        let member = admit(registration()).unwrap();
        assert_eq!(member.observed_ip, "172.17.0.3".parse::<IpAddr>().unwrap());
        assert_eq!(
            (member.http.to_string(), member.peer.to_string()),
            ("172.17.0.3:8050".into(), "172.17.0.3:8051".into())
        );
    }

    #[test]
    fn advertise_beats_the_observed_address_but_not_a_stated_one() {
        let member =
            admit(Registration { advertise: Some("n1.lan".into()), peer: "10.1.1.1:9".into(), ..registration() })
                .unwrap();
        assert_eq!((member.http.to_string(), member.peer.to_string()), ("n1.lan:8050".into(), "10.1.1.1:9".into()));
        assert_eq!(member.observed_address().to_string(), "172.17.0.3:8050");
    }

    #[test]
    fn a_malformed_field_is_refused_by_name() {
        let refused = |registration| admit(registration).unwrap_err().to_string();
        assert!(refused(Registration { name: String::new(), ..registration() }).contains("`name`"));
        assert!(refused(Registration { cluster: "a/b".into(), ..registration() }).contains("`cluster`"));
        assert!(refused(Registration { http: "8050".into(), ..registration() }).contains("`http`"));
        assert!(refused(Registration { peer: "0.0.0.0:0".into(), ..registration() }).contains("`peer`"));
        assert!(refused(Registration { advertise: Some("h:1".into()), ..registration() }).contains("`advertise`"));
        assert!(refused(Registration { advertise: Some("::".into()), ..registration() }).contains("`advertise`"));
        assert!(refused(Registration { bootstrap_expect: 0, ..registration() }).contains("`bootstrap_expect`"));
        assert!(refused(Registration { cluster_id: Some(Uuid::nil()), ..registration() }).contains("nil"));
    }
}
