//! The client of a connection, and the identity in its certificate.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use muster_api::users::ROOT;
use muster_secret::GENERATION;
use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::der::oid::db::rfc4519::CN;

/// The client at the other end of a connection.
#[derive(Debug, Clone, Default)]
pub struct Peer {
    /// The client's IP address and port.
    pub address: Option<SocketAddr>,
    /// The common name in the client's verified certificate.
    pub name: Option<String>,
    /// The version of the user's credentials for which the certificate was issued. It is set only for certificates from
    /// `muster user profile`.
    pub generation: Option<u64>,
    /// The Unix time at which that profile expires. Other certificates are checked only in the handshake.
    pub profile_expiry: Option<Duration>,
    /// The common name of the CA that signed the certificate.
    pub(crate) issuer: Option<String>,
    /// The error message to send if the connection lacks TLS or a required certificate. Such a client may use only
    /// health checks.
    pub missing_credential: Option<&'static str>,
    pub(crate) has_tls: bool,
    is_trusted: Cell<bool>,
    max_pause: Cell<Duration>,
}

impl Peer {
    pub(crate) fn new(address: Option<SocketAddr>) -> Self {
        Self { address, ..Self::default() }
    }

    /// Reads the client's identity from its certificate.
    pub(crate) fn set_identity_from_certificate(&mut self, der: &[u8]) {
        let Ok(certificate) = Certificate::from_der(der) else { return };
        let subject = certificate.tbs_certificate().subject();
        if subject.iter().filter(|attribute| attribute.oid == CN).count() > 1 {
            self.missing_credential =
                Some("the certificate has several common names; use a certificate whose only common name is the user");
            return;
        }
        let issuer = certificate.tbs_certificate().issuer();
        let [name, unit, issuer] = [subject.common_name(), subject.organization_unit(), issuer.common_name()]
            .map(|attribute| attribute.ok().flatten().map(|text| text.value().into_owned()));
        let generation = unit.as_deref().and_then(|unit| unit.strip_prefix(GENERATION));
        self.generation = generation.map(|digits| u64::from_str_radix(digits, 16).unwrap_or(0));
        self.profile_expiry = generation.map(|_| certificate.tbs_certificate().validity().not_after.to_unix_duration());
        self.name = name;
        self.issuer = issuer;
    }

    /// Whether the client has a profile that is no longer valid at the Unix time that `now` returns.
    pub fn has_expired_profile(&self, now: impl FnOnce() -> Duration) -> bool {
        self.profile_expiry.is_some_and(|expiry| now() >= expiry)
    }

    /// Whether the certificate alone identifies the client as root, as it does for holders of the cluster secret. A
    /// certificate from `muster user profile` does not count, because it may have been revoked.
    pub fn is_root(&self) -> bool {
        self.name.as_deref() == Some(ROOT) && self.generation.is_none()
    }

    /// Marks the connection as trusted, because a request on it had all required credentials. An untrusted connection
    /// may have only a few concurrent calls, and a full server evicts it first.
    pub fn mark_trusted(&self) {
        self.is_trusted.set(true);
    }

    /// Lets the client stop reading for longer than [`Limits::stall_timeout`](crate::Limits::stall_timeout), for the
    /// rest of the connection.
    pub fn set_max_read_pause(&self, max_pause: Duration) {
        self.max_pause.set(max_pause);
    }

    pub(crate) fn max_read_pause(&self) -> Duration {
        self.max_pause.get()
    }

    /// Whether [`Self::mark_trusted`] was called.
    pub fn is_trusted(&self) -> bool {
        self.is_trusted.get()
    }
}
