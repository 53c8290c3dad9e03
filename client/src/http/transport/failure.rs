//! Why a request got no response, and in which step.

use std::io;

use muster_common::tls;
use rustls::AlertDescription as Alert;

use crate::api::{FailureKind, Outcome};
use crate::http::error::{Error, FailedAttempt};

/// Why a request got no response.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct SendError {
    /// Whether the request certainly reached no node.
    pub(crate) unsent: bool,
    /// Whether a server has got a preliminary request, so that the address may be right although nothing was sent.
    pub(crate) has_reached_server: bool,
    /// Whether a step timed out that may succeed with more time.
    pub(crate) is_slow: bool,
    pub(crate) kind: FailureKind,
    is_login_withheld: bool,
    reason: String,
}

/// What a request is busy with, in the order of the steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    Lookup,
    Connect,
    Handshake,
    Send,
    Wait,
    Read,
}

impl SendError {
    pub(super) fn new(kind: FailureKind, unsent: bool, reason: impl Into<String>) -> Self {
        Self {
            unsent,
            is_slow: false,
            reason: reason.into(),
            kind,
            has_reached_server: false,
            is_login_withheld: false,
        }
    }

    /// Returns the error for a node that may not get the login.
    pub(super) fn withheld_login() -> Self {
        let reason = "the password or token was not sent, because this is neither a given endpoint nor a member that one \
                      names, and anyone may be able to add a node to a registry; name a node as an endpoint (-e), or \
                      give the cluster a secret and the client its CA or a profile";
        Self { is_login_withheld: true, ..Self::new(FailureKind::Credentials, true, reason) }
    }

    /// Picks the error for a name. An address that refuses connections must not hide what is wrong with another.
    pub(super) fn most_telling(errors: Vec<Self>) -> Self {
        let best = errors.into_iter().max_by_key(|error| (error.is_slow, error.kind == FailureKind::Credentials));
        best.unwrap_or_else(|| Self::new(FailureKind::Other, true, "the name has no addresses"))
    }

    pub(super) fn before_sending(self) -> Self {
        Self { unsent: true, has_reached_server: !self.unsent, ..self }
    }

    pub(crate) fn into_error(self, endpoint: &str, writes: bool) -> Error {
        let outcome = if writes && !self.unsent { Outcome::Unknown } else { Outcome::NotApplied };
        let Self { reason, kind, is_login_withheld, .. } = self;
        let attempt = FailedAttempt { endpoint: endpoint.to_owned(), reason, kind, is_login_withheld };
        Error::NoResponse { outcome, tried: vec![attempt] }
    }
}

impl Step {
    pub(super) fn timed_out(self) -> SendError {
        let reason = format!("timed out {}", self.describe());
        SendError { is_slow: self != Self::Connect, ..SendError::new(FailureKind::Timeout, self < Self::Send, reason) }
    }

    /// Returns an error with the message of the innermost cause, such as "connection refused".
    pub(super) fn failed(self, mut cause: &(dyn std::error::Error + 'static)) -> SendError {
        while let Some(inner) = cause.source() {
            cause = inner;
        }
        let message = tls::append_tls_error_hint(&cause.to_string());
        // `source` skips the error that an `io::Error` wraps.
        while let Some(inner) = cause.downcast_ref().and_then(io::Error::get_ref) {
            cause = inner;
        }
        let kind = match cause.downcast_ref().map(io::Error::kind) {
            Some(io::ErrorKind::TimedOut) => return self.timed_out(),
            Some(io::ErrorKind::ConnectionRefused) if self < Self::Send => {
                return SendError::new(FailureKind::ConnectionRefused, true, message);
            }
            Some(io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable) => FailureKind::NoRoute,
            _ if cause.is::<rustls::Error>() => FailureKind::Credentials,
            _ => FailureKind::Other,
        };
        let unsent = self < Self::Send || cause.downcast_ref().is_some_and(rejects_client_certificate);
        SendError::new(kind, unsent, format!("failed {}: {message}", self.describe()))
    }

    fn describe(self) -> &'static str {
        match self {
            Self::Lookup => "looking up the name",
            Self::Connect => "connecting",
            Self::Handshake => "connecting with TLS",
            Self::Send => "sending the request",
            Self::Wait => "waiting for a response",
            Self::Read => "reading the response",
        }
    }
}

/// In TLS 1.3, these alerts arrive after the client has sent its request, but the server has not read that.
fn rejects_client_certificate(error: &rustls::Error) -> bool {
    use Alert::{BadCertificate, CertificateExpired, CertificateRequired, CertificateRevoked, DecryptError, UnknownCA};
    let rustls::Error::AlertReceived(alert) = error else { return false };
    [BadCertificate, CertificateExpired, CertificateRequired, CertificateRevoked, DecryptError, UnknownCA]
        .contains(alert)
}
